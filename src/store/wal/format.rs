//! Encodes, decodes and validates the slot headers, frame headers and records of a log file.
//!
//! A log file (a *slot*) is a sequence of 4 KiB blocks. The first holds the slot's header, and the
//! last is reserved for a copy of it. Every other block belongs to a *frame*, which is one batch of
//! records. A frame is aligned, padded with zeros, and written once in each generation of the slot.
//! All numbers are little-endian. The frames of a segment have the version of its header.
//!
//! ```text
//! slot header (first 180 bytes of block 0, or of the last block: see `recovery`)
//!   0 magic 8 | 8 version 4 | 12 kind 4 (1 segment, 2 spare) | 16 cluster 8 | 24 node 8 | 32 segment 8
//!  40 generation 8 | 48 slot bytes 8 | 56 oldest live segment 8 | 64 first frame's seq 8 | 72 chain 4 | 76 zero 4
//!  80 present flags 4 | 84 zero 4 | 88 vote 16 | 104 committed 24 | 128 purged 24 | 152 last 24 | 176 crc32c 4
//! frame header (64 bytes), then the payload
//!   0 magic 4 | 4 version 1 | 5 flags 1 | 6 replaces 2 | 8 payload bytes 4 | 12 raw bytes 4 | 16 records 4 | 20 chain 4
//!  24 seq 8 | 32 generation 8 | 40 segment 8 | 48 block 4 | 52 payload crc32c 4 | 56 replaced chain 4 | 60 crc32c 4
//! record: kind 1, then
//!   entry: term 8, leader 8, index 8, length 4, bytes      vote: term 8, node 8, committed 1
//!   committed, purge: term 8, leader 8, index 8            truncate-after: present 1, term 8, leader 8, index 8
//! ```
//!
//! # Invariants
//!
//! - The frame header's checksum covers the payload's checksum, so one number identifies the whole
//!   frame. That number is the next frame's `chain`, so a frame is valid only after its original
//!   predecessor.
//! - The checksum covers the segment, the generation and the block, so a stale, copied or
//!   misdirected frame is invalid.
//! - Decoding never panics and never allocates more than a frame's limit, for any input.
//! - Version 1 never changes (golden tests check this).
//!
//! # Out of scope
//!
//! This module does no I/O. `recovery` interprets a frame's position in the sequence.

use thiserror::Error;

use super::{HardState, LogIdentity, LogRecord};
use k3s_server_base::limits::{WAL_BLOCK_BYTES, WAL_FRAME_BYTES_MAX};
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, SegmentNo, Term, Vote};

/// The size of a log block, as a `usize`.
pub const BLOCK: usize = 4096;
const _: () = assert!(BLOCK as u64 == WAL_BLOCK_BYTES);

/// The length of a frame's header, which precedes its payload.
pub const FRAME_HEADER_BYTES: usize = 64;

/// The log format that this release writes, which is also the newest that it reads.
pub const FORMAT_VERSION: u8 = 1;

/// The largest uncompressed payload that a frame may declare. It is checked before any memory is
/// allocated.
pub const RAW_BYTES_MAX: usize = 3 << 20;
const _: () = assert!(RAW_BYTES_MAX as u64 == WAL_FRAME_BYTES_MAX);

/// The exclusive upper bound for indexes, segment numbers and frame numbers that are read from a
/// file, which ensures that incrementing one never overflows. At a million per second, reaching it
/// would take 146,000 years.
const NUMBER_END: u64 = 1 << 62;

const SLOT_MAGIC: [u8; 8] = *b"K3SWALS1";
const FRAME_MAGIC: [u8; 4] = *b"K3WF";
const SLOT_CRC_AT: usize = 176;
const FRAME_CRC_AT: usize = 60;

