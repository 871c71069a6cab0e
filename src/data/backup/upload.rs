//! Brings backups to S3-compatible storage, and lists and deletes them there.
//!
//! The server that has made the newest scheduled backup brings it. It looks first what the storage
//! has, so one that was cut off or switched off meanwhile catches up.

use std::cell::Cell;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use k3s_server_base::announce;
use k3s_server_base::env::{Disk, DiskFile, Env, Open};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::timings::Timings;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, S3Texts};

use super::catalog::{self, Catalog, Done, Entry, Place};
use super::s3::{Bucket, BucketError, apart};
use super::schedule::{LOOK_EVERY, compare_every};
use super::service::{BackupService, Step};
use super::write::{PAUSE_MAX, PIECE_BYTES, STALL_POLL};
use super::{name, retention};
use crate::etcd_file::label;
use k3s_server_base::task_health;
use k3s_server_k3s::objects::secret;

/// What K3s calls the holder of these backups.
const S3_HOLDER: &str = "s3";

/// What a command asks of S3.
#[derive(Debug)]
pub(super) enum Task {
    Put(PathBuf),
    List,
    Delete {
        names: Vec<String>,
        reason: &'static str,
    },
    /// Without a number, `etcd-s3-retention` counts.
    Prune {
        series: String,
        retention: Option<usize>,
    },
}

/// Looks for as long as it is polled.
pub async fn run(service: BackupService) {
    let options = service.options();
    if options.schedule.is_none() || !options.s3.is_on() {
        return task_health::idle(std::future::pending()).await;
    }
    let clock = Arc::clone(&service.node().env().clock);
    let look_every = LOOK_EVERY.min(Timings::of_process().backup_settle);
    let (mut brought, mut told) = (None, None);
    loop {
        task_health::rest(&*clock, look_every).await;
        task_health::allow(super::ROUND_MAX);
        // The scheduler warns of a directory that cannot be listed.
        let files = service.directory().list().unwrap_or_default();
        let is_own = |file: &&BackupFile| {
            file.series == options.name
                && name::series(&file.name, &[service.server()]) == Some(&file.series)
        };
        let newest = retention::newest(files.iter().filter(is_own));
        let result = match newest.filter(|file| Some(&file.name) != brought.as_ref()) {
            Some(file) => bring_scheduled(&service, file.clone()).await,
            None => Ok(()),
        };
        let Err(error) = result else {
            (brought, told) = (newest.map(|file| file.name.clone()), None);
            service.trouble(Step::Upload, None);
            continue;
        };
        let text = format!("the newest backup is not in S3: {error}");
        if told.as_ref() != Some(&text) {
            announce!(EventId::BackupFailed, { fields::REASON } = %error, "{text}");
        }
        told = Some(text);
        service.trouble(Step::Upload, told.clone());
        task_health::rest(&*clock, compare_every(&service)).await;
    }
}

/// Brings a scheduled backup of this server, unless the storage has it or a later one.
async fn bring_scheduled(service: &BackupService, file: BackupFile) -> Result<(), BucketError> {
    let (path, wall) =
        (service.directory().path().join(&file.name), service.node().env().clock.wall());
    let (name, no_flags) = (file.name.clone(), S3Texts::default());
    let is_there = in_folder(service, &no_flags, move |folder| {
        let entries = folder.entries()?;
        let mut there = folder.series(&entries, &file.series)?;
        if there.iter().any(|one| one.ours() && one.name == file.name) {
            // A power cut may have come between the upload and this.
            folder.prune(&there, &file.series, folder.retention, &file.name).warn();
            return Ok(true);
        }
        // After a restore on a new card, one from a wrong clock may have the higher serial.
        let is_later = |one: &BackupFile| {
            file.serial < one.serial && retention::made_before(one, wall).is_some()
        };
        if there.iter().any(is_later) {
            return Ok(false);
        }
        let put = folder.put(&path, &entries);
        if put.is_ok() {
            tracing::info!(
                { fields::CODE } = "backup-uploaded",
                "brought the backup {} to S3",
                file.name
            );
            there.push(file.clone());
        }
        // Also if that has failed: the bucket may be full.
        folder.prune(&there, &file.series, folder.retention, &file.name).warn();
        put.map(|_| true)
    });
    if is_there.await? == Some(true) {
        backups::note(|seen| seen.in_s3 = Some(name));
    }
    Ok(())
}

