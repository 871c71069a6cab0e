//! A fake K3s for the hosts of the system tests.
//!
//! The fake reads K3s' configuration files, follows K3s' rules for tokens and certificate
//! authorities, and makes the datastore requests with which a K3s server starts. It logs what it
//! found, answers on port 6443 and notifies systemd. It runs no pods.
//!
//! A test controls the fake in three ways:
//!
//! | control | effect |
//! |---|---|
//! | the file [`Start::FILE`] | `server` and `agent` hang, start slowly or exit: see [`Start`] |
//! | the variable [`VERSION`] | the release that `--version` prints |
//! | the variable [`NODES`] | adds Nodes, `kubectl` and encryption of Secrets |
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the output goes to the journal")]

mod bootstrap;
mod config;
mod containerd;
mod control;
mod datastore;
mod flags;
mod nodes;
mod port;

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::process::ExitCode;

use config::Config;
pub use control::Start;
pub use flags::FLAGS_FILE;

/// The variable that sets the release which the fake reports.
pub const VERSION: &str = "FAKE_K3S_VERSION";
/// The release that the fake reports by default.
pub const DEFAULT_VERSION: &str = "v1.36.3+k3s1";
/// The variable that, if set, makes the fake keep Nodes and encrypt Secrets.
pub const NODES: &str = "FAKE_K3S_NODES";

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Runs the command that the process arguments name.
pub fn run() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map_err(Into::into).and_then(|it| it.block_on(dispatch(&arguments)));
    result.unwrap_or_else(|error| {
        eprintln!("k3s: {error}");
        ExitCode::FAILURE
    })
}

async fn dispatch(arguments: &[&str]) -> Result<ExitCode> {
    let has_nodes = std::env::var_os(NODES).is_some();
    match arguments {
        ["help", command] => flags::print_help(command)?,
        [command @ ("server" | "agent"), flag, "--help"] => flags::check(command, flag)?,
        [role @ ("server" | "agent"), ..] => return serve(*role == "server", has_nodes).await,
        ["--version", ..] => {
            let version = std::env::var(VERSION).unwrap_or_else(|_| DEFAULT_VERSION.to_owned());
            println!("k3s version {version} (00000000)");
        }
        ["containerd", ..] => containerd::serve().await?,
        ["token", "rotate", token, ..] => bootstrap::rotate_token(&Config::read()?, token).await?,
        ["kubectl", "--kubeconfig", _, rest @ ..] if has_nodes => nodes::kubectl(rest).await?,
        ["kubectl", rest @ ..] => {
            let mut calls = OpenOptions::new().create(true).append(true).open("/run/kubectl")?;
            calls.write_all(format!("{}\n", rest.join(" ")).as_bytes())?;
        }
        ["secrets-encrypt", step, ..] if has_nodes => nodes::secrets_encrypt(step).await?,
        _ => return Err(format!("no such command: {}", arguments.first().unwrap_or(&"")).into()),
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a server or an agent until a signal ends the process.
async fn serve(is_server: bool, has_nodes: bool) -> Result<ExitCode> {
    match Start::read()? {
        Start::Normal => {}
        Start::Hang => {
            println!("k3s: {}", Start::HANGING);
            std::future::pending().await
        }
        Start::Slow { seconds } => {
            tokio::time::sleep(std::time::Duration::from_secs(seconds)).await
        }
        Start::Exit { status } => return Ok(ExitCode::from(status)),
    }
    if has_nodes {
        nodes::start(is_server).await?;
    }
    let config = Config::read()?;
    if is_server {
        config
            .unknown_keys(config::SERVER_KEYS)
            .for_each(|key| println!("k3s: unknown flag --{key}"));
        bootstrap::start_server(&config).await?;
        println!(
            "{}",
            format!("k3s: serving with disable: {}", config.value("disable")).trim_end()
        );
        tokio::spawn(port::listen()?);
    } else {
        // K3s' server ignores an unknown key, but its agent exits.
        if let Some(key) = config.unknown_keys(config::AGENT_KEYS).find(|it| !flags::is_added(it)) {
            return Err(format!("unknown flag --{key}").into());
        }
        println!("k3s: joining {} with {}", config.value("server"), config.token().await);
    }
    sd_notify::notify(&[sd_notify::NotifyState::Ready])?;
    std::future::pending().await
}

/// Returns the text of a file, or an empty string if the file cannot be read.
fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn sha256(text: &str) -> String {
    use sha2::Digest as _;
    sha2::Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random_line() -> Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid")?)
}