/// A defect in the bytes of a header, frame or record.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Defect {
    /// The data is shorter than its fixed part or its declared length.
    #[error("the data has {found} bytes, expected at least {expected}")]
    Short {
        /// The number of available bytes.
        found: usize,
        /// The number of required bytes.
        expected: usize,
    },
    /// The data does not start with the magic number of a header.
    #[error("invalid magic number {found:08x}")]
    Magic {
        /// The first four bytes of the data.
        found: u32,
    },
    /// The data was written by a newer release.
    #[error("the format version is {found}, but this release reads up to {FORMAT_VERSION}")]
    Version {
        /// The format version in the header.
        found: u32,
    },
    /// The header's checksum does not match.
    #[error("header checksum {found:08x}, expected {expected:08x}")]
    HeaderChecksum {
        /// The checksum that is stored in the header.
        found: u32,
        /// The checksum that was computed from the header.
        expected: u32,
    },
    /// The payload's checksum does not match.
    #[error("payload checksum {found:08x}, expected {expected:08x}")]
    PayloadChecksum {
        /// The checksum that was computed from the payload.
        found: u32,
        /// The checksum that is stored in the header.
        expected: u32,
    },
    /// A length field exceeds its limit.
    #[error("a length field is {found}, expected at most {expected}")]
    Length {
        /// The value of the length field.
        found: usize,
        /// The largest valid length.
        expected: usize,
    },
    /// The frame belongs to another generation of this slot.
    #[error("the frame has generation {found:x}, expected {expected:x}")]
    Generation {
        /// The generation in the frame.
        found: u64,
        /// The generation in the slot's header.
        expected: u64,
    },
    /// The frame was written for another position in the log.
    #[error(
        "frame of segment {found_segment} block {found_block}, expected segment {segment} block {block}"
    )]
    Misplaced {
        /// The segment number in the frame.
        found_segment: u64,
        /// The block number in the frame.
        found_block: u32,
        /// The segment from which the frame was read.
        segment: u64,
        /// The block from which the frame was read.
        block: u32,
    },
    /// Frames were lost before this one.
    #[error("found frame {found}, expected frame {expected}")]
    Sequence {
        /// The sequence number in the frame or segment header.
        found: u64,
        /// The sequence number that should come next.
        expected: u64,
    },
    /// The frame was written after a different frame than the one that precedes it.
    #[error(
        "the frame was written after a frame with checksum {found:08x}, expected {expected:08x}"
    )]
    Chain {
        /// The predecessor's checksum that is stored in the frame or segment header.
        found: u32,
        /// The checksum of the preceding frame.
        expected: u32,
    },
    /// The payload does not decompress to its declared length.
    #[error("payload does not decompress to {expected} bytes")]
    Compression {
        /// The declared uncompressed length.
        expected: usize,
    },
    /// A record has an unknown kind.
    #[error("unknown record kind {found}")]
    Kind {
        /// The kind byte.
        found: u8,
    },
    /// The frame has more or fewer records than its header declares.
    #[error("the frame has {found} records, expected {expected}")]
    Count {
        /// The number of records that were found.
        found: u32,
        /// The number of records that the header declares.
        expected: u32,
    },
    /// The slot contains frames of a segment that is newer than its header.
    #[error("the header is outdated: the frames after it belong to segment {expected}")]
    OldHeader {
        /// The segment of the frames.
        expected: SegmentNo,
    },
    /// An index or sequence number is implausibly large.
    #[error("an index or sequence number is {found}, expected less than {NUMBER_END}")]
    Number {
        /// The stored value.
        found: u64,
    },
    /// An entry does not continue the log.
    #[error("entry {found} does not continue a log that ends at {last}")]
    Gap {
        /// The id of the entry.
        found: LogId,
        /// The id of the entry before it.
        last: LogId,
    },
    /// A required segment is missing, either the oldest one or one between two others.
    #[error("segment {expected} is missing")]
    Missing {
        /// The expected segment number.
        expected: SegmentNo,
    },
    /// A frame lacks an entry that it contained when it was written.
    #[error("entry {expected} is missing from its frame")]
    NoEntry {
        /// The expected log index.
        expected: LogIndex,
    },
    /// Two slots claim the same segment.
    #[error("segment {found} is in two slots")]
    Duplicate {
        /// The segment number that was found.
        found: SegmentNo,
    },
    /// The card returned a read error, also when the read was retried.
    #[error("the data cannot be read: {}", std::io::Error::from_raw_os_error(*code))]
    Unreadable {
        /// The kernel's error number.
        code: i32,
    },
    /// The file is shorter than its header declares.
    #[error("file is {found} bytes, expected {expected}")]
    FileLength {
        /// The actual length of the file.
        found: u64,
        /// The length that the header declares.
        expected: u64,
    },
}

