//! The `k3s-server` program.

fn main() -> std::process::ExitCode {
    k3s_server_base::env::io_priority::init();
    k3s_server::features::run_if_requested().unwrap_or_else(k3s_server::cli::run)
}
