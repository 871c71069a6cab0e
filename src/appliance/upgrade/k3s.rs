//! Puts another K3s in place, and keeps the former program until the new one has become ready.
//!
//! # Invariants
//!
//! - The [`former`] program is there from before the program is replaced until the turn is over. So
//!   after a power cut it tells a new program that has yet to start from one that has long been
//!   running.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k3s_server_base::env::Env;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::block_on;

use crate::rollout::upgrade::K3sSource;
use crate::rollout::{FollowUp, JobContext};
use k3s_server_k3s::install::release::{K3sVersion, RELEASES};
use k3s_server_k3s::install::{self, InstallError, InstallRequest};
use k3s_server_k3s::program;

/// After a power cut the turn goes on before the board has its network.
const DOWNLOAD_ATTEMPTS: u32 = 6;
const DOWNLOAD_PAUSE: Duration = Duration::from_secs(10);

/// A second name of the program that ran before, beside the program.
fn former() -> PathBuf {
    program::path().with_file_name(".k3s.former")
}

/// What a board does about K3s.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Leave,
    Replace,
    /// The program was replaced in this turn, which was then cut off.
    Finish,
}

fn step(
    to: K3sVersion,
    source: &K3sSource,
    present: Option<K3sVersion>,
    has_former: bool,
) -> Result<Step, String> {
    match (source, present) {
        (_, Some(from)) if from == to => Ok(if has_former { Step::Finish } else { Step::Leave }),
        (K3sSource::Patch, Some(from)) if from < to && from.has_minor_of(to) => Ok(Step::Replace),
        (K3sSource::Patch, _) => Ok(Step::Leave),
        (_, Some(from)) => refusal(from, to).map_or(Ok(Step::Replace), Err),
        (_, None) => Err(format!("{} names no release of K3s", program::path().display())),
    }
}

/// Why Kubernetes does not support this step.
pub(super) fn refusal(from: K3sVersion, to: K3sVersion) -> Option<String> {
    let why = if to < from { "never goes back" } else { "skips no minor version" };
    (!from.upgrades_to(to))
        .then(|| format!("K3s is {from}, and an upgrade to {to} is refused: it {why}"))
}

/// An API server of a new minor version may have stored objects in a form that the former one
/// cannot read. A worker stores none.
fn may_go_back(former: K3sVersion, new: K3sVersion, is_worker: bool) -> bool {
    is_worker || former.has_minor_of(new)
}

/// The release in this file.
pub(super) fn version_of(path: &Path) -> Option<K3sVersion> {
    program::version_of(path)?.parse().ok()
}

/// Replaces the program where that is due: by what `file` brings, else by a download.
pub(super) fn replace(
    context: &JobContext<'_>,
    to: K3sVersion,
    source: &K3sSource,
    file: impl FnOnce() -> Result<Option<PathBuf>, String>,
) -> Result<FollowUp, String> {
    if !program::is_installed() {
        return Ok(FollowUp::Nothing);
    }
    let present = version_of(&program::path());
    match step(to, source, present, former().exists())? {
        // A former program of an earlier turn must not come back in this one.
        Step::Leave => return forget_former(context.env).map(|()| FollowUp::Nothing),
        Step::Finish => return Ok(FollowUp::RestartK3s),
        Step::Replace => {}
    }
    let file = file()?;
    forget_former(context.env)?;
    let linked = fs::hard_link(program::path(), former()).and_then(|()| sync(context.env));
    linked.map_err(|error| format!("{}: {error}", former().display()))?;
    let installed = install(context, to, file);
    if installed.is_err() && version_of(&program::path()) == present {
        // The first error says more than a second one.
        drop(forget_former(context.env));
    }
    installed
}

/// The installer's own rules are set aside: [`step`] has decided, and an upgrade is the operator's
/// word that a K3s from its own installer may be replaced, too.
fn install(
    context: &JobContext<'_>,
    to: K3sVersion,
    file: Option<PathBuf>,
) -> Result<FollowUp, String> {
    let mirror = Some(context.config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
    let releases = mirror.unwrap_or(RELEASES).to_owned();
    let request =
        InstallRequest { file, version: Some(to), checksum: None, releases, replace: true };
    let (mut attempts, mut say) = (1, |said| tracing::info!("{said}"));
    loop {
        let installed = block_on(install::install(context.env, &request, &mut say));
        match installed.map_err(|error| error.to_string())? {
            Err(InstallError::Download { .. }) if attempts < DOWNLOAD_ATTEMPTS => attempts += 1,
            ended => return ended.map(|_| FollowUp::RestartK3s).map_err(|error| error.to_string()),
        }
        std::thread::sleep(Timings::of_process().pause(DOWNLOAD_PAUSE));
    }
}

/// Puts the former program back where that is safe.
pub(super) fn put_back(context: &JobContext<'_>, new: K3sVersion) -> Result<FollowUp, String> {
    let kept = former();
    let Some(former) = version_of(&kept) else { return Ok(FollowUp::Nothing) };
    if !may_go_back(former, new, context.is_worker) {
        return Err(format!(
            "K3s {new} stays, because {former} may not read what it has stored; that program is \
             kept as {}",
            kept.display()
        ));
    }
    let then = install(context, former, Some(kept))?;
    forget_former(context.env).map(|()| then)
}

/// Ends the turn's way back.
pub(super) fn forget_former(env: &Env) -> Result<(), String> {
    match fs::remove_file(former()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| sync(env))
            .map_err(|error| format!("{}: {error}", former().display())),
    }
}

fn sync(env: &Env) -> io::Result<()> {
    env.disk.sync_dir(former().parent().unwrap_or(Path::new("/")))
}

#[cfg(test)]
mod tests {
    use super::Step::{Finish, Leave, Replace};
    use super::*;

    fn version(text: &str) -> K3sVersion {
        format!("{text}+k3s1").parse().unwrap()
    }

    #[test]
    fn board_goes_forward_by_one_minor_version_at_most_and_by_itself_by_none() {
        let to = version("1.36.4");
        for (present, has_former, asked, by_itself) in [
            (Some("1.36.3"), false, Some(Replace), Replace),
            (Some("1.36.3"), true, Some(Replace), Replace),
            (Some("1.35.9"), false, Some(Replace), Leave),
            (Some("1.34.9"), false, None, Leave),
            (Some("1.36.5"), false, None, Leave),
            (Some("1.36.4"), false, Some(Leave), Leave),
            (Some("1.36.4"), true, Some(Finish), Finish),
            (None, false, None, Leave),
        ] {
            let present = present.map(version);
            assert_eq!(
                step(to, &K3sSource::Release, present, has_former).ok(),
                asked,
                "{present:?}"
            );
            assert_eq!(
                step(to, &K3sSource::Patch, present, has_former),
                Ok(by_itself),
                "{present:?}"
            );
        }
    }

    #[test]
    fn server_goes_back_only_within_a_minor_version() {
        let former = version("1.36.3");
        assert!(may_go_back(former, version("1.36.4"), false));
        assert!(!may_go_back(former, version("1.37.0"), false));
        assert!(may_go_back(former, version("1.37.0"), true));
    }
}
