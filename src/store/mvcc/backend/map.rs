//! The on-disk block map, which gives the location of each block in the file. It consists of a
//! snapshot, followed by one record for each later epoch.
//!
//! # Layout
//!
//! All numbers are little-endian; every part begins on a 4 KiB boundary and is padded to one, so
//! that a torn write can damage only the part being written. The file begins with two copies of the
//! *root*, which names the zones of the two copies of the map.
//!
//! | root | bytes | | snapshot | bytes | | record | bytes |
//! |---|---|---|---|---|---|---|---|
//! | magic `k3sroot1` | 8 | | magic `k3smap2\n` | 8 | | magic `k3sepo3\n` | 8 |
//! | CRC32C of the rest | 4 | | CRC32C of the rest | 4 | | CRC32C of the rest | 4 |
//! | zones of a copy | 4 | | number of blocks | 4 | | number of changes | 4 |
//! | id of the file | 8 | | id of the file | 8 | | id of the file | 8 |
//! | its own number | 8 | | epoch it describes the end of | 8 | | epoch | 8 |
//! | reserved | 8 | | reserved | 8 | | floor and length, in blocks | 8 |
//! | zones, first copy, then second | 4 each | | place and checksum | 8 each | | block, place, checksum | 12 each |
//!
//! A place is the location of a block, encoded as its first sector times eight, plus its length in
//! sectors minus one. 0 marks a block that was never written.
//!
//! The records continue the snapshot without a gap. Arbitrary data may follow the last one, because
//! zones are reused. No client knows the file's id, so a stored value cannot be mistaken for a
//! record.
//!
//! # Invariants
//!
//! - [`Map::decode`] never accepts a damaged part. It distinguishes a torn last record from a
//!   missing record in the middle by checking whether a later record follows.

use super::Epoch;
use super::space::{BLOCK_BYTES, BlockLocation, ZONE_BYTES, sector_offset, sectors_of};

const ROOT_MAGIC: [u8; 8] = *b"k3sroot1";
const SNAPSHOT_MAGIC: [u8; 8] = *b"k3smap2\n";
const RECORD_MAGIC: [u8; 8] = *b"k3sepo3\n";

const FIXED_BYTES: usize = 40;
const LOCATION_BYTES: usize = 8;
const CHANGE_BYTES: usize = 4 + LOCATION_BYTES;
/// The offset from which a part's checksum covers its bytes.
const CHECKED_FROM: usize = 12;

/// The number of copies of the root and of the map.
pub const COPIES: usize = 2;

/// The root record, which locates the block map in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    /// The file's id.
    pub id: u64,
    /// The root's sequence number. The root with the highest number is current.
    pub number: u64,
    /// The zones of each copy of the map, in order.
    pub zones: [Vec<u32>; COPIES],
}

impl Root {
    /// The file offsets of the root's copies.
    pub const OFFSETS: [u64; COPIES] = [0, BLOCK_BYTES as u64];

    /// The maximum number of zones in one copy of the map, which is enough for a database of 60
    /// GiB.
    pub const ZONES_MAX: usize = (BLOCK_BYTES - FIXED_BYTES) / 4 / COPIES;

    /// Returns the end of the map's last zone.
    pub fn end(&self) -> u64 {
        let last = self.zones.iter().flatten().max();
        last.map_or(0, |zone| sector_offset(sectors_of(*zone).end))
    }

    /// Encodes the root as one block.
    pub fn encode(&self) -> Vec<u8> {
        let [first, second] = &self.zones;
        assert!(first.len() == second.len() && first.len() <= Self::ZONES_MAX, "{self:?}");
        let mut bytes = start(ROOT_MAGIC, first.len(), self.id, self.number, [0, 0]);
        for zone in first.iter().chain(second) {
            bytes.extend_from_slice(&zone.to_le_bytes());
        }
        finish(bytes)
    }

