//! Remembers when this server last had a quorum: a restore elsewhere reaches it only if it has
//! served nothing since.
//!
//! While it serves, its log and state say so by the time of their last change, and nothing else is
//! written. A start changes them too, so it first copies that time into a file. The file stays
//! until a start has found its quorum.

use std::path::Path;
use std::time::{Duration, SystemTime};

use k3s_server_base::env::{Env, small_file};
use k3s_server_base::layout::{STATE, log_dir};

use super::stamp;

const FILE: &str = "served";

/// For a start, before it opens log and state. `None`: it is not known.
pub async fn until(env: &Env, dir: &Path) -> Option<SystemTime> {
    let path = dir.join(FILE);
    if let Some(noted) = stamp::read(env, &path).ok()? {
        return Some(noted);
    }
    let files = env.disk.list(&log_dir(dir)).ok()?.into_iter().chain([dir.join(STATE)]);
    let changed = files.filter_map(|file| env.disk.changed(&file).ok()?).max()?;
    // The file has whole seconds. Without it the next start takes a later time, which is safe.
    drop(stamp::write(env, &path, changed + Duration::from_secs(1)).await);
    Some(changed)
}

/// This server has found its quorum. It must not serve while the file says that it does not.
pub fn again(env: &Env, dir: &Path) -> std::io::Result<()> {
    small_file::remove(&*env.disk, &dir.join(FILE))?;
    env.disk.sync_dir(dir)
}
