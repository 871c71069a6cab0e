//! Tracks whether the newest version of each block is in the write buffer or in the file.
//!
//! # Structure
//!
//! The buffer is a queue of epochs, oldest first. The last one is open and receives the writes. A
//! lookup searches the epochs from newest to oldest, and then the file. This module does no I/O;
//! [`super::WriteBehind`] writes the epochs.
//!
//! # Invariants
//!
//! - The block locations describe the file with every epoch that has left the queue. A block that
//!   is in no queued epoch is therefore at its recorded location, with its recorded checksum.
//! - Epochs leave the queue oldest first, as a whole, and only when they are durable.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use super::Epoch;
use super::map::MapRecord;
use super::space::{BLOCK_BYTES, BlockLocation};

/// One block's bytes.
pub type Block = Arc<[u8]>;

/// Returns the number of the block that contains the byte at `offset`.
pub fn block_at(offset: u64) -> io::Result<u32> {
    u32::try_from(offset / BLOCK_BYTES as u64).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

/// Converts a file offset or length to `usize`. On 32-bit machines it saturates, which gives an
/// index that is out of range.
pub fn index(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The buffered writes of one epoch.
#[derive(Debug)]
pub struct EpochWrites {
    pub epoch: Epoch,
    /// The shortest length of the file during the epoch, in blocks. Older blocks beyond it were
    /// truncated.
    pub floor: u32,
    /// The length of the file at the end of the epoch, in blocks.
    pub len: u32,
    /// The blocks written, all below `len`.
    pub blocks: BTreeMap<u32, Block>,
}

impl EpochWrites {
    fn new(epoch: Epoch, len: u32) -> Self {
        Self { epoch, floor: len, len, blocks: BTreeMap::new() }
    }
}

/// The source from which a block is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockSource {
    /// The block is in the write buffer.
    Held(Block),
    /// The block has not been written since the file was extended over it, and reads as zeros.
    Zero,
    /// The block is in the file at this location.
    File(BlockLocation),
}

/// Tracks whether the newest version of each block is in memory or in the file.
#[derive(Debug)]
pub struct Overlay {
    places: Vec<BlockLocation>,
    sealed: VecDeque<Arc<EpochWrites>>,
    open: EpochWrites,
    /// The length of the file before the open epoch, in blocks.
    open_base: u32,
    held_blocks: usize,
    /// The number of blocks within redb's file length that have been written.
    filled_blocks: u32,
}

impl Overlay {
    /// Creates an empty overlay over a file with these block locations. `last` is the file's newest
    /// epoch.
    pub fn new(places: Vec<BlockLocation>, last: Epoch) -> Self {
        let Ok(len) = u32::try_from(places.len()) else {
            unreachable!("the map holds fewer than 2^32 blocks");
        };
        let empty = places.iter().filter(|place| **place == BlockLocation::NONE).count();
        let filled_blocks = len - u32::try_from(empty).unwrap_or(len);
        Self {
            places,
            sealed: VecDeque::new(),
            open: EpochWrites::new(last.next(), len),
            open_base: len,
            held_blocks: 0,
            filled_blocks,
        }
    }

    /// Returns the file length that redb sees, in blocks.
    pub fn len(&self) -> u32 {
        self.open.len
    }

    /// Returns whether the file has no blocks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns each block's location in the file, ignoring the queued epochs.
    pub fn places(&self) -> &[BlockLocation] {
        &self.places
    }

    /// Returns the number of blocks that redb has written and not truncated, whether or not it
    /// still needs them. This is less than the length, because redb extends the file well in
    /// advance.
    pub fn filled_blocks(&self) -> u32 {
        self.filled_blocks
    }

    /// Returns the size of the write buffer in bytes.
    pub fn held_bytes(&self) -> usize {
        self.held_blocks * BLOCK_BYTES
    }

    /// Returns the number of buffered bytes in the open epoch.
    pub fn open_bytes(&self) -> usize {
        self.open.blocks.len() * BLOCK_BYTES
    }

    /// Returns the newest sealed epoch.
    pub fn last_sealed(&self) -> Epoch {
        Epoch::new(self.open.epoch.get() - 1)
    }

    /// Returns the source of a block's newest version. Blocks beyond the end read as zeros.
    pub fn source(&self, block: u32) -> BlockSource {
        let newest_first =
            std::iter::once(&self.open).chain(self.sealed.iter().rev().map(Arc::as_ref));
        for writes in newest_first {
            if let Some(bytes) = writes.blocks.get(&block) {
                return BlockSource::Held(bytes.clone());
            }
            if writes.floor <= block {
                return BlockSource::Zero;
            }
        }
        match self.places.get(block as usize) {
            Some(place) if *place != BlockLocation::NONE => BlockSource::File(*place),
            _ => BlockSource::Zero,
        }
    }

    fn is_filled(&self, block: u32) -> bool {
        self.source(block) != BlockSource::Zero
    }

    /// Buffers a block in the open epoch, and extends the file if the block is beyond its end.
    pub fn write(&mut self, block: u32, bytes: Block) {
        debug_assert_eq!(bytes.len(), BLOCK_BYTES);
        self.filled_blocks += u32::from(!self.is_filled(block));
        self.open.len = self.open.len.max(block + 1);
        if self.open.blocks.insert(block, bytes).is_none() {
            self.held_blocks += 1;
        }
    }

    /// Truncates or extends the file to `len` blocks.
    pub fn set_len(&mut self, len: u32) {
        let cut = (len..self.len()).filter(|block| self.is_filled(*block)).count();
        self.filled_blocks -= u32::try_from(cut).unwrap_or(self.filled_blocks);
        self.held_blocks -= self.open.blocks.split_off(&len).len();
        self.open.floor = self.open.floor.min(len);
        self.open.len = len;
    }

    /// Seals the open epoch and returns `true`, unless the epoch at most extended the file.
    ///
    /// redb syncs each time it extends the file, before it writes the new length into its header.
    /// Here both changes reach the card with one record, so the extension needs no epoch of its
    /// own.
    pub fn seal(&mut self) -> bool {
        let kept = self.open.floor == self.open_base;
        if self.open.blocks.is_empty() && kept {
            return false;
        }
        let next = EpochWrites::new(self.open.epoch.next(), self.open.len);
        self.open_base = next.len;
        self.sealed.push_back(Arc::new(std::mem::replace(&mut self.open, next)));
        true
    }

    /// Returns the oldest sealed epoch, which stays in the queue until [`Overlay::complete`] is
    /// called.
    pub fn oldest_sealed(&self) -> Option<Arc<EpochWrites>> {
        self.sealed.front().cloned()
    }

    /// Removes the oldest sealed epoch, which `record` has made durable. Calls `unneeded` with each
    /// location that becomes free.
    pub fn complete(&mut self, record: &MapRecord, unneeded: impl FnMut(BlockLocation)) {
        let Some(writes) = self.sealed.pop_front() else {
            unreachable!("a batch of state writes became durable, but no batch was sealed");
        };
        self.held_blocks -= writes.blocks.len();
        record.apply(&mut self.places, unneeded);
    }

    /// Returns whether all sealed epochs have been written.
    pub fn is_drained(&self) -> bool {
        self.sealed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(fill: u8) -> Block {
        vec![fill; BLOCK_BYTES].into()
    }

    fn place(at: u32) -> BlockLocation {
        BlockLocation { at, len: 8, crc: at }
    }

    fn record(epoch: u64, floor: u32, len: u32, changes: &[(u32, BlockLocation)]) -> MapRecord {
        MapRecord { epoch: Epoch::new(epoch), floor, len, changes: changes.to_vec() }
    }

    #[test]
    fn newest_write_wins_over_older_epochs_and_the_file() {
        let mut overlay = Overlay::new(vec![place(1), place(2)], Epoch::new(0));
        assert_eq!(overlay.source(0), BlockSource::File(place(1)));

        overlay.write(0, block(3));
        assert!(overlay.seal());
        overlay.write(0, block(4));

        assert_eq!(overlay.source(0), BlockSource::Held(block(4)));
        assert_eq!(overlay.source(1), BlockSource::File(place(2)));
        assert_eq!(overlay.held_bytes(), 2 * BLOCK_BYTES);
    }

    #[test]
    fn durable_epoch_is_read_from_its_new_location_and_frees_the_old_one() {
        let mut overlay = Overlay::new(vec![place(1)], Epoch::new(7));
        overlay.write(0, block(3));
        overlay.seal();
        assert_eq!(overlay.last_sealed(), Epoch::new(8));

        let mut unneeded = Vec::new();
        overlay.complete(&record(8, 1, 1, &[(0, place(3))]), |place| unneeded.push(place.at));

        assert_eq!(overlay.source(0), BlockSource::File(place(3)));
        assert_eq!(unneeded, [1]);
        assert_eq!(overlay.held_bytes(), 0);
        assert!(overlay.is_drained());
    }

    #[test]
    fn truncated_blocks_do_not_reappear_when_the_file_grows_again() {
        let mut overlay = Overlay::new([1, 2, 3].map(place).to_vec(), Epoch::new(0));
        overlay.write(2, block(9));
        overlay.seal();

        overlay.set_len(1);
        overlay.set_len(3);

        assert_eq!(overlay.source(0), BlockSource::File(place(1)));
        assert_eq!(overlay.source(1), BlockSource::Zero);
        assert_eq!(overlay.source(2), BlockSource::Zero);
        overlay.seal();
        let mut unneeded = Vec::new();
        overlay.complete(&record(1, 3, 3, &[(2, place(9))]), |place| unneeded.push(place.at));
        overlay.complete(&record(2, 1, 3, &[]), |place| unneeded.push(place.at));
        assert_eq!(overlay.places(), [place(1), BlockLocation::NONE, BlockLocation::NONE]);
        assert_eq!(unneeded, [3, 2, 9]);
    }

    #[test]
    fn only_written_and_untruncated_blocks_count_as_filled() {
        let mut overlay =
            Overlay::new(vec![place(1), BlockLocation::NONE, place(3)], Epoch::new(0));
        assert_eq!(overlay.filled_blocks(), 2);
        overlay.set_len(100);
        assert_eq!(overlay.filled_blocks(), 2, "extending the file fills no block");

        for at in [0, 1, 1, 50] {
            overlay.write(at, block(5));
        }
        overlay.seal();
        overlay.write(50, block(6));
        assert_eq!(overlay.filled_blocks(), 4);
        overlay.complete(&record(1, 3, 100, &[0, 1, 50].map(|at| (at, place(at)))), drop);
        assert_eq!(overlay.filled_blocks(), 4, "writing an epoch does not change the count");

        overlay.set_len(2);
        overlay.set_len(100);
        assert_eq!(overlay.filled_blocks(), 2);
    }

    #[test]
    fn truncation_frees_the_buffered_blocks() {
        let mut overlay = Overlay::new(Vec::new(), Epoch::new(0));
        overlay.set_len(4);
        overlay.write(3, block(1));
        overlay.set_len(2);
        assert_eq!(overlay.held_bytes(), 0);
    }

    #[test]
    fn fsync_without_writes_seals_no_epoch() {
        let mut overlay = Overlay::new(vec![place(1)], Epoch::new(0));
        assert!(!overlay.seal());
        overlay.set_len(5);
        assert!(!overlay.seal(), "an extension alone needs no epoch");
        overlay.write(1, block(2));
        assert!(overlay.seal());
        assert!(!overlay.seal());
        overlay.set_len(4);
        assert!(overlay.seal(), "a truncation needs an epoch to free its blocks");
        assert_eq!(overlay.last_sealed(), Epoch::new(2));
    }
}