    /// Decodes a root from one block. Returns `None` if the block is not a valid root.
    pub fn decode(block: &[u8]) -> Option<Self> {
        let part = Part::decode(block, ROOT_MAGIC, 4 * COPIES)?;
        let (items, _) = part.items.as_chunks();
        let zones: Vec<u32> = items.iter().copied().map(u32::from_le_bytes).collect();
        let (first, second) = zones.split_at(zones.len() / COPIES);
        Some(Self { id: part.id, number: part.number, zones: [first.to_vec(), second.to_vec()] })
    }
}

/// The changes that one epoch makes to the block map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapRecord {
    pub epoch: Epoch,
    /// The shortest length of the file during the epoch, in blocks.
    pub floor: u32,
    /// The length of the file at the end of the epoch, in blocks.
    pub len: u32,
    /// The changed blocks in ascending order, with their new locations.
    pub changes: Vec<(u32, BlockLocation)>,
}

/// A block map that was decoded from the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Map {
    /// The newest epoch that the map covers.
    pub epoch: Epoch,
    /// The location of each block.
    pub places: Vec<BlockLocation>,
    /// The locations that only the previous epoch needs.
    pub before: Vec<BlockLocation>,
}

/// The error for a copy of the map that is damaged and cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unreadable;

/// Encodes a snapshot of the map, padded to whole blocks.
pub fn encode_snapshot(id: u64, epoch: Epoch, places: &[BlockLocation]) -> Vec<u8> {
    let mut bytes = start(SNAPSHOT_MAGIC, places.len(), id, epoch.get(), [0, 0]);
    for place in places {
        bytes.extend_from_slice(&encode_location(*place));
    }
    finish(bytes)
}

fn encode_location(place: BlockLocation) -> [u8; LOCATION_BYTES] {
    let number = if place == BlockLocation::NONE { 0 } else { place.at << 3 | (place.len - 1) };
    let mut bytes = [0; LOCATION_BYTES];
    bytes[..4].copy_from_slice(&number.to_le_bytes());
    bytes[4..].copy_from_slice(&place.crc.to_le_bytes());
    bytes
}

fn decode_location(bytes: &[u8]) -> BlockLocation {
    match u32_at(bytes, 0) {
        0 => BlockLocation::NONE,
        number => BlockLocation { at: number >> 3, len: (number & 7) + 1, crc: u32_at(bytes, 4) },
    }
}

impl MapRecord {
    /// Applies the epoch's changes to `places`, and calls `unneeded` with each location that
    /// becomes free.
    pub fn apply(&self, places: &mut Vec<BlockLocation>, mut unneeded: impl FnMut(BlockLocation)) {
        let mut forget = |place: BlockLocation| {
            if place != BlockLocation::NONE {
                unneeded(place);
            }
        };
        places.drain(places.len().min(self.floor as usize)..).for_each(&mut forget);
        places.resize(self.len as usize, BlockLocation::NONE);
        for (block, place) in &self.changes {
            forget(std::mem::replace(&mut places[*block as usize], *place));
        }
    }

    /// Encodes the record, padded to whole blocks.
    pub fn encode(&self, id: u64) -> Vec<u8> {
        let lens = [self.floor, self.len];
        let mut bytes = start(RECORD_MAGIC, self.changes.len(), id, self.epoch.get(), lens);
        for (block, place) in &self.changes {
            bytes.extend_from_slice(&block.to_le_bytes());
            bytes.extend_from_slice(&encode_location(*place));
        }
        finish(bytes)
    }

    /// Decodes the record at the start of `bytes`, and returns it with its padded size. Returns
    /// `None` if it is invalid.
    fn decode(bytes: &[u8], id: u64) -> Option<(Self, usize)> {
        let part = Part::decode(bytes, RECORD_MAGIC, CHANGE_BYTES)?;
        let [floor, len] = part.lens;
        let (items, _) = part.items.as_chunks();
        let change = |item: &[u8; CHANGE_BYTES]| (u32_at(item, 0), decode_location(&item[4..]));
        let changes: Vec<_> = items.iter().map(change).collect();
        let sound = part.id == id
            && changes.iter().all(|(block, _)| *block < len)
            && changes.is_sorted_by(|a, b| a.0 < b.0);
        let record = Self { epoch: Epoch::new(part.number), floor, len, changes };
        sound.then_some((record, part.padded))
    }
}

