//! The write-behind worker, which writes sealed epochs to the card in order, at a pace that does
//! not delay the log.
//!
//! # Invariants
//!
//! - An epoch's last block is durable before its map record is written, and the record is durable
//!   before the next epoch begins.
//! - Nothing that the newest durable record needs is overwritten. The same holds for the record
//!   before it while the newest has only been read, because what `open` finds may be only in the
//!   page cache, left by a process that was killed.
//! - The first error stops the worker. Only a write that failed for lack of space is retried.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use k3s_server_base::env::{Env, io_priority, threads};

use super::map::{self, COPIES, MapRecord, Root};
use super::overlay::EpochWrites;
use super::pack;
use super::read::{From, read_packed};
use super::space::{
    BLOCK_BYTES, BlockLocation, FreeSpace, ZONE_BYTES, sector_offset, sectors_for, sectors_of,
};
use super::turn::Turn;
use super::{BackendFailure, BackendOperation, Epoch, Shared};

/// The time for which the write buffer must stay empty before its memory is returned to the kernel.
/// A bulk load refills the buffer sooner, and would have to fault every page in again.
const TRIM_DELAY: Duration = Duration::from_millis(250);

/// The worker that writes buffered epochs to the state file, and the file's only writer. See
/// [`super`] for the order of its writes.
pub struct WriteBehind {
    pub(super) shared: Arc<Shared>,
    pub(super) env: Env,
    pub(super) space: FreeSpace,
    /// The newest root.
    pub(super) root: Root,
    /// The copy of the root that is known to be durable. The other one is written first.
    pub(super) root_copy: usize,
    /// The offset of the next record in each copy of the map, or `None` until this process has
    /// written the map.
    pub(super) map_end: Option<usize>,
    /// The last complete epoch that `open` found.
    pub(super) found: Epoch,
    /// The sectors that only the epoch before `found` needs.
    pub(super) reserved_sectors: Vec<Range<u32>>,
    pub(super) finished: bool,
}

impl std::fmt::Debug for WriteBehind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteBehind").field("id", &self.shared.id).finish_non_exhaustive()
    }
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        if !self.finished {
            // The buffered writes will never reach the card, so fail the tasks that wait for them.
            self.shared.stop(&BackendFailure::Abandoned);
        }
    }
}

impl WriteBehind {
    /// Runs until the backend is closed and everything is durable, or something fails.
    ///
    /// In production this blocks its thread while the card is busy; see
    /// [`WriteBehind::spawn_thread`].
    pub async fn run(mut self) -> Result<(), BackendFailure> {
        let mut result = self.drain().await;
        self.finished = true;
        if self.shared.lock().retired {
            // Remaining readers get the unwritten blocks from memory.
            result = Ok(());
        }
        match &result {
            Ok(()) => self.shared.progress.send_modify(|progress| progress.finished = true),
            Err(failure) => self.shared.stop(failure),
        }
        result
    }

