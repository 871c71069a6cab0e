//! Reads etcd's write-ahead log: what etcd has acknowledged and its database file does not have
//! yet.
//!
//! etcd answers a write when this log has it, and brings its database file up to date every tenth
//! of a second. After a kill the last writes are here only.
//!
//! A file is named `SEQUENCE-INDEX.wal` after its first entry, and filled with zeros beforehand. A
//! record is a length (56 bits, and in the highest byte how much padding follows), then a message
//! with its kind, a CRC-32C that goes on from record to record, and data. A file's first record
//! says where the sum stood at the end of the file before.
//!
//! # Invariants
//!
//! - Memory holds the places of the entries, not the entries.
//! - Damage is an error, and so is a log that ends before what the database file has applied or
//!   what it calls committed itself.
//! - A torn end is a record of the last file with a whole sector of zeros, and only zeros after it.
//!   It is left out, and leaves a doubt: damage can look the same.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::source::SourceReadError;
use super::sqlite_log::unfinished;
use crate::etcd_file::database;
use k3s_server_base::env::DiskFile;

/// A torn write leaves whole sectors of zeros.
const SECTOR: u64 = 512;

const KIND_ENTRY: i64 = 2;
const KIND_STATE: i64 = 3;
const KIND_CRC: i64 = 4;
const KIND_SNAPSHOT: i64 = 5;

/// etcd makes a file this long beforehand, and begins the next one when it is full.
const FILE_BYTES: u64 = 64_000_000;

/// Read at once where only zeros are expected.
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
pub(super) struct Entry {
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

impl LogFile {
    /// The index in a file's name.
    pub(super) fn first_index(name: &str) -> Option<u64> {
        let (_, index) = name.strip_suffix(".wal")?.split_once('-')?;
        u64::from_str_radix(index, 16).ok()
    }
}

/// Of files in their order, those that can hold entries after this one.
pub(super) fn needed(names: &[String], after: u64) -> &[String] {
    let holds = |name: &String| LogFile::first_index(name).is_some_and(|first| first <= after + 1);
    &names[names.iter().rposition(holds).unwrap_or(0)..]
}

#[derive(Clone, Copy, Debug)]
struct Place {
    file: usize,
    offset: u64,
}

/// The entries after one that the database file has.
#[derive(Debug)]
pub(super) struct Tail {
    files: Vec<LogFile>,
    places: Vec<Place>,
    next: usize,
    /// The last index that the log has.
    reached: u64,
    /// The last index that it calls committed.
    committed: u64,
    /// Whether its end is not that of a log which etcd has left in order.
    is_torn: bool,
}

impl Tail {
    /// Reads and checks the whole log from the first of these files on. There is at least one.
    pub(super) fn open(files: Vec<LogFile>, after: u64) -> Result<Self, SourceReadError> {
        let first = files[0].path.file_name().and_then(|name| LogFile::first_index(name.to_str()?));
        let reached = first.unwrap_or(0).saturating_sub(1);
        let mut tail =
            Self { files, places: Vec::new(), next: 0, reached, committed: 0, is_torn: false };
        let (mut sum, mut end) = (0, Place { file: 0, offset: 0 });
        for file in 0..tail.files.len() {
            end = Place { file, offset: 0 };
            while let Some(Found { record, next, torn }) = tail.record(end)? {
                let Record { kind, crc, data } = record.unwrap_or_default();
                let data = data.unwrap_or_default();
                let expected = match (kind, sum) {
                    (KIND_CRC, 0) => crc,
                    _ => crc32c::crc32c_append(sum, &data),
                };
                if crc != expected || !(1..=KIND_SNAPSHOT).contains(&kind) {
                    if !torn || !tail.is_empty_from(Place { file, offset: next })? {
                        return Err(tail.damaged(end, "a wrong checksum"));
                    }
                    (tail.is_torn, end.offset) = (true, next);
                    break;
                }
                sum = crc;
                tail.take(kind, data, after, end)?;
                end.offset = next;
            }
            if end.offset == 0 || !tail.is_empty_from(end)? {
                return Err(tail.damaged(end, "a gap where a record should begin"));
            }
        }
        tail.check_end(end, after)?;
        Ok(tail)
    }

