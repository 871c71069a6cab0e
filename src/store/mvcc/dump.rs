//! Serialises the whole state as a stream, which is the content of a Raft snapshot.
//!
//! The stream contains records rather than pages. The receiver therefore builds its own compact
//! file, and a release with another page layout can still read the stream.
//!
//! The stream starts with `magic, version u32`, followed by chunks of `kind u8, raw u32, packed
//! u32, crc u32, bytes`. A chunk of kind 1 is an LZ4 block of records, each `table u8, key length
//! u32, value length u32, key, value`. A chunk of kind 2 ends the stream, and holds the number of
//! records and their [`StateHash`]. The CRC32C covers the chunk's header and bytes.
//!
//! # Structure
//!
//! [`DumpStream`] yields one *unit* at a time, which is the stream header or a chunk, and keeps
//! only its position in between. The sender thus controls the pace, and no thread waits for a slow
//! receiver. [`StreamReader`] consumes the units in the same way.
//!
//! # Invariants
//!
//! - Neither side keeps more than one chunk, or the records of one commit, in memory.
//! - A truncated, altered or overlong stream is rejected, and every record is verified before it is
//!   stored.

use std::io::{self, Read, Write};
use std::mem;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use redb::{
    CursorError, Database, Durability, Key, ReadableTable, Table as RedbTable, WriteTransaction,
};

use super::format::{self, POSITION_BYTES, Table};
use super::hash::{StateHash, StateHasher};
use super::tables::{CUR, LEASE, LEASE_KEY, META, REV};
use super::view::{RevKey, Slice};
use super::{ReadTxn, StoreError};
use k3s_server_base::env::threads::blocking;

const MAGIC: &[u8; 8] = b"k3sstate";
const STREAM_VERSION: u32 = 1;

/// The bytes of records that are collected into one chunk; a larger record makes a larger chunk.
/// Each chunk costs both sides a wakeup and two changes of thread, however small it is. But writes
/// wait while the runtime's only thread encrypts it, and the allocator maps every buffer of 128 KiB
/// anew.
const CHUNK_BYTES: usize = 96 << 10;
/// The largest accepted chunk: a full chunk plus the largest possible record, with a margin.
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// The bytes that a receiver collects between commits. It is small, so that no commit occupies a
/// core for long.
const COMMIT_BYTES: usize = 512 << 10;

const KIND_RECORDS: u8 = 1;
const KIND_END: u8 = 2;
const CHUNK_HEADER: usize = 13;
const RECORD_HEADER: usize = 9;
const END_BYTES: usize = 8 + 32;

/// A visitor that receives the table, key and stored bytes of each record.
type VisitRecord<'a> = dyn FnMut(Table, &[u8], &[u8]) -> Result<(), StoreError> + 'a;
/// A record visitor that can stop the walk.
type VisitSome<'a> = dyn FnMut(Table, &[u8], &[u8]) -> Result<ControlFlow<()>, StoreError> + 'a;

/// The summary of a dump stream's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DumpSummary {
    /// The number of records in all tables.
    pub records: u64,
    /// The hash of all records.
    pub hash: StateHash,
}

/// The order in which a stream carries the tables.
const TABLES: [Table; 5] = [Table::Rev, Table::Cur, Table::Lease, Table::LeaseKey, Table::Meta];

/// The position of a walk over all records: a table and the last key visited.
#[derive(Debug, Default)]
struct WalkPosition {
    table: usize,
    after: Option<Vec<u8>>,
}

