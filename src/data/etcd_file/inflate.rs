//! Reads a compressed file at any position, without extracting it.
//!
//! A deflate stream can only be decoded from its start. The decoder's state is therefore kept at
//! the beginning of each block, from where that block can be decoded again.

use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use k3s_server_base::env::DiskFile;
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush};

use super::blocks::{BlockFile, BlockSource};
use super::range_reader::RangeReader;

/// The number of blocks of a large file. The state for each takes 43 KiB.
const BLOCKS_MAX: u64 = 512;

const BLOCK_BYTES_MIN: u64 = 256 << 10;

/// The limit for a block, so that a damaged size cannot exhaust the memory.
const BLOCK_BYTES_MAX: u64 = 16 << 20;

const INPUT_BYTES: usize = 64 << 10;

/// A position in the stream from which decoding can continue.
#[derive(Clone)]
struct Decoder {
    state: Box<InflateState>,
    input: RangeReader,
}

impl Decoder {
    /// Decodes the next bytes, until `output` is full.
    fn decode(&mut self, output: &mut [u8]) -> io::Result<()> {
        let mut input = vec![0; INPUT_BYTES];
        let mut filled = 0;
        while filled < output.len() {
            let position = self.input.stream_position()?;
            let count = self.input.read(&mut input)?;
            let step =
                inflate(&mut self.state, &input[..count], &mut output[filled..], MZFlush::None);
            if step.bytes_consumed == 0 && step.bytes_written == 0 {
                let text = "the compressed data is invalid, or shorter than declared";
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }

            self.input.seek(SeekFrom::Start(position + step.bytes_consumed as u64))?;
            filled += step.bytes_written;
        }
        Ok(())
    }
}

struct Inflater {
    block_bytes: u64,
    /// The decoder at the start of each block that has been reached so far. It is never empty.
    starts: Vec<Decoder>,
}

impl Inflater {
    /// Decodes the block with this index, whose start must have been reached.
    fn decode_block(&mut self, index: usize, block: &mut [u8]) -> io::Result<()> {
        let mut decoder = self.starts[index].clone();
        decoder.decode(block)?;
        if index + 1 == self.starts.len() {
            self.starts.push(decoder);
        }
        Ok(())
    }
}

impl BlockSource for Inflater {
    fn fill(&mut self, block: &mut [u8], offset: u64) -> io::Result<()> {
        let index = usize::try_from(offset / self.block_bytes).map_err(io::Error::other)?;
        while self.starts.len() <= index {
            let mut skipped = vec![0; usize::try_from(self.block_bytes).map_err(io::Error::other)?];
            self.decode_block(self.starts.len() - 1, &mut skipped)?;
        }
        self.decode_block(index, block)
    }
}

/// Returns the file of `length` bytes that the deflate stream in `compressed` contains.
pub(super) fn open(compressed: RangeReader, length: u64) -> Arc<dyn DiskFile> {
    let block_bytes = length.div_ceil(BLOCKS_MAX).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX);
    let first = Decoder { state: InflateState::new_boxed(DataFormat::Raw), input: compressed };
    BlockFile::open(Inflater { block_bytes, starts: vec![first] }, length, block_bytes)
}
