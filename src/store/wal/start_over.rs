//! Replaces a log with a new one, which starts after an entry that is stored elsewhere.
//!
//! # Structure
//!
//! [`start_over`] builds the new log as one segment, in a file that recovery ignores. It makes the
//! file durable and renames it to a slot's name, which is the commit point. The new segment has a
//! higher number than all others and depends on none of them, so every later start treats the other
//! slots as free. The old slots are then removed.
//!
//! # Invariants
//!
//! - A crash at any point leaves either the complete old log or the complete new one.
//! - The segment and frame numbers exceed any that the old log can have used, readable or not. Its
//!   remains can therefore neither continue the new log nor look like its lost end.
//! - No block of the old log is written before the new log is durable.
//!
//! # Out of scope
//!
//! `salvage` and `data_dir::start_over` decide whether the old log may be discarded.

use std::io;
use std::path::{Path, PathBuf};

use super::format::{BLOCK, FrameFlags, FramePosition, SegmentHeader, SlotHeader};
use super::frame::{FrameBuffer, frame_raw_max};
use super::segment::{self, Slot};
use super::{HardState, LogEntry, LogIdentity, LogRecord, WalOpenError, WalOptions, prepare};
use k3s_server_base::env::{Disk, DiskFile, Env, Open};
use k3s_server_base::types::{LogId, SegmentNo, Vote};

/// The file name of the new log until it is renamed to a slot's name.
const INCOMING: &str = "incoming";

/// The number of zero bytes that are written at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// The initial contents of a new log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Beginning {
    /// The last entry that is stored elsewhere. The new log begins after it.
    pub after: Option<LogId>,
    /// Raft's last vote.
    pub vote: Option<Vote>,
    /// The entries that follow `after`, without a gap.
    pub entries: Vec<LogEntry>,
}

impl Beginning {
    /// Returns Raft's hard state before the entries.
    fn state(&self) -> HardState {
        let Self { after, vote, .. } = *self;
        HardState { vote, committed: after, purged: after, last: after }
    }

    fn last(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.id).or(self.after)
    }
}

/// The treatment of the old log's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Old<'a> {
    /// Delete the old slots.
    Remove,
    /// Create this directory and move the old slots into it.
    MoveTo(&'a Path),
}

/// Replaces the log in a directory, which must not be open. Repeating it after a crash finishes the
/// job.
pub async fn start_over(
    env: &Env,
    dir: &Path,
    identity: LogIdentity,
    options: &WalOptions,
    beginning: &Beginning,
    old: Old<'_>,
) -> Result<(), WalOpenError> {
    let disk = env.disk.as_ref();
    prepare_dirs(disk, dir, old)?;
    let numbers = segment::list(disk, dir).map_err(WalOpenError::io("list", dir))?;
    let used = Used::find(disk, dir, &numbers)?;
    let incoming = remove_incoming(disk, dir)?;
    let file = disk.open(&incoming, Open::Create).map_err(WalOpenError::io("create", &incoming))?;
    let image = Image::new(beginning, options.segment_bytes);
    let written = image.write(&*file, env, identity, &used, beginning.state());
    written.map_err(WalOpenError::io("write", &incoming))?;
    file.sync().await.map_err(WalOpenError::io("sync", &incoming))?;
    drop(file);

    let slot = prepare::free_number(|number| numbers.contains(&number));
    let path = segment::path_of(dir, slot);
    disk.rename(&incoming, &path).map_err(WalOpenError::io("rename", &incoming))?;
    disk.sync_dir(dir).map_err(WalOpenError::io("sync", dir))?;

    for number in numbers {
        let path = segment::path_of(dir, number);
        match (old, path.file_name()) {
            (Old::MoveTo(archive_dir), Some(name)) => disk.rename(&path, &archive_dir.join(name)),
            (Old::Remove | Old::MoveTo(_), _) => disk.remove(&path),
        }
        .map_err(WalOpenError::io("remove", &path))?;
    }
    if let Old::MoveTo(archive_dir) = old {
        disk.sync_dir(archive_dir).map_err(WalOpenError::io("sync", archive_dir))?;
    }
    disk.sync_dir(dir).map_err(WalOpenError::io("sync", dir))
}

fn prepare_dirs(disk: &dyn Disk, dir: &Path, old: Old<'_>) -> Result<(), WalOpenError> {
    let archive_dir = match old {
        Old::Remove => None,
        Old::MoveTo(archive_dir) => Some(archive_dir),
    };
    for dir in archive_dir.into_iter().chain([dir]) {
        disk.create_dir_all(dir).map_err(WalOpenError::io("create", dir))?;
        if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
            disk.sync_dir(parent).map_err(WalOpenError::io("sync", parent))?;
        }
    }
    Ok(())
}

