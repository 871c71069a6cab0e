//! Writes frames in order, each with one write and one fsync, and then runs their callbacks.
//!
//! # Structure
//!
//! The writer is the I/O loop around `batch`: it waits for the next step, and performs it.
//! [`Appender`] tracks where the next frame goes, and is also used by recovery. [`Writer::run`]
//! runs the whole log as one future, for simulations. [`Writer::spawn_thread`] gives it dedicated
//! threads, because a real fsync blocks its thread.
//!
//! # Invariants
//!
//! - The first error stops the writer. All waiting callers receive it, and nothing is retried.
//! - Dropping the writer fails the log, so no caller waits for an fsync that will never happen.
//!
//! Frames bypass the page cache. During an image pull on a small board, the kernel would otherwise
//! throttle them like every other write that makes a page dirty.

use std::io;
use std::sync::Arc;
use std::thread;

use super::format::{BLOCK, FrameFlags, FramePosition, SegmentHeader};
use super::frame::FrameBuffer;
use super::handle::{Batch, Next, Shared};
use super::log::FrameAt;
use super::prepare::Filler;
use super::segment::{self, Segment, Slot};
use super::{Failed, HardState, LogIdentity, LogRecord};
use k3s_server_base::env::io_priority;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::SegmentNo;

/// The position in the log after which a frame is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The sequence number of the next frame.
    pub(super) seq: u64,
    /// The checksum of the preceding frame.
    pub(super) chain: u32,
    /// Raft's hard state as of the preceding frame.
    pub(super) state: HardState,
}

impl Position {
    /// Returns whether the replay of the segment with this header starts at this position.
    pub(super) fn is_start_of(&self, header: &SegmentHeader) -> bool {
        (self.seq, self.chain) == (header.first_seq, header.chain)
    }
}

/// A description of the earlier frame whose records the next frame repeats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Repeat {
    /// The position before the repeated frame.
    pub(super) before: Position,
    /// The location of the repeated frame.
    pub(super) at: FrameAt,
    /// The number of frames from the repeated one up to the next one.
    pub(super) replaces: u16,
}

/// The write position of the log, which seals each frame and writes it after the previous one.
#[derive(Debug)]
pub(super) struct Appender {
    identity: LogIdentity,
    segment: Segment,
    next_block: u32,
    position: Position,
    /// Whether the segment's header must still be written, together with the next frame.
    header_due: bool,
    oldest_live: SegmentNo,
    repeat: Option<Repeat>,
}

impl Appender {
    /// Creates an appender for the first segment of a new log.
    pub(super) fn create(slot: Arc<Slot>, identity: LogIdentity, generation: u64) -> Self {
        let number = SegmentNo::new(1);
        Self {
            identity,
            segment: Segment { number, generation, slot },
            next_block: 1,
            position: Position { seq: 1, ..Position::default() },
            header_due: true,
            oldest_live: number,
            repeat: None,
        }
    }

    /// Creates an appender that continues after the last frame that recovery found.
    pub(super) fn resume(
        segment: Segment,
        header: &SegmentHeader,
        next_block: u32,
        position: Position,
        repeat: Option<Repeat>,
    ) -> Self {
        Self {
            identity: header.identity,
            segment,
            next_block,
            position,
            header_due: false,
            oldest_live: header.oldest_live,
            repeat,
        }
    }

    /// Returns whether the current segment has space for `blocks` more.
    pub(super) fn fits(&self, blocks: u32) -> bool {
        blocks <= self.free_blocks()
    }

    /// Starts the next segment in `slot`. `oldest_live` is the oldest segment that holds an entry,
    /// if there are entries.
    pub(super) fn switch(
        &mut self,
        slot: Arc<Slot>,
        generation: u64,
        oldest_live: Option<SegmentNo>,
    ) {
        let number = self.segment.number.next();
        self.segment = Segment { number, generation, slot };
        self.next_block = 1;
        self.header_due = true;
        self.oldest_live = oldest_live.unwrap_or(number);
    }

    /// Writes a frame without syncing it, and returns its location and the bytes written. `state`
    /// is Raft's hard state after the frame.
    pub(super) fn write(
        &mut self,
        frame: &mut FrameBuffer,
        state: HardState,
    ) -> io::Result<(FrameAt, u64)> {
        let blocks = frame.blocks();
        assert!(self.fits(blocks), "a frame of {blocks} blocks at {}", self.next_block);

        let repeat = self.repeat.take();
        let segment = self.segment.number;
        let generation = self.segment.generation;
        let crc = frame.seal(&FramePosition {
            segment,
            generation,
            block: self.next_block,
            seq: self.position.seq,
            chain: self.position.chain,
            replaces: repeat.map_or(0, |repeat| repeat.replaces),
            replaced_chain: repeat.map_or(0, |repeat| repeat.before.chain),
        });

        // The first frame of a segment shares one write with the segment's header.
        let file = &self.segment.slot.file;
        let mut bytes = u64::from(blocks) * BLOCK as u64;
        if self.header_due {
            let start = repeat.map_or(self.position, |repeat| repeat.before);
            let header = SegmentHeader {
                identity: self.identity,
                segment,
                generation,
                slot_bytes: segment::offset_of(self.segment.slot.blocks),
                oldest_live: self.oldest_live,
                first_seq: start.seq,
                chain: start.chain,
                state: start.state,
            };
            file.write_uncached_at(frame.with_segment_header(header), 0)?;
            bytes += BLOCK as u64;
            self.header_due = false;
        } else {
            file.write_uncached_at(frame.frame(), segment::offset_of(self.next_block))?;
        }

        let at = FrameAt { segment, block: self.next_block, blocks };
        self.position = Position { seq: self.position.seq + 1, chain: crc, state };
        self.next_block += blocks;
        Ok((at, bytes))
    }