impl Map {
    /// Reads one copy of the map of the file with this id.
    pub fn decode(bytes: &[u8], id: u64) -> Result<Self, Unreadable> {
        let part = Part::decode(bytes, SNAPSHOT_MAGIC, LOCATION_BYTES)
            .filter(|part| part.id == id)
            .ok_or(Unreadable)?;
        let (locations, _) = part.items.as_chunks::<LOCATION_BYTES>();
        let mut map = Self {
            epoch: Epoch::new(part.number),
            places: locations.iter().map(|item| decode_location(item)).collect(),
            before: Vec::new(),
        };
        let mut at = part.padded;
        while let Some((record, padded)) =
            bytes.get(at..).and_then(|rest| MapRecord::decode(rest, id))
            && record.epoch == map.epoch.next()
        {
            map.before.clear();
            record.apply(&mut map.places, |place| map.before.push(place));
            map.epoch = record.epoch;
            at += padded;
        }
        // Only one record is written at a time. If a record of a later epoch follows, the missing
        // one is damaged rather than torn.
        let continues = (at..bytes.len()).step_by(BLOCK_BYTES).any(|at| {
            MapRecord::decode(&bytes[at..], id).is_some_and(|(record, _)| map.epoch < record.epoch)
        });
        if continues { Err(Unreadable) } else { Ok(map) }
    }
}

/// Returns the number of zones that a copy of the map needs for a snapshot of this size and the
/// records after it, or `None` if that exceeds what a root can list.
///
/// The space for records grows with the snapshot, so snapshots cause no more writes than the
/// records between them, however large the file is.
pub fn zones_for(snapshot_bytes: usize) -> Option<usize> {
    let least = (snapshot_bytes + ZONE_BYTES / 2).div_ceil(ZONE_BYTES);
    let ample = (2 * snapshot_bytes).div_ceil(ZONE_BYTES);
    (least <= Root::ZONES_MAX).then(|| ample.clamp(least, Root::ZONES_MAX))
}

/// The decoded fields that roots, snapshots and records have in common.
struct Part<'a> {
    id: u64,
    number: u64,
    lens: [u32; 2],
    items: &'a [u8],
    padded: usize,
}

impl<'a> Part<'a> {
    fn decode(bytes: &'a [u8], magic: [u8; 8], item_bytes: usize) -> Option<Self> {
        let fixed = bytes.get(..FIXED_BYTES)?;
        if fixed[..8] != magic {
            return None;
        }
        let items_bytes = (u32_at(fixed, 12) as usize).checked_mul(item_bytes)?;
        let size = FIXED_BYTES.checked_add(items_bytes)?;
        let whole = bytes.get(..size)?;
        if crc32c::crc32c(&whole[CHECKED_FROM..]) != u32_at(fixed, 8) {
            return None;
        }
        Some(Self {
            id: u64_at(fixed, 16),
            number: u64_at(fixed, 24),
            lens: [u32_at(fixed, 32), u32_at(fixed, 36)],
            items: &whole[FIXED_BYTES..],
            padded: size.next_multiple_of(BLOCK_BYTES),
        })
    }
}

fn start(magic: [u8; 8], count: usize, id: u64, number: u64, lens: [u32; 2]) -> Vec<u8> {
    let Ok(count) = u32::try_from(count) else {
        unreachable!("block numbers have 32 bits");
    };
    let mut bytes = Vec::with_capacity(BLOCK_BYTES);
    bytes.extend_from_slice(&magic);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&id.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&lens[0].to_le_bytes());
    bytes.extend_from_slice(&lens[1].to_le_bytes());
    bytes
}

