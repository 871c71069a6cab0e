//! The state of the cluster's backups as known to this process, for status and metrics.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// The state of the cluster's backups as known to this process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupsSeen {
    /// Backups that this server has made since its start.
    pub made: u64,
    /// The number of backups that this server failed to create or to copy elsewhere.
    pub failed: u64,
    /// The newest scheduled or other backup of the cluster, and the server that has it.
    pub newest: Option<Newest>,
    /// The newest one that is in S3, as far as this server has looked.
    pub in_s3: Option<String>,
    /// The time by which the scheduled backup is overdue.
    pub overdue: Duration,
    /// The error of the last attempt, or `None` if it succeeded.
    pub trouble: Option<String>,
}

/// The newest backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newest {
    pub name: String,
    /// The creation time.
    pub made: SystemTime,
    /// The file size.
    pub bytes: u64,
    /// Names of the servers that have it.
    pub servers: Vec<String>,
}

static SEEN: Mutex<BackupsSeen> = Mutex::new(BackupsSeen {
    made: 0,
    failed: 0,
    newest: None,
    in_s3: None,
    overdue: Duration::ZERO,
    trouble: None,
});

/// Returns a copy of the current backup state.
pub fn seen() -> BackupsSeen {
    SEEN.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Updates the backup state.
pub fn note(change: impl FnOnce(&mut BackupsSeen)) {
    change(&mut SEEN.lock().unwrap_or_else(PoisonError::into_inner));
}
