//! Lists, reads and deletes the backups in a directory, which may also contain unrelated files.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{Disk, Env, Open};
use k3s_server_base::hardware;
use k3s_server_base::layout::BACKUPS;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_k3s::storage::backup_target::{TIMEOUT, check_mounted};
use k3s_server_settings::config::Config;
use tokio::sync::watch;

use super::catalog::{BackupCatalog, BackupLocation, ListedFile, OperationResult};
use super::copy_list::CopyList;
use super::retention::{self, Deletable};
use super::target_disk::TargetDisk;
use super::write::FREE_BYTES_MIN;
use super::{name, own_files, places};
use crate::etcd_file::label::{self, BackupLabel};
use crate::etcd_file::range_reader::RangeReader;

/// The time that a listing may take for each file, on a NAS behind a slow link.
const TIMEOUT_PER_FILE: Duration = Duration::from_millis(100);

/// The directory in `db-dir` for a backup that exists only to be uploaded.
const STAGING: &str = "uploading";

/// Returns the backup directory of a server with this configuration.
pub fn directory(config: &Config) -> PathBuf {
    config.backups.dir.clone().unwrap_or_else(|| config.db_dir.join(BACKUPS))
}

/// A directory of backups.
#[derive(Clone, Debug)]
pub(super) struct BackupDirectory {
    /// The environment of the data directory.
    env: Env,
    disk: TargetDisk,
    catalog: Arc<BackupCatalog>,
    server: String,
    db_dir: PathBuf,
    /// The directory that the configuration names.
    configured: PathBuf,
}

impl BackupDirectory {
    /// Returns the configured backup directory.
    pub(super) fn of(
        config: &Config,
        env: &Env,
        catalog: Arc<BackupCatalog>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let server = config.node_name.clone();
        let db_dir = config.db_dir.clone();
        let disk =
            TargetDisk { inner: Arc::clone(&env.disk), directory: directory(config), stopping };
        Self { env: env.clone(), disk, catalog, server, db_dir, configured: directory(config) }
    }

    /// Returns another backup directory on the same server.
    pub(super) fn at(&self, path: &Path) -> Self {
        Self {
            disk: TargetDisk { directory: path.to_owned(), ..self.disk.clone() },
            ..self.clone()
        }
    }

    /// Returns the directory for backups that exist only to be uploaded.
    pub(super) fn staging(&self) -> Self {
        self.at(&self.db_dir.join(STAGING))
    }

    pub(super) fn path(&self) -> &Path {
        &self.disk.directory
    }

    /// Returns the environment for the files in this directory, in which every operation times out.
    pub(super) fn env(&self) -> Env {
        Env { disk: Arc::new(self.disk.clone()), ..self.env.clone() }
    }

    /// Returns whether this directory is part of the data directory, to which no other server
    /// writes.
    pub(super) fn is_private(&self) -> bool {
        [BACKUPS, STAGING].iter().any(|name| self.path() == self.db_dir.join(name))
    }

