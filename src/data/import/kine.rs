//! Reads the SQLite datastore of a single K3s server, in the format of its etcd shim, kine.
//!
//! There is one table with one row per revision: `id` is the revision, and `created` and `deleted`
//! give the kind of change. The newest row of a name is its current value. Two kinds of rows are
//! not changes to a key:
//!
//! - `compact_rev_key`: its `prev_revision` is the compacted revision. Some releases gave it a
//!   value and others did not. If there are two such rows, the higher revision is used, as in kine.
//! - `gap-N` fills a revision that was never committed. It is a deletion that deletes nothing.
//!
//! The API server has its own key `compact_rev_key`, whose version it compares. kine stores it as
//! `compact_rev_key_apiserver`, with the version in front of the value or, in older releases, with
//! only the version. Clients never see that name, so the import restores the name that they know.
//!
//! Leases are not stored. A row holds its lease's time to live in seconds, which clients see as the
//! lease id.
//!
//! # Invariants
//!
//! - Memory holds only one page of rows, regardless of the table's size.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Row};

use crate::conversion::source::{ConversionSource, SourceReadError};
use crate::etcd_file::database::{DatabaseFacts, PAGE_BYTES, PAGE_CHANGES};
use k3s_server_store::mvcc::{KeyChange, WrittenValue};

const COMPACT_KEY: &[u8] = b"compact_rev_key";
const COMPACT_KEY_OF_CLIENTS: &[u8] = b"compact_rev_key_apiserver";

/// The version given to imported keys, because kine does not count versions.
const VERSION_UNKNOWN: i64 = 1;

/// K3s' SQLite datastore, as a source of an import.
#[derive(Debug)]
pub struct KineSource {
    path: PathBuf,
    connection: Connection,
    facts: DatabaseFacts,
    /// The id of the last row read.
    after: i64,
    loss_warning: Option<String>,
}

impl KineSource {
    /// Opens a private copy of the database. SQLite may write to it to recover its write-ahead log.
    /// Errors name `origin`, and `loss_warning` is the warning from the check of that log, if any.
    pub fn open(
        path: &Path,
        origin: &Path,
        loss_warning: Option<String>,
    ) -> Result<Self, SourceReadError> {
        let failed = |source| SourceReadError::Sqlite { path: origin.to_owned(), source };
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(path, flags).map_err(failed)?;
        // Do not checkpoint on close: SQLite reads from the log directly, and a checkpoint would
        // only wear the card.
        connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
            .map_err(failed)?;

        let count_tables =
            "SELECT COUNT(*) FROM sqlite_master WHERE type = 'table' AND name = 'kine'";
        if query_number(&connection, count_tables).map_err(failed)? == 0 {
            return Err(SourceReadError::NotKine { path: origin.to_owned() });
        }

        let facts = read_facts(&connection).map_err(failed)?;
        Ok(Self { path: origin.to_owned(), connection, facts, after: i64::MIN, loss_warning })
    }

    fn read_page(&mut self) -> rusqlite::Result<Vec<KeyChange>> {
        let mut statement = self.connection.prepare(
            "SELECT id, name, created, deleted, create_revision, prev_revision, lease, value \
             FROM kine WHERE id > ?1 ORDER BY id",
        )?;
        let mut rows = statement.query([self.after])?;
        let mut page = Vec::new();
        let mut bytes = 0;
        while let Some(row) = rows.next()? {
            self.after = row.get(0)?;
            let Some(change) = change(row)? else { continue };
            bytes += change.bytes();
            page.push(change);
            if bytes >= PAGE_BYTES || page.len() >= PAGE_CHANGES {
                break;
            }
        }
        Ok(page)
    }
}

impl ConversionSource for KineSource {
    fn facts(&self) -> &DatabaseFacts {
        &self.facts
    }

    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError> {
        self.read_page()
            .map_err(|source| SourceReadError::Sqlite { path: self.path.clone(), source })
    }

    fn rewind(&mut self) {
        self.after = i64::MIN;
    }

    fn loss_warning(&self) -> Option<String> {
        self.loss_warning.clone()
    }
}

fn read_facts(connection: &Connection) -> rusqlite::Result<DatabaseFacts> {
    let last = query_number(connection, "SELECT MAX(id) FROM kine")?;
    let compacted = query_number(
        connection,
        "SELECT MAX(prev_revision) FROM kine WHERE name = 'compact_rev_key'",
    )?;

    Ok(DatabaseFacts {
        revision: last.max(compacted),
        compacted: if compacted > 0 { Some(compacted) } else { None },
        last,
        ..DatabaseFacts::default()
    })
}

fn query_number(connection: &Connection, sql: &str) -> rusqlite::Result<i64> {
    connection.query_row(sql, [], |row| number(row, 0))
}

/// Returns the integer in a column, or 0 for NULL.
fn number(row: &Row<'_>, column: usize) -> rusqlite::Result<i64> {
    Ok(row.get::<_, Option<i64>>(column)?.unwrap_or_default())
}

/// Converts a row to a change, or returns `None` for a bookkeeping row.
fn change(row: &Row<'_>) -> rusqlite::Result<Option<KeyChange>> {
    let id: i64 = row.get(0)?;
    let key = bytes_of(row.get_ref(1)?);
    let created = number(row, 2)? != 0;
    let deleted = number(row, 3)? != 0;
    let create_revision = number(row, 4)?;
    let previous_revision = number(row, 5)?;
    let lease = number(row, 6)?;

    let is_gap = deleted && previous_revision == 0;
    if key == COMPACT_KEY || is_gap {
        return Ok(None);
    }
    if deleted {
        return Ok(Some(KeyChange { revision: id, sub: 0, key: of_clients(key), written: None }));
    }

    let value = bytes_of(row.get_ref(7)?);
    let (version, value) = if key == COMPACT_KEY_OF_CLIENTS {
        with_version(value)
    } else {
        (VERSION_UNKNOWN, Bytes::copy_from_slice(value))
    };
    let create = if created || create_revision <= 0 { id } else { create_revision };
    let written = WrittenValue { create, version, lease: lease.max(0), value };
    Ok(Some(KeyChange { revision: id, sub: 0, key: of_clients(key), written: Some(written) }))
}

/// Returns a column's bytes. Names are text and values are blobs, but manually inserted rows may
/// use either.
fn bytes_of(value: ValueRef<'_>) -> &[u8] {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes,
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => &[],
    }
}

fn of_clients(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(if key == COMPACT_KEY_OF_CLIENTS { COMPACT_KEY } else { key })
}

/// Splits `VERSION|VALUE`. Older releases of kine store only the version, and show it with the
/// value "0".
fn with_version(stored: &[u8]) -> (i64, Bytes) {
    let at = stored.iter().position(|byte| *byte == b'|');
    let (version, value) = match at {
        Some(at) => (&stored[..at], &stored[at + 1..]),
        None => (stored, b"0".as_slice()),
    };
    let version = str::from_utf8(version).ok().and_then(|text| text.parse().ok());
    (version.unwrap_or(VERSION_UNKNOWN).max(1), Bytes::copy_from_slice(value))
}
