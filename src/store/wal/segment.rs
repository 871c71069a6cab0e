//! Reads one slot on disk: its name, its header block and its frames.
//!
//! `format` validates the bytes, and `recovery` decides what a missing or bad frame means.
//!
//! A read that fails or returns invalid data is retried past the page cache ([`read_with_retry`]),
//! because only the cache may be corrupt. It counts as a defect only if the retry fails too.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{BLOCK, Defect, FrameHeader, SlotHeader};
use super::log::FrameAt;
use k3s_server_base::announce;
use k3s_server_base::env::{Disk, DiskFile, Open};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::types::SegmentNo;

const PREFIX: &str = "slot-";
const SUFFIX: &str = ".wal";

/// The number of blocks that are read at a time when searching for frames.
const SEARCH_BLOCKS: u32 = 64;

/// An open log file.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) number: usize,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// The length of the file in blocks, including the header.
    pub(super) blocks: u32,
}

/// An error reading a frame.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The read failed.
    Io(io::Error),
    /// The data is not the expected frame.
    Defect(Defect),
}

impl ReadError {
    /// Converts to a defect. Unreadable data counts as damaged.
    pub(super) fn into_defect(self) -> Defect {
        match self {
            Self::Io(error) => Defect::Unreadable { code: error.raw_os_error().unwrap_or(0) },
            Self::Defect(defect) => defect,
        }
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<Defect> for ReadError {
    fn from(defect: Defect) -> Self {
        Self::Defect(defect)
    }
}

/// The source from which bytes are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The page cache, if it has the data.
    Cache,
    /// The card itself, bypassing the page cache.
    Card,
}

/// Runs `read` on the page cache, and again on the card itself if that fails.
pub(super) fn read_with_retry<T>(
    path: &Path,
    mut read: impl FnMut(Source) -> Result<T, ReadError>,
) -> Result<T, ReadError> {
    let first = match read(Source::Cache) {
        Ok(found) => return Ok(found),
        Err(ReadError::Io(error)) => error.to_string(),
        Err(ReadError::Defect(defect)) => defect.to_string(),
    };
    let again = read(Source::Card);
    if again.is_ok() {
        log_successful_retry(path, &first);
    }
    again
}

fn log_successful_retry(path: &Path, reason: &str) {
    announce!(
        EventId::ReadHealed,
        { fields::PATH } = %path.display(),
        { fields::REASON } = reason,
        "a read of {} failed ({reason}), but succeeded when it was retried past the page cache",
        path.display()
    );
}

/// Returns the path of the slot with this number.
pub(super) fn path_of(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("{PREFIX}{number:02}{SUFFIX}"))
}

/// Parses the slot number from a path. Returns `None` if the file is not a slot.
pub(super) fn number_of(path: &Path) -> Option<usize> {
    let name = path.file_name()?.to_str()?;
    let digits = name.strip_circumfix(PREFIX, SUFFIX)?;
    let number = digits.parse().ok()?;
    (path_of(Path::new(""), number) == Path::new(name)).then_some(number)
}

