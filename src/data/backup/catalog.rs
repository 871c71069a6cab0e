//! Says what a file in a directory or a bucket is to this cluster, and remembers it: reading a
//! label may mean a download.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::types::ClusterId;

use super::name;
use crate::etcd_file::label::BackupLabel;
use k3s_server_base::types::unix_seconds;

/// A file or an object, as a listing shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) changed: SystemTime,
}

/// A directory or a folder of a bucket.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// What a name is appended to.
    pub(super) url: String,
    /// The server that has it, or `s3`.
    pub(super) holder: String,
}

impl Place {
    /// A file of which only its entry is known.
    pub(super) fn file(&self, entry: &Entry) -> BackupFile {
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

/// The backups of all servers.
#[derive(Debug)]
pub(super) struct Catalog {
    cluster: ClusterId,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// By place and name. `None`: it could not be read, and the journal says so.
    labels: BTreeMap<(String, String), (Entry, Option<BackupLabel>)>,
    /// The highest serial of this cluster that was seen anywhere.
    serial: u64,
}

impl Catalog {
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self { cluster, known: Mutex::default() }
    }

    pub(super) const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A backup of this cluster has this serial.
    pub(super) fn saw(&self, serial: u64) {
        let mut known = self.known();
        known.serial = known.serial.max(serial);
    }

    /// The serial of a new backup: the time, unless an earlier backup has as much. So it is also
    /// above those that this server cannot see, as long as clocks are right.
    pub(super) fn next_serial(&self, now: SystemTime) -> u64 {
        self.known().serial.saturating_add(1).max(unix_seconds(now))
    }

    /// Forgets the files of a place that are not among these any more.
    pub(super) fn keep(&self, place: &Place, entries: &[Entry]) {
        let names: BTreeSet<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
        self.known().labels.retain(|(url, name), _| *url != place.url || names.contains(&**name));
    }

    /// The backup that an entry is. `None`: it is none, or it cannot be read.
    pub(super) fn describe(
        &self,
        place: &Place,
        entry: &Entry,
        read: impl FnOnce() -> io::Result<BackupLabel>,
    ) -> Option<BackupFile> {
        let file = place.file(entry);
        match self.label(place, entry, read)? {
            BackupLabel::Cluster { cluster, serial, servers } if cluster == self.cluster => {
                let series = name::series(&entry.name, &servers);
                // A number at the end of another name is no time.
                let made = if series.is_some() { file.made } else { signed(entry.changed) };
                let serial = serial.unwrap_or(made.unsigned_abs());
                self.saw(serial);
                let original = servers.contains(&place.holder)
                    && name::series(&entry.name, &[&place.holder]) == series;
                let series = series.unwrap_or_default().to_owned();
                Some(BackupFile { ours: Some(true), made, serial, series, original, ..file })
            }
            BackupLabel::Cluster { .. } | BackupLabel::Snapshot => Some(file),
            BackupLabel::NoBackup => None,
        }
    }

    fn label(
        &self,
        place: &Place,
        entry: &Entry,
        read: impl FnOnce() -> io::Result<BackupLabel>,
    ) -> Option<BackupLabel> {
        let key = (place.url.clone(), entry.name.clone());
        let before = self.known().labels.get(&key).filter(|(was, _)| was == entry).cloned();
        if let Some((_, Some(label))) = before {
            return Some(label);
        }
        let label = read();
        if let (Err(error), None) = (&label, before) {
            let (url, name) = &key;
            tracing::warn!("{url}{name} cannot be read, so it is no backup and stays: {error}");
        }
        let label = label.ok();
        self.known().labels.insert(key, (entry.clone(), label.clone()));
        label
    }
}

/// Deletes a backup through `delete`, which says whether it was still there. Each deletion of a
/// backup goes through here.
pub(super) fn delete(
    file: &BackupFile,
    reason: &str,
    delete: impl FnOnce() -> io::Result<bool>,
) -> io::Result<()> {
    let path = file.location.strip_prefix("file://").unwrap_or(&file.location);
    if !file.ours() && !file.copy {
        return Err(io::Error::other(format!(
            "{path} is not deleted: it does not show that this cluster has made it. Delete it by hand if it is not needed"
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

/// What a command or the retention has done, and what it could not do.
#[derive(Debug, Default)]
pub(super) struct Done {
    pub(super) files: Vec<BackupFile>,
    pub(super) troubles: Vec<String>,
}

impl Done {
    /// Deletes each of these files: one that cannot go does not keep the others.
    pub(super) fn deleting<'a>(
        files: impl Iterator<Item = &'a BackupFile>,
        delete: impl Fn(&BackupFile) -> io::Result<()>,
    ) -> Self {
        let mut done = Self::default();
        for file in files {
            match delete(file) {
                Ok(()) => done.files.push(file.clone()),
                Err(error) => done.troubles.push(error.to_string()),
            }
        }
        done
    }

    /// Where no command waits for the result.
    pub(super) fn warn(&self) {
        for trouble in &self.troubles {
            tracing::warn!("an old backup stays: {trouble}");
        }
    }
}

impl From<Vec<BackupFile>> for Done {
    fn from(files: Vec<BackupFile>) -> Self {
        Self { files, troubles: Vec::new() }
    }
}
