//! Reads etcd's database file: every revision since the last compaction, and what the member knew
//! around it.
//!
//! Bucket `key` has the revisions under (main, sub) in big-endian, a deletion marked with a `t`.
//! `meta` says how far the log was taken in (`consistent_index`, `term`) and what was compacted. A
//! compaction that a kill cut short is scheduled there and not finished; etcd finishes it at its
//! next start, so it counts as done.
//!
//! # Invariants
//!
//! - Memory holds one page of changes and the path to it, whatever the file's size.
//! - Changes come in the order of their revisions, or there is an error.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use thiserror::Error;

use super::bolt::{self, Bucket, Cursor, Reader};
use super::buckets::StoredLease;
use super::origin::BackupOrigin;
use k3s_server_base::env::DiskFile;
use k3s_server_base::proto::etcdserverpb::AlarmMember;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::types::{LeaseId, LogIndex, NodeId, Term};
use k3s_server_raft::Member;
use k3s_server_store::mvcc::{KeyChange, LeaseRecord, WrittenValue};

/// Changes are handed over in pages of about so many bytes, whatever the file's size.
pub const PAGE_BYTES: usize = 1 << 20;

/// And of at most so many changes.
pub const PAGE_CHANGES: usize = 4096;

const EXPECTED: &str = "a database file or snapshot of etcd 3";

/// Why a file of etcd's cannot be read. It was not changed.
#[derive(Debug, Error)]
pub enum DatabaseReadError {
    /// The file system said no.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
    /// The B+tree is not whole.
    #[error("{}: {source}", path.display())]
    Bolt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: bolt::BoltReadError,
    },
    /// It is a file of another kind, or damaged.
    #[error("{}: found {found}, expected {expected}", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// What is there.
        found: String,
        /// What should be.
        expected: &'static str,
    },
}

impl DatabaseReadError {
    /// Of a file that the file system does not give.
    pub fn io(path: &Path) -> impl Fn(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path: path.clone(), source }
    }
}

/// What a datastore says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseFacts {
    /// Its newest revision.
    pub revision: i64,
    /// The last compacted revision, if history was ever compacted.
    pub compacted: Option<i64>,
    /// The highest revision of a change that will be handed over, to say how far the reading is.
    pub last: i64,
    /// Its leases; `None` if all it knows is the length that each key's lease was granted for,
    /// which is the lease's id then.
    pub leases: Option<Vec<LeaseRecord>>,
    /// The last entry of its log that the changes contain, where it has a log.
    pub applied: Option<(Term, LogIndex)>,
    /// Raised alarms: (member, etcd's alarm type).
    pub alarms: Vec<(u64, i32)>,
    /// Names of the cluster's members, where it has any.
    pub members: Vec<String>,
}

/// An etcd database in a bbolt file, opened for reading.
#[derive(Debug)]
pub struct Database {
    path: PathBuf,
    keys: Bucket,
    cursor: Cursor,
    facts: DatabaseFacts,
    origin: Option<BackupOrigin>,
    members: Vec<Member>,
}

impl Database {
    /// Opens a file. `path` is what errors call it.
    pub fn open(path: &Path, file: Arc<dyn DiskFile>) -> Result<Self, DatabaseReadError> {
        let bolt = |source| DatabaseReadError::Bolt { path: path.to_owned(), source };
        let reader = Reader::open(file).map_err(bolt)?;
        let bucket = |name: &str| reader.bucket(name).map_err(bolt);
        let needed = |name: &str| {
            bucket(name)?.ok_or_else(|| DatabaseReadError::Foreign {
                path: path.to_owned(),
                found: format!("no bucket `{name}`"),
                expected: EXPECTED,
            })
        };
        let (keys, meta) = (needed("key")?, needed("meta")?);
        let number = |name: &str| -> Result<Option<u64>, DatabaseReadError> {
            let value = meta.find(name.as_bytes()).map_err(bolt)?;
            Ok(value.and_then(|value| Some(u64::from_be_bytes(*value.first_chunk()?))))
        };
        let compacted = number("scheduledCompactRev")?.max(number("finishedCompactRev")?);
        let compacted = compacted.map(signed).filter(|revision| 0 < *revision);
        let last = keys.last_key().map_err(bolt)?;
        let last = last.and_then(|key| position(&key)).map_or(1, |(main, ..)| main);
        let applied = LogIndex::new(number("consistent_index")?.unwrap_or(0));
        let members = members(&reader).map_err(bolt)?;
        let facts = DatabaseFacts {
            revision: last.max(compacted.unwrap_or(1)),
            compacted,
            last,
            leases: Some(rows(bucket("lease")?, |_, value| lease(&value)).map_err(bolt)?),
            applied: Some((Term::new(number("term")?.unwrap_or(0)), applied)),
            alarms: rows(bucket("alarm")?, |key, _| {
                AlarmMember::decode(key).ok().map(|alarm| (alarm.member_id, alarm.alarm))
            })
            .map_err(bolt)?,
            members: members.iter().map(|member| member.name.clone()).collect(),
        };
        let cursor = keys.cursor();
        let origin = BackupOrigin::read(&reader).map_err(bolt)?;
        Ok(Self { path: path.to_owned(), keys, cursor, facts, origin, members })
    }

    /// What it says of itself.
    pub const fn facts(&self) -> &DatabaseFacts {
        &self.facts
    }

    /// Which cluster of ours it comes from, if one of ours has made it.
    pub const fn origin(&self) -> Option<&BackupOrigin> {
        self.origin.as_ref()
    }

    /// The cluster's members when the file was written.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The next changes; none at the end.
    pub fn page(&mut self) -> Result<Vec<KeyChange>, DatabaseReadError> {
        let (mut page, mut bytes) = (Vec::new(), 0);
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

    /// Begins again with the first change.
    pub fn rewind(&mut self) {
        self.cursor = self.keys.cursor();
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

/// Main and sub revision, and whether the key was deleted.
fn position(key: &[u8]) -> Option<(i64, u32, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let (main, sub) = (i64::from_be_bytes(*main), u32::try_from(i64::from_be_bytes(*sub)).ok()?);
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
    bucket: Option<Bucket>,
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

/// The rows of the bucket `members`.
pub(super) fn members(file: &Reader) -> Result<Vec<Member>, bolt::BoltReadError> {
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
