//! Allocates space in the file, so that blocks are written sequentially.
//!
//! A card takes about as long for one random block as for fifteen sequential ones, and programs a
//! whole flash page for it. Blocks are therefore never overwritten in place. The file is divided
//! into *zones*. Blocks fill a free zone from start to end, and a zone becomes free again when all
//! its blocks have newer versions elsewhere.
//!
//! # Structure
//!
//! This module does no I/O, and only counts the used sectors of each zone. [`super::WriteBehind`]
//! allocates sectors, and releases old ones once their replacement is durable. The file grows while
//! it is small relative to its contents. After that, the next write also relocates the blocks of
//! the emptiest zones ([`FreeSpace::to_empty`]).
//!
//! # Invariants
//!
//! - A sector that is in use is never allocated. After [`FreeSpace::settle`], neither is another
//!   sector of the same 4 KiB block, because a power cut may destroy the whole block that is being
//!   written.
//! - The file is at most about twice as long as its contents, plus three epochs.

use std::collections::BTreeSet;
use std::ops::Range;

/// The unit of buffering and checksums, which is the size of a redb page and of a card's smallest
/// write.
pub const BLOCK_BYTES: usize = 4096;

/// The unit of allocation. A compressed block takes fewer sectors than an uncompressed one.
pub const SECTOR_BYTES: usize = 512;

const BLOCK_SECTORS: u32 = 8;
const _: () = assert!(BLOCK_SECTORS as usize * SECTOR_BYTES == BLOCK_BYTES);

/// The size of a zone. A card writes this much in the time of ten single blocks.
pub const ZONE_BYTES: usize = 256 << 10;

const ZONE_SECTORS: u32 = 512;
const _: () = assert!(ZONE_SECTORS as usize * SECTOR_BYTES == ZONE_BYTES);

/// The location of a block in the file, and a description of the stored bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockLocation {
    /// The first sector, counted from the start of the file.
    pub at: u32,
    /// The length in sectors.
    pub len: u32,
    /// The checksum of the stored bytes.
    pub crc: u32,
}

impl BlockLocation {
    /// The location of a block that was never written and reads as zeros. No redb block is stored
    /// at the start of the file.
    pub const NONE: Self = Self { at: 0, len: 0, crc: 0 };

    /// Returns the offset in bytes.
    pub fn offset(self) -> u64 {
        sector_offset(self.at)
    }

    /// Returns the sectors that the block occupies.
    pub fn sectors(self) -> Range<u32> {
        self.at..self.at + self.len
    }

    /// Returns the zone that contains the block. A block never spans two zones.
    pub const fn zone(self) -> u32 {
        self.at / ZONE_SECTORS
    }
}

/// Returns a block's offset in the logical file that redb sees.
pub fn offset_of(block: u32) -> u64 {
    u64::from(block) * BLOCK_BYTES as u64
}

/// Returns a sector's offset in the physical file.
pub fn sector_offset(sector: u32) -> u64 {
    u64::from(sector) * SECTOR_BYTES as u64
}

/// Returns the sectors of a zone.
pub const fn sectors_of(zone: u32) -> Range<u32> {
    zone * ZONE_SECTORS..(zone + 1) * ZONE_SECTORS
}

/// Returns the number of sectors that are needed for `bytes`.
pub fn sectors_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(SECTOR_BYTES)).unwrap_or(u32::MAX)
}

/// The allocator for the sectors of the state file.
#[derive(Debug)]
pub struct FreeSpace {
    /// The number of used sectors in each zone.
    used: Vec<u32>,
    /// The sector for the next block. At a zone boundary, a new zone is chosen.
    next: u32,
    /// Zones with a block that cannot be read, and so cannot be moved.
    stuck: BTreeSet<u32>,
    /// The number of zones that the file may have beyond twice those that it needs.
    spare: usize,
}

impl FreeSpace {
    /// Creates an allocator for a file in which these sectors are in use. No range may span two
    /// zones. Allocation continues after the last used sector.
    pub fn new(in_use: impl IntoIterator<Item = Range<u32>>, spare: usize) -> Self {
        let mut space = Self { used: Vec::new(), next: 0, stuck: BTreeSet::new(), spare };
        for sectors in in_use {
            space.next = space.next.max(sectors.end);
            space.occupy(&sectors);
        }
        space.settle();
        space
    }

