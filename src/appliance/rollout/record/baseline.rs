//! Tells a value that was edited by hand on this board from one that is merely outdated.
//!
//! The root unit stores digests of the board's files when it first runs on an SD card, and after
//! each step that writes them. A key that differs from this baseline was edited by the operator.
//! It stays edited until a step writes it, because an edit back to the old value is an edit too.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use k3s_server_base::env::kept_file::{self, Content};
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::run_dir;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::shared_settings::shared_values::{self, SettingDigests};
use k3s_server_settings::config::{Config, MergedSettings, keys};

const DIRECTORY: &str = k3s_server_base::state_dir::TURN;

/// The name of the file in [`DIRECTORY`], and of the daemon's copy in root's runtime directory.
const FILE: &str = k3s_server_base::state_dir::SETTINGS_BASELINE;

/// The key of the token's digest, whether it comes from `token` or from `token-file`.
pub const TOKEN: &str = "token";

/// The baseline of a key that was seen edited. It equals no digest.
const EDITED: &str = "edited";

/// Returns the digest of the token in a board's files.
pub(crate) fn token_digest(files: &MergedSettings) -> Option<String> {
    let text = match files.one("token-file") {
        Some(path) => fs::read_to_string(&path.text).ok()?,
        None => files.one(TOKEN)?.text.clone(),
    };
    shared_values::token_digest(&text)
}

fn digests(files: &MergedSettings) -> SettingDigests {
    let mut digests = shared_values::digests(&shared_values::of(files, BoardRole::Server));
    if let Some(token) = token_digest(files) {
        digests.insert(TOKEN.to_owned(), token);
    }
    digests
}

/// Returns the keys that were edited by hand, or `None` if root has published no baseline.
pub(crate) fn edited_keys(files: &MergedSettings) -> Option<BTreeSet<String>> {
    let baseline: SettingDigests = small_file::read_json(&Path::new(run_dir::TURN).join(FILE))?;
    Some(differing_keys(&baseline, &digests(files)))
}

pub(crate) fn differing_keys(
    baseline: &SettingDigests,
    current: &SettingDigests,
) -> BTreeSet<String> {
    let keys = baseline.keys().chain(current.keys());
    keys.filter(|key| baseline.get(*key) != current.get(*key)).cloned().collect()
}

/// Returns whether a board may have its own value of a key, unlike the token and a critical flag.
fn may_differ(name: &str) -> bool {
    keys::find(name).is_some_and(|key| key.is_shared() && !key.critical) && name != TOKEN
}

/// Takes the values that a step has written into the baseline, and marks other changes as edits.
pub(crate) fn observe(
    baseline: &mut SettingDigests,
    current: &SettingDigests,
    is_written: impl Fn(&str) -> bool,
) {
    for key in differing_keys(baseline, current) {
        if is_written(&key) {
            baseline.remove(&key);
            baseline.extend(current.get(&key).map(|digest| (key, digest.clone())));
        } else if may_differ(&key) {
            baseline.insert(key, EDITED.to_owned());
        }
    }
}

/// Returns the baseline that replaces a lost one. Any value may have been an edit.
fn after_loss(current: &SettingDigests) -> SettingDigests {
    let mut baseline = current.clone();
    for key in shared_values::keys(BoardRole::Server).filter(|key| may_differ(key.name)) {
        baseline.insert(key.name.to_owned(), EDITED.to_owned());
    }
    baseline
}

/// Publishes the baseline for the daemon, and creates it on a new SD card.
pub(crate) fn publish(env: &Env, config: &Config) {
    accept(env, config, |_| false);
}

/// Takes the current values of the keys that a step has written into the baseline. A failure only
/// makes them count as edits by hand, so it does not fail the step.
pub fn accept(env: &Env, config: &Config, is_written: impl Fn(&str) -> bool) {
    if let Err(error) = update(env, config, is_written) {
        tracing::warn!(%error, "cannot update {DIRECTORY}/{FILE}");
    }
}

fn update(env: &Env, config: &Config, is_written: impl Fn(&str) -> bool) -> io::Result<()> {
    let path = Path::new(DIRECTORY).join(FILE);
    let current = digests(&shared_values::read_again(config));

    let mut baseline = match kept_file::read(&*env.disk, &path, kept_file::json) {
        Content::Intact(stored) => stored,
        Content::Absent => {
            env.disk.create_dir_all(Path::new(DIRECTORY))?;
            env.disk.sync_dir(&Path::new(DIRECTORY).join(".."))?;
            current.clone()
        }
        Content::Unusable(unusable) => {
            tracing::warn!("{unusable}; all settings now count as edited by hand");
            after_loss(&current)
        }
    };
    observe(&mut baseline, &current, is_written);
    block_on(kept_file::ensure_json(env, &path, &baseline))??;

    fs::create_dir_all(run_dir::TURN)?;
    small_file::publish_json(&Path::new(run_dir::TURN).join(FILE), Some(&baseline), 0o644)
}