/// The contents of block 0 of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotHeader {
    /// The slot is durably filled with zeros, and is ready to become a segment.
    Spare {
        /// The cluster and node that own the log.
        identity: LogIdentity,
        /// The length of the slot's file.
        slot_bytes: u64,
    },
    /// The slot holds a segment.
    Segment(SegmentHeader),
}

/// The header of a segment. It holds enough state to start a replay there, so any earlier segments
/// can be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The cluster and node that own the log.
    pub identity: LogIdentity,
    /// The segment's number in the sequence of segments.
    pub segment: SegmentNo,
    /// A random number that identifies this use of the slot, and is repeated in each of its frames.
    pub generation: u64,
    /// The length of the slot's file.
    pub slot_bytes: u64,
    /// The oldest segment that a replay needs.
    pub oldest_live: SegmentNo,
    /// The sequence number of the first frame that a replay expects.
    pub first_seq: u64,
    /// The checksum of the frame before the first one.
    pub chain: u32,
    /// Raft's hard state before the first frame. The segment's first entry is therefore the one
    /// after `state.last`.
    pub state: HardState,
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The frame's flags.
    pub flags: FrameFlags,
    /// The length of the payload in the file.
    pub payload_bytes: usize,
    /// The length of the payload after decompression.
    pub raw_bytes: usize,
    /// The number of records in the frame.
    pub records: u32,
    /// The checksum of the preceding frame.
    pub chain: u32,
    /// The sequence number, one more than that of the preceding frame.
    pub seq: u64,
    /// The generation of the slot when the frame was written.
    pub generation: u64,
    /// The segment that the frame belongs to.
    pub segment: SegmentNo,
    /// The block at which the frame starts.
    pub block: u32,
    /// The checksum of the payload as it is stored in the file.
    pub payload_crc: u32,
    /// The number of immediately preceding frames whose records this frame repeats; usually 0.
    pub replaces: u16,
    /// The value of `chain` in the first replaced frame.
    pub replaced_chain: u32,
    /// The checksum of all other fields of the header.
    pub crc: u32,
}

/// The flags of a frame, which mark compression and a clean shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameFlags(u8);

impl FrameFlags {
    /// The payload is LZ4-compressed.
    pub const LZ4: Self = Self(1);
    /// The frame is the last one of a clean shutdown.
    pub const CLOSE: Self = Self(2);

    /// Returns whether all flags of `other` are set.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union of both sets of flags.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The position of a frame in the log, which is known when the frame is sealed.
#[derive(Clone, Copy, Debug)]
pub struct FramePosition {
    /// The segment that the frame belongs to.
    pub segment: SegmentNo,
    /// The generation of the frame's slot.
    pub generation: u64,
    /// The block at which the frame starts in its slot.
    pub block: u32,
    /// The frame's sequence number.
    pub seq: u64,
    /// The checksum of the preceding frame.
    pub chain: u32,
    /// The value for [`FrameHeader::replaces`].
    pub replaces: u16,
    /// The value for [`FrameHeader::replaced_chain`].
    pub replaced_chain: u32,
}

impl SlotHeader {
    /// Encodes the header into the first 4 KiB of `block`.
    pub fn encode(&self, block: &mut [u8]) {
        let block = &mut block[..BLOCK];
        block.fill(0);
        block[..8].copy_from_slice(&SLOT_MAGIC);
        put_u32(block, 8, u32::from(FORMAT_VERSION));
        match self {
            Self::Spare { identity, slot_bytes } => {
                put_u32(block, 12, 2);
                put_identity(block, identity);
                put_u64(block, 48, *slot_bytes);
            }
            Self::Segment(header) => {
                put_u32(block, 12, 1);
                put_identity(block, &header.identity);
                put_u64(block, 32, header.segment.get());
                put_u64(block, 40, header.generation);
                put_u64(block, 48, header.slot_bytes);
                put_u64(block, 56, header.oldest_live.get());
                put_u64(block, 64, header.first_seq);
                put_u32(block, 72, header.chain);
                put_state(block, &header.state);
            }
        }
        let crc = crc32c::crc32c(&block[..SLOT_CRC_AT]);
        put_u32(block, SLOT_CRC_AT, crc);
    }

