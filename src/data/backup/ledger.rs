//! Notes which backups this server has copied from the others.
//!
//! A backup of another server in this server's directory need not be a copy: the directory may be
//! shared, or the file may be from the time of another node name.
//!
//! # Format
//!
//! The file `backup-copies` in the data directory has a line for each copy: when it was written,
//! in nanoseconds since 1970, a blank, and its name. The time tells a copy from the original on a
//! disk that is mounted in the same place later. A line that is lost means that a file stays.

use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use k3s_server_base::env::{Env, small_file};

use super::catalog::Entry;

const FILE: &str = "backup-copies";

/// So many lines with the longest names fit a small file.
pub(super) const COPIES_MAX: usize = 200;

/// What is known of the backup files that were read before.
#[derive(Debug, Default)]
pub(super) struct Ledger(String);

fn line(entry: &Entry) -> String {
    let written = entry.changed.duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{} {}", written.as_nanos(), entry.name)
}

impl Ledger {
    pub(super) fn load(env: &Env, db_dir: &Path) -> Self {
        let bytes = small_file::read(&*env.disk, &db_dir.join(FILE)).ok().flatten();
        Self(bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default())
    }

    pub(super) fn has(&self, entry: &Entry) -> bool {
        let wanted = line(entry);
        self.0.lines().any(|line| line == wanted)
    }

    /// Adds the entry of this name, and drops the lines of files that are gone.
    pub(super) async fn add(
        env: &Env,
        db_dir: &Path,
        name: &str,
        entries: &[Entry],
    ) -> io::Result<()> {
        let before = Self::load(env, db_dir);
        let copies = entries.iter().filter(|entry| entry.name == name || before.has(entry));
        let text: String = copies.map(|entry| line(entry) + "\n").collect();
        small_file::replace(env, &db_dir.join(FILE), text.as_bytes()).await
    }
}