impl ReadTxn {
    /// Calls `visit` with every record of every table, in order, after verifying it.
    pub(super) fn each_record(&self, visit: &mut VisitRecord<'_>) -> Result<(), StoreError> {
        self.walk(&mut WalkPosition::default(), &mut |table, key, value| {
            visit(table, key, value)?;
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Continues a walk from `position` until the records end or `visit` stops it.
    fn walk(
        &self,
        position: &mut WalkPosition,
        visit: &mut VisitSome<'_>,
    ) -> Result<(), StoreError> {
        self.checked(|| {
            while let Some(&table) = TABLES.get(position.table) {
                let after = position.after.as_deref();
                let stopped_after = match table {
                    Table::Rev => self.walk_rev(after, visit)?,
                    Table::Cur => walk_table(table, &self.cur, after, visit)?,
                    Table::Lease => walk_table(table, &self.txn.open_table(LEASE)?, after, visit)?,
                    Table::LeaseKey => {
                        walk_table(table, &self.txn.open_table(LEASE_KEY)?, after, visit)?
                    }
                    Table::Meta => walk_table(table, &self.meta, after, visit)?,
                };
                position.after = stopped_after;
                if position.after.is_some() {
                    return Ok(());
                }
                position.table += 1;
            }
            Ok(())
        })
    }

    /// Walks the `rev` table, which needs its own function because only its keys have a fixed size.
    fn walk_rev(
        &self,
        after: Option<&[u8]>,
        visit: &mut VisitSome<'_>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let after: Option<&[u8; POSITION_BYTES]> = match after {
            None => None,
            Some(key) => Some(key.try_into().map_err(|_| wrong_position())?),
        };
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        for item in self.rev.range((from, Bound::Unbounded))? {
            let (key, value) = item?;
            format::check(Table::Rev, key.value(), value.value())?;
            if visit(Table::Rev, key.value(), value.value())?.is_break() {
                return Ok(Some(key.value().to_vec()));
            }
        }
        Ok(None)
    }

    /// Writes the whole state of this view as a stream for [`super::Store::restore`].
    pub fn dump(&self, out: &mut dyn Write) -> Result<DumpSummary, StoreError> {
        let mut packer = Packer::default();
        loop {
            match packer.next(self)? {
                Unit::More(bytes) => send(out, &bytes)?,
                Unit::End(bytes, summary) => {
                    send(out, &bytes)?;
                    out.flush().map_err(transport_error)?;
                    return Ok(summary);
                }
            }
        }
    }

    /// Returns the dump as a stream of units, for a caller that cannot block in the middle of it.
    pub fn into_stream(self) -> DumpStream {
        DumpStream { view: self, packer: Packer::default(), ended: false }
    }
}

/// Visits the records of one table that follow the key `after`. Returns the last visited key if
/// `visit` stopped the walk.
fn walk_table(
    table: Table,
    source: &impl ReadableTable<Slice, Slice>,
    after: Option<&[u8]>,
    visit: &mut VisitSome<'_>,
) -> Result<Option<Vec<u8>>, StoreError> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    for item in source.range((from, Bound::Unbounded))? {
        let (key, value) = item?;
        format::check(table, key.value(), value.value())?;
        if visit(table, key.value(), value.value())?.is_break() {
            return Ok(Some(key.value().to_vec()));
        }
    }
    Ok(None)
}

/// A snapshot of the state that is read unit by unit, for sending to a peer.
#[derive(Debug)]
pub struct DumpStream {
    view: ReadTxn,
    packer: Packer,
    ended: bool,
}

impl DumpStream {
    /// Returns the number of records that have been read.
    pub const fn records(&self) -> u64 {
        self.packer.records
    }

