//! What this process knows of the cluster's backups, for every part that shows it.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

/// What this process knows of the cluster's backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupsSeen {
    /// Backups that this server has made since its start.
    pub made: u64,
    /// Backups that it could not make, or not bring to another place.
    pub failed: u64,
    /// The newest scheduled or other backup of the cluster, and the server that has it.
    pub newest: Option<Newest>,
    /// The newest one that is in S3, as far as this server has looked.
    pub in_s3: Option<String>,
    /// For how long the schedule has been waiting for one.
    pub overdue: Duration,
    /// Why the last attempt failed; `None` once one succeeds.
    pub trouble: Option<String>,
}

/// The newest backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newest {
    /// Its name.
    pub name: String,
    /// When it was made.
    pub made: SystemTime,
    /// Its length.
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

/// As it is known now.
pub fn seen() -> BackupsSeen {
    SEEN.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Something has changed.
pub fn note(change: impl FnOnce(&mut BackupsSeen)) {
    change(&mut SEEN.lock().unwrap_or_else(PoisonError::into_inner));
}