    /// Decodes and verifies a slot header at the start of `block`.
    pub fn decode(block: &[u8]) -> Result<Self, Defect> {
        need(block, SLOT_CRC_AT + 4)?;
        if block[..8] != SLOT_MAGIC {
            return Err(Defect::Magic { found: u32_at(block, 0) });
        }
        check_crc(&block[..SLOT_CRC_AT], u32_at(block, SLOT_CRC_AT))?;
        let version = u32_at(block, 8);
        if !(1..=u32::from(FORMAT_VERSION)).contains(&version) {
            return Err(Defect::Version { found: version });
        }
        let identity = LogIdentity {
            cluster: ClusterId::new(u64_at(block, 16)),
            node: NodeId::new(u64_at(block, 24)),
        };
        let slot_bytes = u64_at(block, 48);
        match u32_at(block, 12) {
            1 => Ok(Self::Segment(SegmentHeader {
                identity,
                segment: SegmentNo::new(number(u64_at(block, 32))?),
                generation: u64_at(block, 40),
                slot_bytes,
                oldest_live: SegmentNo::new(number(u64_at(block, 56))?),
                first_seq: number(u64_at(block, 64))?,
                chain: u32_at(block, 72),
                state: state_at(block)?,
            })),
            2 => Ok(Self::Spare { identity, slot_bytes }),
            other => Err(Defect::Kind { found: other.to_le_bytes()[0] }),
        }
    }

    /// Returns the cluster and node that own the slot.
    pub const fn identity(&self) -> LogIdentity {
        match self {
            Self::Spare { identity, .. } => *identity,
            Self::Segment(header) => header.identity,
        }
    }

    /// Returns the length that the slot's file must have.
    pub const fn slot_bytes(&self) -> u64 {
        match self {
            Self::Spare { slot_bytes, .. } => *slot_bytes,
            Self::Segment(header) => header.slot_bytes,
        }
    }
}

impl FrameHeader {
    /// Decodes and verifies a frame's header, without reading the payload.
    pub fn decode(bytes: &[u8]) -> Result<Self, Defect> {
        need(bytes, FRAME_HEADER_BYTES)?;
        if bytes[..4] != FRAME_MAGIC {
            return Err(Defect::Magic { found: u32_at(bytes, 0) });
        }
        let crc = u32_at(bytes, FRAME_CRC_AT);
        check_crc(&bytes[..FRAME_CRC_AT], crc)?;
        if !(1..=FORMAT_VERSION).contains(&bytes[4]) {
            return Err(Defect::Version { found: u32::from(bytes[4]) });
        }
        let header = Self {
            flags: FrameFlags(bytes[5]),
            payload_bytes: length_at(bytes, 8)?,
            raw_bytes: length_at(bytes, 12)?,
            records: u32_at(bytes, 16),
            chain: u32_at(bytes, 20),
            seq: number(u64_at(bytes, 24))?,
            generation: u64_at(bytes, 32),
            segment: SegmentNo::new(number(u64_at(bytes, 40))?),
            block: u32_at(bytes, 48),
            payload_crc: u32_at(bytes, 52),
            replaces: u16::from_le_bytes([bytes[6], bytes[7]]),
            replaced_chain: u32_at(bytes, 56),
            crc,
        };
        if !header.flags.has(FrameFlags::LZ4) && header.raw_bytes != header.payload_bytes {
            return Err(Defect::Length { found: header.raw_bytes, expected: header.payload_bytes });
        }
        Ok(header)
    }

