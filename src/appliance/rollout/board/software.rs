//! Keeps root's records of this board's software, and derives the facts about it. The records
//! describe the card, so a restore does not change them.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::boot_packages;
use crate::boards::probe::KEPT_BACK;
use crate::k3s_history::K3sHistory;
use crate::rollout::record::job::RootFacts;
use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::state_dir::{TURN, turn_file};
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::pki::certificates;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::program;
use k3s_server_settings::config::Config;

const K3S_HISTORY: &str = "k3s-history.json";

/// The file with the URLs of the repositories that the last upgrade had to leave out.
pub(crate) const FAILING_REPOSITORIES: &str = "failing-repositories";

/// The file that exists while a job runs.
const UNFINISHED_JOB: &str = "unfinished.json";

/// The length limit of a list that every report carries.
const LISTED_MAX: usize = 20;

/// Brings the records up to date, and returns the facts about the software.
pub(super) fn observe(env: &Env, config: &Config) -> RootFacts {
    boot_packages::note_booted();

    let k3s = installed_k3s();
    // A new card may still exchange its K3s for the cluster's earlier one.
    if certificates::has_joined(&config.data_dir) {
        note_k3s_outside_job(env, k3s);
    }

    RootFacts {
        kept_back: read_list(env, &turn_file(KEPT_BACK)),
        failing_repositories: read_list(env, &turn_file(FAILING_REPOSITORIES)),
        // Only a successful run of apt with all repositories writes the file.
        updated: fs::metadata(turn_file(KEPT_BACK)).ok().map(|file| file.mtime()),
        withdrawn_k3s: k3s.and_then(|installed| k3s_history(env).withdrawn(installed)),
        debian: fs::read_to_string("/etc/os-release").ok().as_deref().and_then(debian_release),
        ..RootFacts::default()
    }
}

/// Returns the number of the release, if the system is Debian or Raspberry Pi OS.
fn debian_release(os_release: &str) -> Option<u8> {
    let value_of = |key: &str| {
        os_release.lines().find_map(|line| Some(line.strip_prefix(key)?.trim_matches('"')))
    };
    if !matches!(value_of("ID=")?, "debian" | "raspbian") {
        return None;
    }
    value_of("VERSION_ID=")?.parse().ok()
}

/// Reads a list that is only displayed, and that the next upgrade writes again.
fn read_list(env: &Env, path: &Path) -> Vec<String> {
    let text = kept_file::read(&*env.disk, path, kept_file::text).hint().unwrap_or_default();
    text.split_whitespace().take(LISTED_MAX).map(str::to_owned).collect()
}

pub(crate) fn installed_k3s() -> Option<K3sVersion> {
    program::version()?.parse().ok()
}

/// Reads this card's history. A damaged one begins again, because the other boards and the
/// datastore also know a withdrawn release.
pub(crate) fn k3s_history(env: &Env) -> K3sHistory {
    kept_file::read(&*env.disk, &turn_file(K3S_HISTORY), kept_file::json).hint().unwrap_or_default()
}

/// Records the installed release, unless a running job may still roll it back.
pub(crate) fn note_k3s_outside_job(env: &Env, installed: Option<K3sVersion>) {
    if !turn_file(UNFINISHED_JOB).exists() {
        note_k3s(env, installed);
    }
}

/// Records the installed release. After a failure, the next refresh of the facts tries again.
pub(crate) fn note_k3s(env: &Env, installed: Option<K3sVersion>) {
    let Some(version) = installed else { return };
    let stored = k3s_history(env);
    let mut history = stored.clone();
    history.note(version);
    if history == stored {
        return;
    }

    let bytes = serde_json::to_vec(&history).map_err(io::Error::from);
    if let Err(error) = bytes.and_then(|bytes| store(env, &turn_file(K3S_HISTORY), &bytes)) {
        tracing::warn!("cannot write {TURN}/{K3S_HISTORY}: {error}");
    }
}

/// Replaces a record durably.
pub(crate) fn store(env: &Env, path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent()
        && !directory.exists()
    {
        env.disk.create_dir_all(directory)?;
        env.disk.sync_dir(&directory.join(".."))?;
    }
    block_on(small_file::replace(env, path, bytes))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::env::host;

    #[test]
    fn zeros_are_not_the_name_of_a_package() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kept-back");
        for (content, expected) in [("vim", "vim"), ("\0\0\0", ""), ("vi\0", "")] {
            fs::write(&path, content).unwrap();
            assert_eq!(read_list(&host::env(), &path).concat(), expected);
        }
    }

    #[test]
    fn only_a_numbered_release_of_debian_is_reported() {
        assert_eq!(debian_release("VERSION_ID=\"13\"\nID=debian\n"), Some(13));
        assert_eq!(debian_release("VERSION_ID=\"12\"\nID=raspbian\n"), Some(12));
        assert_eq!(debian_release("VERSION_ID=\"7\"\nID=other\nID_LIKE=debian\n"), None);
        assert_eq!(debian_release("ID=debian\n"), None);
    }
}
