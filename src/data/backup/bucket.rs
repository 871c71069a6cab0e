//! Uploads, lists, deletes and downloads the backups in S3-compatible storage.

use std::cell::Cell;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use k3s_server_base::env::pieces::PIECE_BYTES;
use k3s_server_base::env::{Disk, DiskFile, Env, Open};
use k3s_server_base::proto::node::BackupFile;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, S3, S3Texts};

use super::catalog::{BackupCatalog, BackupLocation, ListedFile, OperationResult};
use super::directory::BackupDirectory;
use super::retention::Deletable;
use super::s3::{BucketClient, BucketError, run_on_thread};
use super::service::BackupService;
use super::write::{PAUSE_MAX, STALL_POLL};
use super::{name, places};
use crate::etcd_file::blocks::{BlockFile, BlockSource};
use crate::etcd_file::label;

/// The node name that K3s shows for backups in S3.
const S3_HOLDER: &str = "s3";

/// The number of backups in a listing whose labels are read.
const ATTRIBUTED_MAX: usize = 200;

/// The size of one download from an object that is read in place.
const BLOCK_BYTES: u64 = 4 << 20;

/// An S3 operation that a command requested.
#[derive(Debug)]
pub(super) enum S3Operation {
    /// Upload the backup with this name.
    Put(BackupDirectory, String),
    List,
    Delete(Vec<String>),
    /// Apply the retention. If no count is given, `etcd-s3-retention` is used.
    Prune {
        series: String,
        retention: Option<usize>,
    },
}

/// Performs a command's operation in S3, if S3 is enabled.
pub(super) async fn carry_out(
    service: &BackupService,
    task: S3Operation,
    requested: &S3Texts,
) -> Result<OperationResult, BucketError> {
    let node = service.node().clone();
    let done = in_folder(service, requested, move |folder| match task {
        S3Operation::Put(directory, name) => {
            let entries = match folder.entries() {
                // The access key may have write permission only.
                Err(BucketError::Refused { code, .. }) if code == "AccessDenied" => Vec::new(),
                entries => entries?,
            };
            Ok(vec![folder.put(&node, &directory, name, &entries)?].into())
        }
        S3Operation::List => Ok(folder.list()?.into()),
        S3Operation::Delete(names) => {
            let entries = folder.entries()?;
            let files = folder.describe(entries.iter().filter(|one| names.contains(&one.name)))?;
            Ok(folder.delete(&Deletable::named(&files)))
        }
        S3Operation::Prune { series, retention } => {
            let files = folder.series(&folder.entries()?, &series)?;
            Ok(folder.delete(&Deletable::pruned(
                &files,
                &series,
                retention.unwrap_or(folder.retention),
            )))
        }
    });
    Ok(done.await?.unwrap_or_default())
}

/// Runs `work` on the configured S3 folder, with the command's settings in `requested` taking
/// precedence. Returns `None` if S3 is not enabled.
pub(super) async fn in_folder<T: Send + 'static>(
    service: &BackupService,
    requested: &S3Texts,
    work: impl FnOnce(&Folder) -> Result<T, BucketError> + Send + 'static,
) -> Result<Option<T>, BucketError> {
    let Some(s3) = service.s3(requested)? else { return Ok(None) };
    let catalog = service.catalog().clone();
    run_on_thread(move || work(&Folder::open(&s3, catalog)?)).await.map(Some)
}

/// The backups in one folder of a bucket. All methods block.
pub(super) struct Folder {
    bucket: BucketClient,
    location: BackupLocation,
    catalog: Arc<BackupCatalog>,
    /// The value of `etcd-s3-retention`.
    pub(super) retention: usize,
    /// The name under which the servers compare that value.
    pub(super) place: String,
}

impl Folder {
    pub(super) fn open(s3: &S3, catalog: Arc<BackupCatalog>) -> Result<Self, BucketError> {
        let bucket = BucketClient::open(s3)?;
        let location = BackupLocation { url: bucket.location(""), holder: S3_HOLDER.to_owned() };
        Ok(Self { bucket, location, catalog, retention: s3.retention, place: places::bucket(s3) })
    }