    /// Reads the next unit from the state file. Returns `None` after the last one.
    pub fn next_unit(&mut self) -> Result<Option<Bytes>, StoreError> {
        if self.ended {
            return Ok(None);
        }
        match blocking(|| self.packer.next(&self.view))? {
            Unit::More(bytes) => Ok(Some(bytes)),
            Unit::End(bytes, _) => {
                self.ended = true;
                Ok(Some(bytes))
            }
        }
    }
}

enum Unit {
    More(Bytes),
    End(Bytes, DumpSummary),
}

/// The encoder that turns records into the units of a stream.
#[derive(Debug, Default)]
struct Packer {
    started: bool,
    position: WalkPosition,
    raw: Vec<u8>,
    records: u64,
    hasher: StateHasher,
}

impl Packer {
    fn next(&mut self, view: &ReadTxn) -> Result<Unit, StoreError> {
        if !self.started {
            self.started = true;
            return Ok(Unit::More(
                [MAGIC.as_slice(), &STREAM_VERSION.to_le_bytes()].concat().into(),
            ));
        }
        let Self { position, raw, records, hasher, .. } = self;
        raw.clear();
        view.walk(position, &mut |table, key, value| {
            hasher.record(table, key, value);
            *records += 1;
            raw.push(table.tag());
            raw.extend_from_slice(&length(key)?.to_le_bytes());
            raw.extend_from_slice(&length(value)?.to_le_bytes());
            raw.extend_from_slice(key);
            raw.extend_from_slice(value);
            let full = CHUNK_BYTES <= raw.len();
            Ok(if full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if !raw.is_empty() {
            let packed = lz4_flex::block::compress(raw);
            return Ok(Unit::More(chunk(KIND_RECORDS, raw.len(), &packed)?));
        }
        let summary = DumpSummary { records: *records, hash: mem::take(hasher).finish() };
        let mut end = Vec::with_capacity(END_BYTES);
        end.extend_from_slice(&summary.records.to_le_bytes());
        end.extend_from_slice(&summary.hash.0);
        Ok(Unit::End(chunk(KIND_END, END_BYTES, &end)?, summary))
    }
}

/// The decoder that verifies a snapshot stream unit by unit.
#[derive(Debug, Default)]
pub(super) struct StreamReader {
    started: bool,
    records: u64,
    hasher: StateHasher,
    ended: Option<DumpSummary>,
}

impl StreamReader {
    /// Returns the stream's summary once it has ended.
    pub(super) const fn ended(&self) -> Option<DumpSummary> {
        self.ended
    }

    pub(super) const fn records(&self) -> u64 {
        self.records
    }

    /// Reads one unit and stores its records.
    pub(super) fn take_unit(
        &mut self,
        input: &mut dyn Read,
        loader: &mut Loader<'_>,
    ) -> Result<(), StoreError> {
        if self.ended.is_some() {
            return Err(stream("unexpected data after the end of the stream"));
        }
        if !self.started {
            self.started = true;
            return read_start(input);
        }
        match read_chunk(input)? {
            Chunk::Records(raw) => {
                let mut rest = raw.as_slice();
                while !rest.is_empty() {
                    let (table, key, value) = take_record(&mut rest)?;
                    // This is damage in the stream, which must not be reported as damage to the
                    // local store.
                    format::check(table, key, value).map_err(|error| stream(error.to_string()))?;
                    self.hasher.record(table, key, value);
                    loader.insert(table, key, value)?;
                    self.records += 1;
                }
                Ok(())
            }
            Chunk::End(declared) => {
                let hash = mem::take(&mut self.hasher).finish();
                let found = DumpSummary { records: self.records, hash };
                if declared != found {
                    return Err(stream(format!(
                        "received {} records with hash {}, expected {} with hash {}",
                        found.records, found.hash, declared.records, declared.hash
                    )));
                }
                self.ended = Some(found);
                Ok(())
            }
        }
    }
}

fn read_start(input: &mut dyn Read) -> Result<(), StoreError> {
    let mut start = [0; 12];
    fill(input, &mut start, "the stream header")?;
    let (magic, version) = start.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(stream("the stream header has a wrong magic number"));
    }
    if version != STREAM_VERSION.to_le_bytes() {
        return Err(stream(format!("unsupported version {version:?}, expected {STREAM_VERSION}")));
    }
    Ok(())
}

/// Reads a whole stream and stores its records.
pub(super) fn read_stream(
    input: &mut dyn Read,
    loader: &mut Loader<'_>,
) -> Result<DumpSummary, StoreError> {
    let mut reader = StreamReader::default();
    loop {
        reader.take_unit(input, loader)?;
        if let Some(summary) = reader.ended() {
            return Ok(summary);
        }
    }
}

enum Chunk {
    Records(Vec<u8>),
    End(DumpSummary),
}

fn chunk(kind: u8, raw: usize, packed: &[u8]) -> Result<Bytes, StoreError> {
    let mut bytes = Vec::with_capacity(CHUNK_HEADER + packed.len());
    bytes.push(kind);
    bytes.extend_from_slice(&bounded(raw)?.to_le_bytes());
    bytes.extend_from_slice(&length(packed)?.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), packed);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(packed);
    Ok(bytes.into())
}

fn read_chunk(input: &mut dyn Read) -> Result<Chunk, StoreError> {
    let mut header = [0; CHUNK_HEADER];
    fill(input, &mut header, "a chunk's header")?;
    let [kind, a, b, c, d, e, f, g, h, crc @ ..] = header;
    let raw_len = u32::from_le_bytes([a, b, c, d]) as usize;
    let packed_len = u32::from_le_bytes([e, f, g, h]) as usize;
    let packed_max = lz4_flex::block::get_maximum_output_size(CHUNK_BYTES_MAX);
    if CHUNK_BYTES_MAX < raw_len || packed_max < packed_len {
        return Err(stream(format!(
            "a chunk has {raw_len} bytes, expected at most {CHUNK_BYTES_MAX}"
        )));
    }
    let mut packed = vec![0; packed_len];
    fill(input, &mut packed, "a chunk")?;
    let found = crc32c::crc32c_append(crc32c::crc32c(&header[..9]), &packed);
    if found != u32::from_le_bytes(crc) {
        return Err(stream("a chunk's checksum is wrong"));
    }
    match kind {
        KIND_RECORDS => lz4_flex::block::decompress(&packed, raw_len)
            .map(Chunk::Records)
            .map_err(|error| stream(error.to_string())),
        KIND_END => end(&packed).map(Chunk::End),
        other => Err(stream(format!("a chunk has the unknown kind {other}"))),
    }
}

fn end(bytes: &[u8]) -> Result<DumpSummary, StoreError> {
    let Some((count, hash)) = bytes.split_first_chunk::<8>() else {
        return Err(stream("the final chunk is truncated"));
    };
    let hash = hash.try_into().map_err(|_| stream("the final chunk has a wrong length"))?;
    Ok(DumpSummary { records: u64::from_le_bytes(*count), hash: StateHash(hash) })
}

fn take_record<'a>(rest: &mut &'a [u8]) -> Result<(Table, &'a [u8], &'a [u8]), StoreError> {
    let cut = || stream("a record is truncated");
    let (&[tag, a, b, c, d, e, f, g, h], tail) =
        rest.split_first_chunk::<RECORD_HEADER>().ok_or_else(cut)?;
    let table = Table::from_tag(tag)
        .ok_or_else(|| stream(format!("a record belongs to the unknown table {tag}")))?;
    let key_len = u32::from_le_bytes([a, b, c, d]) as usize;
    let value_len = u32::from_le_bytes([e, f, g, h]) as usize;
    let (key, tail) = tail.split_at_checked(key_len).ok_or_else(cut)?;
    let (value, tail) = tail.split_at_checked(value_len).ok_or_else(cut)?;
    *rest = tail;
    Ok((table, key, value))
}

/// A writer that fills an empty state file with records, and commits them in batches.
pub(super) struct Loader<'a> {
    database: &'a Database,
    pending: Pending,
}

