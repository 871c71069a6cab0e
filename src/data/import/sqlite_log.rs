//! Validates SQLite's write-ahead log, `state.db-wal`. SQLite itself reads up to the first invalid
//! frame and silently drops the rest.
//!
//! The log consists of a header and frames of one page each. A frame carries the header's two salts
//! and a checksum chained from frame to frame, and the last frame of a transaction is marked. When
//! the log restarts, it gets new salts, and old frames remain after the new ones. The index,
//! `state.db-shm`, records how many frames were committed and how many of those were copied to the
//! main file.

use std::io;
use std::path::Path;

use crate::conversion::source::SourceReadError;
use crate::etcd_file::database;
use k3s_server_base::env::DiskFile;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// The log's magic number. Its lowest bit says whether checksums are big-endian.
const MAGIC: u32 = 0x377f_0682;

/// The size of the index header. The index begins with two copies of it, followed by the number of
/// checkpointed frames.
const INDEX_HEADER_BYTES: usize = 48;

/// The state of the log according to its index.
#[derive(Clone, Copy, Debug)]
struct Index {
    salts: [u32; 2],
    committed: u64,
    checkpointed: u64,
}

/// The result of scanning the log.
#[derive(Clone, Copy, Debug, Default)]
struct Frames {
    /// The header's salts, or `None` if the header is invalid.
    salts: Option<[u32; 2]>,
    /// The number of frames up to the last commit that SQLite will read.
    committed: u64,
    /// Whether data follows that commit, other than leftovers from before the log restarted.
    has_rest: bool,
    /// The first invalid frame (0 for the header), if commits follow it.
    damaged: Option<u64>,
}

/// Validates the log. Fails if commits were lost, and returns a warning if some may have been.
/// `path` is used only in messages.
pub(super) fn check(
    path: &Path,
    log: Option<&dyn DiskFile>,
    index: Option<&dyn DiskFile>,
) -> Result<Option<String>, SourceReadError> {
    let io = database::DatabaseReadError::io(path);
    let frames = log.map(scan_frames).transpose().map_err(&io)?.unwrap_or_default();
    let index = index.map(read_index).transpose().map_err(&io)?.flatten();
    // After a power cut, the index may belong to an earlier log.
    let index = index.filter(|index| frames.salts.is_none_or(|salts| salts == index.salts));
    let lost = |found: String| Err(SourceReadError::Log { path: path.to_owned(), found });
    match (index, frames.damaged) {
        // K3s continued from exactly this frame, so anything after it is left over from an earlier
        // crash.
        (Some(index), _) if frames.salts.is_some() && index.committed == frames.committed => {
            Ok(None)
        }
        (_, Some(0)) => lost("a damaged header".to_owned()),
        (_, Some(frame)) => lost(format!("a damaged frame {frame} with commits after it")),
        (Some(index), None) if lacks(index, frames.committed) => {
            lost(format!("only {} of {} committed frames", frames.committed, index.committed))
        }
        (_, None) if frames.has_rest => Ok(Some(unfinished(path))),
        (_, None) => Ok(None),
    }
}

/// Returns whether the log lacks committed frames. An empty log is fine if everything was
/// checkpointed, but a partial log would overwrite new pages with old ones.
const fn lacks(index: Index, committed: u64) -> bool {
    committed < index.committed && (committed > 0 || index.checkpointed < index.committed)
}

/// Returns the warning for a log with an incomplete last write. A power cut causes that, but so
/// does corruption.
pub(super) fn unfinished(path: &Path) -> String {
    format!(
        "{} ends in an incomplete write; unless the host crashed or lost power, the log is \
         damaged and the last writes are missing",
        path.display()
    )
}

/// The fields of a valid log header.
struct Header {
    page_bytes: u32,
    is_big_endian: bool,
    salts: [u32; 2],
    /// The checksum with which the chain begins.
    sum: [u32; 2],
}

