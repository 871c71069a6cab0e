//! Fills slots with zeros before they are needed, so that writing a frame never changes file
//! metadata.
//!
//! The first write to a block of a new file also costs a journal commit, while overwriting a block
//! costs nothing extra. A slot is therefore written completely before its first use.
//!
//! # Structure
//!
//! [`Filler`] runs on its own thread or task, because its fsyncs must not delay those of the log.
//! It writes small chunks with pauses, lets an fsync of the log finish first, and speeds up only if
//! the writer would otherwise have to wait for it.
//!
//! A chunk delays clients only if a majority of the cards is writing one at the same time. All logs
//! of a cluster grow at the same rate, so the timing of each chunk is randomised.
//!
//! # Invariants
//!
//! - The writer receives a slot only when its zeros, its spare header and its directory entry are
//!   durable.
//! - A failure to fill a slot is retried, and is fatal only if the writer is waiting for that slot.
//!
//! A recycled slot is already filled, and does not pass through this module.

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

/// The bytes that are filled between two pauses. A client's write may be delayed by the time that
/// one chunk takes.
const CHUNK_BYTES: usize = 128 << 10;

/// The maximum number of chunks between two pauses, which matches what the writer writes when it
/// catches up.
const CHUNKS_MAX: u64 = 16;

/// The factor by which pauses are shortened while the log is idle.
const IDLE: u32 = 20;

/// The delay before a failed fill is retried while no write is waiting for it. The usual cause is a
/// full card.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Returns the number of chunks to write now to keep up with the writer. The writer needs the slot
/// after `left` more bytes, the slot lacks `missing` bytes, and the filler aims to finish `lead`
/// bytes early.
fn chunks_due(left: Option<u64>, missing: u64, lead: u64) -> u64 {
    let behind = left.map_or(0, |left| (missing + lead).saturating_sub(left));
    behind.div_ceil(CHUNK_BYTES as u64).min(CHUNKS_MAX)
}

/// Returns the lowest slot number that is not in use.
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

/// Creates a slot's file, or opens an existing one, which may be half filled or have a bad header.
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
    /// Wait, because there is nothing to do.
    Wait,
    /// Fill this slot.
    Fill(usize),
    /// Remove this free slot, because there are too many.
    Remove(Arc<Slot>),
    /// Stop, because the log is closed.
    Stop,
}

/// The background worker that keeps a spare slot ready, and removes surplus ones.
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
                    // If the removal fails, the next start finds the file and reuses it.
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

    /// Fills a slot in paced chunks. Returns `None` if the log was closed in the meantime.
    async fn try_fill(&self, number: usize) -> io::Result<Option<Slot>> {
        let shared = &self.shared;
        let slot_bytes = shared.options.segment_bytes;
        let file = create(&shared.env, &shared.dir, number)?;
        let zeros = vec![0; CHUNK_BYTES];

        let mut offset = 0;
        let mut previous_fsyncs = 0;
        while offset < slot_bytes {
            let fsyncs = shared.counters.barriers.load(Relaxed);
            let is_log_idle = fsyncs == previous_fsyncs;
            previous_fsyncs = fsyncs;

            let remaining_bytes = slot_bytes - offset;
            self.wait_for_next_chunk(remaining_bytes, is_log_idle).await;
            if shared.is_closed() {
                return Ok(None);
            }

            let chunks = chunks_due(shared.bytes_until_needed(), remaining_bytes, 0).max(1);
            let begin = offset;
            let end = slot_bytes.min(begin + chunks * CHUNK_BYTES as u64);
            while offset < end {
                offset += fill_chunk(file.as_ref(), &zeros, offset, slot_bytes)?;
            }
            file.write_out().await?;
            super::stats::add(&shared.counters.fill_bytes, offset - begin);
        }

        // The header declares that the slot is filled, so it must not reach the card before the
        // zeros.
        file.sync().await?;
        finish(&shared.env, &shared.dir, number, self.identity, slot_bytes).await.map(Some)
    }

    /// Pauses between two chunks. The pause ends early if the writer will soon need the slot.
    async fn wait_for_next_chunk(&self, remaining_bytes: u64, is_log_idle: bool) {
        let shared = &self.shared;

        // The random lead keeps the servers from writing their chunks at the same time.
        let lead_max = (2 * CHUNK_BYTES as u64).min(shared.options.segment_bytes / 32);
        let lead = shared.env.entropy.next_u64() % lead_max;
        let pause =
            if is_log_idle { shared.options.fill_pause / IDLE } else { shared.options.fill_pause };
        self.pause_unless(
            |_| chunks_due(shared.bytes_until_needed(), remaining_bytes, lead) > 0,
            shared.env.entropy.about(pause),
        )
        .await;

        // Wait for one fsync at most. Under load there is always another, and a slot that is not
        // ready in time stalls all writes.
        if shared.must_filling_wait() {
            shared.wake_filler.notified().await;
        }
    }

    /// Sleeps for `duration`, but returns early if `is_urgent` becomes true or the log closes.
    async fn pause_unless(&self, is_urgent: impl Fn(&Shared) -> bool, duration: Duration) {
        let mut sleep = self.shared.env.clock.sleep(duration);
        while !is_urgent(&self.shared) && !self.shared.is_closed() {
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
    fn filler_writes_more_chunks_when_it_lags_behind_the_writer() {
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
