//! The `k3s` binary of this board: its path, its version, and the name that it gives its Node.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::BoardRole;
use crate::service::detect::{K3sInstallation, USUAL_PROGRAM};
use crate::service::effective::EffectiveConfig;
use k3s_server_settings::config::Config;

const VERSION_ATTEMPTS: u32 = 3;
const VERSION_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the path of this board's K3s, or the default path if none is installed.
pub fn path() -> PathBuf {
    let found = BoardRole::ALL.into_iter().filter_map(K3sInstallation::of_host);
    let found = found.min_by_key(|found| !found.is_foreign);
    found.map_or_else(|| USUAL_PROGRAM.into(), |found| found.program)
}

/// Returns the installed release, such as `v1.36.3+k3s1`, or `None` if there is no K3s.
pub fn version() -> Option<String> {
    version_of(&path())
}

/// Returns the release of the binary at any path. A failed call is repeated, because a board
/// short of memory may refuse or kill a process.
pub fn version_of(program: &Path) -> Option<String> {
    for _ in 1..VERSION_ATTEMPTS {
        let version = query_version(program);
        if version.is_some() || !program.exists() {
            return version;
        }
        std::thread::sleep(VERSION_INTERVAL);
    }
    query_version(program)
}

/// Runs the binary once. K3s selects its function by `argv[0]`.
fn query_version(program: &Path) -> Option<String> {
    let mut command = Command::new(program);
    let output = command.arg0("k3s").arg("--version").stdin(Stdio::null()).output().ok()?;
    version_in(&String::from_utf8_lossy(&output.stdout))
}

/// Parses a line such as `k3s version v1.36.3+k3s1 (8f3a2b1c)`.
fn version_in(text: &str) -> Option<String> {
    let rest = text.lines().next()?.strip_prefix("k3s version ")?;
    rest.split_whitespace().next().map(str::to_owned)
}

/// Returns the name of this board's Node. An imported K3s keeps the name from its own
/// configuration.
pub fn own_node(config: &Config, effective: &EffectiveConfig) -> String {
    let id = fs::read_to_string(NODE_ID).unwrap_or_default();
    node_name(config, effective.values("node-name").pop().as_deref(), &id)
}

/// The file with the id that `with-node-id` appends.
pub(crate) const NODE_ID: &str = "/etc/rancher/node/id";

fn node_name(config: &Config, theirs: Option<&str>, id: &str) -> String {
    let is_set = !config.settings().items("node-name").is_empty();
    let name = match theirs {
        Some(name) if !is_set => name.to_lowercase(),
        _ => config.node_name.clone(),
    };
    if config.boolean("with-node-id") { format!("{name}-{}", id.trim()) } else { name }
}

/// Returns whether a K3s binary exists.
pub fn is_installed() -> bool {
    path().exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated_config::settings::tests::config;

    #[test]
    fn version_is_the_third_word() {
        assert_eq!(
            version_in("k3s version v1.36.3+k3s1 (8f3a2b1c)\ngo version go1.26\n").as_deref(),
            Some("v1.36.3+k3s1")
        );
        assert_eq!(version_in("sh: no such command\n"), None);
    }

    #[test]
    fn failed_query_of_the_version_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("k3s");
        let script = "#!/bin/sh\nmkdir \"$0.ran\" || echo k3s version v1.36.3+k3s1";
        // A file that this process has written may still be open in another test's child.
        let mut write = Command::new("sh");
        write.args(["-c", r#"echo "$0" >"$1"; chmod +x "$1""#, script]).arg(&program);
        assert!(write.status().unwrap().success());

        assert_eq!(version_of(&program).as_deref(), Some("v1.36.3+k3s1"));
    }

    #[test]
    fn node_has_the_name_that_k3s_gives_it() {
        assert_eq!(node_name(&config("", &[]), None, "1a2b\n"), "pi-1");
        assert_eq!(node_name(&config("", &[]), Some("Kitchen"), ""), "kitchen");
        assert_eq!(node_name(&config("node-name: b\n", &[]), Some("kitchen"), ""), "b");
        assert_eq!(
            node_name(&config("with-node-id: true\nnode-name: A\n", &[]), None, "1a2b\n"),
            "a-1a2b"
        );
    }
}