    /// Lists all objects. Only the newest of those that are named like a backup are attributed to
    /// a cluster, because that takes two requests for each.
    pub(super) fn list(&self) -> Result<Vec<BackupFile>, BucketError> {
        let mut entries = self.entries()?;
        entries.sort_by_key(|entry| std::cmp::Reverse(name::made(&entry.name)));
        let backups = entries.partition_point(|entry| name::made(&entry.name).is_some());
        let (newest, rest) = entries.split_at(backups.min(ATTRIBUTED_MAX));
        let mut files = self.describe(newest.iter())?;
        files.extend(rest.iter().map(|entry| self.location.file(entry)));
        Ok(files)
    }

    pub(super) fn entries(&self) -> Result<Vec<ListedFile>, BucketError> {
        let entries = self.bucket.list()?;
        self.catalog.keep(&self.location, &entries);
        Ok(entries)
    }

    /// Reads the label of each entry to find out which cluster made it.
    fn describe<'a>(
        &self,
        entries: impl Iterator<Item = &'a ListedFile>,
    ) -> Result<Vec<BackupFile>, BucketError> {
        entries.map(|entry| self.describe_entry(entry)).collect()
    }

    /// Describes one object. It fails only on a transient error, after which every further object
    /// would time out as well.
    fn describe_entry(&self, entry: &ListedFile) -> Result<BackupFile, BucketError> {
        // The label's reader passes on only I/O errors, so the bucket's error is kept here.
        let last_error = Cell::new(None);
        let open_range = |range| -> io::Result<Box<dyn io::Read>> {
            match self.bucket.get(&entry.name, range) {
                Ok(download) => Ok(Box::new(download)),
                Err(error) => {
                    let text = error.to_string();
                    last_error.set(Some(error));
                    Err(io::Error::other(text))
                }
            }
        };
        let file =
            self.catalog.describe(&self.location, entry, || label::read(entry.bytes, &open_range));

        if let Some(error) = last_error.take().filter(BucketError::is_transient) {
            return Err(error);
        }
        Ok(file.unwrap_or_else(|| self.location.file(entry)))
    }

    /// Returns this cluster's backups in `series`.
    pub(super) fn series(
        &self,
        entries: &[ListedFile],
        series: &str,
    ) -> Result<Vec<BackupFile>, BucketError> {
        let may_be =
            |one: &&ListedFile| one.name.starts_with(series) && name::made(&one.name).is_some();
        let mut files = self.describe(entries.iter().filter(may_be))?;
        files.retain(|file| file.series == series);
        Ok(files)
    }

    pub(super) fn delete(&self, backups: &[Deletable<'_>]) -> OperationResult {
        let remove = |name: &str| self.bucket.remove(name).map(|()| true).map_err(io::Error::other);
        OperationResult::deleting(backups, remove)
    }

    /// Uploads a file, unless one of `entries` already has its name.
    pub(super) fn put(
        &self,
        node: &Node,
        directory: &BackupDirectory,
        name: String,
        entries: &[ListedFile],
    ) -> Result<BackupFile, BucketError> {
        if let Some(entry) = entries.iter().find(|entry| entry.name == name) {
            let BackupFile { location, unreadable, .. } = self.describe_entry(entry)?;
            return Err(BucketError::Unusable(if unreadable.is_empty() {
                format!(
                    "{location} already exists and will not be overwritten; give each cluster its \
                     own etcd-s3-folder"
                )
            } else {
                format!("{location} exists, but cannot be read: {unreadable}")
            }));
        }
        let env = directory.env();
        let file = env.disk.open(&directory.path().join(&name), Open::Read)?;
        let bytes = file.len()?;
        self.bucket
            .put(&name, bytes, &mut |at, out| read_yielding_to_wal(node, &*file, at, out))?;
        Ok(self.location.file(&ListedFile { name, bytes, changed: env.clock.wall() }))
    }
}

