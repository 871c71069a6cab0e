//! The `fake-k3s` program.

fn main() -> std::process::ExitCode {
    fake_k3s::run()
}
