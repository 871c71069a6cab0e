//! Reads an etcd database file: every revision since the last compaction, and the member's
//! metadata.
//!
//! The bucket `key` holds the revisions under (main, sub) in big-endian, with a `t` appended for a
//! deletion. `meta` records the last applied log entry (`consistent_index`, `term`) and the
//! compacted revision. A compaction that was interrupted is recorded as scheduled but not finished;
//! etcd would finish it at its next start, so it counts as done.
//!
//! # Invariants
//!
//! - Memory holds only one page of changes and the path to it, regardless of the file's size.
//! - Changes are returned in revision order, or else there is an error.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest as _, Sha256};
use thiserror::Error;

use super::bolt::{self, BoltBucket, BoltReader, BucketCursor};
use super::buckets::StoredLease;
use super::origin::BackupOrigin;
use k3s_server_base::env::DiskFile;
use k3s_server_base::proto::etcdserverpb::AlarmMember;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::types::{LeaseId, LogIndex, NodeId, Term};
use k3s_server_raft::Member;
use k3s_server_store::mvcc::{KeyChange, LeaseRecord, WrittenValue};

/// The approximate size of one page of changes.
pub const PAGE_BYTES: usize = 1 << 20;

/// The maximum number of changes in one page.
pub const PAGE_CHANGES: usize = 4096;

const EXPECTED: &str = "a database file or snapshot of etcd 3";

/// An error while reading an etcd file. The file was not modified.
#[derive(Debug, Error)]
pub enum DatabaseReadError {
    /// The file could not be read.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The bbolt structure is corrupt.
    #[error("{}: {source}", path.display())]
    Bolt { path: PathBuf, source: bolt::BoltReadError },
    /// The file is of another kind, or its content is corrupt.
    #[error("{}: found {found}, expected {expected}", path.display())]
    Foreign { path: PathBuf, found: String, expected: &'static str },
    /// The file is encrypted, and none of the given passwords decrypts it.
    #[error("{}: the backup is encrypted with a token that this server does not have", path.display())]
    WrongToken { path: PathBuf },
}

impl DatabaseReadError {
    /// Returns a function that wraps an I/O error with `path`.
    pub fn io(path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path: path.clone(), source }
    }
}

/// The metadata of a source datastore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseFacts {
    /// The newest revision.
    pub revision: i64,
    /// The last compacted revision, if history was ever compacted.
    pub compacted: Option<i64>,
    /// The revision of the last change that will be read, used to show progress.
    pub last: i64,
    /// The leases, or `None` if the source stores only each key's time to live, which then serves
    /// as the lease id.
    pub leases: Option<Vec<LeaseRecord>>,
    /// The last log entry that the changes include, if the source has a log.
    pub applied: Option<(Term, LogIndex)>,
    /// Raised alarms: (member, etcd's alarm type).
    pub alarms: Vec<(u64, i32)>,
    /// The names of the cluster's members, if the source has any.
    pub members: Vec<String>,
}

/// An etcd database in a bbolt file, opened for reading.
#[derive(Debug)]
pub struct EtcdDatabase {
    path: PathBuf,
    keys: BoltBucket,
    cursor: BucketCursor,
    facts: DatabaseFacts,
    origin: Option<BackupOrigin>,
    members: Vec<Member>,
}

impl EtcdDatabase {
    /// Opens a database file. `path` is used only in error messages.
    pub fn open(path: &Path, file: Arc<dyn DiskFile>) -> Result<Self, DatabaseReadError> {
        let bolt = |source| DatabaseReadError::Bolt { path: path.to_owned(), source };
        let reader = BoltReader::open(file).map_err(bolt)?;
        let keys = reader.bucket("key").map_err(bolt)?.ok_or_else(|| no_bucket(path, "key"))?;
        let meta = reader.bucket("meta").map_err(bolt)?.ok_or_else(|| no_bucket(path, "meta"))?;

        let members = members(&reader).map_err(bolt)?;
        let facts = read_facts(&reader, &keys, &meta, &members).map_err(bolt)?;
        let cursor = keys.cursor();
        let origin = BackupOrigin::read(&reader).map_err(bolt)?;
        Ok(Self { path: path.to_owned(), keys, cursor, facts, origin, members })
    }

    /// Returns the database's metadata.
    pub const fn facts(&self) -> &DatabaseFacts {
        &self.facts
    }

    /// Returns the k3s-server cluster that the file comes from, if k3s-server wrote it.
    pub const fn origin(&self) -> Option<&BackupOrigin> {
        self.origin.as_ref()
    }

    /// Returns the cluster's members at the time that the file was written.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the next page of changes, which is empty at the end.
    pub fn page(&mut self) -> Result<Vec<KeyChange>, DatabaseReadError> {
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES && page.len() < PAGE_CHANGES {
            let next = self.cursor.next();
            let next =
                next.map_err(|source| DatabaseReadError::Bolt { path: self.path.clone(), source })?;
            let Some((key, value)) = next else { break };
            let change = self.change(&key, value)?;
            bytes += change.bytes();
            page.push(change);
        }
        Ok(page)
    }

    /// Restarts reading at the first change.
    pub fn rewind(&mut self) {
        self.cursor = self.keys.cursor();
    }

