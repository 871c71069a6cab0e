//! Reads blocks and verifies their checksums. A bad block is read once more from the card before it
//! counts as damaged.

use std::io;
use std::ops::Range;

use k3s_server_base::announce;
use k3s_server_base::env::DiskFile;
use k3s_server_base::events::EventId;

use super::failure::{BackendFailure, BackendOperation, DamagedBlock};
use super::overlay::{BlockSource, index};
use super::pack;
use super::space::{BLOCK_BYTES, BlockLocation, SECTOR_BYTES, sector_offset};

/// The source of blocks that are not buffered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum From {
    /// The page cache. A block that fails verification is read again from the card.
    Cache,
    /// The card itself, bypassing the page cache.
    Card,
}

impl From {
    /// Fills `bytes` from this source, starting at `offset`.
    pub fn read(self, file: &dyn DiskFile, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Cache => file.read_at(bytes, offset),
            Self::Card => file.read_uncached_at(bytes, offset),
        }
    }
}

/// A block that could not be read as planned.
#[derive(Debug)]
pub struct BlockReadError {
    /// The index of the block among those requested.
    pub index: usize,
    /// The block's location in the file.
    pub place: BlockLocation,
    pub failure: BackendFailure,
}

/// Reads a range of sectors. The read covers whole 4 KiB blocks, because the card is not read in
/// smaller units.
fn read_sectors(file: &dyn DiskFile, from: From, sectors: &Range<u32>) -> io::Result<Vec<u8>> {
    let block_bytes = BLOCK_BYTES as u64;
    let start = sector_offset(sectors.start);
    let end = sector_offset(sectors.end);
    let offset = start - start % block_bytes;

    let mut bytes = vec![0; index(end.next_multiple_of(block_bytes) - offset)];
    from.read(file, &mut bytes, offset)?;
    bytes.truncate(index(end - offset));
    bytes.drain(..index(start - offset));
    Ok(bytes)
}

/// Reads and verifies the stored form of a block. If the cached copy is bad, the block is read
/// again from the card.
pub fn read_packed(
    file: &dyn DiskFile,
    from: From,
    place: BlockLocation,
) -> Result<Vec<u8>, BackendFailure> {
    let sectors = place.sectors();
    let failure = match read_sectors(file, from, &sectors) {
        Ok(packed) => match crc32c::crc32c(&packed) {
            found if found == place.crc => return Ok(packed),
            found => DamagedBlock { offset: place.offset(), found, expected: place.crc }.into(),
        },
        Err(error) => BackendFailure::io(BackendOperation::Read, error),
    };
    if from == From::Cache
        && let Ok(packed) = read_sectors(file, From::Card, &sectors)
        && crc32c::crc32c(&packed) == place.crc
    {
        announce!(
            EventId::ReadHealed,
            "a read of the state file at offset {} failed verification, but succeeded when it \
             was retried past the page cache",
            place.offset()
        );
        return Ok(packed);
    }
    Err(failure)
}

/// Reads, verifies and decompresses one block.
pub fn read_block(
    file: &dyn DiskFile,
    from: From,
    place: BlockLocation,
    block: &mut [u8],
) -> Result<(), BackendFailure> {
    unpack(&read_packed(file, from, place)?, place, block)
}

/// Unpacks a block. Its checksum is already verified, so a failure indicates a bug.
fn unpack(packed: &[u8], place: BlockLocation, block: &mut [u8]) -> Result<(), BackendFailure> {
    let crc = place.crc;
    let damaged = DamagedBlock { offset: place.offset(), found: crc, expected: crc };
    if pack::unpack(packed, block) { Ok(()) } else { Err(damaged.into()) }
}

/// Fills `out` from the sources in `plan`, with one read for each run of blocks that are adjacent
/// in the file.
pub fn fill(
    file: &dyn DiskFile,
    from: From,
    plan: &[BlockSource],
    out: &mut [u8],
) -> Result<(), BlockReadError> {
    let mut index = 0;
    while index < plan.len() {
        let block = &mut out[index * BLOCK_BYTES..][..BLOCK_BYTES];
        match &plan[index] {
            BlockSource::Held(bytes) => block.copy_from_slice(bytes),
            BlockSource::Zero => block.fill(0),
            BlockSource::File(_) => {
                let run = run_of(&plan[index..]);
                let (blocks, _) = out[index * BLOCK_BYTES..].as_chunks_mut();
                fill_run(file, from, &run, blocks).map_err(|(nth, failure)| BlockReadError {
                    index: index + nth,
                    place: run[nth],
                    failure,
                })?;
                index += run.len();
                continue;
            }
        }
        index += 1;
    }
    Ok(())
}

/// Reads blocks that are adjacent in the file. An error includes the index of the bad block.
fn fill_run(
    file: &dyn DiskFile,
    from: From,
    run: &[BlockLocation],
    blocks: &mut [[u8; BLOCK_BYTES]],
) -> Result<(), (usize, BackendFailure)> {
    let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(()) };
    let together = match run.len() {
        1 => Vec::new(),
        _ => read_sectors(file, from, &(first.at..last.sectors().end)).unwrap_or_default(),
    };
    let mut rest = &together[..];
    for (nth, (place, block)) in run.iter().zip(blocks).enumerate() {
        let len = place.len as usize * SECTOR_BYTES;
        let packed = rest.split_off(..len).filter(|packed| crc32c::crc32c(packed) == place.crc);
        let filled = match packed {
            Some(packed) => unpack(packed, *place, block),
            // If the combined read failed, read the block alone to find the bad one.
            None => read_block(file, from, *place, block),
        };
        filled.map_err(|failure| (nth, failure))?;
    }
    Ok(())
}

/// Returns the locations of the leading blocks of `plan` that are adjacent in the file.
fn run_of(plan: &[BlockSource]) -> Vec<BlockLocation> {
    let mut run: Vec<BlockLocation> = Vec::new();
    while let Some(BlockSource::File(place)) = plan.get(run.len())
        && run.last().is_none_or(|last| last.sectors().end == place.at)
    {
        run.push(*place);
    }
    run
}