    fn occupy(&mut self, sectors: &Range<u32>) {
        let zone = (sectors.start / ZONE_SECTORS) as usize;
        if self.used.len() <= zone {
            self.used.resize(zone + 1, 0);
        }
        self.used[zone] += sectors.end - sectors.start;
    }

    /// Allocates `len` sectors after the last block, or at the start of another zone. Returns the
    /// first sector.
    pub fn take(&mut self, len: u32) -> u32 {
        if self.next.next_multiple_of(ZONE_SECTORS) - self.next < len {
            self.next = self.free_zone() * ZONE_SECTORS;
        }
        let at = self.next;
        self.next += len;
        self.occupy(&(at..self.next));
        at
    }

    /// Aligns the next allocation, so that it shares no 4 KiB block with data that is about to
    /// become durable.
    pub const fn settle(&mut self) {
        self.next = self.next.next_multiple_of(BLOCK_SECTORS);
    }

    /// Allocates a whole zone, separately from the zone that blocks are filling.
    pub fn take_zone(&mut self) -> u32 {
        let zone = self.free_zone();
        self.occupy(&sectors_of(zone));
        zone
    }

    /// Returns the lowest free zone, so that free space tends to collect at the end of the file.
    fn free_zone(&self) -> u32 {
        let open = self.open_zone();
        let free = |zone: &u32| self.used[*zone as usize] == 0 && open != Some(*zone);
        (0..self.zones()).find(free).unwrap_or_else(|| self.zones())
    }

    fn zones(&self) -> u32 {
        u32::try_from(self.used.len()).unwrap_or(u32::MAX)
    }

    /// Returns the zone that is being filled, if any.
    fn open_zone(&self) -> Option<u32> {
        (!self.next.is_multiple_of(ZONE_SECTORS)).then_some(self.next / ZONE_SECTORS)
    }

    /// Frees these sectors.
    pub fn release(&mut self, sectors: &Range<u32>) {
        self.used[(sectors.start / ZONE_SECTORS) as usize] -= sectors.end - sectors.start;
    }

    /// Excludes a zone from relocation, because one of its blocks cannot be read.
    pub fn mark_stuck(&mut self, zone: u32) {
        self.stuck.insert(zone);
    }