/// The records that have been collected for the next commit.
#[derive(Debug, Default)]
pub(super) struct Pending {
    records: Vec<Record>,
    bytes: usize,
}

#[derive(Debug)]
struct Record {
    table: Table,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl<'a> Loader<'a> {
    pub(super) fn new(database: &'a Database) -> Self {
        Self::resume(database, Pending::default())
    }

    /// Resumes loading with the records that [`Loader::pause`] returned.
    pub(super) const fn resume(database: &'a Database, pending: Pending) -> Self {
        Self { database, pending }
    }

    /// Releases the database, and returns the records that are not committed yet.
    pub(super) fn pause(self) -> Pending {
        self.pending
    }

    /// Adds a record that has already been verified. Its key must follow all keys of its table.
    pub(super) fn insert(
        &mut self,
        table: Table,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), StoreError> {
        self.pending.bytes += size_of::<Record>() + key.len() + value.len();
        self.pending.records.push(Record { table, key: key.to_vec(), value: value.to_vec() });
        if self.pending.bytes < COMMIT_BYTES {
            return Ok(());
        }
        self.commit()
    }

    /// Commits the remaining records, and creates the tables that received none.
    pub(super) fn finish(&mut self) -> Result<(), StoreError> {
        self.commit()?;
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::None)?;
        drop(txn.open_table(REV)?);
        for table in [CUR, LEASE, LEASE_KEY, META] {
            drop(txn.open_table(table)?);
        }
        txn.commit()?;
        Ok(())
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        let mut txn = self.database.begin_write()?;
        txn.set_durability(Durability::None)?;
        for run in self.pending.records.chunk_by(|a, b| a.table == b.table) {
            insert_run(&txn, run)?;
        }
        txn.commit()?;
        self.pending = Pending::default();
        Ok(())
    }
}

