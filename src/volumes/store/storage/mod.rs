//! Stores the files of one repository in restic's default layout, in a directory or in S3.
//!
//! # Invariants
//!
//! - A file is durable and complete under its name when a write returns, or absent. restic orders
//!   its writes so that this keeps a repository usable after any power cut.
//! - No data takes the free space of a disk below its reserve. `card` does that for a card.
//! - Nothing is written to a read-only target, and nothing is deleted there.
//! - No access to the second target blocks for longer than its timeout.

mod file_names;
mod files;
mod target;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::file_names::CONFIG;
use self::files::{Files, check_disk_space, if_found};
use super::card::CardDirectory;
use super::index_space;
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::generations;
use crate::rules::retention::DeletableRepository;
use k3s_server_settings::config::S3;

pub(super) use file_names::{RepositoryFile, RepositoryFileKind};

/// The size of the largest file. restic is told to make packs of 4 MiB.
pub(super) const FILE_BYTES_MAX: usize = 64 << 20;

/// The time that the second target gets for one file or listing.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(2);

/// The size of the nonce and the checksum, which every encrypted file has.
const ENCRYPTION_BYTES: u64 = 32;

/// The place of a target's repositories. All methods block.
#[derive(Clone)]
pub(super) struct TargetStorage {
    pub(super) place: Place,
    /// Whether the repositories belong to the real cluster, of which this one is a trial.
    pub(super) is_read_only: bool,
}

#[derive(Clone)]
pub(super) enum Place {
    Card(Arc<CardDirectory>),
    Disk(PathBuf),
    S3(Arc<S3>),
}

/// The place of one repository. All methods block.
#[derive(Clone)]
pub(super) struct RepositoryStorage {
    pub(super) target: TargetStorage,
    /// The name of its directory.
    directory: String,
    files: Files,
}

impl RepositoryStorage {
    pub(super) const fn is_on_card(&self) -> bool {
        matches!(self.target.place, Place::Card(_))
    }

    /// Has a card measure this repository again.
    pub(super) fn forget_size(&self) {
        if let Place::Card(card) = &self.target.place {
            card.forget_size(&self.directory);
        }
    }

    fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(Files) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let files = self.files.clone();
        self.target.access(TRANSFER_TIMEOUT, || work(files))
    }

    /// Returns the names and sizes of the files of a kind.
    pub(super) fn list(&self, kind: RepositoryFileKind) -> Result<Vec<(String, u64)>> {
        self.access(move |files| files.list(kind))
    }

    pub(super) fn size(&self, file: RepositoryFile) -> Result<Option<u64>> {
        self.access(move |files| files.size(&file))
    }

    /// Reads at most `length` bytes from an offset on.
    pub(super) fn read(
        &self,
        file: RepositoryFile,
        from: u64,
        length: u64,
    ) -> Result<Option<Vec<u8>>> {
        self.access(move |files| files.read(&file, from, length))
    }

    /// Writes a file. Data has to fit within the limit of a card, or above the reserve of a disk.
    pub(super) fn write(&self, file: RepositoryFile, bytes: Bytes) -> Result<()> {
        if file.kind != RepositoryFileKind::Data {
            return self.write_at_any_level(file, bytes);
        }

        self.target.check_changeable()?;
        let Self { target, directory, .. } = self.clone();
        let written = self.access(move |files| {
            match &target.place {
                Place::Card(card) => card.admit(&directory, bytes.len() as u64)?,
                Place::Disk(top) => check_disk_space(top, bytes.len() as u64)?,
                Place::S3(_) => {}
            }
            files.write(&file, &bytes)
        });
        written.inspect_err(|_| self.forget_size())
    }

    /// Writes a file whatever the free space, as a pruning has to.
    pub(super) fn write_at_any_level(&self, file: RepositoryFile, bytes: Bytes) -> Result<()> {
        self.target.check_changeable()?;
        let written = self.access(move |files| files.write(&file, &bytes));
        self.forget_size();
        written
    }

    pub(super) fn remove(&self, file: RepositoryFile) -> Result<()> {
        self.target.check_changeable()?;
        let place = self.target.place.clone();
        let removed = self.access(move |files| {
            if let (Place::Card(card), Files::Directory(path)) = (&place, &files)
                && file.kind == RepositoryFileKind::Data
            {
                if_found(index_space::replace_with(&card.path, &path.join(file.path())))
                    .cannot("keep space for an index")?;
            }
            files.remove(&file)
        });
        self.forget_size();
        removed
    }

    pub(super) fn is_initialized(&self) -> Result<bool> {
        Ok(self.size(CONFIG)?.is_some())
    }

    /// Returns whether there is a repository, and fails if its configuration or its key is lost. A
    /// new key among the old files would make them unreadable even after the lost file is back.
    pub(super) fn check_exists(&self) -> Result<bool> {
        use RepositoryFileKind::{Data, Index, Keys, Snapshots};
        let Some(config_bytes) = self.size(CONFIG)? else {
            for kind in [Snapshots, Index, Data] {
                if !self.list(kind)?.is_empty() {
                    return Err(VolumeFailure::damaged("its file `config` is missing"));
                }
            }
            return Ok(false);
        };
        if config_bytes <= ENCRYPTION_BYTES {
            return Err(VolumeFailure::damaged("its file `config` is cut off"));
        }

        for (hash, bytes) in self.list(Keys)? {
            let key = RepositoryFile { kind: Keys, hash };
            if bytes > 0 && self.read(key.clone(), 0, bytes)?.is_some_and(|it| key.is_name_of(&it))
            {
                return Ok(true);
            }
        }
        Err(VolumeFailure::damaged("it has no intact key"))
    }

    /// Prepares `restic init`. It removes the key of an interrupted one, which would make restic
    /// refuse, but never a key that protects data.
    pub(super) fn create(&self) -> Result<()> {
        if self.check_exists()? {
            return Ok(());
        }
        self.remove_kind(RepositoryFileKind::Keys)
    }

    fn remove_kind(&self, kind: RepositoryFileKind) -> Result<()> {
        if kind == RepositoryFileKind::Config {
            return self.remove(CONFIG);
        }
        self.list(kind)?
            .into_iter()
            .try_for_each(|(hash, _)| self.remove(RepositoryFile { kind, hash }))
    }

    /// Returns the space that the files take, each in whole blocks.
    pub(super) fn bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for kind in
            RepositoryFileKind::ALL.into_iter().filter(|it| *it != RepositoryFileKind::Config)
        {
            bytes += self.list(kind)?.iter().map(|it| it.1.next_multiple_of(4096)).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Deletes the whole repository.
    pub(super) fn destroy(&self, decision: &DeletableRepository) -> Result<()> {
        self.target.check_changeable()?;
        let snapshots = self.list(RepositoryFileKind::Snapshots)?;
        if !decision.covers(&generations::listing(snapshots.iter().map(|it| &*it.0))) {
            return Err("it has changed since it was last read").cannot("delete a repository");
        }
        RepositoryFileKind::ALL.into_iter().try_for_each(|kind| self.remove_kind(kind))?;
        self.access(|files| {
            let Files::Directory(path) = files else { return Ok(()) };
            if_found(fs::remove_dir_all(&path))
                .map(drop)
                .cannot(format!("remove {}", path.display()))
        })
    }
}
