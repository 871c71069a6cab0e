//! Writes a backup to a file without delaying the WAL.
//!
//! Both may be on the same card, and an fsync has to wait while the card has megabytes to write. A
//! backup is therefore written and read back in small pieces, each followed by a [`pause`], and no
//! piece starts while a WAL fsync is waiting.
//!
//! # Invariants
//!
//! - A file gets its final name only when it is complete, durable, and has been read back from the
//!   card.
//! - An incomplete file is deleted immediately or, after a power cut, by a later backup. Until then
//!   its name is `NAME.CLUSTER.SERVER.unfinished`, with both ids, which no other writer uses.
//! - Memory use does not depend on the size of the datastore.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k3s_server_api::etcd::BackupStream;
use k3s_server_base::env::pieces::PIECE_BYTES;
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_raft::Node;
use sha2::{Digest as _, Sha256};

use super::archive::{ArchiveWriter, Packing};
use super::name::{self, UNFINISHED};

/// The time without a change after which an unfinished file counts as abandoned.
const ABANDONED: Duration = Duration::from_hours(1);

/// The free space that a backup must leave on its file system for the datastore.
pub(super) const FREE_BYTES_MIN: u64 = 128 << 20;

/// The longest pause after a piece, so that a single stall of the card does not cost minutes.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The interval for polling whether the WAL is still waiting for the card.
pub(super) const STALL_POLL: Duration = Duration::from_millis(2);

/// Returns how long to leave the card to the WAL after a piece that took `took`.
///
/// In a cluster, a client notices this card only while another card stalls, which is a few percent
/// of the time. If the backup uses a fifth of the card's time, fewer than one write in a hundred is
/// affected by both.
fn pause(took: Duration, is_log_written: bool) -> Duration {
    (took * if is_log_written { 4 } else { 1 }).min(PAUSE_MAX)
}

/// The temporary path of a file that is being written. Dropping it deletes the file, unless it has
/// been renamed.
struct TemporaryPath<'a> {
    env: &'a Env,
    path: PathBuf,
}

impl<'a> TemporaryPath<'a> {
    fn of(node: &Node, env: &'a Env, path: &Path) -> Self {
        let status = node.status();
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}.{}{UNFINISHED}", status.cluster, status.node));
        Self { env, path: PathBuf::from(name) }
    }
}

impl Drop for TemporaryPath<'_> {
    fn drop(&mut self) {
        // Ignore errors: either the file was renamed, or the card has a fault that the caller
        // reports.
        self.env.disk.remove(&self.path).ok();
    }
}

/// The destination of a backup.
#[derive(Clone, Copy)]
pub(super) struct BackupDestination<'a> {
    /// The environment through which the directory is accessed.
    pub(super) env: &'a Env,
    pub(super) path: &'a Path,
    /// Whether only this server writes to the directory.
    pub(super) is_private: bool,
}

/// Deletes this cluster's backups that a power cut left unfinished.
fn remove_abandoned(node: &Node, env: &Env, directory: &Path, is_private: bool) -> io::Result<()> {
    let cluster = node.status().cluster.to_string();
    // Earlier releases did not put ids into these names.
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
        if age > ABANDONED {
            env.disk.remove(&path)?;
            tracing::info!("deleted the unfinished backup {}", path.display());
        }
    }
    Ok(())
}

/// Writes a backup to a new file, and returns its length once it is durable. Blocks, so it must run
/// on its own thread.
pub(super) async fn write(
    node: &Node,
    mut backup: BackupStream,
    target: BackupDestination<'_>,
    packing: &Packing<'_>,
) -> io::Result<u64> {
    let bytes = backup.bytes;
    let archive = ArchiveWriter::new(packing, bytes)?;
    into_file(node, target, bytes, async |out| fill(out, &mut backup, archive).await).await
}

fn ensure_free(env: &Env, path: &Path) -> io::Result<()> {
    if env.disk.exists(path)? {
        return Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "a backup with this name already exists",
        ));
    }
    Ok(())
}

