//! Reads a part of a file through the standard traits, which the libraries for archives need.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::Arc;

use k3s_server_base::env::DiskFile;

/// A reader for a byte range of a file. Seek positions are relative to the whole file.
#[derive(Clone)]
pub(crate) struct RangeReader {
    file: Arc<dyn DiskFile>,
    offset: u64,
    end: u64,
}

impl RangeReader {
    pub(crate) const fn new(file: Arc<dyn DiskFile>, range: Range<u64>) -> Self {
        Self { file, offset: range.start, end: range.end }
    }
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        let count = left.min(buffer.len());
        self.file.read_at(&mut buffer[..count], self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for RangeReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(by) => self.end.checked_add_signed(by),
            SeekFrom::Current(by) => self.offset.checked_add_signed(by),
        };
        self.offset = offset.ok_or(ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}
