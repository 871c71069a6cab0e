//! The `fake-k3s` program.

// Only a test uses this optional dependency, so cargo would report it as unused.
use s3s_fs as _;

fn main() -> std::process::ExitCode {
    fake_k3s::run()
}