    /// Syncs the current slot's file. Fails if the next start would not find that file.
    pub(super) async fn sync(&self) -> io::Result<()> {
        let slot = &self.segment.slot;
        slot.file.sync().await?;
        if !slot.file.is_at(&slot.path) {
            return Err(io::Error::other("the file was moved, replaced or deleted"));
        }
        Ok(())
    }

    pub(super) const fn segment(&self) -> &Segment {
        &self.segment
    }

    pub(super) const fn oldest_live(&self) -> SegmentNo {
        self.oldest_live
    }

    /// Returns Raft's hard state as of the last frame.
    pub(super) const fn state(&self) -> HardState {
        self.position.state
    }

    /// Returns the number of free blocks in the current segment.
    pub(super) fn free_blocks(&self) -> u32 {
        self.segment.slot.copy_block().saturating_sub(self.next_block)
    }
}

/// The worker that performs the log's I/O. It does nothing until it is run.
#[derive(Debug)]
pub struct Writer {
    pub(super) core: Core,
    pub(super) filler: Filler,
}

impl Writer {
    /// Writes until the log is closed or fails. Use this in a simulation, or in a runtime whose
    /// threads may block.
    pub async fn run(self) {
        futures_util::future::join(self.core.run(), self.filler.run()).await;
    }

    /// Runs the writer on two new threads: one writes frames, and one preallocates slots.
    pub fn spawn_thread(self) -> io::Result<thread::JoinHandle<()>> {
        let Self { core, filler } = self;
        let core_runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let filler_runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let filler =
            io_priority::spawn("wal-filler", move || filler_runtime.block_on(filler.run()))?;
        io_priority::spawn("wal-writer", move || {
            core_runtime.block_on(core.run());
            // A panic of the filler has already been reported, and the log no longer needs the
            // filler.
            drop(filler.join());
        })
    }
}

/// The part of the writer that writes frames.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) shared: Arc<Shared>,
    pub(super) appender: Appender,
    /// A buffer that is reused for compression.
    pub(super) scratch: Vec<u8>,
}

impl Drop for Core {
    fn drop(&mut self) {
        self.shared.fail(Failed::Closed);
    }
}

impl Core {
    async fn run(mut self) {
        loop {
            let done = match self.shared.next().await {
                Next::Write(batch) => self.write(batch).await,
                Next::Close => self.close().await,
                Next::Stop => return,
            };
            if let Err(failed) = done {
                self.shared.fail(failed);
                return;
            }
        }
    }

    async fn write(&mut self, mut batch: Batch) -> Result<(), Failed> {
        let (at, bytes) = self.write_frame(&mut batch.frame, batch.state).await?;
        self.shared.finished(batch, at, bytes, &self.appender);
        Ok(())
    }

    /// Writes a closing frame, so that damage to the last acknowledged frame is not mistaken for a
    /// torn write.
    async fn close(&mut self) -> Result<(), Failed> {
        let mut frame = FrameBuffer::new();
        frame.set(FrameFlags::CLOSE);
        // This record changes nothing, but shows where the log ended if earlier frames are damaged.
        frame.push(&LogRecord::TruncateAfter(self.appender.state().last));
        let state = self.appender.state();
        // At the very end of a segment, omit the frame rather than wait for a slot to be filled.
        if self.appender.fits(frame.blocks()) || self.shared.has_spare() {
            self.write_frame(&mut frame, state).await?;
        }
        self.shared.closed();
        Ok(())
    }

    async fn write_frame(
        &mut self,
        frame: &mut FrameBuffer,
        state: HardState,
    ) -> Result<(FrameAt, u64), Failed> {
        frame.compress(&mut self.scratch);
        if !self.appender.fits(frame.blocks()) {
            let slot = self.shared.take_spare().await?;
            let oldest_live = self.shared.oldest_live();
            self.appender.switch(slot, self.shared.env.entropy.next_u64(), oldest_live);
        }
        let path = &self.appender.segment().slot.path.clone();
        let written = self.appender.write(frame, state).map_err(Failed::io("write", path))?;
        match self.appender.sync().await {
            Err(_) if is_planted(Mutant::SyncErrorIgnored) => {}
            synced => synced.map_err(Failed::io("sync", path))?,
        }
        Ok(written)
    }
}