    /// Checks that the frame was written for this generation, segment and block.
    pub fn check_place(
        &self,
        generation: u64,
        segment: SegmentNo,
        block: u32,
    ) -> Result<(), Defect> {
        if self.generation != generation {
            return Err(Defect::Generation { found: self.generation, expected: generation });
        }
        if self.segment != segment || self.block != block {
            return Err(Defect::Misplaced {
                found_segment: self.segment.get(),
                found_block: self.block,
                segment: segment.get(),
                block,
            });
        }
        Ok(())
    }

    /// Checks that the frame has the expected sequence number and predecessor.
    pub const fn check_order(&self, seq: u64, chain: u32) -> Result<(), Defect> {
        if self.seq != seq {
            return Err(Defect::Sequence { found: self.seq, expected: seq });
        }
        if self.chain != chain {
            return Err(Defect::Chain { found: self.chain, expected: chain });
        }
        Ok(())
    }

    /// Returns whether this frame repeats the frame with number `seq`, whose predecessor had the
    /// checksum `chain`.
    pub fn repeats(&self, seq: u64, chain: u32) -> bool {
        self.first_repeated() == Some(seq) && self.replaced_chain == chain
    }

    /// Returns the sequence number and chain value with which a replay starts at this frame. They
    /// are those of the first frame that it repeats, or else its own.
    pub fn start(&self) -> (u64, u32) {
        match self.first_repeated() {
            Some(first) => (first, self.replaced_chain),
            None => (self.seq, self.chain),
        }
    }

    /// Returns whether this frame repeats a frame with a number below `seq`.
    pub fn repeats_older_than(&self, seq: u64) -> bool {
        self.first_repeated().is_some_and(|first| first < seq)
    }

    fn first_repeated(&self) -> Option<u64> {
        (self.replaces != 0).then(|| self.seq.checked_sub(u64::from(self.replaces)))?
    }

    /// Returns the number of blocks that the frame occupies.
    pub fn blocks(&self) -> u32 {
        blocks_for(self.payload_bytes)
    }

    /// Verifies the payload and appends its uncompressed bytes to `raw`. `frame` must start at the
    /// header.
    pub fn payload(&self, frame: &[u8], raw: &mut Vec<u8>) -> Result<(), Defect> {
        need(frame, FRAME_HEADER_BYTES + self.payload_bytes)?;
        let payload = &frame[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + self.payload_bytes];
        let found = crc32c::crc32c(payload);
        if found != self.payload_crc {
            return Err(Defect::PayloadChecksum { found, expected: self.payload_crc });
        }
        if !self.flags.has(FrameFlags::LZ4) {
            raw.extend_from_slice(payload);
            return Ok(());
        }
        let start = raw.len();
        raw.resize(start + self.raw_bytes, 0);
        match lz4_flex::block::decompress_into(payload, &mut raw[start..]) {
            Ok(bytes) if bytes == self.raw_bytes => Ok(()),
            Ok(_) | Err(_) => Err(Defect::Compression { expected: self.raw_bytes }),
        }
    }
}

/// Decodes and verifies a whole frame, with all its records, from untrusted bytes.
pub fn decode_frame(bytes: &[u8]) -> Result<(FrameHeader, Vec<LogRecord>), Defect> {
    let header = FrameHeader::decode(bytes)?;
    let mut raw = Vec::new();
    header.payload(bytes, &mut raw)?;
    let records = records(&raw, header.records)
        .map(|record| record.map(|record| record.to_owned()))
        .collect::<Result<Vec<_>, _>>()?;
    Ok((header, records))
}

/// Returns the number of blocks that a frame with this payload length occupies.
pub fn blocks_for(payload_bytes: usize) -> u32 {
    to_u32((FRAME_HEADER_BYTES + payload_bytes).div_ceil(BLOCK))
}

/// A record that borrows its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordRef<'a> {
    /// The borrowed form of [`LogRecord::Entry`].
    Entry { id: LogId, payload: &'a [u8] },
    /// The equivalent of [`LogRecord::Vote`].
    Vote(Vote),
    /// The equivalent of [`LogRecord::Committed`].
    Committed(LogId),
    /// The equivalent of [`LogRecord::TruncateAfter`].
    TruncateAfter(Option<LogId>),
    /// The equivalent of [`LogRecord::Purge`].
    Purge(LogId),
}

impl RecordRef<'_> {
    /// Converts to a record that owns its payload.
    pub fn to_owned(self) -> LogRecord {
        match self {
            Self::Entry { id, payload } => {
                LogRecord::Entry { id, payload: bytes::Bytes::copy_from_slice(payload) }
            }
            Self::Vote(vote) => LogRecord::Vote(vote),
            Self::Committed(id) => LogRecord::Committed(id),
            Self::TruncateAfter(id) => LogRecord::TruncateAfter(id),
            Self::Purge(id) => LogRecord::Purge(id),
        }
    }
}