/// Stores records of one table.
fn insert_run(txn: &WriteTransaction, run: &[Record]) -> Result<(), StoreError> {
    let name = match run.first().map(|record| record.table) {
        None => return Ok(()),
        Some(Table::Rev) => {
            return append::<RevKey>(txn.open_table(REV)?, run, |key| key.try_into().ok());
        }
        Some(Table::Cur) => CUR,
        Some(Table::Lease) => LEASE,
        Some(Table::LeaseKey) => LEASE_KEY,
        Some(Table::Meta) => META,
    };
    append::<Slice>(txn.open_table(name)?, run, Some)
}

/// Appends records to a table. A cursor builds each page once, whereas `insert` copies the page for
/// every record. But a cursor also rewrites the page at which it starts, so the first record is
/// inserted: a large value of the previous commit then stays where it is.
fn append<'a, K: Key + 'static>(
    mut table: RedbTable<'_, K, Slice>,
    run: &'a [Record],
    key_of: impl Fn(&'a [u8]) -> Option<K::SelfType<'a>>,
) -> Result<(), StoreError> {
    let key = |record: &'a Record| key_of(&record.key).ok_or_else(wrong_position);
    let Some((first, rest)) = run.split_first() else { return Ok(()) };
    table.insert(key(first)?, first.value.as_slice())?;
    let mut end = table.upper_bound_mut(Bound::<K::SelfType<'a>>::Unbounded)?;
    for record in rest {
        end.insert_before(key(record)?, record.value.as_slice()).map_err(not_appended)?;
    }
    Ok(end.close()?)
}

fn not_appended(error: CursorError) -> StoreError {
    if matches!(error, CursorError::UnorderedKey) {
        stream("the records of a table are not in the order of their keys")
    } else {
        redb::Error::from(error).into()
    }
}

fn fill(input: &mut dyn Read, buffer: &mut [u8], what: &str) -> Result<(), StoreError> {
    input.read_exact(buffer).map_err(|error| {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            stream(format!("the stream ended in the middle of {what}"))
        } else {
            transport_error(error)
        }
    })
}

fn send(out: &mut dyn Write, bytes: &[u8]) -> Result<(), StoreError> {
    out.write_all(bytes).map_err(transport_error)
}

/// Wraps an error of the stream's transport, which does not indicate a problem with the store.
fn transport_error(error: io::Error) -> StoreError {
    stream(error.to_string())
}

fn wrong_position() -> StoreError {
    stream("a revision's key has a wrong length")
}

fn length(bytes: &[u8]) -> Result<u32, StoreError> {
    bounded(bytes.len())
}

fn bounded(count: usize) -> Result<u32, StoreError> {
    u32::try_from(count)
        .ok()
        .filter(|_| count <= CHUNK_BYTES_MAX)
        .ok_or_else(|| stream(format!("a record of {count} bytes does not fit a chunk")))
}

fn stream(what: impl Into<String>) -> StoreError {
    StoreError::Stream(what.into())
}
