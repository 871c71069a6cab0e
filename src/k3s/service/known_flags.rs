//! Asks a K3s binary which flags it has, so that K3s' releases can add and remove flags without a
//! release of k3s-server.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::BoardRole;

/// The status with which K3s rejects a flag, from `logrus.Fatalf` in its `cmd/k3s/main.go`.
const REJECTED: i32 = 1;

/// The flags of `k3s server` or `k3s agent`.
#[derive(Debug)]
pub struct KnownFlags<'a> {
    program: &'a Path,
    command: &'static str,
    /// The flags in the help, which leaves out the hidden ones.
    listed: Vec<String>,
}

impl<'a> KnownFlags<'a> {
    /// Reads the help of the command for a role. Returns `None` if the binary prints none.
    pub fn of(program: &'a Path, role: BoardRole) -> Option<Self> {
        let command = if role.is_worker() { "agent" } else { "server" };
        let help = run(program, &["help", command]).filter(|help| help.status.success())?;
        let listed = long_flags(&String::from_utf8_lossy(&help.stdout));
        if listed.is_empty() {
            return None;
        }
        Some(Self { program, command, listed })
    }

    /// Returns the flags that the help shows.
    pub fn listed(&self) -> &[String] {
        &self.listed
    }

    /// Returns whether the command has a flag, or `None` if K3s has failed for another reason.
    pub fn has(&self, name: &str) -> Option<bool> {
        if self.listed.iter().any(|listed| listed == name) {
            return Some(true);
        }

        // K3s parses all flags before it prints its help and exits. `0` is valid for every type.
        let probe = run(self.program, &[self.command, &format!("--{name}=0"), "--help"])?;
        match probe.status.code()? {
            0 => Some(true),
            REJECTED => Some(false),
            _ => None,
        }
    }
}

/// Runs K3s, which selects its function by `argv[0]`. An invalid value in one of its variables
/// would make it reject every command line.
fn run(program: &Path, arguments: &[&str]) -> Option<Output> {
    let mut command = Command::new(program);
    command.arg0("k3s").args(arguments).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"K3S_") {
            command.env_remove(name);
        }
    }
    command.output().ok()
}

/// Returns the long names of the flags in K3s' help, whose lines begin like
/// `--config FILE, -c FILE` or `-v value`.
fn long_flags(help: &str) -> Vec<String> {
    let mut flags = Vec::new();
    for line in help.lines().map(str::trim_start).filter(|line| line.starts_with('-')) {
        // Two spaces separate the names from the description, which may mention other flags.
        let names = line.split("  ").next().unwrap_or_default();
        let names = names.split([' ', ',']).filter_map(|word| word.strip_prefix("--"));
        flags.extend(names.map(str::to_owned));
    }
    flags.dedup();
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_in_a_description_is_not_listed() {
        let help = "USAGE:\n   k3s agent [OPTIONS]\n\nOPTIONS:\n   \
                    --config FILE, -c FILE     Load FILE\n   \
                    -v value                   Level\n   \
                    --zone value [ --zone value ]  Zones; used with --docker\n";
        assert_eq!(long_flags(help), ["config", "zone"]);
    }
}
