//! Writes a backup to a file without getting in the way of the log.
//!
//! Both may be on one card, and a card that has megabytes to write lets an fsync wait. So a backup
//! goes there and is read back in small pieces, each followed by a pause ([`pause`]); while an
//! fsync of the log waits, no piece begins.
//!
//! # Invariants
//!
//! - A file has its name only when it is whole and durable, and the card has given it back.
//! - What is not whole is removed: at once, or after a power cut by a later backup. Until then it
//!   is `NAME.CLUSTER.SERVER.unfinished`, with both ids, which no other writer uses.
//! - Memory does not grow with the datastore.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k3s_server_api::etcd::BackupStream;
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_raft::Node;
use sha2::{Digest as _, Sha256};

use super::archive::Archive;
use super::name::{self, UNFINISHED};
use crate::etcd_file::label::BackupStamp;

/// No server works on an unfinished file that has not changed for so long.
const ABANDONED: Duration = Duration::from_hours(1);

/// What goes to the card at once: an fsync of the log waits some 3 ms for it.
pub(super) const PIECE_BYTES: usize = 64 << 10;

/// Room that a backup leaves on its file system: the datastore comes first.
pub(super) const FREE_BYTES_MIN: u64 = 128 << 20;

/// Longest pause after a piece, so that a card that hangs once does not cost minutes.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Between two looks at a log that waits for its card.
pub(super) const STALL_POLL: Duration = Duration::from_millis(2);

/// How long the log has the card for itself after a piece that took so long.
///
/// In a cluster a client notices this card only while another one pauses, which is some percent of
/// the time. With a fifth of the card for the backup, less than one write in a hundred meets both.
fn pause(took: Duration, is_log_written: bool) -> Duration {
    (took * if is_log_written { 4 } else { 1 }).min(PAUSE_MAX)
}

/// What the bytes become on their way.
enum Packing {
    Plain(Vec<u8>),
    Zip(Box<Archive>),
}

impl Packing {
    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.extend_from_slice(bytes),
            Self::Zip(zip) => zip.push(bytes)?,
        }
        Ok(())
    }

    fn take(&mut self) -> Vec<u8> {
        match self {
            Self::Plain(out) => std::mem::take(out),
            Self::Zip(zip) => zip.take(),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Plain(out) => Ok(out),
            Self::Zip(zip) => zip.finish(),
        }
    }
}

/// The name of a file until it is whole. Dropping it removes what still has this name.
struct Unfinished<'a> {
    env: &'a Env,
    path: PathBuf,
}

impl<'a> Unfinished<'a> {
    fn of(node: &'a Node, path: &Path) -> Self {
        let (status, mut name) = (node.status(), path.as_os_str().to_owned());
        name.push(format!(".{}.{}{UNFINISHED}", status.cluster, status.node));
        Self { env: node.env(), path: PathBuf::from(name) }
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        // It was renamed, or the card has a fault that the caller tells.
        self.env.disk.remove(&self.path).ok();
    }
}

/// Where a backup is to be.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) path: &'a Path,
    /// Only this server writes to its directory.
    pub(super) is_private: bool,
}

/// Removes the backups of this cluster that a power cut has left unfinished.
fn remove_abandoned(node: &Node, directory: &Path, is_private: bool) -> io::Result<()> {
    let (env, cluster) = (node.env(), node.status().cluster.to_string());
    // An earlier release gave them no ids.
    let is_ours = |rest: &str| {
        rest.rsplit('.').nth(1) == Some(&cluster) || (is_private && name::made(rest).is_some())
    };
    for path in env.disk.list(directory)? {
        let rest = path.file_name().and_then(|name| name.to_str()?.strip_suffix(UNFINISHED));
        if !rest.is_some_and(is_ours) {
            continue;
        }
        let Some(changed) = env.disk.changed(&path)? else { continue };
        let age = env.clock.wall().duration_since(changed).unwrap_or_else(|ahead| ahead.duration());
        if ABANDONED < age {
            env.disk.remove(&path)?;
            tracing::info!("deleted {}: a backup that was never finished", path.display());
        }
    }
    Ok(())
}

/// Writes a backup of the node's store to a new file, packed if there is a stamp for the archive.
/// Durable when this returns its length. Blocks: for a thread of its own.
pub(super) async fn write(
    node: &Node,
    mut backup: BackupStream,
    target: Target<'_>,
    packed: Option<&BackupStamp>,
) -> io::Result<u64> {
    let inner = target.path.file_stem().unwrap_or_default().to_string_lossy();
    let packing = match packed {
        None => Packing::Plain(Vec::with_capacity(PIECE_BYTES)),
        Some(stamp) => Packing::Zip(Box::new(Archive::new(&inner, &stamp.comment())?)),
    };
    let bytes = backup.bytes;
    into_file(node, target, bytes, async |out| fill(out, &mut backup, packing).await).await
}

