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
    let frames = log.map(frames).transpose().map_err(&io)?.unwrap_or_default();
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
        (_, None) => Ok(frames.has_rest.then(|| unfinished(path))),
    }
}

/// Returns whether the log lacks committed frames. An empty log is fine if everything was
/// checkpointed, but a partial log would overwrite new pages with old ones.
const fn lacks(index: Index, committed: u64) -> bool {
    committed < index.committed && (0 < committed || index.checkpointed < index.committed)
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

fn frames(log: &dyn DiskFile) -> io::Result<Frames> {
    let length = log.len()?;
    let mut header = [0; HEADER_BYTES];
    if length < HEADER_BYTES as u64 {
        return Ok(Frames { has_rest: 0 < length, ..Frames::default() });
    }
    log.read_at(&mut header, 0)?;
    let (magic, page_bytes) = (number(&header, 0), number(&header, 2));
    let is_big = magic & 1 == 1;
    let mut sum = checksum([0, 0], &header[..24], is_big);
    let is_page = page_bytes.is_power_of_two() && (512..=65_536).contains(&page_bytes);
    if magic & !1 != MAGIC || !is_page || sum != pair(&header, 6) {
        return Ok(Frames { damaged: Some(0), ..Frames::default() });
    }
    let salts = pair(&header, 4);
    let mut found = Frames { salts: Some(salts), ..Frames::default() };
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes as usize];
    let (size, body) = (frame.len() as u64, length - HEADER_BYTES as u64);
    let mut wrong = None;
    for at in 1..=body / size {
        log.read_at(&mut frame, HEADER_BYTES as u64 + (at - 1) * size)?;
        let (is_commit, own) = (number(&frame, 1) != 0, pair(&frame, 2));
        // One matching salt is enough, because the other may be the damaged part.
        let is_current = own[0] == salts[0] || own[1] == salts[1];
        if wrong.is_some() {
            found.damaged = found.damaged.or(wrong.filter(|_| is_current && is_commit));
            continue;
        }
        sum = checksum(checksum(sum, &frame[..8], is_big), &frame[FRAME_HEADER_BYTES..], is_big);
        found.has_rest |= is_current;
        if own != salts || sum != pair(&frame, 4) {
            wrong = Some(at);
        } else if is_commit {
            (found.committed, found.has_rest) = (at, false);
        }
    }
    found.has_rest |= wrong.is_none() && body % size != 0;
    Ok(found)
}

/// Parses the index, whose numbers are in host byte order. Returns `None` if it is not trustworthy.
fn read_index(index: &dyn DiskFile) -> io::Result<Option<Index>> {
    let mut bytes = [0; 2 * INDEX_HEADER_BYTES + 4];
    if index.len()? < bytes.len() as u64 {
        return Ok(None);
    }
    index.read_at(&mut bytes, 0)?;
    let is_big = cfg!(target_endian = "big");
    let native = |at| u32::from_ne_bytes(number(&bytes, at).to_be_bytes());
    let is_whole = bytes[..INDEX_HEADER_BYTES] == bytes[INDEX_HEADER_BYTES..2 * INDEX_HEADER_BYTES]
        && native(0) != 0
        && checksum([0, 0], &bytes[..40], is_big) == [native(10), native(11)];
    let (committed, checkpointed) = (native(4).into(), native(24).into());
    Ok(is_whole.then(|| Index { salts: pair(&bytes, 8), committed, checkpointed }))
}

/// Reads the big-endian 32-bit word at index `at`.
fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes.as_chunks().0[at])
}

fn pair(bytes: &[u8], at: usize) -> [u32; 2] {
    [number(bytes, at), number(bytes, at + 1)]
}

fn checksum([mut first, mut second]: [u32; 2], bytes: &[u8], is_big: bool) -> [u32; 2] {
    let read = if is_big { u32::from_be_bytes } else { u32::from_le_bytes };
    for [one, other] in bytes.as_chunks::<4>().0.as_chunks().0 {
        first = first.wrapping_add(read(*one)).wrapping_add(second);
        second = second.wrapping_add(read(*other)).wrapping_add(first);
    }
    [first, second]
}
