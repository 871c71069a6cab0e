//! Allocates space in the file, so that blocks are written sequentially.
//!
//! A card takes about as long for one block that is out of order as for fifteen in a row, and
//! programs a whole flash page for it. So nothing is written where it was. The file is divided into
//! *zones*; blocks fill a free zone from its beginning to its end, and a zone is free again when
//! newer versions of all its blocks are elsewhere.
//!
//! # Shape
//!
//! Pure bookkeeping: how many sectors of each zone are in use. [`super::WriteBehind`] asks where to
//! write, and says what is not needed any more once that is durable. While the file is small for
//! what it holds it grows; after that the emptiest zones are emptied: the next write takes their
//! blocks along ([`FreeSpace::to_empty`]).
//!
//! # Invariants
//!
//! - A sector in use is not given out, and neither is another one of the same 4 KiB after
//!   [`FreeSpace::settle`]: a card that loses power may lose all of what it was writing.
//! - The file is at most about twice as long as what it holds, and three epochs.

use std::collections::BTreeSet;
use std::ops::Range;

/// The unit of holding and checking: redb's page. Also what a card writes at once.
pub const BLOCK_BYTES: usize = 4096;

/// The unit of storing: a compressed block is shorter than a block.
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
    /// Checksum of what is there.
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

    /// The zone in which it is: a block is never in two.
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

/// The sectors of a zone.
pub const fn sectors_of(zone: u32) -> Range<u32> {
    zone * ZONE_SECTORS..(zone + 1) * ZONE_SECTORS
}

/// Sectors that so many bytes take.
pub fn sectors_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(SECTOR_BYTES)).unwrap_or(u32::MAX)
}

/// The free space of the state's file.
#[derive(Debug)]
pub struct FreeSpace {
    /// Sectors in use of each zone.
    used: Vec<u32>,
    /// The sector for the next block. At a zone boundary, a new zone is chosen.
    next: u32,
    /// Zones with a block that cannot be read, and so cannot be moved.
    stuck: BTreeSet<u32>,
    /// Zones that the file may have beside twice those it needs.
    spare: usize,
}

impl FreeSpace {
    /// A file in which these sectors are in use, no range in more than one zone. Goes on behind the
    /// last of them.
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

    /// A whole zone, apart from the blocks.
    pub fn take_zone(&mut self) -> u32 {
        let zone = self.free_zone();
        self.occupy(&sectors_of(zone));
        zone
    }

    /// The first free zone: the file's end may then be all that is free one day.
    fn free_zone(&self) -> u32 {
        let open = self.open_zone();
        let free = |zone: &u32| self.used[*zone as usize] == 0 && open != Some(*zone);
        (0..self.zones()).find(free).unwrap_or_else(|| self.zones())
    }

    fn zones(&self) -> u32 {
        u32::try_from(self.used.len()).unwrap_or(u32::MAX)
    }

    /// The one that is being filled.
    fn open_zone(&self) -> Option<u32> {
        (!self.next.is_multiple_of(ZONE_SECTORS)).then_some(self.next / ZONE_SECTORS)
    }

    /// Frees these sectors.
    pub fn release(&mut self, sectors: &Range<u32>) {
        self.used[(sectors.start / ZONE_SECTORS) as usize] -= sectors.end - sectors.start;
    }

    /// A block of this zone stays where it is, because it cannot be read.
    pub fn mark_stuck(&mut self, zone: u32) {
        self.stuck.insert(zone);
    }

    /// Zones whose blocks should be written again behind the `written` sectors of an epoch: the
    /// emptiest, until the file need not grow beyond what it may. None while there is room for what
    /// the epoch takes along and for another one.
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
        let mut worth: Vec<(u32, u32)> = (0..self.zones())
            .filter(|zone| open != Some(*zone) && !self.stuck.contains(zone))
            .map(|zone| (self.used[zone as usize], zone))
            // Fuller ones cost more than they bring.
            .filter(|(used, _)| (1..=ZONE_SECTORS * 3 / 4).contains(used))
            .collect();
        worth.sort_unstable();
        let mut room = 0;
        let enough = |(used, _): &(u32, u32)| {
            let goes_on = room < over * ZONE_SECTORS as usize;
            room += (ZONE_SECTORS - used) as usize;
            goes_on
        };
        worth.into_iter().take_while(enough).map(|(_, zone)| zone).collect()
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
    fn block_is_in_one_zone_and_the_next_epoch_in_other_blocks_of_the_card() {
        let mut space = FreeSpace::new([ROOTS], 8);
        assert_eq!([space.take(3), space.take(1)], [16, 19]);
        space.settle();
        assert_eq!(space.take(2), 24);
        while space.take(7) < ZONE_SECTORS - 14 {}
        assert_eq!(space.take(7), ZONE_SECTORS);
    }

    #[test]
    fn after_a_start_it_goes_on_behind_the_last_place_in_use() {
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

    /// Random overwriting of a database that does not grow.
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
        assert!(places.is_sorted_by(|a, b| a.end <= b.start), "two blocks in one place");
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
