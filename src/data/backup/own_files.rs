//! Keeps the last listing of this server's backup directory in memory, so that the status page and
//! the server's report can use it without reading the card.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use k3s_server_base::proto::node::BackupFile;

use super::retention;

/// The backups in a directory, oldest first, or the reason why it could not be listed.
pub type BackupListing = Result<Vec<BackupFile>, String>;

struct OwnFiles {
    /// The result of the last successful listing, with the changes since then.
    files: Option<Vec<BackupFile>>,
    /// The reason why the last listing failed.
    error: Option<String>,
}

static OWN_FILES: Mutex<OwnFiles> = Mutex::new(OwnFiles { files: None, error: None });

fn own_files() -> MutexGuard<'static, OwnFiles> {
    OWN_FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the last listing with the changes since then, or `None` before the first listing.
pub fn last_listing() -> Option<BackupListing> {
    let own = own_files();
    match &own.error {
        Some(error) => Some(Err(error.clone())),
        None => own.files.clone().map(Ok),
    }
}

/// Returns the newest backup that this server has. A failed listing does not change the result,
/// because a NAS that is off has not lost its files.
pub fn newest_own() -> Option<BackupFile> {
    retention::newest(own_files().files.iter().flatten()).cloned()
}

pub(super) fn record_listing(listed: &io::Result<Vec<BackupFile>>) {
    let mut own = own_files();
    match listed {
        Ok(files) => *own = OwnFiles { files: Some(files.clone()), error: None },
        Err(error) => own.error = Some(error.to_string()),
    }
}

pub(super) fn record_written(file: &BackupFile) {
    if let Some(files) = &mut own_files().files {
        files.retain(|known| known.name != file.name);
        files.push(file.clone());
        files.sort_by_key(|known| known.serial);
    }
}

pub(super) fn record_deleted(deleted: &[BackupFile]) {
    if let Some(files) = &mut own_files().files {
        files.retain(|known| deleted.iter().all(|file| file.name != known.name));
    }
}
