//! Replaces the K3s binary, and keeps the previous one until the new K3s is ready.
//!
//! # Invariants
//!
//! - The [`previous`] binary exists from before the binary is replaced until the step is over.
//!   After a power cut, it therefore distinguishes a new binary that has yet to start from one that
//!   has long been running.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k3s_server_base::env::Env;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::block_on;

use super::space;
use crate::k3s_history::{self, K3sHistory};
use crate::rollout::board::software::{self, installed_k3s};
use crate::rollout::record::upgrade::K3sSource;
use crate::rollout::{FollowUp, JobContext};
use k3s_server_k3s::install::{self, InstallError, InstallRequest};
use k3s_server_k3s::release::{K3sVersion, RELEASES};
use k3s_server_k3s::service::program;
use k3s_server_settings::config::Config;

/// The number of download attempts. After a power cut, the step resumes before the network is up.
const DOWNLOAD_ATTEMPTS: u32 = 6;
const DOWNLOAD_PAUSE: Duration = Duration::from_secs(10);

/// Returns the path of the hard link to the previous binary, which is next to the current one.
fn previous() -> PathBuf {
    program::path().with_file_name(".k3s.former")
}

/// The action to take for the K3s binary on this node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Leave,
    Replace,
    /// The binary was already replaced in this step, which was then interrupted.
    Finish,
}

/// Decides what a step does on a board that has the release `present`.
pub(crate) fn step(
    to: K3sVersion,
    source: &K3sSource,
    present: Option<K3sVersion>,
    has_previous: bool,
    history: &K3sHistory,
) -> Result<Step, String> {
    match (source, present) {
        (_, Some(from)) if from == to => Ok(if has_previous { Step::Finish } else { Step::Leave }),
        (K3sSource::Patch, Some(from)) if is_new_patch(from, to, history) => Ok(Step::Replace),
        (K3sSource::Patch, _) => Ok(Step::Leave),
        (_, Some(from)) => refusal(from, to).map_or(Ok(Step::Replace), Err),
        (_, None) => Err(unknown_version()),
    }
}

fn unknown_version() -> String {
    format!("{} does not report a K3s version", program::path().display())
}

fn is_new_patch(from: K3sVersion, to: K3sVersion, history: &K3sHistory) -> bool {
    to > from && to.has_minor_of(from) && !k3s_history::excludes(history.withdrawn(from), to)
}

/// Returns the reason why Kubernetes does not support changing from `from` to `to`, if it does not.
pub(super) fn refusal(from: K3sVersion, to: K3sVersion) -> Option<String> {
    if from.has_minor_of(to) || from.upgrades_to(to) {
        return None;
    }

    let why = if to < from {
        "an earlier minor version may be unable to read the data; to go back with a backup, see \
         \"If the new K3s fails\" in /usr/share/doc/k3s-server/docs/upgrade.md"
    } else {
        "minor versions cannot be skipped"
    };
    Some(format!("K3s is {from} and cannot be changed to {to}: {why}"))
}

/// Returns whether reverting to the previous version is safe. The API server of a new minor version
/// may have stored objects that the previous one cannot read; a worker stores none.
fn can_revert(previous: K3sVersion, new: K3sVersion, is_worker: bool) -> bool {
    is_worker || previous.has_minor_of(new)
}

/// Returns the version of the K3s binary at `path`.
pub(super) fn version_of(path: &Path) -> Option<K3sVersion> {
    program::version_of(path)?.parse().ok()
}

/// Replaces the binary if needed, with the file that `file` returns or else with a download.
pub(super) fn replace(
    context: &JobContext<'_>,
    to: K3sVersion,
    source: &K3sSource,
    file: impl FnOnce() -> Result<Option<PathBuf>, String>,
) -> Result<FollowUp, String> {
    if !program::is_installed() {
        return Ok(FollowUp::Nothing);
    }
    // A custom build names no release, and gets no patches. A binary that names nothing has failed.
    let present = program::version().ok_or_else(unknown_version)?.parse().ok();
    match step(to, source, present, previous().exists(), &software::k3s_history(context.env))? {
        // Delete the binary saved by an earlier upgrade, so that this step cannot revert to it.
        Step::Leave => return delete_previous(context.env).map(|()| FollowUp::Nothing),
        Step::Finish => return Ok(FollowUp::RestartK3s),
        Step::Replace => {}
    }

    space::check_for_k3s(context.env, &program::path(), &context.config.data_dir)?;
    let file = file()?;
    software::note_k3s(context.env, present);
    delete_previous(context.env)?;
    let linked = fs::hard_link(program::path(), previous()).and_then(|()| sync(context.env));
    linked.map_err(|error| format!("{}: {error}", previous().display()))?;
    let installed = install(context, to, file);
    if installed.is_err() && installed_k3s() == present {
        // Ignore a cleanup error, because the installation error is more useful.
        drop(delete_previous(context.env));
    }
    installed
}

