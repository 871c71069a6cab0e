//! Records which backups this server has copied from other servers.
//!
//! Another server's backup in this server's directory is not necessarily a copy: the directory may
//! be shared, or this server may have had a different node name.
//!
//! # Format
//!
//! The file `backup-copies` in the data directory has one line per copy: its modification time in
//! nanoseconds since 1970, a space, and its name. The time distinguishes a copy from an original on
//! a disk that is later mounted at the same path. If a line is lost, the file is merely never
//! deleted.

use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use k3s_server_base::env::{Env, kept_file, small_file};

use super::catalog::ListedFile;

const FILE: &str = "backup-copies";

/// The maximum number of copies. This many lines with the longest names still fit in a small file.
pub(super) const COPIES_MAX: usize = 200;

/// The list of files that this server wrote as copies.
#[derive(Debug, Default)]
pub(super) struct CopyList(String);

fn line(entry: &ListedFile) -> String {
    let written = entry.changed.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{} {}", written.as_nanos(), entry.name)
}

impl CopyList {
    pub(super) fn load(env: &Env, db_dir: &Path) -> Self {
        let text = kept_file::read(&*env.disk, &db_dir.join(FILE), kept_file::text).hint();
        Self(text.unwrap_or_default())
    }

    pub(super) fn has(&self, entry: &ListedFile) -> bool {
        let wanted = line(entry);
        self.0.lines().any(|line| line == wanted)
    }

    /// Adds the file `name` to the list, and drops files that no longer exist.
    pub(super) async fn add(
        env: &Env,
        db_dir: &Path,
        name: &str,
        entries: &[ListedFile],
    ) -> io::Result<()> {
        let before = Self::load(env, db_dir);
        let copies = entries.iter().filter(|entry| entry.name == name || before.has(entry));
        let text: String = copies.map(|entry| line(entry) + "\n").collect();
        small_file::replace(env, &db_dir.join(FILE), text.as_bytes()).await
    }
}