impl<'a> From<&'a LogRecord> for RecordRef<'a> {
    fn from(record: &'a LogRecord) -> Self {
        match record {
            LogRecord::Entry { id, payload } => Self::Entry { id: *id, payload },
            LogRecord::Vote(vote) => Self::Vote(*vote),
            LogRecord::Committed(id) => Self::Committed(*id),
            LogRecord::TruncateAfter(id) => Self::TruncateAfter(*id),
            LogRecord::Purge(id) => Self::Purge(*id),
        }
    }
}

/// The kind bytes of records. They are part of the stored format, so a number is never reused.
mod kind {
    pub(super) const ENTRY: u8 = 1;
    pub(super) const VOTE: u8 = 2;
    pub(super) const COMMITTED: u8 = 3;
    pub(super) const TRUNCATE_AFTER: u8 = 4;
    pub(super) const PURGE: u8 = 5;
}

const LOG_ID_BYTES: usize = 24;
pub(super) const ENTRY_HEADER_BYTES: usize = 1 + LOG_ID_BYTES + 4;

/// Returns the encoded length of a record.
pub fn record_bytes(record: &LogRecord) -> usize {
    match record {
        LogRecord::Entry { payload, .. } => ENTRY_HEADER_BYTES + payload.len(),
        LogRecord::Vote(_) => 18,
        LogRecord::Committed(_) | LogRecord::Purge(_) => 1 + LOG_ID_BYTES,
        LogRecord::TruncateAfter(_) => 2 + LOG_ID_BYTES,
    }
}

/// Appends the encoding of a record to `out`.
pub fn encode_record(record: &LogRecord, out: &mut Vec<u8>) {
    match record {
        LogRecord::Entry { id, payload } => {
            out.push(kind::ENTRY);
            push_log_id(out, *id);
            out.extend_from_slice(&to_u32(payload.len()).to_le_bytes());
            out.extend_from_slice(payload);
        }
        LogRecord::Vote(vote) => {
            out.push(kind::VOTE);
            out.extend_from_slice(&vote.term.get().to_le_bytes());
            out.extend_from_slice(&vote.node.get().to_le_bytes());
            out.push(u8::from(vote.committed));
        }
        LogRecord::Committed(id) => {
            out.push(kind::COMMITTED);
            push_log_id(out, *id);
        }
        LogRecord::TruncateAfter(id) => {
            out.push(kind::TRUNCATE_AFTER);
            out.push(u8::from(id.is_some()));
            push_log_id(out, id.unwrap_or_default());
        }
        LogRecord::Purge(id) => {
            out.push(kind::PURGE);
            push_log_id(out, *id);
        }
    }
}