fn parse_header(bytes: &[u8; HEADER_BYTES]) -> Option<Header> {
    let magic = number(bytes, 0);
    let page_bytes = number(bytes, 2);
    let is_big_endian = magic & 1 == 1;
    let sum = checksum([0, 0], &bytes[..24], is_big_endian);

    let is_page_size = page_bytes.is_power_of_two() && (512..=65_536).contains(&page_bytes);
    if magic & !1 != MAGIC || !is_page_size || sum != pair(bytes, 6) {
        return None;
    }
    Some(Header { page_bytes, is_big_endian, salts: pair(bytes, 4), sum })
}

/// Follows the chain of checksums as SQLite does, and then searches the rest of the log for commits
/// that SQLite would drop.
fn scan_frames(log: &dyn DiskFile) -> io::Result<Frames> {
    let length = log.len()?;
    let Some(body_bytes) = length.checked_sub(HEADER_BYTES as u64) else {
        return Ok(Frames { has_rest: length > 0, ..Frames::default() });
    };

    let mut header = [0; HEADER_BYTES];
    log.read_at(&mut header, 0)?;
    let Some(Header { page_bytes, is_big_endian, salts, mut sum }) = parse_header(&header) else {
        return Ok(Frames { damaged: Some(0), ..Frames::default() });
    };

    let mut frames = Frames { salts: Some(salts), ..Frames::default() };
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes as usize];
    let frame_bytes = frame.len() as u64;
    let mut first_invalid = None;

    for position in 1..=body_bytes / frame_bytes {
        log.read_at(&mut frame, HEADER_BYTES as u64 + (position - 1) * frame_bytes)?;
        let is_commit = number(&frame, 1) != 0;
        let frame_salts = pair(&frame, 2);
        // One matching salt is enough, because the other may be the damaged part.
        let is_current = frame_salts[0] == salts[0] || frame_salts[1] == salts[1];

        if first_invalid.is_some() {
            if is_current && is_commit {
                frames.damaged = first_invalid;
            }
            continue;
        }

        sum = checksum(sum, &frame[..8], is_big_endian);
        sum = checksum(sum, &frame[FRAME_HEADER_BYTES..], is_big_endian);
        frames.has_rest |= is_current;
        if frame_salts != salts || sum != pair(&frame, 4) {
            first_invalid = Some(position);
        } else if is_commit {
            frames.committed = position;
            frames.has_rest = false;
        }
    }

    let ends_in_partial_frame = body_bytes % frame_bytes != 0;
    frames.has_rest |= first_invalid.is_none() && ends_in_partial_frame;
    Ok(frames)
}

/// Parses the index, whose numbers are in host byte order. Returns `None` if it is not trustworthy.
fn read_index(index: &dyn DiskFile) -> io::Result<Option<Index>> {
    let mut bytes = [0; 2 * INDEX_HEADER_BYTES + 4];
    if index.len()? < bytes.len() as u64 {
        return Ok(None);
    }
    index.read_at(&mut bytes, 0)?;
    let is_big_endian = cfg!(target_endian = "big");
    let native = |at| u32::from_ne_bytes(number(&bytes, at).to_be_bytes());
    let is_whole = bytes[..INDEX_HEADER_BYTES] == bytes[INDEX_HEADER_BYTES..2 * INDEX_HEADER_BYTES]
        && native(0) != 0
        && checksum([0, 0], &bytes[..40], is_big_endian) == [native(10), native(11)];
    if !is_whole {
        return Ok(None);
    }

    Ok(Some(Index {
        salts: pair(&bytes, 8),
        committed: native(4).into(),
        checkpointed: native(24).into(),
    }))
}

/// Reads the big-endian 32-bit word at index `at`.
fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes.as_chunks().0[at])
}

fn pair(bytes: &[u8], at: usize) -> [u32; 2] {
    [number(bytes, at), number(bytes, at + 1)]
}

fn checksum([mut first, mut second]: [u32; 2], bytes: &[u8], is_big_endian: bool) -> [u32; 2] {
    let read = if is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
    for [one, other] in bytes.as_chunks::<4>().0.as_chunks().0 {
        first = first.wrapping_add(read(*one)).wrapping_add(second);
        second = second.wrapping_add(read(*other)).wrapping_add(first);
    }
    [first, second]
}
