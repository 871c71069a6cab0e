//! Checks SQLite's write-ahead log, `state.db-wal`. SQLite itself reads it up to the first frame
//! that is wrong and drops the rest without a word.
//!
//! The log is a header and frames of one page each. A frame has the header's two salts and a
//! checksum that goes on from frame to frame; the last frame of a transaction is marked. When the
//! log starts over it gets other salts, and old frames stay behind the new ones. The index,
//! `state.db-shm`, says how many frames were committed, and how many of those the main file has.

use std::io;
use std::path::Path;

use super::source::SourceReadError;
use crate::etcd_file::database;
use k3s_server_base::env::DiskFile;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// The lowest bit says whether checksums are big-endian.
const MAGIC: u32 = 0x377f_0682;

/// The index begins with two copies of its header, then the number of checkpointed frames.
const INDEX_HEADER_BYTES: usize = 48;

/// What the index knows of the log.
#[derive(Clone, Copy, Debug)]
struct Index {
    salts: [u32; 2],
    committed: u64,
    checkpointed: u64,
}

/// What is in the log.
#[derive(Clone, Copy, Debug, Default)]
struct Frames {
    /// `None` without a valid header.
    salts: Option<[u32; 2]>,
    /// Up to the last commit that SQLite will read.
    committed: u64,
    /// Whether something follows that which is not left from before the log started over.
    has_rest: bool,
    /// The first wrong frame, or 0 for the header, if commits follow it.
    damaged: Option<u64>,
}

/// Fails if commits are lost. Returns a doubt if some may be. `path` is what errors call the log.
pub(super) fn check(
    path: &Path,
    log: Option<&dyn DiskFile>,
    index: Option<&dyn DiskFile>,
) -> Result<Option<String>, SourceReadError> {
    let io = database::DatabaseReadError::io(path);
    let frames = log.map(frames).transpose().map_err(&io)?.unwrap_or_default();
    let index = index.map(read_index).transpose().map_err(&io)?.flatten();
    // After a power cut the index may be that of an earlier log.
    let index = index.filter(|index| frames.salts.is_none_or(|salts| salts == index.salts));
    let lost = |found: String| Err(SourceReadError::Log { path: path.to_owned(), found });
    match (index, frames.damaged) {
        // K3s has gone on from this very frame: what follows is left from a crash before that.
        (Some(index), _) if frames.salts.is_some() && index.committed == frames.committed => {
            Ok(None)
        }
        (_, Some(0)) => lost("a damaged header".to_owned()),
        (_, Some(frame)) => lost(format!("damage in frame {frame}, and commits after it")),
        (Some(index), None) if lacks(index, frames.committed) => lost(format!(
            "{} of {} committed frames, the rest is missing",
            frames.committed, index.committed
        )),
        (_, None) => Ok(frames.has_rest.then(|| unfinished(path))),
    }
}

/// An empty log lacks nothing that the main file has. Half a log would put old pages over new ones.
const fn lacks(index: Index, committed: u64) -> bool {
    committed < index.committed && (0 < committed || index.checkpointed < index.committed)
}

/// A power cut leaves that behind, but so does damage to the last writes.
pub(super) fn unfinished(path: &Path) -> String {
    format!(
        "{} ends in an unfinished write; if no crash explains that, it is damaged and the last writes are missing",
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
        // One salt is enough: the damage may be in the other.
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

/// `None`: it says nothing that can be trusted. Its numbers are in the host's order.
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

/// The big-endian number with this index.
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
