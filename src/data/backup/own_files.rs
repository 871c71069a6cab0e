//! Keeps the last listing of this server's backup directory in memory, so that the status page can
//! show it without reading the card.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use k3s_server_base::proto::node::BackupFile;

/// The backups in a directory, oldest first, or the reason why it could not be listed.
pub type BackupListing = Result<Vec<BackupFile>, String>;

static LISTING: Mutex<Option<BackupListing>> = Mutex::new(None);

fn listing() -> MutexGuard<'static, Option<BackupListing>> {
    LISTING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the last listing with the changes since then, or `None` before the first listing.
pub fn last_listing() -> Option<BackupListing> {
    listing().clone()
}

pub(super) fn record_listing(listed: &io::Result<Vec<BackupFile>>) {
    *listing() = Some(listed.as_ref().cloned().map_err(ToString::to_string));
}

pub(super) fn record_written(file: &BackupFile) {
    if let Some(Ok(files)) = &mut *listing() {
        files.retain(|known| known.name != file.name);
        files.push(file.clone());
        files.sort_by_key(|known| known.serial);
    }
}

pub(super) fn record_deleted(deleted: &[BackupFile]) {
    if let Some(Ok(files)) = &mut *listing() {
        files.retain(|known| deleted.iter().all(|file| file.name != known.name));
    }
}
