//! Reads etcd's write-ahead log, for the acknowledged writes that its database file does not have
//! yet.
//!
//! etcd acknowledges a write once it is in this log, and updates its database file every 100 ms.
//! After a crash, the last writes exist only here.
//!
//! A file is named `SEQUENCE-INDEX.wal` after its first entry, and is preallocated with zeros. A
//! record is a length (56 bits, with the amount of padding in the highest byte), followed by a
//! message with the record's type, a CRC-32C chained from record to record, and the data. A file's
//! first record holds the CRC at the end of the previous file.
//!
//! # Invariants
//!
//! - Memory holds the positions of the entries, not the entries themselves.
//! - Corruption is an error. So is a log that ends before the database file's applied index or
//!   before its own commit index.
//! - A torn tail is a record in the last file that contains a whole sector of zeros and is followed
//!   only by zeros. It is skipped with a warning, because corruption can look the same.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::sqlite_log::unfinished;
use crate::conversion::description::first_log_index;
use crate::conversion::source::SourceReadError;
use crate::etcd_file::database;
use k3s_server_base::env::DiskFile;

/// The sector size. A torn write leaves whole sectors of zeros.
const SECTOR: u64 = 512;

const KIND_ENTRY: i64 = 2;
const KIND_STATE: i64 = 3;
const KIND_CRC: i64 = 4;
const KIND_SNAPSHOT: i64 = 5;

/// The size to which etcd preallocates a log file. It starts the next file when this one is full.
const FILE_BYTES: u64 = 64_000_000;

/// The number of bytes read at a time when checking for zeros.
const CHUNK_BYTES: usize = 64 << 10;

/// `raftpb.HardState`.
#[derive(Clone, PartialEq, Eq, Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// `walpb.Snapshot`: entries up to this one need not be in the log.
#[derive(Clone, PartialEq, Eq, Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// `walpb.Record`.
#[derive(Clone, PartialEq, Eq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", optional, tag = "3")]
    data: Option<Bytes>,
}

/// `raftpb.Entry`. Kind 0 holds a request, the others change the membership.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct EtcdLogEntry {
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) data: Option<Bytes>,
}

/// One file of the log.
#[derive(Clone, Debug)]
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
}

/// Returns those of the sorted log files that can contain entries later than `after`.
pub(super) fn needed(names: &[String], after: u64) -> &[String] {
    let holds = |name: &String| first_log_index(name).is_some_and(|first| first <= after + 1);
    &names[names.iter().rposition(holds).unwrap_or(0)..]
}

#[derive(Clone, Copy, Debug)]
struct FilePosition {
    file: usize,
    offset: u64,
}

/// The log entries that follow the database file's applied index.
#[derive(Debug)]
pub(super) struct EtcdLogTail {
    files: Vec<LogFile>,
    positions: Vec<FilePosition>,
    next: usize,
    /// The last index in the log.
    reached: u64,
    /// The last index that the log records as committed.
    committed: u64,
    /// Whether the log ends in a torn write.
    is_torn: bool,
}

impl EtcdLogTail {
    /// Reads and validates the whole log. `files` must not be empty.
    pub(super) fn open(files: Vec<LogFile>, after: u64) -> Result<Self, SourceReadError> {
        let first = files[0].path.file_name().and_then(|name| first_log_index(name.to_str()?));
        let reached = first.unwrap_or(0).saturating_sub(1);
        let mut tail =
            Self { files, positions: Vec::new(), next: 0, reached, committed: 0, is_torn: false };

        let mut chained_crc = 0;
        let mut end = FilePosition { file: 0, offset: 0 };
        for file in 0..tail.files.len() {
            end = tail.scan_file(file, &mut chained_crc, after)?;
            if end.offset == 0 || !tail.is_empty_from(end)? {
                return Err(tail.damaged(end, "a gap where a record should begin"));
            }
        }

        tail.check_end(end, after)?;
        Ok(tail)
    }

    /// Verifies and applies the records of one file, and returns the position after the last one.
    fn scan_file(
        &mut self,
        file: usize,
        chained_crc: &mut u32,
        after: u64,
    ) -> Result<FilePosition, SourceReadError> {
        let mut position = FilePosition { file, offset: 0 };
        while let Some(RawRecord { record, next, torn }) = self.record(position)? {
            let Record { kind, crc, data } = record.unwrap_or_default();
            let data = data.unwrap_or_default();
            let next = FilePosition { file, offset: next };

            let starts_chain = kind == KIND_CRC && *chained_crc == 0;
            let is_crc_valid = starts_chain || crc == crc32c::crc32c_append(*chained_crc, &data);
            if !is_crc_valid || !(1..=KIND_SNAPSHOT).contains(&kind) {
                if torn && self.is_empty_from(next)? {
                    self.is_torn = true;
                    return Ok(next);
                }
                return Err(self.damaged(position, "a wrong checksum"));
            }

            *chained_crc = crc;
            self.apply_record(kind, data, after, position)?;
            position = next;
        }
        Ok(position)
    }