/// Reads from a backup file in pieces, and pauses while the WAL is waiting for the card.
fn read_yielding_to_wal(
    node: &Node,
    file: &dyn DiskFile,
    at: u64,
    out: &mut [u8],
) -> io::Result<()> {
    let mut at = at;
    for piece in out.chunks_mut(PIECE_BYTES) {
        let mut waited = Duration::ZERO;
        while node.wal().stalled_for().is_some() && waited < PAUSE_MAX {
            thread::sleep(STALL_POLL);
            waited += STALL_POLL;
        }
        file.read_at(piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}

/// An object in the bucket, from which ranges are downloaded on demand.
struct RemoteObject {
    bucket: BucketClient,
    name: String,
}

impl BlockSource for RemoteObject {
    fn fill(&mut self, block: &mut [u8], offset: u64) -> io::Result<()> {
        let range = offset..offset + block.len() as u64;
        self.bucket.get(&self.name, range).map_err(io::Error::other)?.read_exact(block)
    }
}

/// Opens a backup in S3 as a file whose reads block. Returns `None` if there is no backup of that
/// name.
pub async fn open_remote(
    config: &Config,
    name: &str,
) -> Result<Option<Arc<dyn DiskFile>>, BucketError> {
    let s3 = config.backups.s3.read()?;
    let name = name.to_owned();
    let open = move || {
        let bucket = BucketClient::open(&s3)?;
        let entry = bucket.list()?.into_iter().find(|entry| entry.name == name);
        let object = RemoteObject { bucket, name };
        Ok(entry.map(|entry| BlockFile::open(object, entry.bytes, BLOCK_BYTES)))
    };
    run_on_thread(open).await
}

/// Works like [`open_remote`], for a backup that a server has listed.
pub fn open_in_bucket(s3: &S3, file: &BackupFile) -> Result<Arc<dyn DiskFile>, BucketError> {
    let object = RemoteObject { bucket: BucketClient::open(s3)?, name: file.name.clone() };
    Ok(BlockFile::open(object, file.bytes, BLOCK_BYTES))
}

/// Downloads a backup from S3 into a directory, for a restore. Returns `None` if there is no backup
/// of that name. A failed download leaves no file behind.
pub async fn fetch(
    config: &Config,
    env: &Env,
    name: &str,
    into: &Path,
) -> Result<Option<PathBuf>, BucketError> {
    let s3 = config.backups.s3.read()?;
    let path = into.join(name);
    let unfinished = into.join(format!("{name}{}", name::UNFINISHED));
    let disk = Arc::clone(&env.disk);
    let name = name.to_owned();
    let out = unfinished.clone();
    let fetched = async {
        let file = run_on_thread(move || download(&BucketClient::open(&s3)?, &name, &*disk, &out));
        let Some(file) = file.await? else { return Ok(None) };

        // A power cut before the rename leaves no file that a restore would take for a backup.
        file.sync().await?;
        env.disk.rename(&unfinished, &path)?;
        env.disk.sync_dir(into)?;
        Ok(Some(path))
    };

    let result: Result<_, BucketError> = fetched.await;
    if result.is_err() {
        // Ignore a cleanup error, because the file may never have been created.
        drop(env.disk.remove(&unfinished));
    }
    result
}

/// Downloads an object to `path`, and returns the unsynced file; `None` if there is no such object.
fn download(
    bucket: &BucketClient,
    name: &str,
    disk: &dyn Disk,
    path: &Path,
) -> Result<Option<Arc<dyn DiskFile>>, BucketError> {
    let Some(entry) = bucket.list()?.into_iter().find(|entry| entry.name == name) else {
        return Ok(None);
    };
    let Some(directory) = path.parent() else { return Ok(None) };

    disk.create_dir_all(directory)?;
    if disk.exists(path)? {
        disk.remove(path)?;
    }

    let free_bytes = disk.free_bytes(directory)?;
    if free_bytes < entry.bytes {
        let needed = (entry.bytes >> 20) + 1;
        let free = free_bytes >> 20;
        let text = format!("{name} needs {needed} MiB on this card, but only {free} MiB are free");
        return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
    }

    let mut object = bucket.get(name, 0..entry.bytes)?;
    let file = disk.open(path, Open::Create)?;
    let mut piece = vec![0; 256 << 10];
    let mut offset = 0;
    loop {
        let length = object.read(&mut piece)?;
        if length == 0 {
            return Ok(Some(file));
        }
        file.write_at(&piece[..length], offset)?;
        offset += length as u64;
    }
}
