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
//! - Damage is told, except a torn end: a record of the last file in which a whole sector is zero
//!   was never finished, and never acknowledged.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::etcd_file::database::ReadError;
use k3s_server_base::env::DiskFile;

/// A torn write leaves whole sectors of zeros.
const SECTOR: u64 = 512;

const KIND_ENTRY: i64 = 2;
const KIND_CRC: i64 = 4;

const EXPECTED: &str = "etcd's write-ahead log without damage";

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
}

impl Tail {
    /// Reads and checks the whole log from the first of these files on.
    pub(super) fn open(files: Vec<LogFile>, after: u64) -> Result<Self, ReadError> {
        let mut tail = Self { files, places: Vec::new(), next: 0 };
        let mut sum = 0;
        for number in 0..tail.files.len() {
            let mut offset = 0;
            while let Some(found) = tail.record(Place { file: number, offset })? {
                let Found { record, next, torn } = found;
                let data = record.data.unwrap_or_default();
                if record.kind == KIND_CRC {
                    if sum != 0 && sum != record.crc {
                        return Err(tail.damaged(
                            number,
                            offset,
                            "another sum than the file before",
                        ));
                    }
                    sum = record.crc;
                } else {
                    sum = crc32c::crc32c_append(sum, &data);
                    if sum != record.crc {
                        if torn {
                            break;
                        }
                        return Err(tail.damaged(number, offset, "a wrong checksum"));
                    }
                }
                if record.kind == KIND_ENTRY {
                    let entry = Entry::decode(data)
                        .map_err(|_| tail.damaged(number, offset, "an entry that is none"))?;
                    tail.note(&entry, after, Place { file: number, offset })?;
                }
                offset = next;
            }
        }
        Ok(tail)
    }

    /// A later entry under the same index takes the place of the earlier one and of what followed
    /// it.
    fn note(&mut self, entry: &Entry, after: u64, place: Place) -> Result<(), ReadError> {
        let Some(position) = entry.index.checked_sub(after + 1) else { return Ok(()) };
        let position = usize::try_from(position).unwrap_or(usize::MAX);
        if self.places.len() < position {
            let expected = after + 1 + self.places.len() as u64;
            let what = format!("entry {} where {expected} should follow", entry.index);
            return Err(self.damaged(place.file, place.offset, &what));
        }
        self.places.truncate(position);
        self.places.push(place);
        Ok(())
    }

    /// The next entry; none at the end.
    pub(super) fn next_entry(&mut self) -> Result<Option<Entry>, ReadError> {
        let Some(place) = self.places.get(self.next).copied() else { return Ok(None) };
        self.next += 1;
        let data = self.record(place)?.and_then(|found| found.record.data).unwrap_or_default();
        let entry = Entry::decode(data);
        entry.map(Some).map_err(|_| self.damaged(place.file, place.offset, "an entry that is none"))
    }

    /// Begins again.
    pub(super) const fn rewind(&mut self) {
        self.next = 0;
    }

    /// The record at a place; none where the file's used part ends.
    fn record(&self, place: Place) -> Result<Option<Found>, ReadError> {
        let LogFile { path, file } = &self.files[place.file];
        let io = |source| ReadError::Io { path: path.clone(), source };
        let length = file.len().map_err(io)?;
        let start = place.offset + 8;
        if length < start {
            return Ok(None);
        }
        let mut head = [0; 8];
        file.read_at(&mut head, place.offset).map_err(io)?;
        let head = u64::from_le_bytes(head);
        if head == 0 {
            return Ok(None);
        }
        let bytes = head & ((1 << 56) - 1);
        let padding = if head >> 63 == 1 { (head >> 56) & 7 } else { 0 };
        let is_last = place.file + 1 == self.files.len();
        if length - start < bytes.saturating_add(padding) {
            let what = "a record that runs past the file's end";
            return if is_last {
                Ok(None)
            } else {
                Err(self.damaged(place.file, place.offset, what))
            };
        }
        let mut buffer = vec![0; usize::try_from(bytes + padding).unwrap_or(usize::MAX)];
        file.read_at(&mut buffer, start).map_err(io)?;
        let torn = is_last && has_empty_sector(&buffer, start);
        buffer.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        match Record::decode(Bytes::from(buffer)) {
            Ok(record) => Ok(Some(Found { record, next: start + bytes + padding, torn })),
            Err(_) if torn => Ok(None),
            Err(_) => Err(self.damaged(place.file, place.offset, "a record that is none")),
        }
    }

    fn damaged(&self, file: usize, offset: u64, found: &str) -> ReadError {
        ReadError::Foreign {
            path: self.files[file].path.clone(),
            found: format!("{found}, at byte {offset}"),
            expected: EXPECTED,
        }
    }
}

struct Found {
    record: Record,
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