/// Does in S3 what a command asks for, if backups go there.
pub(super) async fn carry_out(
    service: &BackupService,
    task: Task,
    asked: &S3Texts,
) -> Result<Done, BucketError> {
    let done = in_folder(service, asked, move |folder| match task {
        Task::Put(path) => {
            let entries = match folder.entries() {
                // A key that may only write.
                Err(BucketError::Refused { code, .. }) if code == "AccessDenied" => Vec::new(),
                entries => entries?,
            };
            Ok(vec![folder.put(&path, &entries)?].into())
        }
        Task::List => {
            let entries = folder.entries()?;
            Ok(entries.iter().map(|entry| folder.place.file(entry)).collect::<Vec<_>>().into())
        }
        Task::Delete { names, reason } => {
            let entries = folder.entries()?;
            let files = folder.describe(entries.iter().filter(|one| names.contains(&one.name)))?;
            Ok(folder.delete(files.iter(), reason))
        }
        Task::Prune { series, retention } => {
            let files = folder.series(&folder.entries()?, &series)?;
            Ok(folder.prune(&files, &series, retention.unwrap_or(folder.retention), ""))
        }
    });
    Ok(done.await?.unwrap_or_default())
}

/// Works in the storage of this configuration and of what a command says besides. `None`: backups
/// stay on the cards.
async fn in_folder<T: Send + 'static>(
    service: &BackupService,
    asked: &S3Texts,
    work: impl FnOnce(&Folder) -> Result<T, BucketError> + Send + 'static,
) -> Result<Option<T>, BucketError> {
    let mut texts = service.options().s3.under(asked);
    if !texts.is_on() {
        return Ok(None);
    }
    if let Some(name) = texts.secret() {
        let view = service.node().store().read().map_err(io::Error::other)?;
        let found = secret::s3(&view, name)
            .map_err(|error| BucketError::Unusable(format!("etcd-s3-config-secret: {error}")))?;
        texts = texts.under(&S3Texts::new(found));
    }
    let (s3, node, catalog) = (texts.read()?, service.node().clone(), service.catalog().clone());
    let done = apart(move || {
        let bucket = Bucket::open(&s3)?;
        let place = Place { url: bucket.location(""), holder: S3_HOLDER.to_owned() };
        work(&Folder { bucket, place, catalog, node, retention: s3.retention })
    });
    done.await.map(Some)
}

/// The backups in a folder of a bucket. It waits for the storage.
struct Folder {
    bucket: Bucket,
    place: Place,
    catalog: Arc<Catalog>,
    node: Node,
    /// `etcd-s3-retention`
    retention: usize,
}

impl Folder {
    fn entries(&self) -> Result<Vec<Entry>, BucketError> {
        let entries = self.bucket.list()?;
        self.catalog.keep(&self.place, &entries);
        Ok(entries)
    }