/// Returns an iterator over the records of an uncompressed payload, which must hold exactly
/// `expected` of them. It stops after the first defect.
pub fn records(raw: &[u8], expected: u32) -> Records<'_> {
    Records { rest: raw, found: 0, expected, failed: false }
}

/// The iterator returned by [`records`].
#[derive(Debug)]
pub struct Records<'a> {
    rest: &'a [u8],
    found: u32,
    expected: u32,
    failed: bool,
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<RecordRef<'a>, Defect>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = if self.rest.is_empty() {
            if self.found == self.expected {
                return None;
            }
            Err(Defect::Count { found: self.found, expected: self.expected })
        } else if self.found == self.expected {
            Err(Defect::Count { found: self.found.saturating_add(1), expected: self.expected })
        } else {
            self.found += 1;
            take_record(&mut self.rest)
        };
        self.failed = next.is_err();
        Some(next)
    }
}

fn take_record<'a>(rest: &mut &'a [u8]) -> Result<RecordRef<'a>, Defect> {
    let kind = take(rest, 1)?[0];
    Ok(match kind {
        kind::ENTRY => {
            let id = take_log_id(rest)?;
            let length = length_at(take(rest, 4)?, 0)?;
            RecordRef::Entry { id, payload: take(rest, length)? }
        }
        kind::VOTE => {
            let bytes = take(rest, 17)?;
            RecordRef::Vote(Vote {
                term: Term::new(u64_at(bytes, 0)),
                node: NodeId::new(u64_at(bytes, 8)),
                committed: bytes[16] != 0,
            })
        }
        kind::COMMITTED => RecordRef::Committed(take_log_id(rest)?),
        kind::TRUNCATE_AFTER => {
            let present = take(rest, 1)?[0] != 0;
            let id = take_log_id(rest)?;
            RecordRef::TruncateAfter(present.then_some(id))
        }
        kind::PURGE => RecordRef::Purge(take_log_id(rest)?),
        found => return Err(Defect::Kind { found }),
    })
}

fn take<'a>(rest: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], Defect> {
    let Some((head, tail)) = rest.split_at_checked(bytes) else {
        return Err(Defect::Short { found: rest.len(), expected: bytes });
    };
    *rest = tail;
    Ok(head)
}

fn take_log_id(rest: &mut &[u8]) -> Result<LogId, Defect> {
    log_id_at(take(rest, LOG_ID_BYTES)?, 0)
}

/// Writes the header at the start of `frame`, which already contains the payload. Returns the
/// checksum that the next frame chains to.
pub(super) fn seal_frame(
    frame: &mut [u8],
    payload_bytes: usize,
    raw_bytes: usize,
    records: u32,
    flags: FrameFlags,
    place: &FramePosition,
) -> u32 {
    let payload_end = FRAME_HEADER_BYTES + payload_bytes;
    let payload_crc = crc32c::crc32c(&frame[FRAME_HEADER_BYTES..payload_end]);
    frame[..4].copy_from_slice(&FRAME_MAGIC);
    frame[4..6].copy_from_slice(&[FORMAT_VERSION, flags.0]);
    frame[6..8].copy_from_slice(&place.replaces.to_le_bytes());
    put_u32(frame, 8, to_u32(payload_bytes));
    put_u32(frame, 12, to_u32(raw_bytes));
    put_u32(frame, 16, records);
    put_u32(frame, 20, place.chain);
    put_u64(frame, 24, place.seq);
    put_u64(frame, 32, place.generation);
    put_u64(frame, 40, place.segment.get());
    put_u32(frame, 48, place.block);
    put_u32(frame, 52, payload_crc);
    put_u32(frame, 56, place.replaced_chain);
    let crc = crc32c::crc32c(&frame[..FRAME_CRC_AT]);
    put_u32(frame, FRAME_CRC_AT, crc);
    crc
}