    /// Returns the name of the place to which this directory belongs.
    pub(super) fn place(&self) -> &'static str {
        // A disk may be mounted or linked at the default path.
        let is_disk = || {
            hardware::host_mounts().iter().any(|it| it.point == self.path())
                || self.path().is_symlink()
        };
        if self.is_private() && !blocking(is_disk) { places::CARDS } else { places::DIRECTORY }
    }

    /// Checks that the disk is mounted, and creates a private directory. Any other is not created,
    /// because it may belong on a disk of which this host has no record.
    pub(super) fn prepare(&self) -> io::Result<()> {
        self.disk.at(self.path(), TIMEOUT, |_, path| check_mounted(path))?;
        if self.is_private() { self.disk.create_dir_all(self.path()) } else { Ok(()) }
    }

    /// Prefixes an error with the path of the file `name`.
    pub(super) fn error(&self, name: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.path().join(name).display()))
    }

    /// Returns the size of the largest backup that may be written here now.
    pub(super) fn available_bytes(&self) -> u64 {
        let free = |path| self.disk.free_bytes(path);
        let free = free(self.path())
            .or_else(|error| if self.is_private() { free(&self.db_dir) } else { Err(error) });
        free.unwrap_or(0).saturating_sub(FREE_BYTES_MIN)
    }

    pub(super) fn location(&self) -> BackupLocation {
        BackupLocation {
            url: format!("file://{}", self.path().join("").display()),
            holder: self.server.clone(),
        }
    }

    /// Lists the files that are not hidden. A file that cannot be opened has length 0.
    fn entries(&self) -> io::Result<Vec<ListedFile>> {
        let failed = |error| self.error("", &error);
        self.disk.at(self.path(), TIMEOUT, |_, path| check_mounted(path)).map_err(failed)?;
        let paths = match self.disk.list(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(failed)?,
        };
        let timeout = TIMEOUT + TIMEOUT_PER_FILE * u32::try_from(paths.len()).unwrap_or(u32::MAX);
        let entries = self.disk.at(self.path(), timeout, move |disk, _| {
            let entry = |path: &PathBuf| {
                let name = path.file_name()?.to_str().filter(|name| name::is_plain(name))?;
                // Check the file type first, because opening a named pipe would block forever.
                let changed = disk.changed(path).ok()??;
                let bytes = disk.open(path, Open::Read).and_then(|file| file.len());
                Some(ListedFile { name: name.to_owned(), bytes: bytes.unwrap_or(0), changed })
            };
            Ok(paths.iter().filter_map(entry).collect())
        });
        entries.map_err(failed)
    }

    fn label(&self, name: &str) -> io::Result<BackupLabel> {
        label::of_file(&self.disk.open(&self.path().join(name), Open::Read)?)
    }

    /// Lists the backups, including those of K3s and of other clusters, oldest first.
    pub(super) fn list(&self) -> io::Result<Vec<BackupFile>> {
        let listed = blocking(|| {
            let location = self.location();
            let entries = self.entries()?;
            let copy_list = CopyList::load(&self.env, &self.db_dir);
            self.catalog.keep(&location, &entries);
            let describe = |entry: &ListedFile| {
                let file = self.catalog.describe(&location, entry, || self.label(&entry.name))?;
                Some(BackupFile { copy: copy_list.has(entry), ..file })
            };
            let mut files: Vec<BackupFile> = entries.iter().filter_map(describe).collect();
            files.sort_by(|a, b| retention::order(a).cmp(&retention::order(b)));
            Ok(files)
        });
        if self.path() == self.configured {
            own_files::record_listing(&listed);
        }
        listed
    }

    /// Reads up to `bytes` bytes of a backup from offset `from`. The result is empty at the end of
    /// the file.
    pub(super) fn read(&self, name: &str, from: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let path = self.path().join(name);
        let is_file = name::is_plain(name) && self.disk.changed(&path)?.is_some();
        if !is_file || (from == 0 && self.label(name)? == BackupLabel::NoBackup) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "this name does not refer to a backup",
            ));
        }
        let file = self.disk.open(&path, Open::Read)?;
        let end = file.len()?.min(from.saturating_add(bytes));
        let mut piece = Vec::new();
        blocking(|| RangeReader::new(file, from..end).read_to_end(&mut piece))?;
        Ok(piece)
    }

    /// Records that this server wrote the file as a copy of another server's backup.
    pub(super) async fn note_copy(&self, name: &str) -> io::Result<()> {
        CopyList::add(&self.env, &self.db_dir, name, &self.entries()?).await
    }

    /// Deletes backups that [`Self::list`] returned.
    pub(super) fn delete(&self, backups: &[Deletable<'_>]) -> OperationResult {
        let disk = &self.disk;
        let remove = |name: &str| match disk.remove(&self.path().join(name)) {
            // Another server that shares the directory deleted it first.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            removed => removed.and_then(|()| disk.sync_dir(self.path())).map(|()| true),
        };
        let deleted = OperationResult::deleting(backups, remove);
        if self.path() == self.configured {
            own_files::record_deleted(&deleted.files);
        }
        deleted
    }

    /// Deletes the backups with these names. Reports an error for a file that is not one of this
    /// cluster's backups.
    pub(super) fn delete_named(&self, names: &[String]) -> io::Result<OperationResult> {
        let listed = self.list()?;
        let found = |name: &String| {
            listed.iter().find(|file| file.name == *name).cloned().or_else(|| {
                let entry = ListedFile { name: name.clone(), bytes: 0, changed: UNIX_EPOCH };
                let is_there = self.disk.exists(&self.path().join(name)).unwrap_or(false);
                (name::is_plain(name) && is_there).then(|| self.location().file(&entry))
            })
        };
        let files: Vec<BackupFile> = names.iter().filter_map(found).collect();
        Ok(self.delete(&Deletable::named(&files)))
    }
}