    /// Reads which cluster has made each of these.
    fn describe<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
    ) -> Result<Vec<BackupFile>, BucketError> {
        let describe = |entry: &Entry| {
            // Each further object would wait for a silent storage again.
            let silent = Cell::new(None);
            let open = |from| -> io::Result<Box<dyn io::Read>> {
                let download = self.bucket.get(&entry.name, from).map_err(|error| {
                    let text = error.to_string();
                    silent.set(Some(error).filter(BucketError::passes));
                    io::Error::other(text)
                });
                Ok(Box::new(download?))
            };
            let read = || label::read(entry.bytes, &open);
            let file = self.catalog.describe(&self.place, entry, read);
            silent.take().map_or_else(|| Ok(file.unwrap_or_else(|| self.place.file(entry))), Err)
        };
        entries.map(describe).collect()
    }

    /// This cluster's backups of a series.
    fn series(&self, entries: &[Entry], series: &str) -> Result<Vec<BackupFile>, BucketError> {
        let may_be = |one: &&Entry| one.name.starts_with(series) && name::made(&one.name).is_some();
        let mut files = self.describe(entries.iter().filter(may_be))?;
        files.retain(|file| file.series == series);
        Ok(files)
    }

    fn delete<'a>(&self, files: impl Iterator<Item = &'a BackupFile>, reason: &str) -> Done {
        let remove = |name: &str| self.bucket.remove(name).map(|()| true).map_err(io::Error::other);
        Done::deleting(files, |file| catalog::delete(file, reason, || remove(&file.name)))
    }

    /// Deletes all but the newest `count` of a series, and never the one that was `just_made`.
    fn prune(&self, files: &[BackupFile], series: &str, count: usize, just_made: &str) -> Done {
        let mut surplus = retention::surplus(files.iter(), series, count);
        surplus.remove(just_made);
        let surplus = files.iter().filter(|file| surplus.contains(&*file.name));
        self.delete(surplus, &retention::reason(series, count))
    }

    /// Brings a file there, unless one of `entries` has its name.
    fn put(&self, path: &Path, entries: &[Entry]) -> Result<BackupFile, BucketError> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if entries.iter().any(|entry| entry.name == name) {
            return Err(BucketError::Unusable(format!(
                "{} is there already, and is not overwritten; give each cluster its own etcd-s3-folder",
                self.bucket.location(&name)
            )));
        }
        let env = self.node.env();
        let file = env.disk.open(path, Open::Read)?;
        let bytes = file.len()?;
        self.bucket.put(&name, bytes, &mut |at, out| read_behind(&self.node, &*file, at, out))?;
        Ok(self.place.file(&Entry { name, bytes, changed: env.clock.wall() }))
    }
}

/// The log comes first, here too.
fn read_behind(node: &Node, file: &dyn DiskFile, at: u64, out: &mut [u8]) -> io::Result<()> {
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

/// Brings a backup from S3 to a directory, for a restore. `None`: there is none of this name. A
/// download that fails leaves no file.
pub async fn fetch(
    config: &Config,
    env: &Env,
    name: &str,
    into: &Path,
) -> Result<Option<PathBuf>, BucketError> {
    let s3 = config.backups.s3.read()?;
    let (path, unfinished) = (into.join(name), into.join(format!("{name}{}", name::UNFINISHED)));
    let (disk, name, out) = (Arc::clone(&env.disk), name.to_owned(), unfinished.clone());
    let fetched = async {
        let file = apart(move || download(&Bucket::open(&s3)?, &name, &*disk, &out));
        let Some(file) = file.await? else { return Ok(None) };
        file.sync().await?;
        env.disk.rename(&unfinished, &path)?;
        env.disk.sync_dir(into)?;
        Ok(Some(path))
    };
    // It may not have been created; the error that counts is the first one.
    fetched.await.inspect_err(|_: &BucketError| drop(env.disk.remove(&unfinished)))
}

fn download(
    bucket: &Bucket,
    name: &str,
    disk: &dyn Disk,
    out: &Path,
) -> Result<Option<Arc<dyn DiskFile>>, BucketError> {
    let found = bucket.list()?.into_iter().find(|entry| entry.name == name);
    let (Some(entry), Some(into)) = (found, out.parent()) else { return Ok(None) };
    disk.create_dir_all(into)?;
    if disk.exists(out)? {
        disk.remove(out)?;
    }
    let free = disk.free_bytes(into)?;
    if free < entry.bytes {
        let (needed, free) = ((entry.bytes >> 20) + 1, free >> 20);
        let text = format!("{name} needs {needed} MiB on this card, and {free} MiB are free");
        return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
    }
    let (mut from, file) = (bucket.get(name, 0)?, disk.open(out, Open::Create)?);
    let (mut piece, mut at) = (vec![0; 256 << 10], 0);
    loop {
        let length = from.read(&mut piece)?;
        if length == 0 {
            return Ok(Some(file));
        }
        file.write_at(&piece[..length], at)?;
        at += length as u64;
    }
}
