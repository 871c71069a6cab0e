//! The state of the cluster's backups as known to this process, for status and metrics.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// The state of the cluster's backups as known to this process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupsSeen {
    /// The number of backups that this server has created since it started.
    pub made: u64,
    /// The number of backups that this server failed to create or to copy elsewhere.
    pub failed: u64,
    /// The cluster's newest backup, scheduled or not, and the servers that have it.
    pub newest: Option<Newest>,
    /// The name of the newest backup that this server has seen in S3.
    pub in_s3: Option<String>,
    /// The time by which the scheduled backup is overdue.
    pub overdue: Duration,
    /// The error of the last attempt, or `None` if it succeeded.
    pub trouble: Option<String>,
    /// The time for which this server's `etcd-snapshot-dir` has lacked a backup that is due.
    pub directory_late: Option<Duration>,
    /// The time for which this server's bucket has lacked a backup that is due.
    pub bucket_late: Option<Duration>,
    pub lost: Option<LostBackup>,
}

/// The newest backup of a cluster that this one may replace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostBackup {
    pub name: String,
    /// The creation time, in Unix seconds.
    pub made: i64,
    /// The file size.
    pub bytes: u64,
    /// The number of such clusters that have left backups.
    pub clusters: usize,
}

/// A description of the cluster's newest backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newest {
    pub name: String,
    /// The creation time.
    pub made: SystemTime,
    /// The file size.
    pub bytes: u64,
    /// The names of the servers that have the backup.
    pub servers: Vec<String>,
}

static SEEN: Mutex<BackupsSeen> = Mutex::new(BackupsSeen {
    made: 0,
    failed: 0,
    newest: None,
    in_s3: None,
    overdue: Duration::ZERO,
    trouble: None,
    directory_late: None,
    bucket_late: None,
    lost: None,
});

/// Returns a copy of the current backup state.
pub fn seen() -> BackupsSeen {
    SEEN.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Updates the backup state.
pub fn note(change: impl FnOnce(&mut BackupsSeen)) {
    change(&mut SEEN.lock().unwrap_or_else(PoisonError::into_inner));
}
