//! Brings backups to S3-compatible storage, and lists and removes them there.
//!
//! The server that has made the newest scheduled backup brings it. It looks first what the storage
//! has, so one that was cut off or switched off meanwhile catches up.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::schedule::LOOK_EVERY;
use super::service::{BackupService, ON_DEMAND, seconds};
use super::write::{PAUSE_MAX, PIECE_BYTES, STALL_POLL, UNFINISHED};
use crate::backup::retention;
use crate::backup::s3::{Bucket, BucketError, Object, apart};
use crate::k3s::secret;
use k3s_server_base::announce;
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::backups;
use k3s_server_base::proto::node::backups_request::Operation;
use k3s_server_base::proto::node::{BackupFile, DeleteBackups, Nothing, PruneBackups};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::raft::Node;
use k3s_server_settings::config::{Config, S3, S3Texts};

/// What K3s calls the holder of these backups.
const S3_HOLDER: &str = "s3";

/// Looks for as long as it is polled.
pub async fn run(service: BackupService) {
    let options = service.options();
    if options.schedule.is_none() || !options.s3.is_on() {
        return std::future::pending().await;
    }
    let clock = Arc::clone(&service.node().env().clock);
    let settle = Timings::of_process().backup_settle;
    let pause = options.compare_every.max(LOOK_EVERY).min(settle);
    let (mut brought, mut told) = (None, None);
    loop {
        clock.sleep(LOOK_EVERY.min(settle)).await;
        match service.bring_newest(brought.as_deref()).await {
            Ok(name) => (brought, told) = (name, None),
            Err(error) => {
                let text = format!("the newest backup is not in S3: {error}");
                if told.as_ref() != Some(&text) {
                    announce!(EventId::BackupFailed, { fields::REASON } = %error, "{text}");
                }
                backups::note(|seen| {
                    seen.failed += 1;
                    seen.trouble = Some(text.clone());
                });
                told = Some(text);
                clock.sleep(pause).await;
            }
        }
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

fn shown(bucket: &Bucket, object: Object) -> BackupFile {
    BackupFile {
        location: bucket.location(&object.name),
        server: S3_HOLDER.to_owned(),
        bytes: object.bytes,
        made: seconds(retention::made(&object.name).unwrap_or(object.changed)),
        name: object.name,
        ..BackupFile::default()
    }
}

/// Removes those that `is_meant`, and returns them.
fn remove(
    bucket: &Bucket,
    is_meant: impl Fn(&[&str]) -> Vec<String>,
) -> Result<Vec<BackupFile>, BucketError> {
    let objects = bucket.list()?;
    let names: Vec<&str> = objects.iter().map(|object| object.name.as_str()).collect();
    let meant = is_meant(&names);
    for name in &meant {
        bucket.remove(name)?;
    }
    let gone = objects.into_iter().filter(|object| meant.contains(&object.name));
    Ok(gone.map(|object| shown(bucket, object)).collect())
}

fn prune(
    bucket: &Bucket,
    (prefix, servers): (&str, &BTreeSet<String>),
    retention: usize,
) -> Result<Vec<BackupFile>, BucketError> {
    remove(bucket, |names| {
        let surplus = retention::surplus(names, prefix, servers, retention);
        surplus.into_iter().map(str::to_owned).collect()
    })
}

impl BackupService {
    /// The storage of this configuration, and of what a command says besides; `None`: backups stay
    /// on the cards.
    async fn s3(&self, asked: &S3Texts) -> Result<Option<S3>, BucketError> {
        let mut texts = self.options().s3.under(asked);
        if !texts.is_on() {
            return Ok(None);
        }
        if let Some(name) = texts.secret() {
            let view = self.node().store().read().map_err(io::Error::other)?;
            let found = secret::s3(&view, name);
            let found = found.map_err(|error| {
                BucketError::Unusable(format!("etcd-s3-config-secret: {error}"))
            })?;
            texts = texts.under(&S3Texts::new(found));
        }
        Ok(Some(texts.read()?))
    }

    /// Brings the newest scheduled backup of this server, unless the storage has one as new.
    /// Returns its name.
    async fn bring_newest(&self, brought: Option<&str>) -> Result<Option<String>, BucketError> {
        let (prefix, servers) = (self.options().name.clone(), self.servers());
        let own = BTreeSet::from([self.server().to_owned()]);
        let files = self.own()?.files;
        let names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
        let newest = retention::scheduled(&names, &prefix, &own).last().copied().map(str::to_owned);
        let Some(name) = newest.clone().filter(|name| Some(name.as_str()) != brought) else {
            return Ok(newest);
        };
        let Some(s3) = self.s3(&S3Texts::default()).await? else { return Ok(newest) };
        let (path, wall) = (self.directory("").join(&name), self.node().env().clock.wall());
        let (node, file) = (self.node().clone(), self.node().env().disk.open(&path, Open::Read)?);
        let is_new = apart(move || {
            let bucket = Bucket::open(&s3)?;
            let there = bucket.list()?;
            let there = there.iter().map(|object| object.name.as_str());
            if retention::made(&name) <= retention::newest(there, &prefix, &servers, wall) {
                return Ok(false);
            }
            let put = put(&bucket, &name, &node, &*file);
            // Also if that has failed: the bucket may be full.
            let pruned = prune(&bucket, (&prefix, &servers), s3.retention);
            put.and(pruned).map(|_gone| true)
        });
        if is_new.await? {
            tracing::info!("brought the backup {} to S3", newest.as_deref().unwrap_or_default());
            backups::note(|seen| seen.trouble = None);
        }
        backups::note(|seen| seen.in_s3.clone_from(&newest));
        Ok(newest)
    }

    /// Does there what a command asks for. `here` is what was done on this server, in `directory`.
    pub async fn outside(
        &self,
        operation: Operation,
        asked: &S3Texts,
        here: &[PathBuf],
    ) -> Result<Vec<BackupFile>, BucketError> {
        let Some(s3) = self.s3(asked).await? else { return Ok(Vec::new()) };
        let (node, servers, here) = (self.node().clone(), self.servers(), here.to_owned());
        apart(move || {
            let bucket = Bucket::open(&s3)?;
            match operation {
                Operation::Save(_) => {
                    let bring = |path: &PathBuf| {
                        let name = path.file_name().unwrap_or_default().to_string_lossy();
                        let file = node.env().disk.open(path, Open::Read)?;
                        put(&bucket, &name, &node, &*file)
                    };
                    here.iter().map(bring).collect()
                }
                Operation::List(Nothing {}) => {
                    Ok(bucket.list()?.into_iter().map(|object| shown(&bucket, object)).collect())
                }
                Operation::Delete(DeleteBackups { names }) => remove(&bucket, |there| {
                    let is_there = |name: &&String| there.contains(&name.as_str());
                    names.iter().filter(is_there).cloned().collect()
                }),
                Operation::Prune(PruneBackups { name, retention }) => {
                    let retention = retention.and_then(|count| usize::try_from(count).ok());
                    let prefix = if name.is_empty() { ON_DEMAND } else { &name };
                    prune(&bucket, (prefix, &servers), retention.unwrap_or(s3.retention))
                }
                Operation::Read(_) => Ok(Vec::new()),
            }
        })
        .await
    }
}

/// Brings a file there.
fn put(
    bucket: &Bucket,
    name: &str,
    node: &Node,
    file: &dyn DiskFile,
) -> Result<BackupFile, BucketError> {
    let bytes = file.len()?;
    bucket.put(name, bytes, &mut |at, out| read_behind(node, file, at, out))?;
    let changed = node.env().clock.wall();
    Ok(shown(bucket, Object { name: name.to_owned(), bytes, changed }))
}

/// Brings a backup from there to a directory, for a restore. `None`: there is none of this name.
pub async fn fetch(
    config: &Config,
    env: &Env,
    name: &str,
    into: &Path,
) -> Result<Option<PathBuf>, BucketError> {
    let s3 = config.backups.s3.read()?;
    env.disk.create_dir_all(into)?;
    let (path, unfinished) = (into.join(name), into.join(format!("{name}{UNFINISHED}")));
    if env.disk.exists(&unfinished)? {
        env.disk.remove(&unfinished)?;
    }
    let (disk, name, out) = (Arc::clone(&env.disk), name.to_owned(), unfinished.clone());
    let file = apart(move || {
        let bucket = Bucket::open(&s3)?;
        let found = bucket.list()?.into_iter().find(|object| object.name == name);
        let Some(object) = found else { return Ok(None) };
        let free = disk.free_bytes(out.parent().unwrap_or(&out))?;
        if free < object.bytes {
            let (needed, free) = ((object.bytes >> 20) + 1, free >> 20);
            let text = format!("{name} needs {needed} MiB on this card, and {free} MiB are free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
        }
        let (file, mut at) = (disk.open(&out, Open::Create)?, 0);
        bucket.get(&name, &mut |piece| {
            file.write_at(piece, at)?;
            at += piece.len() as u64;
            Ok(())
        })?;
        Ok(Some(file))
    });
    let Some(file) = file.await? else { return Ok(None) };
    file.sync().await?;
    env.disk.rename(&unfinished, &path)?;
    env.disk.sync_dir(into)?;
    Ok(Some(path))
}