/// Returns the numbers of the slots in a directory, in ascending order.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<usize>> {
    let mut numbers: Vec<usize> =
        disk.list(dir)?.iter().filter_map(|path| number_of(path)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

impl Slot {
    pub(super) fn open(disk: &dyn Disk, dir: &Path, number: usize, how: Open) -> io::Result<Self> {
        let path = path_of(dir, number);
        let file = disk.open(&path, how)?;
        let blocks = u32::try_from(file.len()? / BLOCK as u64).unwrap_or(u32::MAX);
        Ok(Self { number, path, file, blocks })
    }

    /// Reads the slot header at `block`, which is 0 for the header and the last block for its copy.
    pub(super) fn header(&self, block: u32) -> Result<SlotHeader, ReadError> {
        if self.blocks == 0 {
            return Err(Defect::Short { found: 0, expected: BLOCK }.into());
        }
        let mut bytes = vec![0; BLOCK];
        read_with_retry(&self.path, |source| {
            self.read_at(source, &mut bytes, block)?;
            Ok(SlotHeader::decode(&bytes)?)
        })
    }

    fn read_at(&self, source: Source, buffer: &mut [u8], block: u32) -> io::Result<()> {
        match source {
            Source::Cache => self.file.read_at(buffer, offset_of(block)),
            Source::Card => self.file.read_uncached_at(buffer, offset_of(block)),
        }
    }

    /// Returns the block that is reserved for a copy of the header. All frames end before it.
    pub(super) const fn copy_block(&self) -> u32 {
        self.blocks.saturating_sub(1)
    }

    /// Reads the frame header at `block`, without checking its position or generation.
    pub(super) fn frame_header(
        &self,
        source: Source,
        block: u32,
        buffer: &mut Vec<u8>,
    ) -> Result<FrameHeader, ReadError> {
        buffer.resize(BLOCK, 0);
        self.read_at(source, buffer, block)?;
        Ok(FrameHeader::decode(buffer)?)
    }

    /// Reads the rest of a frame whose header has been read into `buffer`, and replaces the
    /// contents of `raw` with its uncompressed payload.
    pub(super) fn payload(
        &self,
        source: Source,
        header: &FrameHeader,
        buffer: &mut Vec<u8>,
        raw: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        let block = header.block;
        let blocks = header.blocks();
        if self.blocks.saturating_sub(block) < blocks {
            return Err(Defect::Length {
                found: header.payload_bytes,
                expected: self.blocks.saturating_sub(block) as usize * BLOCK,
            }
            .into());
        }
        buffer.resize(blocks as usize * BLOCK, 0);
        if 1 < blocks {
            self.read_at(source, &mut buffer[BLOCK..], block + 1)?;
        }
        raw.clear();
        Ok(header.payload(buffer, raw)?)
    }

    /// Returns the first frame header at or after `from` that `wanted` accepts. Unreadable blocks
    /// are skipped, and cause an error only if no block is readable.
    pub(super) fn search(
        &self,
        from: u32,
        mut wanted: impl FnMut(&FrameHeader, u32) -> bool,
    ) -> io::Result<Option<FrameHeader>> {
        let mut window = Vec::new();
        let mut block = from;
        let mut unreadable = None;
        let mut any = false;
        while block < self.blocks {
            let blocks = SEARCH_BLOCKS.min(self.blocks - block);
            window.resize(blocks as usize * BLOCK, 0);
            match self.read_readable_blocks(&mut window, block) {
                Ok(()) => any = true,
                Err(error) => unreadable = Some(error),
            }
            let (window_blocks, _) = window.as_chunks::<BLOCK>();
            for (bytes, at) in window_blocks.iter().zip(block..) {
                if let Ok(header) = FrameHeader::decode(bytes)
                    && wanted(&header, at)
                {
                    return Ok(Some(header));
                }
            }
            block += blocks;
        }
        match unreadable {
            Some(error) if !any => Err(error),
            Some(_) | None => Ok(None),
        }
    }

    /// Calls `note` with every readable frame header, from any generation of the slot.
    pub(super) fn each_frame_header(&self, mut note: impl FnMut(&FrameHeader)) {
        let searched = self.search(0, |frame, _| {
            note(frame);
            false
        });
        // A completely unreadable slot has no headers to report.
        drop(searched);
    }

    /// Fills `window`, with zeros for unreadable blocks. Fails only if no block is readable.
    fn read_readable_blocks(&self, window: &mut [u8], first: u32) -> io::Result<()> {
        if self.read_at(Source::Cache, window, first).is_ok() {
            return Ok(());
        }
        let mut result = Err(io::ErrorKind::UnexpectedEof.into());
        let (window_blocks, _) = window.as_chunks_mut::<BLOCK>();
        for (block, bytes) in (first..).zip(window_blocks) {
            let read = self
                .read_at(Source::Cache, bytes, block)
                .or_else(|_| self.read_at(Source::Card, bytes, block));
            match read {
                Ok(()) => result = Ok(()),
                Err(error) => {
                    bytes.fill(0);
                    result = result.map_err(|_| error);
                }
            }
        }
        result
    }
}

/// Returns the byte offset of a block.
pub(super) fn offset_of(block: u32) -> u64 {
    u64::from(block) * BLOCK as u64
}

/// One generation of a slot, which holds a consecutive part of the log.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) number: SegmentNo,
    pub(super) generation: u64,
    pub(super) slot: Arc<Slot>,
}

impl Segment {
    /// Reads and verifies a frame with one read, and puts its uncompressed payload into `raw`.
    pub(super) fn read(&self, at: FrameAt, raw: &mut Vec<u8>) -> Result<FrameHeader, ReadError> {
        let mut buffer = vec![0; at.blocks as usize * BLOCK];
        read_with_retry(&self.slot.path, |source| {
            self.slot.read_at(source, &mut buffer, at.block)?;
            let header = FrameHeader::decode(&buffer)?;
            header.check_place(self.generation, self.number, at.block)?;
            raw.clear();
            header.payload(&buffer, raw)?;
            Ok(header)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slot_files_are_slots() {
        assert_eq!(number_of(Path::new("/d/slot-00.wal")), Some(0));
        assert_eq!(number_of(Path::new("/d/slot-07.wal")), Some(7));
        assert_eq!(number_of(Path::new("/d/slot-123.wal")), Some(123));
        for other in
            ["slot-7.wal", "slot-007.wal", "slot-+7.wal", "slot-.wal", "slot-00.wal~", "lock"]
        {
            assert_eq!(number_of(Path::new(other)), None, "{other}");
        }
    }
}