    fn apply_record(
        &mut self,
        kind: i64,
        data: Bytes,
        after: u64,
        at: FilePosition,
    ) -> Result<(), SourceReadError> {
        let unreadable = |_| self.damaged(at, "an undecodable record");
        match kind {
            KIND_ENTRY => self.note(&EtcdLogEntry::decode(data).map_err(unreadable)?, after, at)?,
            KIND_STATE => self.committed = HardState::decode(data).map_err(unreadable)?.commit,
            KIND_SNAPSHOT => {
                self.reached = self.reached.max(Snapshot::decode(data).map_err(unreadable)?.index);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_end(&mut self, end: FilePosition, after: u64) -> Result<(), SourceReadError> {
        let reached = self.reached;
        let known = after.max(self.committed);
        if reached < known {
            return Err(self.damaged(
                end,
                &format!("the entries from {} to at least {known} missing", reached + 1),
            ));
        }
        if self.length(end.file)? <= end.offset {
            if end.offset >= FILE_BYTES {
                return Err(self.damaged(end, "a full log file without a successor"));
            }
            // etcd's own repair of a torn tail also truncates the preallocated zeros.
            self.is_torn = true;
        }
        Ok(())
    }

    /// Returns a warning if the last writes may be missing.
    pub(super) fn loss_warning(&self) -> Option<String> {
        if self.is_torn { Some(unfinished(&self.files.last()?.path)) } else { None }
    }

    /// Records an entry's position. A later entry with the same index replaces the earlier one and
    /// everything after it.
    fn note(
        &mut self,
        entry: &EtcdLogEntry,
        after: u64,
        at: FilePosition,
    ) -> Result<(), SourceReadError> {
        self.reached = entry.index;
        let Some(position) = entry.index.checked_sub(after + 1) else {
            self.positions.clear();
            return Ok(());
        };
        let position = usize::try_from(position).unwrap_or(usize::MAX);
        if self.positions.len() < position {
            let expected = after + 1 + self.positions.len() as u64;
            let what = format!("entry {} where {expected} should follow", entry.index);
            return Err(self.damaged(at, &what));
        }
        self.positions.truncate(position);
        self.positions.push(at);
        Ok(())
    }

    /// Returns the next entry, or `None` at the end.
    pub(super) fn next_entry(&mut self) -> Result<Option<EtcdLogEntry>, SourceReadError> {
        let Some(at) = self.positions.get(self.next).copied() else { return Ok(None) };
        self.next += 1;
        let data = self.record(at)?.and_then(|found| found.record?.data).unwrap_or_default();
        let entry = EtcdLogEntry::decode(data);
        entry.map(Some).map_err(|_| self.damaged(at, "an undecodable entry"))
    }

    /// Restarts reading at the first entry.
    pub(super) const fn rewind(&mut self) {
        self.next = 0;
    }

    /// Reads the record at `at`, or returns `None` at the end of the file's used part.
    fn record(&self, at: FilePosition) -> Result<Option<RawRecord>, SourceReadError> {
        let length = self.length(at.file)?;
        let start = at.offset + 8;
        if length < start {
            return Ok(None);
        }
        let mut head = [0; 8];
        self.read(at, &mut head)?;
        let head = u64::from_le_bytes(head);
        if head == 0 {
            return Ok(None);
        }
        let bytes = head & ((1 << 56) - 1);
        let padding = if head >> 63 == 1 { (head >> 56) & 7 } else { 0 };
        if length - start < bytes + padding {
            return Err(self.damaged(at, "a truncated record"));
        }
        let mut buffer = vec![0; usize::try_from(bytes + padding).unwrap_or(usize::MAX)];
        self.read(FilePosition { offset: start, ..at }, &mut buffer)?;
        let torn = at.file + 1 == self.files.len() && has_empty_sector(&buffer, start);
        buffer.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        let record = Record::decode(Bytes::from(buffer)).ok();
        Ok(Some(RawRecord { record, next: start + bytes + padding, torn }))
    }

    /// Returns whether the file contains only zeros from `at` on.
    fn is_empty_from(&self, mut at: FilePosition) -> Result<bool, SourceReadError> {
        let length = self.length(at.file)?;
        let mut chunk = vec![0; CHUNK_BYTES];
        let zeros = vec![0; CHUNK_BYTES];
        while at.offset < length {
            let count = usize::try_from(length - at.offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            self.read(at, &mut chunk[..count])?;
            if chunk[..count] != zeros[..count] {
                return Ok(false);
            }
            at.offset += count as u64;
        }
        Ok(true)
    }

    fn length(&self, file: usize) -> Result<u64, SourceReadError> {
        let LogFile { path, file } = &self.files[file];
        Ok(file.len().map_err(database::DatabaseReadError::io(path))?)
    }

    fn read(&self, at: FilePosition, buffer: &mut [u8]) -> Result<(), SourceReadError> {
        let LogFile { path, file } = &self.files[at.file];
        Ok(file.read_at(buffer, at.offset).map_err(database::DatabaseReadError::io(path))?)
    }

    fn damaged(&self, at: FilePosition, found: &str) -> SourceReadError {
        let found = format!("{found}, at byte {}", at.offset);
        SourceReadError::Log { path: self.files[at.file].path.clone(), found }
    }
}

struct RawRecord {
    /// The decoded record, or `None` if the bytes are not a valid record.
    record: Option<Record>,
    /// The offset of the next record.
    next: u64,
    /// Whether the record looks like a torn write.
    torn: bool,
}

/// Returns whether all of the bytes that lie within some sector are zero.
fn has_empty_sector(mut bytes: &[u8], mut offset: u64) -> bool {
    while !bytes.is_empty() {
        let rest = usize::try_from(SECTOR - offset % SECTOR).unwrap_or(usize::MAX);
        let (sector, others) = bytes.split_at(rest.min(bytes.len()));
        if sector.iter().all(|byte| *byte == 0) {
            return true;
        }
        offset += sector.len() as u64;
        bytes = others;
    }
    false
}
