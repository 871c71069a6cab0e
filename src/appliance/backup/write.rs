//! Writes a backup to a file without getting in the way of the log.
//!
//! Both may be on one card, and a card that has megabytes to write lets a write barrier wait. So a
//! backup goes there and is read back in small pieces, each followed by a pause ([`pause`]); while
//! a barrier of the log waits, no piece begins.
//!
//! # Invariants
//!
//! - A file has its name only when it is whole and durable, and the card has given it back.
//! - What is not whole is removed: at once, or after a power cut by a later backup.
//! - Memory does not grow with the datastore.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use crate::backup::archive::Archive;
use crate::backup::retention;
use k3s_server_api::etcd::Backup;
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_cluster::raft::Node;

/// Ends the name of a file that is not whole.
pub(crate) const UNFINISHED: &str = ".unfinished";

/// Nobody works on such a file that has not changed for so long, also where servers share a
/// directory.
const ABANDONED: Duration = Duration::from_hours(1);

/// What goes to the card at once: a barrier of the log waits some 3 ms for it.
pub(crate) const PIECE_BYTES: usize = 64 << 10;

/// Room that a backup leaves on its file system: the datastore comes first.
const FREE_BYTES_MIN: u64 = 128 << 20;

/// Longest pause after a piece, so that a card that hangs once does not cost minutes.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Between two looks at a log that waits for its card.
pub(crate) const STALL_POLL: Duration = Duration::from_millis(2);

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
    fn of(env: &'a Env, path: &Path) -> Self {
        let mut name = path.as_os_str().to_owned();
        name.push(UNFINISHED);
        Self { env, path: PathBuf::from(name) }
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        // It was renamed, or the card has a fault that the caller tells.
        self.env.disk.remove(&self.path).ok();
    }
}

/// Removes the backups that a power cut has left unfinished. No later one has their names.
fn remove_abandoned(env: &Env, directory: &Path) -> io::Result<()> {
    for path in env.disk.list(directory)? {
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(UNFINISHED));
        if name.and_then(retention::made).is_some()
            && env
                .disk
                .changed(&path)?
                .is_some_and(|changed| changed + ABANDONED < env.clock.wall())
        {
            env.disk.remove(&path)?;
        }
    }
    Ok(())
}

/// Writes a backup of the node's store to a new file, packed if `inner` names the file in the
/// archive. Durable when this returns its length. Blocks: for a thread of its own.
pub(super) async fn write(
    env: &Env,
    node: &Node,
    mut backup: Backup,
    path: &Path,
    inner: Option<&str>,
) -> io::Result<u64> {
    let packing = match inner {
        None => Packing::Plain(Vec::with_capacity(PIECE_BYTES)),
        Some(name) => Packing::Zip(Box::new(Archive::new(name)?)),
    };
    let bytes = backup.bytes;
    into_file(env, node, path, bytes, async |out| fill(out, &mut backup, packing).await).await
}

/// Makes a new file of up to `bytes`, which `fill` fills.
pub(crate) async fn into_file(
    env: &Env,
    node: &Node,
    path: &Path,
    bytes: u64,
    fill: impl AsyncFnOnce(&mut Out<'_>) -> io::Result<()>,
) -> io::Result<u64> {
    let directory = path.parent().unwrap_or(Path::new("."));
    if env.disk.exists(path)? {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "there is a backup of this name"));
    }
    if let Err(error) = remove_abandoned(env, directory) {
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
    let unfinished = Unfinished::of(env, path);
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
    env.disk.rename(&unfinished.path, path)?;
    env.disk.sync_dir(directory)?;
    Ok(out.at)
}

/// The datastore's file, and its SHA-256 behind it, as etcd's tools expect it.
async fn fill(out: &mut Out<'_>, backup: &mut Backup, mut packing: Packing) -> io::Result<()> {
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
pub(crate) struct Out<'a> {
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
