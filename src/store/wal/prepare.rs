//! Fills slots with zeros before they are needed, so that writing a frame never changes file
//! metadata.
//!
//! The first write to a block of a new file costs a journal commit besides the data; a block that
//! was written before costs nothing extra. So a slot is written once, in full, before its first
//! use.
//!
//! # Shape
//!
//! [`Filler`] runs on its own thread (or as its own task), because the fsyncs of filling must not
//! delay those of the log. It fills small chunks with a pause between them, lets an fsync that is
//! in flight return first, and hurries only when the writer would otherwise have to wait for it.
//!
//! Clients notice a chunk only if a majority of the cards is busy with one. All logs of a cluster
//! grow alike, so the moment of each chunk is random.
//!
//! # Invariants
//!
//! - A slot is handed to the writer only when its zeros, its spare header and its directory entry
//!   are durable.
//! - Failing to fill ahead of need is not fatal: it is tried again. Failing when the writer waits
//!   is.
//!
//! # Not here
//!
//! Reuse of slots: a recycled slot is filled already, and becomes spare when the segment in it is
//! not needed.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::format::{BLOCK, SlotHeader};
use super::handle::Shared;
use super::segment::{self, Slot};
use super::{Failed, LogIdentity};
use k3s_server_base::env::{DiskFile, Env, Open};
use k3s_server_base::mutants::{Mutant, is_planted};

/// Bytes filled between two pauses. A write that finds the cards of a quorum busy with it waits as
/// long as one chunk takes.
const CHUNK_BYTES: usize = 128 << 10;

/// Most chunks in one turn at the card: as much as the writer takes when it catches up.
const CHUNKS_MAX: u64 = 16;

/// Pauses are so many times shorter while the log is idle.
const IDLE: u32 = 20;

/// Pause after a failure that no write waits for: a full card, mostly.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Chunks that are due now, to be as fast as the writer. It needs the slot after `left` more bytes;
/// the filler wants to be `lead` earlier.
fn chunks_due(left: Option<u64>, missing: u64, lead: u64) -> u64 {
    let behind = left.map_or(0, |left| (missing + lead).saturating_sub(left));
    behind.div_ceil(CHUNK_BYTES as u64).min(CHUNKS_MAX)
}

/// The lowest slot number that is not used.
pub(super) fn free_number(used: impl Fn(usize) -> bool) -> usize {
    (0..).find(|number| !used(*number)).unwrap_or(usize::MAX)
}

/// Fills a slot without pauses and with few fsyncs, for the first start.
pub(super) async fn fill_at_once(
    env: &Env,
    dir: &Path,
    number: usize,
    identity: LogIdentity,
    slot_bytes: u64,
) -> io::Result<Slot> {
    let file = create(env, dir, number)?;
    let zeros = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < slot_bytes {
        offset += fill_chunk(file.as_ref(), &zeros, offset, slot_bytes)?;
    }
    file.sync().await?;
    finish(env, dir, number, identity, slot_bytes).await
}

/// Opens the file, which may exist half filled or with a bad header.
fn create(env: &Env, dir: &Path, number: usize) -> io::Result<Arc<dyn DiskFile>> {
    let path = segment::path_of(dir, number);
    match env.disk.open(&path, Open::Create) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            env.disk.open(&path, Open::Write)
        }
        other => other,
    }
}

fn fill_chunk(file: &dyn DiskFile, zeros: &[u8], offset: u64, slot_bytes: u64) -> io::Result<u64> {
    let bytes = usize::try_from(slot_bytes - offset).unwrap_or(usize::MAX).min(zeros.len());
    file.write_at(&zeros[..bytes], offset)?;
    Ok(bytes as u64)
}

/// Marks a filled slot as spare and makes its name durable.
async fn finish(
    env: &Env,
    dir: &Path,
    number: usize,
    identity: LogIdentity,
    slot_bytes: u64,
) -> io::Result<Slot> {
    let slot = Slot::open(env.disk.as_ref(), dir, number, Open::Write)?;
    if segment::offset_of(slot.blocks) != slot_bytes {
        slot.file.set_len(slot_bytes)?;
    }
    let mut block = vec![0; BLOCK];
    SlotHeader::Spare { identity, slot_bytes }.encode(&mut block);
    slot.file.write_at(&block, 0)?;
    slot.file.sync().await?;
    if !is_planted(Mutant::NameNotSynced) {
        env.disk.sync_dir(dir)?;
    }
    Slot::open(env.disk.as_ref(), dir, number, Open::Write)
}