/// Removes the file that an interrupted attempt has left, and returns its path.
pub(super) fn remove_incoming(disk: &dyn Disk, dir: &Path) -> Result<PathBuf, WalOpenError> {
    let path = dir.join(INCOMING);
    if disk.exists(&path).map_err(WalOpenError::io("look for", &path))? {
        disk.remove(&path).map_err(WalOpenError::io("remove", &path))?;
    }
    Ok(path)
}

/// Upper bounds for the segment and frame numbers that the old log can have used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Used {
    segment: u64,
    seq: u64,
}

impl Used {
    /// Finds the highest readable numbers, and adds as many as unreadable data could contain.
    fn find(disk: &dyn Disk, dir: &Path, numbers: &[usize]) -> Result<Self, WalOpenError> {
        let mut used = Self::default();
        let mut blocks = 0;
        for number in numbers {
            let path = segment::path_of(dir, *number);
            let slot = Slot::open(disk, dir, *number, Open::Read)
                .map_err(WalOpenError::io("open", &path))?;
            for block in [0, slot.copy_block()] {
                if let Ok(SlotHeader::Segment(header)) = slot.header(block) {
                    used.note(header.segment, header.first_seq);
                }
            }
            slot.each_frame_header(|frame| used.note(frame.segment, frame.seq));
            blocks += u64::from(slot.blocks);
        }
        used.segment += numbers.len() as u64;
        used.seq += blocks;
        Ok(used)
    }

    fn note(&mut self, segment: SegmentNo, seq: u64) {
        self.segment = self.segment.max(segment.get());
        self.seq = self.seq.max(seq);
    }
}

/// The frames of the new segment, and the size of its slot.
struct Image {
    frames: Vec<FrameBuffer>,
    slot_blocks: u32,
}

impl Image {
    fn new(beginning: &Beginning, segment_bytes: u64) -> Self {
        let raw_max = frame_raw_max(segment_bytes);
        let mut frames = vec![FrameBuffer::new()];
        // As after a clean shutdown, the last record changes nothing and shows where the log ends.
        let end = LogRecord::TruncateAfter(beginning.last());
        let entries = beginning.entries.iter();
        let entries =
            entries.map(|entry| LogRecord::Entry { id: entry.id, payload: entry.payload.clone() });
        for record in entries.chain([end]) {
            let size = super::format::record_bytes(&record);
            if frames.last().is_none_or(|frame| raw_max < frame.raw_bytes() + size) {
                frames.push(FrameBuffer::new());
            }
            if let Some(frame) = frames.last_mut() {
                frame.push(&record);
            }
        }
        let mut scratch = Vec::new();
        frames.iter_mut().for_each(|frame| frame.compress(&mut scratch));
        if let Some(last) = frames.last_mut() {
            last.set(FrameFlags::CLOSE);
        }
        let needed: u32 = frames.iter().map(FrameBuffer::blocks).sum();
        let usual = u32::try_from(segment_bytes / BLOCK as u64).unwrap_or(u32::MAX);
        // The header and its copy need two more blocks.
        Self { frames, slot_blocks: usual.max(needed.saturating_add(2)) }
    }

    fn write(
        mut self,
        file: &dyn DiskFile,
        env: &Env,
        identity: LogIdentity,
        used: &Used,
        state: HardState,
    ) -> io::Result<()> {
        let slot_bytes = segment::offset_of(self.slot_blocks);
        fill(file, slot_bytes)?;
        let segment = SegmentNo::new(used.segment + 1);
        let header = SegmentHeader {
            identity,
            segment,
            generation: env.entropy.next_u64(),
            slot_bytes,
            oldest_live: segment,
            first_seq: used.seq + 1,
            chain: 0,
            state,
        };
        let mut place = FramePosition {
            segment,
            generation: header.generation,
            block: 1,
            seq: header.first_seq,
            chain: header.chain,
            replaces: 0,
            replaced_chain: 0,
        };
        for frame in &mut self.frames {
            place.chain = frame.seal(&place);
            file.write_at(frame.frame(), segment::offset_of(place.block))?;
            place.block += frame.blocks();
            place.seq += 1;
        }
        let mut block = vec![0; BLOCK];
        SlotHeader::Segment(header).encode(&mut block);
        file.write_at(&block, 0)
    }
}

fn fill(file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let len = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(zeros.len());
        file.write_at(&zeros[..len], offset)?;
        offset += len as u64;
    }
    Ok(())
}