    fn take(
        &mut self,
        kind: i64,
        data: Bytes,
        after: u64,
        place: Place,
    ) -> Result<(), SourceReadError> {
        let unreadable = |_| self.damaged(place, "a record that is none");
        match kind {
            KIND_ENTRY => self.note(&Entry::decode(data).map_err(unreadable)?, after, place)?,
            KIND_STATE => self.committed = HardState::decode(data).map_err(unreadable)?.commit,
            KIND_SNAPSHOT => {
                self.reached = self.reached.max(Snapshot::decode(data).map_err(unreadable)?.index);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_end(&mut self, end: Place, after: u64) -> Result<(), SourceReadError> {
        let (reached, known) = (self.reached, after.max(self.committed));
        if reached < known {
            return Err(self.damaged(
                end,
                &format!("entries missing from {} to {known} at least", reached + 1),
            ));
        }
        if self.length(end.file)? <= end.offset {
            if FILE_BYTES <= end.offset {
                return Err(self.damaged(end, "a full file, and the next one missing"));
            }
            // etcd's own repair of a torn end cuts the zeros off, too.
            self.is_torn = true;
        }
        Ok(())
    }

    /// Why the last writes may be missing.
    pub(super) fn doubt(&self) -> Option<String> {
        self.files.last().filter(|_| self.is_torn).map(|last| unfinished(&last.path))
    }

    /// A later entry under the same index takes the place of the earlier one and of what followed
    /// it.
    fn note(&mut self, entry: &Entry, after: u64, place: Place) -> Result<(), SourceReadError> {
        self.reached = entry.index;
        let Some(position) = entry.index.checked_sub(after + 1) else {
            self.places.clear();
            return Ok(());
        };
        let position = usize::try_from(position).unwrap_or(usize::MAX);
        if self.places.len() < position {
            let expected = after + 1 + self.places.len() as u64;
            let what = format!("entry {} where {expected} should follow", entry.index);
            return Err(self.damaged(place, &what));
        }
        self.places.truncate(position);
        self.places.push(place);
        Ok(())
    }

    /// The next entry; none at the end.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>, SourceReadError> {
        let Some(place) = self.places.get(self.next).copied() else { return Ok(None) };
        self.next += 1;
        let data = self.record(place)?.and_then(|found| found.record?.data).unwrap_or_default();
        let entry = Entry::decode(data);
        entry.map(Some).map_err(|_| self.damaged(place, "an entry that is none"))
    }

    /// Begins again.
    pub(super) const fn rewind(&mut self) {
        self.next = 0;
    }

    /// The record at a place; none where the file's used part ends.
    fn record(&self, place: Place) -> Result<Option<Found>, SourceReadError> {
        let (length, start) = (self.length(place.file)?, place.offset + 8);
        if length < start {
            return Ok(None);
        }
        let mut head = [0; 8];
        self.read(place, &mut head)?;
        let head = u64::from_le_bytes(head);
        if head == 0 {
            return Ok(None);
        }
        let bytes = head & ((1 << 56) - 1);
        let padding = if head >> 63 == 1 { (head >> 56) & 7 } else { 0 };
        if length - start < bytes + padding {
            return Err(self.damaged(place, "a record whose end is missing"));
        }
        let mut buffer = vec![0; usize::try_from(bytes + padding).unwrap_or(usize::MAX)];
        self.read(Place { offset: start, ..place }, &mut buffer)?;
        let torn = place.file + 1 == self.files.len() && has_empty_sector(&buffer, start);
        buffer.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        let record = Record::decode(Bytes::from(buffer)).ok();
        Ok(Some(Found { record, next: start + bytes + padding, torn }))
    }

    /// Whether a file has only zeros from a place on.
    fn is_empty_from(&self, mut place: Place) -> Result<bool, SourceReadError> {
        let length = self.length(place.file)?;
        let (mut chunk, zeros) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
        while place.offset < length {
            let count =
                usize::try_from(length - place.offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            self.read(place, &mut chunk[..count])?;
            if chunk[..count] != zeros[..count] {
                return Ok(false);
            }
            place.offset += count as u64;
        }
        Ok(true)
    }

    fn length(&self, file: usize) -> Result<u64, SourceReadError> {
        let LogFile { path, file } = &self.files[file];
        Ok(file.len().map_err(database::DatabaseReadError::io(path))?)
    }

    fn read(&self, place: Place, buffer: &mut [u8]) -> Result<(), SourceReadError> {
        let LogFile { path, file } = &self.files[place.file];
        Ok(file.read_at(buffer, place.offset).map_err(database::DatabaseReadError::io(path))?)
    }

    fn damaged(&self, place: Place, found: &str) -> SourceReadError {
        let found = format!("{found}, at byte {}", place.offset);
        SourceReadError::Log { path: self.files[place.file].path.clone(), found }
    }
}

struct Found {
    /// `None`: these bytes are no record.
    record: Option<Record>,
    /// Where the next one begins.
    next: u64,
    /// Whether it may never have been finished.
    torn: bool,
}

/// Whether all of the bytes that fell into some sector are zero.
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