/// Installs the binary, bypassing the installer's own checks. [`step`] has already validated the
/// version, and by requesting an upgrade the operator allows replacing a K3s that came from K3s'
/// own installer.
fn install(
    context: &JobContext<'_>,
    to: K3sVersion,
    file: Option<PathBuf>,
) -> Result<FollowUp, String> {
    install_with_retries(context.env, context.config, to, file, true).map(|()| FollowUp::RestartK3s)
}

/// Replaces any binary by this release. With `retries`, a failed download is repeated.
pub(super) fn install_with_retries(
    env: &Env,
    config: &Config,
    to: K3sVersion,
    file: Option<PathBuf>,
    retries: bool,
) -> Result<(), String> {
    let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
    let releases = mirror.unwrap_or(RELEASES).to_owned();
    let request =
        InstallRequest { file, version: Some(to), checksum: None, releases, replace: true };

    let mut attempts = 1;
    let mut log = |message| tracing::info!("{message}");
    loop {
        let installed = block_on(install::install(env, &request, &mut log));
        match installed.map_err(|error| error.to_string())? {
            Err(InstallError::Download { .. }) if retries && attempts < DOWNLOAD_ATTEMPTS => {
                attempts += 1
            }
            ended => return ended.map(drop).map_err(|error| error.to_string()),
        }
        std::thread::sleep(Timings::of_process().pause(DOWNLOAD_PAUSE));
    }
}

/// Restores the previous binary, if that is safe.
pub(super) fn roll_back(context: &JobContext<'_>, new: K3sVersion) -> Result<FollowUp, String> {
    let kept = previous();
    if !kept.exists() {
        return Ok(FollowUp::Nothing);
    }
    let Some(previous) = version_of(&kept) else {
        return Err(format!(
            "K3s {new} was not rolled back, because {} reports no version",
            kept.display()
        ));
    };
    if !can_revert(previous, new, context.is_worker) {
        return Err(format!(
            "K3s {new} was not rolled back, because {previous} may be unable to read the data \
             that it stored; the previous binary is kept at {}",
            kept.display()
        ));
    }

    let renamed = block_on(install::put_back(context.env, &kept));
    renamed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    Ok(FollowUp::RestartK3s)
}

/// Deletes the previous binary, after which the step can no longer be reverted.
pub(super) fn delete_previous(env: &Env) -> Result<(), String> {
    match fs::remove_file(previous()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| sync(env))
            .map_err(|error| format!("{}: {error}", previous().display())),
    }
}

fn sync(env: &Env) -> io::Result<()> {
    env.disk.sync_dir(previous().parent().unwrap_or(Path::new("/")))
}

#[cfg(test)]
mod tests {
    use super::Step::{Finish, Leave, Replace};
    use super::*;

    fn version(text: &str) -> K3sVersion {
        format!("{text}+k3s1").parse().unwrap()
    }

    #[test]
    fn upgrade_advances_at_most_one_minor_version_and_auto_upgrade_only_patches() {
        let to = version("1.36.4");
        for (present, has_previous, requested, by_itself) in [
            (Some("1.36.3"), false, Some(Replace), Replace),
            (Some("1.36.3"), true, Some(Replace), Replace),
            (Some("1.35.9"), false, Some(Replace), Leave),
            (Some("1.34.9"), false, None, Leave),
            (Some("1.36.5"), false, Some(Replace), Leave),
            (Some("1.37.0"), false, None, Leave),
            (Some("1.36.4"), false, Some(Leave), Leave),
            (Some("1.36.4"), true, Some(Finish), Finish),
            (None, false, None, Leave),
        ] {
            let present = present.map(version);
            assert_eq!(
                step(to, &K3sSource::Release, present, has_previous, &K3sHistory::default()).ok(),
                requested,
                "{present:?}"
            );
            assert_eq!(
                step(to, &K3sSource::Patch, present, has_previous, &K3sHistory::default()),
                Ok(by_itself),
                "{present:?}"
            );
        }
    }

    #[test]
    fn server_is_rolled_back_only_within_a_minor_version() {
        let previous = version("1.36.3");
        assert!(can_revert(previous, version("1.36.4"), false));
        assert!(!can_revert(previous, version("1.37.0"), false));
        assert!(can_revert(previous, version("1.37.0"), true));
    }

    #[test]
    fn withdrawn_release_is_installed_only_on_request() {
        let mut history = K3sHistory::default();
        history.note(version("1.36.5"));
        for (to, source, expected) in [
            ("1.36.4", K3sSource::Patch, Leave),
            ("1.36.5", K3sSource::Patch, Leave),
            ("1.36.6", K3sSource::Patch, Replace),
            ("1.36.5", K3sSource::Release, Replace),
        ] {
            let found = step(version(to), &source, Some(version("1.36.3")), false, &history);
            assert_eq!(found, Ok(expected), "{to} {source:?}");
        }
    }
}
