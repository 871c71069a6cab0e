//! Creates the files that K3s' installer leaves next to K3s, and that playbooks rely on: the
//! environment file of the unit, `k3s-killall.sh`, and the uninstall script.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{InstallError, link_commands};
use crate::generated_config::variables;
use crate::service::{program, units};
use crate::storage::grant;
use crate::{BoardRole, K3sPaths};
use k3s_server_settings::config::EnvVariables;

const SCRIPT_DIRECTORY: &str = "/usr/local/bin";
const KILLALL: &str = "/usr/libexec/k3s-server-killall";
const UNINSTALL: &str = "/usr/libexec/k3s-server-uninstall";

/// Returns the path and the text of each script that a server or a worker gets. They are not links,
/// because K3s' installer would write its own scripts through those into the package's files.
pub(super) fn scripts(role: BoardRole) -> [(PathBuf, String); 2] {
    let uninstall = if role.is_worker() { "k3s-agent-uninstall.sh" } else { "k3s-uninstall.sh" };
    [("k3s-killall.sh", KILLALL), (uninstall, UNINSTALL)]
        .map(|(name, program)| (Path::new(SCRIPT_DIRECTORY).join(name), script_that_runs(program)))
}

/// Returns the text of a script, by which the package's `postrm` recognizes it.
fn script_that_runs(program: &str) -> String {
    format!("#!/bin/sh\nexec {program} \"$@\"\n")
}

/// Returns the path of the environment file of K3s' unit.
pub fn environment_file(paths: &K3sPaths, role: BoardRole) -> PathBuf {
    let directory = paths.units.first().cloned().unwrap_or_default();
    directory.join(format!("{}.env", units::of_k3s(role)))
}

/// Creates the files that are missing, and sets `variables` in the environment file.
pub fn create(
    paths: &K3sPaths,
    role: BoardRole,
    variables: &EnvVariables,
    report: &mut dyn FnMut(String),
) -> Result<(), InstallError> {
    let path = environment_file(paths, role);
    let before = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read.map_err(InstallError::at(&path))?),
    };
    let text = with_variables(before.as_deref().unwrap_or_default(), variables);
    if before.is_none_or(|before| before != text && !variables.is_empty()) {
        grant::replace(&path, &text, None, 0o600).map_err(InstallError::at(&path))?;
    }
    for (script, text) in scripts(role) {
        if script.symlink_metadata().is_err() {
            grant::replace(&script, &text, None, 0o755).map_err(InstallError::at(&script))?;
        }
    }
    let program = program::path();
    link_commands(&program, report).map_err(InstallError::at(&program))
}

/// Sets variables in the text of an environment file, and keeps its other lines.
fn with_variables(text: &str, variables: &EnvVariables) -> String {
    let is_replaced =
        |line: &str| line.split_once('=').is_some_and(|(name, _)| variables.contains_key(name));
    let kept = text.lines().filter(|line| !is_replaced(line));
    kept.map(|line| format!("{line}\n")).chain([variables::text(variables)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_run_keeps_the_token_that_a_playbook_added() {
        let variables = [("CONTAINERD_LOG_LEVEL".to_owned(), "debug".to_owned())].into();
        let text = with_variables("CONTAINERD_LOG_LEVEL=info\nK3S_TOKEN=secret", &variables);
        assert_eq!(text, "K3S_TOKEN=secret\nCONTAINERD_LOG_LEVEL=\"debug\"\n");
        assert_eq!(with_variables(&text, &variables), text);
    }
}
