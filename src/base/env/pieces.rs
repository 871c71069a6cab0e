//! Writes a large file without making the log or the pods wait behind it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Disk, DiskFile, Open};

/// The size of one bulk write or read. An SD card takes about 13 ms for it, and a WAL fsync waits
/// for at most one.
pub const PIECE_BYTES: usize = 256 << 10;

/// A new file, of which the card receives each piece before the next one is written.
#[derive(Debug)]
pub struct PieceWriter {
    file: Arc<dyn DiskFile>,
    length: u64,
}

impl PieceWriter {
    /// Creates the file, which must not exist.
    pub fn create(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        Ok(Self { file: disk.open(path, Open::Create)?, length: 0 })
    }

    /// Returns the number of bytes that have been appended.
    pub const fn length(&self) -> u64 {
        self.length
    }

    /// Appends bytes, and completes when the card has received them.
    pub async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(PIECE_BYTES) {
            self.file.write_at(piece, self.length)?;
            self.file.write_out().await?;
            self.length += piece.len() as u64;
        }
        Ok(())
    }

    /// Appends zeros that take no space on the card.
    pub fn append_hole(&mut self, bytes: u64) -> io::Result<()> {
        self.length += bytes;
        self.file.set_len(self.length)
    }

    /// Syncs and closes the file.
    pub async fn finish(self) -> io::Result<()> {
        self.file.sync().await
    }
}