/// Creates a new file of at most `bytes` bytes, whose content `fill` writes. Returns its length.
pub(super) async fn into_file(
    node: &Node,
    BackupDestination { env, path, is_private }: BackupDestination<'_>,
    bytes: u64,
    fill: impl AsyncFnOnce(&mut PacedWriter<'_>) -> io::Result<()>,
) -> io::Result<u64> {
    let directory = path.parent().unwrap_or(Path::new("."));
    ensure_free(env, path)?;
    if let Err(error) = remove_abandoned(node, env, directory, is_private) {
        tracing::debug!(%error, "could not delete unfinished backups in {}", directory.display());
    }

    let free = env.disk.free_bytes(directory)?;
    if free < bytes.saturating_add(FREE_BYTES_MIN) {
        let text = format!(
            "the backup needs up to {} MiB, but only {} MiB are free, of which {} MiB are \
             reserved for the datastore",
            (bytes >> 20) + 1,
            free >> 20,
            FREE_BYTES_MIN >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }

    // A power cut before the rename leaves only this file, which a later backup deletes.
    let unfinished = TemporaryPath::of(node, env, path);
    if env.disk.exists(&unfinished.path)? {
        env.disk.remove(&unfinished.path)?;
    }
    let file = env.disk.open(&unfinished.path, Open::Create)?;
    let mut out = PacedWriter {
        env,
        node,
        file: &*file,
        at: 0,
        pending: Vec::new(),
        sum: 0,
        logged: node.wal().bytes_written(),
        paused_until: env.clock.now(),
    };
    fill(&mut out).await?;
    out.write_piece(out.pending.len()).await?;
    file.sync().await?;
    out.read_back().await?;

    // Check again: minutes may have passed, and other servers may write to the directory.
    ensure_free(env, path)?;
    env.disk.rename(&unfinished.path, path)?;
    env.disk.sync_dir(directory)?;
    Ok(out.at)
}

/// Packs the database file followed by its SHA-256, as etcd's tools expect.
async fn fill(
    out: &mut PacedWriter<'_>,
    backup: &mut BackupStream,
    mut archive: ArchiveWriter,
) -> io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    let mut sum = Sha256::new();
    let mut left = backup.bytes;
    loop {
        let length = backup.reader.read(&mut piece)?;
        if length == 0 {
            break;
        }
        left = left.saturating_sub(length as u64);
        sum.update(&piece[..length]);
        out.put(&archive.push(&piece[..length])?).await?;
    }
    if left != 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the backup ended early"));
    }
    out.put(&archive.push(&sum.finalize())?).await?;
    out.put(&archive.finish()?).await
}

/// A writer for a backup file that gives the WAL priority on the card.
pub(super) struct PacedWriter<'a> {
    env: &'a Env,
    node: &'a Node,
    file: &'a dyn DiskFile,
    at: u64,
    /// The buffered bytes that do not fill a piece yet.
    pending: Vec<u8>,
    /// The CRC32C of everything written so far. A Pi 4 has instructions for it, but not for
    /// SHA-256.
    sum: u32,
    /// The WAL's count of written bytes at the end of the last piece.
    logged: u64,
    /// The end of the pause after the last piece. The next piece is prepared during the pause.
    paused_until: Instant,
}

impl PacedWriter<'_> {
    pub(super) async fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(bytes);
        while self.pending.len() >= PIECE_BYTES {
            self.write_piece(PIECE_BYTES).await?;
        }
        Ok(())
    }

    /// Waits until the pause is over and the WAL is not waiting for the card. Returns the time at
    /// which the next piece starts.
    async fn yield_to_wal(&self) -> Instant {
        // The caller must get the chance to abandon the backup. The server may have stopped while
        // this thread was deriving the key or writing, and a timer panics once the runtime is gone.
        tokio::task::yield_now().await;

        let clock = &*self.env.clock;
        if let Some(left) = self.paused_until.checked_duration_since(clock.now()) {
            clock.sleep(left).await;
        }
        let begin = clock.now();
        while self.node.wal().stalled_for().is_some() && clock.now() < begin + PAUSE_MAX {
            clock.sleep(STALL_POLL).await;
        }
        clock.now()
    }

    /// Begins the pause after a piece that started at `begin`.
    fn rest(&mut self, begin: Instant) {
        let before = std::mem::replace(&mut self.logged, self.node.wal().bytes_written());
        let now = self.env.clock.now();
        self.paused_until = now + pause(now - begin, before < self.logged);
    }

    /// Reads the file back and compares its checksum, so that a card that corrupts data is detected
    /// now rather than when the backup is needed.
    async fn read_back(&mut self) -> io::Result<()> {
        let mut found = 0;
        let mut piece = vec![0; PIECE_BYTES];
        let mut from = 0;
        while from < self.at {
            let length = usize::try_from(self.at - from).unwrap_or(usize::MAX).min(PIECE_BYTES);
            let begin = self.yield_to_wal().await;
            self.file.read_uncached_at(&mut piece[..length], from)?;
            self.rest(begin);
            found = crc32c::crc32c_append(found, &piece[..length]);
            from += length as u64;
        }
        if found != self.sum {
            let text = "the data read back from the card differs from what was written";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Writes the first `length` of the pending bytes to the card.
    async fn write_piece(&mut self, length: usize) -> io::Result<()> {
        let piece = &self.pending[..length];
        self.sum = crc32c::crc32c_append(self.sum, piece);
        let begin = self.yield_to_wal().await;
        self.file.write_at(piece, self.at)?;
        self.file.write_out().await?;
        self.at += length as u64;
        self.pending.drain(..length);
        self.rest(begin);
        Ok(())
    }
}