    /// Calls `visit` with each key that `is_wanted` accepts and that exists at the last revision,
    /// and with its value. Reads the file twice, and keeps 24 bytes for each such key.
    pub fn for_each_live(
        &mut self,
        is_wanted: impl Fn(&[u8]) -> bool,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), DatabaseReadError> {
        let mut last_writes = BTreeMap::new();
        self.for_each_change(|number, change| {
            if !is_wanted(&change.key) {
                return;
            }
            match change.written {
                Some(_) => last_writes.insert(fingerprint(&change.key), number),
                None => last_writes.remove(&fingerprint(&change.key)),
            };
        })?;

        self.for_each_change(|number, change| {
            if let Some(written) = &change.written
                && is_wanted(&change.key)
                && last_writes.get(&fingerprint(&change.key)) == Some(&number)
            {
                visit(&change.key, &written.value);
            }
        })
    }

    /// Calls `visit` with the number of each change, and with that change.
    fn for_each_change(
        &mut self,
        mut visit: impl FnMut(u64, &KeyChange),
    ) -> Result<(), DatabaseReadError> {
        self.rewind();
        let mut number = 0;
        loop {
            let page = self.page()?;
            if page.is_empty() {
                self.rewind();
                return Ok(());
            }
            for change in &page {
                visit(number, change);
                number += 1;
            }
        }
    }

    fn change(&self, key: &[u8], value: Bytes) -> Result<KeyChange, DatabaseReadError> {
        let foreign = |found: String| DatabaseReadError::Foreign {
            path: self.path.clone(),
            found,
            expected: EXPECTED,
        };
        let (revision, sub, tombstone) =
            position(key).ok_or_else(|| foreign(format!("the revision {}", key.escape_ascii())))?;
        let found = KeyValue::decode(value)
            .map_err(|_| foreign(format!("a damaged record at revision {revision}.{sub}")))?;
        let written = (!tombstone).then_some(WrittenValue {
            create: found.create_revision,
            version: found.version,
            lease: found.lease,
            value: found.value,
        });
        Ok(KeyChange { revision, sub, key: found.key, written })
    }
}

/// Returns a value that identifies a key, and is shorter than most keys.
fn fingerprint(key: &[u8]) -> [u8; 16] {
    let digest = Sha256::digest(key);
    std::array::from_fn(|index| digest[index])
}

fn no_bucket(path: &Path, name: &str) -> DatabaseReadError {
    let found = format!("no bucket `{name}`");
    DatabaseReadError::Foreign { path: path.to_owned(), found, expected: EXPECTED }
}

fn read_facts(
    reader: &BoltReader,
    keys: &BoltBucket,
    meta: &BoltBucket,
    members: &[Member],
) -> Result<DatabaseFacts, bolt::BoltReadError> {
    let scheduled = number(meta, "scheduledCompactRev")?;
    let finished = number(meta, "finishedCompactRev")?;
    let compacted = scheduled.max(finished).map(signed).filter(|revision| *revision > 0);
    let last = keys.last_key()?.and_then(|key| position(&key)).map_or(1, |(main, ..)| main);

    let index = LogIndex::new(number(meta, "consistent_index")?.unwrap_or(0));
    let term = Term::new(number(meta, "term")?.unwrap_or(0));

    let leases = rows(reader.bucket("lease")?, |_, value| lease(&value))?;
    let alarms = rows(reader.bucket("alarm")?, |key, _| AlarmMember::decode(key).ok())?;
    Ok(DatabaseFacts {
        revision: last.max(compacted.unwrap_or(1)),
        compacted,
        last,
        leases: Some(leases),
        applied: Some((term, index)),
        alarms: alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect(),
        members: members.iter().map(|member| member.name.clone()).collect(),
    })
}

/// Reads the big-endian number at the start of a value.
fn number(bucket: &BoltBucket, key: &str) -> Result<Option<u64>, bolt::BoltReadError> {
    let value = bucket.find(key.as_bytes())?;
    Ok(value.and_then(|value| Some(u64::from_be_bytes(*value.first_chunk()?))))
}

/// Parses a key into its main revision, its sub revision, and whether it marks a deletion.
fn position(key: &[u8]) -> Option<(i64, u32, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let main = i64::from_be_bytes(*main);
    let sub = u32::try_from(i64::from_be_bytes(*sub)).ok()?;
    match mark {
        [] => Some((main, sub, false)),
        b"t" => Some((main, sub, true)),
        _ => None,
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn rows<T>(
    bucket: Option<BoltBucket>,
    read: impl Fn(Bytes, Bytes) -> Option<T>,
) -> Result<Vec<T>, bolt::BoltReadError> {
    let mut found = Vec::new();
    let Some(bucket) = bucket else { return Ok(found) };
    let mut cursor = bucket.cursor();
    while let Some((key, value)) = cursor.next()? {
        found.extend(read(key, value));
    }
    Ok(found)
}

fn lease(value: &[u8]) -> Option<LeaseRecord> {
    let stored = StoredLease::decode(value).ok()?;
    Some(LeaseRecord {
        id: LeaseId::new(stored.id),
        ttl_secs: stored.ttl,
        remaining_secs: stored.remaining_ttl,
    })
}

/// Reads the bucket `members`.
pub(super) fn members(file: &BoltReader) -> Result<Vec<Member>, bolt::BoltReadError> {
    rows(file.bucket("members")?, |_, value| member(&value))
}

fn member(value: &[u8]) -> Option<Member> {
    let row: serde_json::Value = serde_json::from_slice(value).ok()?;
    let urls = |name| serde_json::from_value(row.get(name)?.clone()).ok();
    Some(Member {
        id: NodeId::new(row.get("id")?.as_u64()?),
        name: row.get("name")?.as_str()?.to_owned(),
        peer_urls: urls("peerURLs").unwrap_or_default(),
        client_urls: urls("clientURLs").unwrap_or_default(),
        learner: row.get("isLearner").is_some_and(|learner| learner == true),
        replaces: None,
    })
}
