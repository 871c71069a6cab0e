//! Presents data that can only be produced in whole blocks as a read-only file, so that a backup
//! can be read in place through its encryption, its compression or the network.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use k3s_server_base::env::DiskFile;

use super::read_only::ReadOnlyContent;

/// The number of blocks that stay in memory. A walk through a tree reads its leaves in one place,
/// and their parents further ahead.
const CACHED_BLOCKS: usize = 3;

/// A producer of the blocks of one file.
pub(crate) trait BlockSource: Send + 'static {
    /// Fills `block` with the bytes from `offset`, which is a multiple of the block size.
    fn fill(&mut self, block: &mut [u8], offset: u64) -> io::Result<()>;
}

struct Block {
    offset: u64,
    bytes: Vec<u8>,
}

struct Cache {
    source: Box<dyn BlockSource>,
    /// The most recently used blocks, the latest first.
    blocks: VecDeque<Block>,
}

impl Cache {
    /// Returns the block that covers `range`.
    fn block(&mut self, range: Range<u64>) -> io::Result<&[u8]> {
        let position = self.blocks.iter().position(|block| block.offset == range.start);
        let block = match position.and_then(|position| self.blocks.remove(position)) {
            Some(block) => block,
            None => {
                self.blocks.truncate(CACHED_BLOCKS - 1);
                let mut bytes = vec![0; in_memory(range.end - range.start)?];
                self.source.fill(&mut bytes, range.start)?;
                Block { offset: range.start, bytes }
            }
        };

        self.blocks.push_front(block);
        Ok(&self.blocks[0].bytes)
    }
}

fn in_memory(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(io::Error::other)
}

/// A read-only file whose content comes from a [`BlockSource`].
pub(crate) struct BlockFile {
    length: u64,
    block_bytes: u64,
    cache: Mutex<Cache>,
}

impl BlockFile {
    /// Returns a file of `length` bytes. Only its last block is shorter than `block_bytes`.
    pub(crate) fn open(
        source: impl BlockSource,
        length: u64,
        block_bytes: u64,
    ) -> Arc<dyn DiskFile> {
        let cache = Cache { source: Box::new(source), blocks: VecDeque::new() };
        Self { length, block_bytes, cache: Mutex::new(cache) }.into_file()
    }
}

impl fmt::Debug for BlockFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockFile").field("length", &self.length).finish_non_exhaustive()
    }
}

impl ReadOnlyContent for BlockFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if offset.saturating_add(buffer.len() as u64) > self.length {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let mut filled = 0;
        while filled < buffer.len() {
            let position = offset + filled as u64;
            let start = position - position % self.block_bytes;
            let end = start.saturating_add(self.block_bytes).min(self.length);
            let available = &cache.block(start..end)?[in_memory(position - start)?..];

            let count = available.len().min(buffer.len() - filled);
            buffer[filled..filled + count].copy_from_slice(&available[..count]);
            filled += count;
        }
        Ok(())
    }

    fn length(&self) -> u64 {
        self.length
    }
}