    /// Runs the worker on its own thread. From then on, `close` and any write beyond the memory
    /// limit wait for the worker.
    pub fn spawn_thread(self) -> io::Result<JoinHandle<Result<(), BackendFailure>>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let shared = self.shared.clone();
        let thread = std::thread::Builder::new()
            .name("state-drain".to_owned())
            .spawn(move || runtime.block_on(self.run()))?;
        shared.lock().threaded = true;
        Ok(thread)
    }

    async fn drain(&mut self) -> Result<(), BackendFailure> {
        self.begin().await?;
        loop {
            // Subscribe before checking the state, so that a signal in between is not lost.
            let shared = self.shared.clone();
            let work = shared.work.notified();
            let (writes, closing) = {
                let state = self.shared.lock();
                if let Some(failure) = &state.stopped {
                    return Err(failure.clone());
                }
                let writes = state.overlay.oldest_sealed().filter(|_| !state.retired);
                (writes, state.closing || state.retired)
            };
            match writes {
                Some(writes) => self.write_epoch(&writes).await?,
                None if closing => return Ok(()),
                None => self.rest_until(work).await,
            }
        }
    }

    /// Waits for `work`, and meanwhile releases the memory of the epochs that have been written.
    async fn rest_until(&self, work: impl Future<Output = ()>) {
        let mut work = pin!(work);
        let has_own_thread = self.shared.lock().threaded;
        if has_own_thread {
            if tokio::time::timeout(TRIM_DELAY, &mut work).await.is_ok() {
                return;
            }
            threads::trim_heap();
        }
        work.await;
    }

    async fn write_epoch(&mut self, writes: &EpochWrites) -> Result<(), BackendFailure> {
        let mut write_run = WriteRun::new(self.turn());
        let mut changes = BTreeMap::new();
        let mut packed = Vec::new();
        for (block, bytes) in &writes.blocks {
            pack::pack(bytes, &mut packed);
            write_run.blocks += 1;
            changes.insert(*block, self.append(&mut write_run, &packed).await?);
        }
        for (block, place) in self.blocks_to_relocate(writes.floor, &changes, write_run.sectors) {
            match read_packed(&*self.shared.file, From::Cache, place) {
                Ok(packed) => {
                    changes.insert(block, self.append(&mut write_run, &packed).await?);
                    self.shared.lock().stats.blocks_moved += 1;
                }
                // The damage is reported by the next read of the block, or by the weekly scrub.
                Err(_) => self.space.mark_stuck(place.zone()),
            }
        }
        self.space.settle();
        self.write_remainder(&mut write_run).await?;
        if !changes.is_empty() {
            self.sync().await?;
        }
        let changes = changes.into_iter().collect();
        let record =
            MapRecord { epoch: writes.epoch, floor: writes.floor, len: writes.len, changes };
        self.write_record(&record).await?;

        {
            let mut state = self.shared.lock();
            state.overlay.complete(&record, |place| self.space.release(&place.sectors()));
            state.written_bytes = 0;
            state.is_hurried &= !state.overlay.is_drained();
        }
        self.shared.progress.send_modify(|progress| {
            // A retired file already counts as durable at the highest epoch, which must not be
            // lowered.
            progress.durable = progress.durable.max(writes.epoch);
        });
        self.shared.drained.notify_all();
        Ok(())
    }

    /// Returns the blocks to relocate together with an epoch of `sectors`, so that their zones
    /// become free.
    fn blocks_to_relocate(
        &self,
        floor: u32,
        changes: &BTreeMap<u32, BlockLocation>,
        sectors: u32,
    ) -> Vec<(u32, BlockLocation)> {
        let zones = self.space.to_empty(sectors);
        if zones.is_empty() {
            return Vec::new();
        }
        let state = self.shared.lock();
        (0..floor)
            .zip(state.overlay.places().iter().copied())
            .filter(|(block, place)| {
                *place != BlockLocation::NONE
                    && zones.contains(&place.zone())
                    && !changes.contains_key(block)
            })
            .collect()
    }

    /// Appends a compressed block after the previous one, and writes the buffer whenever it holds a
    /// full chunk.
    async fn append(
        &mut self,
        write_run: &mut WriteRun,
        packed: &[u8],
    ) -> Result<BlockLocation, BackendFailure> {
        let len = sectors_for(packed.len());
        let place = BlockLocation { at: self.space.take(len), len, crc: crc32c::crc32c(packed) };
        if place.at != write_run.end() {
            self.write_remainder(write_run).await?;
            write_run.at = place.at;
        }
        write_run.bytes.extend_from_slice(packed);
        write_run.sectors += len;
        let chunk_bytes = self.shared.options.chunk_bytes;
        while chunk_bytes <= write_run.bytes.len() {
            self.write_from(write_run, chunk_bytes).await?;
        }
        Ok(place)
    }

    /// Writes the rest of the buffer, padded to a whole 4 KiB block.
    async fn write_remainder(&self, write_run: &mut WriteRun) -> Result<(), BackendFailure> {
        if write_run.bytes.is_empty() {
            return Ok(());
        }
        let len = write_run.bytes.len().next_multiple_of(BLOCK_BYTES);
        write_run.bytes.resize(len, 0);
        self.write_from(write_run, len).await
    }

    /// Writes the first `len` bytes of the buffer. If the current turn is used up, this first
    /// pauses for the log.
    async fn write_from(&self, write_run: &mut WriteRun, len: usize) -> Result<(), BackendFailure> {
        if write_run.turn.is_over() {
            self.write_out().await?;
            self.shared.lock().written_bytes = write_run.blocks * BLOCK_BYTES;
            // Wake a writer that waits for the backlog to shrink.
            self.shared.progress.send_modify(|_| {});
            write_run.turn = self.next_turn().await;
        }
        self.shared.lock().stats.data_bytes += len as u64;
        self.write(BackendOperation::Write, &write_run.bytes[..len], sector_offset(write_run.at))
            .await?;
        write_run.turn.take(len);
        write_run.at += sectors_for(len);
        write_run.bytes.drain(..len);
        Ok(())
    }

    fn turn(&self) -> Turn {
        let state = self.shared.lock();
        let is_slowed = state.is_slowed(self.env.clock.now());
        Turn::new(&self.shared.options, state.waiting_bytes(), is_slowed)
    }

    /// Pauses to let the log use the card, and returns the next turn.
    async fn next_turn(&self) -> Turn {
        let turn = self.turn();
        self.env.clock.sleep(turn.pause).await;
        turn
    }

    async fn write_record(&mut self, record: &MapRecord) -> Result<(), BackendFailure> {
        let bytes = record.encode(self.shared.id);
        let capacity = self.root.zones[0].len() * ZONE_BYTES;
        let end = match self.map_end {
            Some(end) if end + bytes.len() <= capacity => end,
            _ => self.renew_map(Epoch::new(record.epoch.get() - 1), bytes.len()).await?,
        };
        self.write_map(&bytes, end, Turn::ENDLESS).await?;
        self.map_end = Some(end + bytes.len());
        self.sync().await
    }

    /// Writes the whole map to new zones, with at least `reserve` bytes of space for records, and
    /// points the root to them. Returns the offset of the first record.
    async fn renew_map(&mut self, epoch: Epoch, reserve: usize) -> Result<usize, BackendFailure> {
        let (bytes, is_awaited) = {
            let state = self.shared.lock();
            let bytes = map::encode_snapshot(self.shared.id, epoch, state.overlay.places());
            // Startup waits for the first map, so that one is not paced.
            (bytes, self.map_end.is_none() || state.is_awaited())
        };
        let Some(count) = map::zones_for(bytes.len() + reserve) else {
            return Err(BackendFailure::io(
                BackendOperation::Map,
                io::ErrorKind::FileTooLarge.into(),
            ));
        };
        let mut zones = || (0..count).map(|_| self.space.take_zone()).collect::<Vec<_>>();
        let root =
            Root { id: self.shared.id, number: self.root.number + 1, zones: [zones(), zones()] };
        let old = std::mem::replace(&mut self.root, root);
        self.extend_to(self.root.end())
            .map_err(|error| BackendFailure::io(BackendOperation::Map, error))?;
        let turn = if is_awaited { Turn::ENDLESS } else { self.turn() };
        self.write_map(&bytes, 0, turn).await?;
        self.sync().await?;
        self.write_root().await?;
        old.zones.into_iter().flatten().for_each(|zone| self.space.release(&sectors_of(zone)));
        Ok(bytes.len())
    }

    /// Extends the file to at least `len` bytes. Appending records then does not change its length,
    /// and a truncated file can be detected.
    fn extend_to(&self, len: u64) -> io::Result<()> {
        if len <= self.shared.file.len()? { Ok(()) } else { self.shared.file.set_len(len) }
    }

    /// Writes to both copies of the map.
    async fn write_map(
        &self,
        bytes: &[u8],
        from: usize,
        mut turn: Turn,
    ) -> Result<(), BackendFailure> {
        self.shared.lock().stats.map_bytes += (COPIES * bytes.len()) as u64;
        for zones in &self.root.zones {
            let mut done = 0;
            while done < bytes.len() {
                if turn.is_over() {
                    self.write_out().await?;
                    turn = self.next_turn().await;
                }
                let at = from + done;
                let len = turn.take((ZONE_BYTES - at % ZONE_BYTES).min(bytes.len() - done));
                let zone = sectors_of(zones[at / ZONE_BYTES]);
                let offset = sector_offset(zone.start) + (at % ZONE_BYTES) as u64;
                self.write(BackendOperation::Map, &bytes[done..done + len], offset).await?;
                done += len;
            }
        }
        Ok(())
    }

    /// Writes both copies of the root. The first is durable before the second is written, and the
    /// next fsync, which always follows soon, covers the second.
    async fn write_root(&mut self) -> Result<(), BackendFailure> {
        let bytes = self.root.encode();
        self.shared.lock().stats.map_bytes += (COPIES * bytes.len()) as u64;
        let first = COPIES - 1 - self.root_copy;
        self.write(BackendOperation::Map, &bytes, Root::OFFSETS[first]).await?;
        self.sync().await?;
        let second = std::mem::replace(&mut self.root_copy, first);
        self.write(BackendOperation::Map, &bytes, Root::OFFSETS[second]).await
    }

    /// Ensures that the state that `open` found is on the card, and not only in the page cache,
    /// before anything else is written. An fsync alone is not enough, because after a failed one
    /// the cache shows data that is not on the card.
    async fn begin(&mut self) -> Result<(), BackendFailure> {
        if self.root.number == 0 {
            self.root.number = 1;
            return self.write_root().await;
        }
        if self.root.zones[0].is_empty() {
            // The process that created the file was killed. A root must be durable before the file
            // grows.
            self.sync().await?;
        }
        let found = self.found;
        self.map_end = Some(self.renew_map(found, 0).await?);
        self.reserved_sectors.drain(..).for_each(|sectors| self.space.release(&sectors));
        self.shared.progress.send_modify(|progress| progress.durable = progress.durable.max(found));
        Ok(())
    }

    /// Writes to the file, and retries while the card is full. [`super`] explains why that is safe.
    async fn write(
        &self,
        operation: BackendOperation,
        bytes: &[u8],
        offset: u64,
    ) -> Result<(), BackendFailure> {
        let mut attempts_left = self.shared.options.starved_max;
        loop {
            let failure = match self.shared.file.write_at(bytes, offset) {
                Ok(()) => break,
                Err(error) => BackendFailure::io(operation, error),
            };
            let (closing, waiting) = {
                let state = self.shared.lock();
                (state.closing || state.retired || state.stopped.is_some(), state.waiting)
            };
            if !failure.is_full() || closing || (waiting && attempts_left == 0) {
                return Err(failure);
            }
            self.shared.starve(Some(&failure));
            // Let a task that can free space run, even in a simulation in which sleeping takes no
            // time.
            tokio::task::yield_now().await;
            tokio::select! {
                () = self.env.clock.sleep(self.shared.options.starved_retry) => {
                    attempts_left = attempts_left.saturating_sub(u32::from(waiting));
                }
                () = self.shared.space_available.notified() => {}
            }
        }
        self.shared.starve(None);
        Ok(())
    }

    async fn write_out(&self) -> Result<(), BackendFailure> {
        io_priority::if_client_is_blocked(|| self.shared.file.write_out())
            .await
            .map_err(|error| BackendFailure::io(BackendOperation::Sync, error))
    }

    async fn sync(&self) -> Result<(), BackendFailure> {
        self.shared.lock().stats.barriers += 1;
        io_priority::if_client_is_blocked(|| self.shared.file.sync())
            .await
            .map_err(|error| BackendFailure::io(BackendOperation::Sync, error))
    }
}

/// The buffer in which an epoch's blocks are collected for a sequential write.
#[derive(Debug)]
struct WriteRun {
    /// The sector at which `bytes` will be written.
    at: u32,
    /// The compressed blocks that are adjacent in the file and not written yet.
    bytes: Vec<u8>,
    /// The number of redb's blocks that have been appended.
    blocks: usize,
    /// The number of sectors that have been allocated.
    sectors: u32,
    turn: Turn,
}

impl WriteRun {
    const fn new(turn: Turn) -> Self {
        Self { at: 0, bytes: Vec::new(), blocks: 0, sectors: 0, turn }
    }

    /// Returns the first sector after the buffered blocks.
    fn end(&self) -> u32 {
        self.at + sectors_for(self.bytes.len())
    }
}
