//! Builds a frame in memory. Records are encoded once, directly into the buffer that is written.
//!
//! The buffer reserves a leading block for a segment header, so that a new segment's header and
//! first frame take one write. It also reserves the frame header, so that sealing a frame copies
//! nothing.

use super::LogRecord;
use super::format::{
    self, BLOCK, FRAME_HEADER_BYTES, FrameFlags, FramePosition, RAW_BYTES_MAX, SegmentHeader,
    SlotHeader, blocks_for,
};

const PAYLOAD_AT: usize = BLOCK + FRAME_HEADER_BYTES;

/// The largest buffer that is kept for reuse, so that one large batch does not hold its memory
/// permanently.
const KEPT_BYTES_MAX: usize = 512 << 10;

/// Returns the largest uncompressed payload of a frame. It depends on the slot size, which may be
/// smaller in tests.
pub(super) fn frame_raw_max(segment_bytes: u64) -> usize {
    // The slot header, its copy and the frame header must also fit into the slot.
    let segment = usize::try_from(segment_bytes).unwrap_or(usize::MAX);
    RAW_BYTES_MAX.min(segment.saturating_sub(2 * BLOCK)) - FRAME_HEADER_BYTES
}

/// The buffer in which a frame is built, and from which it is written.
#[derive(Debug)]
pub(super) struct FrameBuffer {
    /// The space for a segment header and the frame header, followed by the payload and the
    /// padding.
    bytes: Vec<u8>,
    payload_bytes: usize,
    raw_bytes: usize,
    records: u32,
    flags: FrameFlags,
}

impl FrameBuffer {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; PAYLOAD_AT],
            payload_bytes: 0,
            raw_bytes: 0,
            records: 0,
            flags: FrameFlags::default(),
        }
    }

    /// Empties the buffer for the next frame.
    pub(super) fn clear(&mut self) {
        if KEPT_BYTES_MAX < self.bytes.capacity() {
            self.bytes = Vec::new();
        }
        self.bytes.clear();
        self.bytes.resize(PAYLOAD_AT, 0);
        (self.payload_bytes, self.raw_bytes, self.records) = (0, 0, 0);
        self.flags = FrameFlags::default();
    }

    pub(super) fn push(&mut self, record: &LogRecord) {
        format::encode_record(record, &mut self.bytes);
        self.records += 1;
        self.payload_bytes = self.bytes.len() - PAYLOAD_AT;
        self.raw_bytes = self.payload_bytes;
    }

    /// Appends records that are already encoded.
    pub(super) fn push_raw(&mut self, raw: &[u8], records: u32) {
        self.bytes.extend_from_slice(raw);
        self.records += records;
        self.payload_bytes = self.bytes.len() - PAYLOAD_AT;
        self.raw_bytes = self.payload_bytes;
    }

    pub(super) const fn set(&mut self, flags: FrameFlags) {
        self.flags = self.flags.with(flags);
    }

    pub(super) const fn raw_bytes(&self) -> usize {
        self.raw_bytes
    }

    pub(super) const fn records(&self) -> u32 {
        self.records
    }

    /// Returns the number of blocks that the frame occupies.
    pub(super) fn blocks(&self) -> u32 {
        blocks_for(self.payload_bytes)
    }

    /// Compresses the payload if that saves a block. In that case, the buffer is swapped with
    /// `scratch`.
    pub(super) fn compress(&mut self, scratch: &mut Vec<u8>) {
        let blocks = self.blocks();
        if blocks == 1 || self.flags.has(FrameFlags::LZ4) {
            return;
        }
        let raw = &self.bytes[PAYLOAD_AT..PAYLOAD_AT + self.raw_bytes];
        scratch.clear();
        scratch.resize(PAYLOAD_AT + lz4_flex::block::get_maximum_output_size(raw.len()), 0);
        let Ok(compressed) = lz4_flex::block::compress_into(raw, &mut scratch[PAYLOAD_AT..]) else {
            return;
        };
        if blocks_for(compressed) < blocks {
            scratch.truncate(PAYLOAD_AT + compressed);
            std::mem::swap(&mut self.bytes, scratch);
            self.payload_bytes = compressed;
            self.flags = self.flags.with(FrameFlags::LZ4);
        }
        if KEPT_BYTES_MAX < scratch.capacity() {
            *scratch = Vec::new();
        }
    }

    /// Pads the frame and writes its header for the position `place`. Returns the checksum that the
    /// next frame chains to.
    pub(super) fn seal(&mut self, place: &FramePosition) -> u32 {
        let end = BLOCK + self.blocks() as usize * BLOCK;
        self.bytes.truncate(PAYLOAD_AT + self.payload_bytes);
        self.bytes.resize(end, 0);
        format::seal_frame(
            &mut self.bytes[BLOCK..],
            self.payload_bytes,
            self.raw_bytes,
            self.records,
            self.flags,
            place,
        )
    }

    /// Returns the bytes of the sealed frame.
    pub(super) fn frame(&self) -> &[u8] {
        &self.bytes[BLOCK..]
    }

    /// Returns the bytes of the sealed frame, preceded by its segment's header.
    pub(super) fn with_segment_header(&mut self, header: SegmentHeader) -> &[u8] {
        SlotHeader::Segment(header).encode(&mut self.bytes);
        &self.bytes
    }
}
