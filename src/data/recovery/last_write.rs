//! Finds the time at which a node last wrote an entry to its log, for display.
//!
//! Entries carry no time, so this is the modification time of the log. Opening and closing the log
//! change that time too. It is therefore first saved in the file [`FILE`], together with the end of
//! the log to which it applies.
//!
//! # Format
//!
//! One line: the term and the index of the last entry, and the time in seconds since 1970.

use std::path::Path;

use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::layout::log_dir;
use k3s_server_base::types::{LogId, unix_seconds};
use k3s_server_raft::Node;

use crate::data_dir::DataDir;

/// The name of the file in the data directory. It is quarantined with the log.
pub(super) const FILE: &str = "last-write";

/// The age in seconds below which the time of a shutdown is close enough to that of the last write.
const RECENT_SECONDS: u64 = 60;

/// Returns the time at which the log in the data directory `dir` was modified.
pub fn log_modified(env: &Env, dir: &Path) -> Option<u64> {
    let files = env.disk.list(&log_dir(dir)).ok()?;
    files.iter().filter_map(|file| env.disk.changed(file).ok()?).max().map(unix_seconds)
}

fn prefix(end: LogId) -> String {
    format!("{} {} ", end.term.get(), end.index.get())
}

fn saved(env: &Env, dir: &Path, end: LogId) -> Option<u64> {
    let line = kept_file::read(&*env.disk, &dir.join(FILE), kept_file::lines).hint()?;
    line.strip_prefix(&prefix(end))?.trim_end().parse().ok()
}

/// Returns the time of the last write to the log in `dir`, whose last entry is `end`.
pub(super) fn find(env: &Env, dir: &Path, end: Option<LogId>) -> Option<u64> {
    end.and_then(|end| saved(env, dir, end)).or_else(|| log_modified(env, dir))
}

async fn save(env: &Env, dir: &Path, end: Option<LogId>, modified: Option<u64>) {
    let Some((end, modified)) = end.zip(modified) else { return };
    if saved(env, dir, end).is_none() {
        let line = format!("{}{modified}\n", prefix(end));
        // A full card must not prevent a start. The time that is shown is then too late.
        drop(small_file::replace(env, &dir.join(FILE), line.as_bytes()).await);
    }
}

/// Saves `modified`, the result of [`log_modified`] from before the log was opened.
pub async fn save_after_open(env: &Env, dir: &DataDir, modified: Option<u64>) {
    save(env, &dir.path, dir.wal.hard_state().last, modified).await;
}

/// Saves the time before a running node closes its log, unless the last write is recent.
pub(super) async fn save_before_close(node: &Node, dir: &Path) {
    let env = node.env();
    let now = unix_seconds(node.env().clock.wall());
    let modified = log_modified(env, dir).filter(|modified| modified + RECENT_SECONDS < now);
    save(env, dir, node.wal().hard_state().last, modified).await;
}