fn ensure_free(env: &Env, path: &Path) -> io::Result<()> {
    if env.disk.exists(path)? {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "there is a backup of this name"));
    }
    Ok(())
}

/// Makes a new file of up to `bytes`, which `fill` fills.
pub(super) async fn into_file(
    node: &Node,
    Target { path, is_private }: Target<'_>,
    bytes: u64,
    fill: impl AsyncFnOnce(&mut Out<'_>) -> io::Result<()>,
) -> io::Result<u64> {
    let (env, directory) = (node.env(), path.parent().unwrap_or(Path::new(".")));
    ensure_free(env, path)?;
    if let Err(error) = remove_abandoned(node, directory, is_private) {
        tracing::debug!(%error, "unfinished backups stay in {}", directory.display());
    }
    let free = env.disk.free_bytes(directory)?;
    if free < bytes.saturating_add(FREE_BYTES_MIN) {
        let text = format!(
            "the backup needs up to {} MiB, and {} MiB are free, of which {} stay free for the datastore",
            (bytes >> 20) + 1,
            free >> 20,
            FREE_BYTES_MIN >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    let unfinished = Unfinished::of(node, path);
    if env.disk.exists(&unfinished.path)? {
        env.disk.remove(&unfinished.path)?;
    }
    let file = env.disk.open(&unfinished.path, Open::Create)?;
    let (pending, sum, logged) = (Vec::new(), Sha256::new(), node.wal().bytes_written());
    let mut out = Out { env, node, file: &*file, at: 0, pending, sum, logged };
    fill(&mut out).await?;
    out.flush().await?;
    file.sync().await?;
    out.read_back().await?;
    // Minutes may have passed, in a directory that others write to.
    ensure_free(env, path)?;
    env.disk.rename(&unfinished.path, path)?;
    env.disk.sync_dir(directory)?;
    Ok(out.at)
}

/// The datastore's file, and its SHA-256 behind it, as etcd's tools expect it.
async fn fill(
    out: &mut Out<'_>,
    backup: &mut BackupStream,
    mut packing: Packing,
) -> io::Result<()> {
    let (mut piece, mut sum, mut left) = (vec![0; PIECE_BYTES], Sha256::new(), backup.bytes);
    loop {
        let length = backup.reader.read(&mut piece)?;
        if length == 0 {
            break;
        }
        left = left.saturating_sub(length as u64);
        sum.update(&piece[..length]);
        packing.push(&piece[..length])?;
        out.put(&packing.take()).await?;
    }
    if left != 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the backup ended early"));
    }
    packing.push(&sum.finalize())?;
    out.put(&packing.finish()?).await
}

/// The file, and the log that comes first.
pub(super) struct Out<'a> {
    env: &'a Env,
    node: &'a Node,
    file: &'a dyn DiskFile,
    at: u64,
    /// What is no whole piece yet.
    pending: Vec<u8>,
    /// Of everything that was written.
    sum: Sha256,
    /// What the log had written when the last piece was done.
    logged: u64,
}

impl Out<'_> {
    pub(super) async fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(bytes);
        while PIECE_BYTES <= self.pending.len() {
            let rest = self.pending.split_off(PIECE_BYTES);
            self.flush().await?;
            self.pending = rest;
        }
        Ok(())
    }

    /// The log comes first. Says when a piece begins.
    async fn give_way(&self) -> Instant {
        let clock = &*self.env.clock;
        let begin = clock.now();
        while self.node.wal().stalled_for().is_some() && clock.now() < begin + PAUSE_MAX {
            clock.sleep(STALL_POLL).await;
        }
        clock.now()
    }

    /// After the piece that began then.
    async fn rest(&mut self, begin: Instant) {
        let before = std::mem::replace(&mut self.logged, self.node.wal().bytes_written());
        let clock = &*self.env.clock;
        clock.sleep(pause(clock.now() - begin, before < self.logged)).await;
    }

    /// A card that keeps something else than it was given shows it now, and not when the backup is
    /// needed.
    async fn read_back(&mut self) -> io::Result<()> {
        let (mut found, mut piece, mut from) = (Sha256::new(), vec![0; PIECE_BYTES], 0);
        while from < self.at {
            let length = usize::try_from(self.at - from).unwrap_or(usize::MAX).min(PIECE_BYTES);
            let begin = self.give_way().await;
            self.file.read_uncached_at(&mut piece[..length], from)?;
            found.update(&piece[..length]);
            from += length as u64;
            self.rest(begin).await;
        }
        if found.finalize() != std::mem::take(&mut self.sum).finalize() {
            let text = "the card gives back something else than was written to it";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let begin = self.give_way().await;
        self.sum.update(&self.pending);
        self.file.write_at(&self.pending, self.at)?;
        self.file.write_out().await?;
        self.at += self.pending.len() as u64;
        self.pending.clear();
        self.rest(begin).await;
        Ok(())
    }
}