const HAS_VOTE: u32 = 1;
const VOTE_COMMITTED: u32 = 2;
const HAS_COMMITTED: u32 = 4;
const HAS_PURGED: u32 = 8;
const HAS_LAST: u32 = 16;

fn put_state(block: &mut [u8], state: &HardState) {
    let mut flags = 0;
    if let Some(vote) = state.vote {
        flags |= HAS_VOTE | if vote.committed { VOTE_COMMITTED } else { 0 };
        put_u64(block, 88, vote.term.get());
        put_u64(block, 96, vote.node.get());
    }
    let ids = [
        (HAS_COMMITTED, 104, state.committed),
        (HAS_PURGED, 128, state.purged),
        (HAS_LAST, 152, state.last),
    ];
    for (flag, at, id) in ids {
        if let Some(id) = id {
            flags |= flag;
            put_u64(block, at, id.term.get());
            put_u64(block, at + 8, id.leader.get());
            put_u64(block, at + 16, id.index.get());
        }
    }
    put_u32(block, 80, flags);
}

fn state_at(block: &[u8]) -> Result<HardState, Defect> {
    let flags = u32_at(block, 80);
    let id = |flag, at| (flags & flag != 0).then(|| log_id_at(block, at)).transpose();
    Ok(HardState {
        vote: (flags & HAS_VOTE != 0).then(|| Vote {
            term: Term::new(u64_at(block, 88)),
            node: NodeId::new(u64_at(block, 96)),
            committed: flags & VOTE_COMMITTED != 0,
        }),
        committed: id(HAS_COMMITTED, 104)?,
        purged: id(HAS_PURGED, 128)?,
        last: id(HAS_LAST, 152)?,
    })
}

fn put_identity(block: &mut [u8], identity: &LogIdentity) {
    put_u64(block, 16, identity.cluster.get());
    put_u64(block, 24, identity.node.get());
}

fn push_log_id(out: &mut Vec<u8>, id: LogId) {
    out.extend_from_slice(&id.term.get().to_le_bytes());
    out.extend_from_slice(&id.leader.get().to_le_bytes());
    out.extend_from_slice(&id.index.get().to_le_bytes());
}

fn log_id_at(bytes: &[u8], at: usize) -> Result<LogId, Defect> {
    Ok(LogId {
        term: Term::new(u64_at(bytes, at)),
        leader: NodeId::new(u64_at(bytes, at + 8)),
        index: LogIndex::new(number(u64_at(bytes, at + 16))?),
    })
}

const fn number(found: u64) -> Result<u64, Defect> {
    if found < NUMBER_END { Ok(found) } else { Err(Defect::Number { found }) }
}

const fn need(bytes: &[u8], expected: usize) -> Result<(), Defect> {
    if bytes.len() < expected {
        return Err(Defect::Short { found: bytes.len(), expected });
    }
    Ok(())
}

fn check_crc(covered: &[u8], found: u32) -> Result<(), Defect> {
    let expected = crc32c::crc32c(covered);
    if found == expected { Ok(()) } else { Err(Defect::HeaderChecksum { found, expected }) }
}

fn length_at(bytes: &[u8], at: usize) -> Result<usize, Defect> {
    let length = usize::try_from(u32_at(bytes, at)).unwrap_or(usize::MAX);
    if RAW_BYTES_MAX < length {
        return Err(Defect::Length { found: length, expected: RAW_BYTES_MAX });
    }
    Ok(length)
}

/// Converts a length within a frame, which `RAW_BYTES_MAX` has already limited to far less than 4
/// GiB.
fn to_u32(length: usize) -> u32 {
    match u32::try_from(length) {
        Ok(length) => length,
        Err(_) => unreachable!("a length inside a frame is {length}"),
    }
}

fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut value = [0; 4];
    value.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(value)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut value = [0; 8];
    value.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(value)
}

#[cfg(test)]
mod tests;
