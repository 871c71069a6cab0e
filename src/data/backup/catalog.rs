//! Classifies the files in a directory or bucket by which cluster made them. Results are cached,
//! because reading a label may require a download.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use super::name;
use super::retention::Deletable;
use crate::etcd_file::label::BackupLabel;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::ClusterId;
use k3s_server_base::types::unix_seconds;

/// One file or S3 object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListedFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) changed: SystemTime,
}

/// A directory, or a folder in a bucket, that holds backups.
#[derive(Clone, Debug)]
pub(super) struct BackupLocation {
    /// The URL prefix to which a file name is appended.
    pub(super) url: String,
    /// The name of the server that has the directory, or `s3`.
    pub(super) holder: String,
}

impl BackupLocation {
    /// Describes a file from its listing alone, as one that does not belong to this cluster.
    pub(super) fn file(&self, entry: &ListedFile) -> BackupFile {
        BackupFile {
            name: entry.name.clone(),
            server: self.holder.clone(),
            location: format!("{}{}", self.url, entry.name),
            bytes: entry.bytes,
            made: signed(name::made(&entry.name).unwrap_or(entry.changed)),
            ours: Some(false),
            ..BackupFile::default()
        }
    }
}

fn signed(time: SystemTime) -> i64 {
    i64::try_from(unix_seconds(time)).unwrap_or(i64::MAX)
}

/// A cache of the labels of backup files, and the highest serial number seen.
#[derive(Debug)]
pub(super) struct BackupCatalog {
    cluster: ClusterId,
    known: Mutex<CachedLabel>,
}

#[derive(Debug, Default)]
struct CachedLabel {
    /// The labels by location and file name. `None` means that reading failed and was logged.
    labels: BTreeMap<(String, String), (ListedFile, Option<BackupLabel>)>,
    /// The highest serial number of this cluster's backups seen anywhere.
    serial: u64,
}

impl BackupCatalog {
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self { cluster, known: Mutex::default() }
    }

    pub(super) const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn known(&self) -> MutexGuard<'_, CachedLabel> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a backup of this cluster has this serial number.
    pub(super) fn record_serial(&self, serial: u64) {
        let mut known = self.known();
        known.serial = known.serial.max(serial);
    }

    /// Returns the serial number for a new backup: the current Unix time, or one more than the
    /// highest known serial if that is greater. With correct clocks, it also exceeds the serials
    /// that this server cannot see.
    pub(super) fn next_serial(&self, now: SystemTime) -> u64 {
        self.known().serial.saturating_add(1).max(unix_seconds(now))
    }

    /// Drops the cached labels of files in `location` that are no longer listed.
    pub(super) fn keep(&self, location: &BackupLocation, entries: &[ListedFile]) {
        let names: BTreeSet<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        self.known()
            .labels
            .retain(|(url, name), _| *url != location.url || names.contains(&**name));
    }

    /// Describes the backup in `entry`, using `read` if its label is not cached. Returns `None` if
    /// the file is not a backup, or is unreadable and not named like one.
    pub(super) fn describe(
        &self,
        location: &BackupLocation,
        entry: &ListedFile,
        read: impl FnOnce() -> io::Result<BackupLabel>,
    ) -> Option<BackupFile> {
        let file = location.file(entry);
        let label = match self.label(location, entry, read) {
            Ok(label) => label,
            Err(_) if name::made(&entry.name).is_none() => return None,
            Err(error) => return Some(BackupFile { unreadable: error.to_string(), ..file }),
        };
        match label {
            BackupLabel::Cluster { cluster, serial, servers } if cluster == self.cluster => {
                let series = name::series(&entry.name, &servers);
                // If the name does not follow our pattern, a number at its end is not a timestamp.
                let made = if series.is_some() { file.made } else { signed(entry.changed) };
                let serial = serial.unwrap_or(made.unsigned_abs());
                self.record_serial(serial);
                let original = servers.contains(&location.holder)
                    && name::series(&entry.name, &[&location.holder]) == series;
                let series = series.unwrap_or_default().to_owned();
                Some(BackupFile { ours: Some(true), made, serial, series, original, ..file })
            }
            BackupLabel::Cluster { cluster, serial, .. } => Some(BackupFile {
                other_cluster: Some(cluster.get()),
                serial: serial.unwrap_or(file.made.unsigned_abs()),
                ..file
            }),
            BackupLabel::Snapshot => Some(file),
            BackupLabel::NoBackup => None,
        }
    }

    fn label(
        &self,
        location: &BackupLocation,
        entry: &ListedFile,
        read: impl FnOnce() -> io::Result<BackupLabel>,
    ) -> io::Result<BackupLabel> {
        let key = (location.url.clone(), entry.name.clone());
        let before = self.known().labels.get(&key).filter(|(was, _)| was == entry).cloned();
        if let Some((_, Some(label))) = before {
            return Ok(label);
        }
        let label = read();
        if before.is_none()
            && let Err(error) = &label
        {
            let (url, name) = &key;
            tracing::warn!(
                "cannot read {url}{name}, so it is not counted as a backup and will not be \
                 deleted: {error}"
            );
        }
        self.known().labels.insert(key, (entry.clone(), label.as_ref().ok().cloned()));
        label
    }
}

/// Deletes a backup if this cluster provably made it, and logs the reason. `delete` removes the
/// file and returns whether it still existed. Every deletion of a backup goes through this
/// function.
fn delete(backup: &Deletable<'_>, delete: impl FnOnce() -> io::Result<bool>) -> io::Result<()> {
    let file = backup.file();
    let reason = backup.reason();
    let path = file.location.trim_prefix("file://");
    if !file.ours() && !file.copy {
        return Err(io::Error::other(format!(
            "{path} was not deleted, because it is not marked as a backup of this cluster. \
             Delete it manually if you do not need it"
        )));
    }
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"));
    if delete().map_err(failed)? {
        announce!(
            EventId::BackupDeleted,
            { fields::PATH } = path,
            { fields::REASON } = reason,
            "deleted the backup {path}: {reason}"
        );
    }
    Ok(())
}

/// The files that a backup operation processed, and the errors that occurred.
#[derive(Debug, Default)]
pub(super) struct OperationResult {
    pub(super) files: Vec<BackupFile>,
    pub(super) errors: Vec<String>,
}

impl OperationResult {
    /// Deletes backups with `remove`, which gets a name, and continues after errors.
    pub(super) fn deleting(
        backups: &[Deletable<'_>],
        remove: impl Fn(&str) -> io::Result<bool>,
    ) -> Self {
        let mut done = Self::default();
        for backup in backups {
            match delete(backup, || remove(&backup.file().name)) {
                Ok(()) => done.files.push(backup.file().clone()),
                Err(error) => done.errors.push(error.to_string()),
            }
        }
        done
    }

    /// Logs the errors, for when no command is waiting for the result.
    pub(super) fn warn(&self) {
        for error in &self.errors {
            tracing::warn!("could not delete an old backup: {error}");
        }
    }
}

impl From<Vec<BackupFile>> for OperationResult {
    fn from(files: Vec<BackupFile>) -> Self {
        Self { files, errors: Vec::new() }
    }
}
