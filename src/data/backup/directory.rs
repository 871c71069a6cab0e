//! Lists, reads and deletes the backups in a directory, which may also contain unrelated files.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{Env, Open};
use k3s_server_base::layout::BACKUPS;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_settings::config::Config;

use super::catalog::{self, BackupCatalog, BackupLocation, ListedFile, OperationResult};
use super::copy_list::CopyList;
use super::write::FREE_BYTES_MIN;
use super::{name, retention};
use crate::etcd_file::label::{self, BackupLabel};
use crate::etcd_file::snapshot::RangeReader;

/// Returns the backup directory of a server with this configuration.
pub fn directory(config: &Config) -> PathBuf {
    config.backups.dir.clone().unwrap_or_else(|| config.db_dir.join(BACKUPS))
}

/// A directory of backups.
#[derive(Clone, Debug)]
pub(super) struct BackupDirectory {
    env: Env,
    catalog: Arc<BackupCatalog>,
    server: String,
    db_dir: PathBuf,
    path: PathBuf,
}

impl BackupDirectory {
    /// Returns the configured backup directory.
    pub(super) fn of(config: &Config, env: &Env, catalog: Arc<BackupCatalog>) -> Self {
        let (server, db_dir) = (config.node_name.clone(), config.db_dir.clone());
        Self { env: env.clone(), catalog, server, db_dir, path: directory(config) }
    }

    /// Returns another backup directory on the same server.
    pub(super) fn at(&self, path: &Path) -> Self {
        Self { path: path.to_owned(), ..self.clone() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether this is the default directory inside the data directory, to which no other
    /// server writes.
    pub(super) fn is_private(&self) -> bool {
        self.path == self.db_dir.join(BACKUPS)
    }

    /// Creates the directory if it is the default one. Any other is not created, because its disk
    /// may not be mounted.
    pub(super) fn prepare(&self) -> io::Result<()> {
        if self.is_private() { self.env.disk.create_dir_all(&self.path) } else { Ok(()) }
    }

    /// Prefixes an error with the path of the file `name`.
    pub(super) fn error(&self, name: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.path.join(name).display()))
    }

    /// Returns the size of the largest backup that may be written here now.
    pub(super) fn available_bytes(&self) -> u64 {
        let free = |path| blocking(|| self.env.disk.free_bytes(path));
        let free = free(&self.path)
            .or_else(|error| if self.is_private() { free(&self.db_dir) } else { Err(error) });
        free.unwrap_or(0).saturating_sub(FREE_BYTES_MIN)
    }

    pub(super) fn location(&self) -> BackupLocation {
        BackupLocation {
            url: format!("file://{}", self.path.join("").display()),
            holder: self.server.clone(),
        }
    }

    /// Lists the files that are not hidden. A file that cannot be opened has length 0.
    fn entries(&self) -> io::Result<Vec<ListedFile>> {
        let disk = &*self.env.disk;
        let paths = match disk.list(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(|error| self.error("", &error))?,
        };
        let entry = |path: &PathBuf| {
            let name = path.file_name()?.to_str().filter(|name| name::is_plain(name))?;
            // Check the file type first, because opening a named pipe would block forever.
            let changed = disk.changed(path).ok()??;
            let bytes = disk.open(path, Open::Read).and_then(|file| file.len());
            Some(ListedFile { name: name.to_owned(), bytes: bytes.unwrap_or(0), changed })
        };
        Ok(paths.iter().filter_map(entry).collect())
    }

    fn label(&self, name: &str) -> io::Result<BackupLabel> {
        let file = self.env.disk.open(&self.path.join(name), Open::Read)?;
        let bytes = file.len()?;
        label::read(bytes, &|range| Ok(Box::new(RangeReader::new(Arc::clone(&file), range))))
    }

    /// Lists the backups, including those of K3s and of other clusters, oldest first.
    pub(super) fn list(&self) -> io::Result<Vec<BackupFile>> {
        blocking(|| {
            let (location, entries) = (self.location(), self.entries()?);
            let copy_list = CopyList::load(&self.env, &self.db_dir);
            self.catalog.keep(&location, &entries);
            let describe = |entry: &ListedFile| {
                let file = self.catalog.describe(&location, entry, || self.label(&entry.name))?;
                Some(BackupFile { copy: copy_list.has(entry), ..file })
            };
            let mut files: Vec<BackupFile> = entries.iter().filter_map(describe).collect();
            files.sort_by(|a, b| retention::order(a).cmp(&retention::order(b)));
            Ok(files)
        })
    }

    /// Reads up to `bytes` bytes of a backup from offset `from`. The result is empty at the end of
    /// the file.
    pub(super) fn read(&self, name: &str, from: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let path = self.path.join(name);
        let is_file = name::is_plain(name) && self.env.disk.changed(&path)?.is_some();
        if !is_file || (from == 0 && self.label(name)? == BackupLabel::NoBackup) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "this name does not refer to a backup",
            ));
        }
        let file = self.env.disk.open(&path, Open::Read)?;
        let (end, mut piece) = (file.len()?.min(from.saturating_add(bytes)), Vec::new());
        blocking(|| RangeReader::new(file, from..end).read_to_end(&mut piece))?;
        Ok(piece)
    }

    /// Records that this server wrote the file as a copy of another server's backup.
    pub(super) async fn note_copy(&self, name: &str) -> io::Result<()> {
        CopyList::add(&self.env, &self.db_dir, name, &self.entries()?).await
    }

    /// Deletes backups that [`Self::list`] returned.
    pub(super) fn delete<'a>(
        &self,
        files: impl Iterator<Item = &'a BackupFile>,
        reason: &str,
    ) -> OperationResult {
        let disk = &*self.env.disk;
        let remove = |file: &BackupFile| match disk.remove(&self.path.join(&file.name)) {
            // Another server that shares the directory deleted it first.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            removed => removed.and_then(|()| disk.sync_dir(&self.path)).map(|()| true),
        };
        OperationResult::deleting(files, |file| catalog::delete(file, reason, || remove(file)))
    }

    /// Deletes the backups with these names. Reports an error for a file that is not one of this
    /// cluster's backups.
    pub(super) fn delete_named(
        &self,
        names: &[String],
        reason: &str,
    ) -> io::Result<OperationResult> {
        let listed = self.list()?;
        let found = |name: &String| {
            listed.iter().find(|file| file.name == *name).cloned().or_else(|| {
                let entry = ListedFile { name: name.clone(), bytes: 0, changed: UNIX_EPOCH };
                let is_there = self.env.disk.exists(&self.path.join(name)).unwrap_or(false);
                (name::is_plain(name) && is_there).then(|| self.location().file(&entry))
            })
        };
        let files: Vec<BackupFile> = names.iter().filter_map(found).collect();
        Ok(self.delete(files.iter(), reason))
    }
}