/// The slot filler's next job, decided under the log's lock.
#[derive(Debug)]
pub(super) enum Job {
    /// Nothing to do.
    Wait,
    /// Fill this slot.
    Fill(usize),
    /// Too many slots: remove this free one.
    Remove(Arc<Slot>),
    /// The log is closed.
    Stop,
}

/// Keeps a spare slot ready.
#[derive(Debug)]
pub(super) struct Filler {
    pub(super) shared: Arc<Shared>,
    pub(super) identity: LogIdentity,
}

/// The writer must not wait for a filler that is gone.
impl Drop for Filler {
    fn drop(&mut self) {
        self.shared.filler_gone();
    }
}

impl Filler {
    pub(super) async fn run(self) {
        loop {
            match self.shared.filler_job() {
                Job::Stop => return,
                Job::Wait => self.shared.wake_filler.notified().await,
                Job::Remove(slot) => {
                    // Failing to remove leaves a file that the next start finds and uses.
                    let removed = self.shared.env.disk.remove(&slot.path);
                    let synced =
                        removed.and_then(|()| self.shared.env.disk.sync_dir(&self.shared.dir));
                    if synced.is_err() {
                        self.pause_unless(Shared::is_spare_awaited, RETRY_PAUSE).await;
                    }
                }
                Job::Fill(number) => self.fill(number).await,
            }
        }
    }

    async fn fill(&self, number: usize) {
        match self.try_fill(number).await {
            Ok(Some(slot)) => self.shared.filled(slot),
            Ok(None) => {}
            Err(error) => {
                let path = segment::path_of(&self.shared.dir, number);
                self.shared.fill_failed(Failed::io("fill", &path)(error));
                self.pause_unless(Shared::is_spare_awaited, RETRY_PAUSE).await;
            }
        }
    }

    /// `None` if the log was closed meanwhile.
    async fn try_fill(&self, number: usize) -> io::Result<Option<Slot>> {
        let shared = &self.shared;
        let slot_bytes = shared.options.segment_bytes;
        let file = create(&shared.env, &shared.dir, number)?;
        let zeros = vec![0; CHUNK_BYTES];
        let (mut offset, mut barriers) = (0, 0);
        while offset < slot_bytes {
            let lead =
                shared.env.entropy.next_u64() % (2 * CHUNK_BYTES as u64).min(slot_bytes / 32);
            let due = |lead| chunks_due(shared.bytes_until_needed(), slot_bytes - offset, lead);
            let before = std::mem::replace(&mut barriers, shared.counters.barriers.load(Relaxed));
            let pause = shared.options.fill_pause / if before == barriers { IDLE } else { 1 };
            self.pause_unless(|_| 0 < due(lead), shared.env.entropy.about(pause)).await;
            // One fsync is waited for, not more: under load there is always another, and a slot
            // that is not ready in time stalls all writes.
            if shared.must_filling_wait() {
                shared.wake_filler.notified().await;
            }
            if shared.is_closed() {
                return Ok(None);
            }
            let (begin, end) = (offset, offset + due(0).max(1) * CHUNK_BYTES as u64);
            while offset < end.min(slot_bytes) {
                offset += fill_chunk(file.as_ref(), &zeros, offset, slot_bytes)?;
            }
            file.write_out().await?;
            super::stats::add(&shared.counters.fill_bytes, offset - begin);
        }
        // The header says that the zeros are there, so it must not reach the card before them.
        file.sync().await?;
        let (dir, identity) = (&shared.dir, self.identity);
        finish(&shared.env, dir, number, identity, slot_bytes).await.map(Some)
    }

    /// Sleeps until there is no time for it or the log closes, but not longer than this.
    async fn pause_unless(&self, in_a_hurry: impl Fn(&Shared) -> bool, duration: Duration) {
        let mut sleep = self.shared.env.clock.sleep(duration);
        while !in_a_hurry(&self.shared) && !self.shared.is_closed() {
            let changed = Box::pin(self.shared.wake_filler.notified());
            match select(sleep, changed).await {
                Either::Left(_) => return,
                Either::Right(((), unfinished)) => sleep = unfinished,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_makes_up_for_what_it_is_behind_the_writer() {
        let chunk = CHUNK_BYTES as u64;
        for (left, due) in [
            (None, 0),
            (Some(50 * chunk + 10), 0),
            (Some(50 * chunk + 9), 1),
            (Some(45 * chunk + 10), 5),
            (Some(0), CHUNKS_MAX),
        ] {
            assert_eq!(chunks_due(left, 50 * chunk, 10), due, "{left:?}");
        }
    }
}