    /// Returns the zones whose blocks should be relocated together with an epoch of `written`
    /// sectors. It picks the emptiest zones, until the file can stay within its size limit. It
    /// picks none while the free zones can hold twice that many sectors.
    pub fn to_empty(&self, written: u32) -> BTreeSet<u32> {
        let wanted = (2 * written).div_ceil(ZONE_SECTORS) as usize;
        let free = self.used.iter().filter(|used| **used == 0).count();
        let in_use: usize = self.used.iter().map(|used| *used as usize).sum();
        let allowed = 2 * in_use.div_ceil(ZONE_SECTORS as usize) + self.spare;
        let over = (self.used.len() + wanted - free).saturating_sub(allowed);
        if wanted <= free || over == 0 {
            return BTreeSet::new();
        }
        let open = self.open_zone();
        let mut candidates: Vec<(u32, u32)> = (0..self.zones())
            .filter(|zone| open != Some(*zone) && !self.stuck.contains(zone))
            .map(|zone| (self.used[zone as usize], zone))
            // Relocating a fuller zone would write more than it frees.
            .filter(|(used, _)| (1..=ZONE_SECTORS * 3 / 4).contains(used))
            .collect();
        candidates.sort_unstable();
        let mut freed = 0;
        let enough = |(used, _): &(u32, u32)| {
            let continues = freed < over * ZONE_SECTORS as usize;
            freed += (ZONE_SECTORS - used) as usize;
            continues
        };
        candidates.into_iter().take_while(enough).map(|(_, zone)| zone).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::Random;

    const ROOTS: Range<u32> = 0..2 * BLOCK_SECTORS;

    #[test]
    fn blocks_follow_each_other_and_zones_are_used_again_once_empty() {
        let mut space = FreeSpace::new([ROOTS], 8);
        let blocks = ZONE_SECTORS / BLOCK_SECTORS;
        let take = |space: &mut FreeSpace| space.take(BLOCK_SECTORS);
        let first: Vec<u32> = (0..2 * blocks).map(|_| take(&mut space)).collect();
        assert!(first.iter().copied().eq((2..2 * blocks + 2).map(|block| block * BLOCK_SECTORS)));
        let zone = space.take_zone();
        assert_eq!(zone, 3);

        space.release(&sectors_of(1));
        let next: Vec<u32> = (0..blocks).map(|_| take(&mut space)).collect();

        assert!(next[..62].iter().all(|at| sectors_of(2).contains(at)));
        let reused = ZONE_SECTORS;
        assert_eq!(next[62..], [reused, reused + BLOCK_SECTORS], "the zone that became free");
        space.release(&sectors_of(zone));
        assert_eq!(space.take_zone(), zone);
    }

    #[test]
    fn block_never_spans_zones_and_epochs_share_no_card_block() {
        let mut space = FreeSpace::new([ROOTS], 8);
        assert_eq!([space.take(3), space.take(1)], [16, 19]);
        space.settle();
        assert_eq!(space.take(2), 24);
        while space.take(7) < ZONE_SECTORS - 14 {}
        assert_eq!(space.take(7), ZONE_SECTORS);
    }

    #[test]
    fn allocation_resumes_after_the_last_used_sector() {
        let mut space = FreeSpace::new([ROOTS, 560..563, 24..30], 8);
        assert_eq!(space.take(1), 568);
    }

    #[test]
    fn zone_that_is_being_filled_is_not_free_although_nothing_in_it_is_needed() {
        let block = ZONE_SECTORS..ZONE_SECTORS + 8;
        let mut space = FreeSpace::new([ROOTS, block.clone()], 8);
        space.release(&block);
        assert_eq!(space.take_zone(), 2);
        assert_eq!(space.take(8), block.end);
    }

    /// Overwrites random blocks of a database of constant size.
    #[test]
    fn file_stays_small_and_little_is_written_twice() {
        const BLOCKS: usize = 6_400;
        const EPOCH: usize = 1_000;
        let (mut lengths, mut random) = (Random::new(1), Random::new(2));
        let mut space = FreeSpace::new([ROOTS], 8);
        let mut put = |space: &mut FreeSpace| {
            let len = 1 + u32::try_from(lengths.below(8)).unwrap();
            let at = space.take(len);
            at..at + len
        };
        let mut places: Vec<Range<u32>> = (0..BLOCKS).map(|_| put(&mut space)).collect();
        let (mut written, mut moved) = (0, 0);
        for _ in 0..200 {
            let epoch: BTreeSet<usize> = (0..EPOCH).map(|_| random.index(BLOCKS)).collect();
            let mut new: Vec<_> = epoch.iter().map(|block| (*block, put(&mut space))).collect();
            let sectors = new.iter().map(|(_, new)| new.end - new.start).sum();
            let zones = space.to_empty(sectors);
            for block in (0..BLOCKS).filter(|block| !epoch.contains(block)) {
                let old = places[block].clone();
                if zones.contains(&(old.start / ZONE_SECTORS)) {
                    let len = old.end - old.start;
                    let at = space.take(len);
                    new.push((block, at..at + len));
                    moved += 1;
                }
            }
            space.settle();
            written += new.len();
            for (block, sectors) in new {
                space.release(&std::mem::replace(&mut places[block], sectors));
            }
        }
        let needed: u32 = places.iter().map(|place| place.end - place.start).sum();
        let zones_needed = needed.div_ceil(ZONE_SECTORS) as usize;
        assert!(space.used.len() <= 3 * zones_needed, "{} of {zones_needed}", space.used.len());
        assert!(moved * 2 < written, "{moved} of {written} were moved");
        places.sort_by_key(|place| place.start);
        assert!(places.is_sorted_by(|a, b| a.end <= b.start), "two blocks overlap");
    }

    #[test]
    fn zone_that_cannot_be_emptied_is_not_tried_again() {
        let one_in_each = (0..40).map(|zone| zone * ZONE_SECTORS + 40);
        let mut space = FreeSpace::new(one_in_each.map(|at| at..at + 8), 8);
        let zones = space.to_empty(16_000);
        assert!(zones.contains(&3), "{zones:?}");
        space.mark_stuck(3);
        assert!(!space.to_empty(16_000).contains(&3));
    }
}
