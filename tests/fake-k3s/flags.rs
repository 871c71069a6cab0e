//! The help of the fake, which it has only if a test has written [`FLAGS_FILE`].

use std::fs;

use crate::config::{AGENT_KEYS, SERVER_KEYS};
use crate::{Result, read_or_empty};

/// The file with further flags of both commands, one per line. Like K3s' hidden flags, they are not
/// in the help.
pub const FLAGS_FILE: &str = "/etc/fake-k3s-flags";

fn listed(command: &str) -> &'static [&'static str] {
    if command == "agent" { AGENT_KEYS } else { SERVER_KEYS }
}

pub(crate) fn is_added(name: &str) -> bool {
    read_or_empty(FLAGS_FILE).lines().any(|line| line == name)
}

pub(crate) fn print_help(command: &str) -> Result<()> {
    fs::metadata(FLAGS_FILE)?;
    for name in listed(command) {
        println!("   --{name} value  A flag of the fake");
    }
    Ok(())
}

/// Fails for a `--NAME=VALUE` that the command lacks.
pub(crate) fn check(command: &str, flag: &str) -> Result<()> {
    let name = flag.trim_start_matches('-').split('=').next().unwrap_or_default();
    if listed(command).contains(&name) || is_added(name) {
        return Ok(());
    }
    Err(format!("flag provided but not defined: -{name}").into())
}