fn finish(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32c::crc32c(&bytes[CHECKED_FROM..]);
    bytes[8..CHECKED_FROM].copy_from_slice(&crc.to_le_bytes());
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: u64 = 0xfeed;

    fn place(at: u32) -> BlockLocation {
        BlockLocation { at, len: 1 + at % 8, crc: at * 3 }
    }

    fn record(epoch: u64, changes: &[(u32, u32)]) -> MapRecord {
        let changes = changes.iter().map(|(block, at)| (*block, place(*at))).collect();
        MapRecord { epoch: Epoch::new(epoch), floor: 3, len: 4, changes }
    }

    /// Returns a snapshot of epoch 5, followed by the records of epochs 6 and 7.
    fn file() -> Vec<u8> {
        let mut bytes = encode_snapshot(ID, Epoch::new(5), &[10, 11, 12].map(place));
        bytes.extend(record(6, &[(0, 20), (2, 22)]).encode(ID));
        bytes.extend(record(7, &[(3, 33)]).encode(ID));
        bytes
    }

    #[test]
    fn map_reads_back_with_its_records_applied() {
        let map = Map::decode(&file(), ID).unwrap();

        assert_eq!(map.epoch, Epoch::new(7));
        assert_eq!(map.places, [20, 11, 22, 33].map(place));
        assert!(map.before.is_empty(), "the last record freed no location");
        assert_eq!(Map::decode(&file(), ID + 1), Err(Unreadable));
    }

    #[test]
    fn torn_last_record_is_ignored() {
        let whole = file();
        for cut in (2 * BLOCK_BYTES..whole.len()).step_by(7) {
            let map = Map::decode(&whole[..cut], ID).unwrap();
            let expected = if cut < 2 * BLOCK_BYTES + FIXED_BYTES + 12 { 6 } else { 7 };
            assert_eq!(map.epoch, Epoch::new(expected), "cut at {cut}");
        }
    }

    #[test]
    fn previous_contents_of_a_zone_are_ignored() {
        let mut bytes = file();
        bytes.extend(record(4, &[(1, 99)]).encode(ID));
        bytes.extend(record(8, &[(1, 99)]).encode(ID + 1));
        assert_eq!(Map::decode(&bytes, ID), Map::decode(&file(), ID));
    }

    #[test]
    fn damaged_record_before_a_valid_one_is_not_mistaken_for_a_torn_tail() {
        let mut bytes = file();
        bytes[BLOCK_BYTES + 30] ^= 1;
        assert_eq!(Map::decode(&bytes, ID), Err(Unreadable));
    }

    #[test]
    fn no_flipped_bit_changes_what_is_read() {
        let good = file();
        let whole = Map::decode(&good, ID).unwrap();
        let without_last = Map::decode(&good[..2 * BLOCK_BYTES], ID).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            match Map::decode(&bytes, ID) {
                Err(Unreadable) => {}
                Ok(map) if map == whole || map == without_last => {}
                Ok(map) => panic!("bit {bit}: {map:?}"),
            }
        }
    }

    #[test]
    fn root_reads_back_and_no_flipped_bit_changes_it() {
        let root = Root { id: ID, number: 9, zones: [vec![1, 7], vec![3, 2]] };
        let good = root.encode();
        assert_eq!(good.len(), BLOCK_BYTES);
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Root::decode(&bytes).is_none_or(|found| found == root), "bit {bit}");
        }
        assert_eq!(Root::decode(&good), Some(root));
        assert_eq!(Root::decode(&[0; BLOCK_BYTES]), None);
    }

    #[test]
    fn random_bytes_are_refused() {
        let mut seed = 1_u64;
        let mut bytes = vec![0; 3 * BLOCK_BYTES];
        for _ in 0..2_000 {
            for byte in &mut bytes {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                *byte = (seed >> 56) as u8;
            }
            bytes[..8].copy_from_slice(&SNAPSHOT_MAGIC);
            assert_eq!(Map::decode(&bytes, ID), Err(Unreadable));
        }
    }

    #[test]
    fn map_reserves_its_own_size_and_at_least_half_a_zone_for_records() {
        assert_eq!(
            [1, 32, 33, 64, 65, 640].map(|blocks| zones_for(blocks * BLOCK_BYTES)),
            [1, 1, 2, 2, 3, 20].map(Some)
        );
        assert_eq!(zones_for((Root::ZONES_MAX - 1) * ZONE_BYTES), Some(Root::ZONES_MAX));
        assert_eq!(zones_for(Root::ZONES_MAX * ZONE_BYTES), None);
    }
}
