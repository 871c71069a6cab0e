//! Reads K3s' embedded etcd: its database file, and the log that is ahead of it.
//!
//! What follows in the log are requests. They are applied as this program applies its own, which
//! is held against a real etcd.
//!
//! # Invariants
//!
//! - Every entry of the log counts, committed or not as far as this member knows: it may have been
//!   acknowledged, and the only member of a cluster commits all of them at its next start.

use prost::Message;

use super::etcd_log::{Entry, LogFile, Tail};
use super::source::{ImportSource, LoggedEntry, SourceReadError};
use crate::etcd_file::database::{Database, DatabaseFacts};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::{LogIndex, Term};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::KeyChange;

/// Entries of kind 0 hold a request.
const KIND_REQUEST: i32 = 0;

/// What of `etcdserverpb.InternalRaftRequest` changes keys and leases.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(message, optional, tag = "4")]
    put: Option<pb::PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete_range: Option<pb::DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<pb::TxnRequest>,
    #[prost(message, optional, tag = "7")]
    compaction: Option<pb::CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    lease_grant: Option<pb::LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<pb::LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    alarm: Option<pb::AlarmRequest>,
    #[prost(message, optional, tag = "11")]
    lease_checkpoint: Option<pb::LeaseCheckpointRequest>,
}

impl Request {
    fn command(self) -> Option<Command> {
        self.put
            .map(Command::Put)
            .or(self.delete_range.map(Command::DeleteRange))
            .or(self.txn.map(Command::Txn))
            .or(self.compaction.map(Command::Compact))
            .or(self.lease_grant.map(Command::LeaseGrant))
            .or(self.lease_revoke.map(Command::LeaseRevoke))
            .or(self.alarm.map(Command::Alarm))
            .or(self.lease_checkpoint.map(Command::LeaseCheckpoint))
    }
}

/// K3s' embedded etcd, as a source of an import.
#[derive(Debug)]
pub struct Etcd {
    database: Database,
    log: Tail,
}

impl Etcd {
    /// Of a database file and the log that belongs to it.
    pub(super) fn new(database: Database, log: Vec<LogFile>) -> Result<Self, SourceReadError> {
        let log = Tail::open(log, applied(&database))?;
        Ok(Self { database, log })
    }
}

/// The last entry that a database file has.
pub(super) fn applied(database: &Database) -> u64 {
    database.facts().applied.map_or(0, |(_, index)| index.get())
}

impl ImportSource for Etcd {
    fn facts(&self) -> &DatabaseFacts {
        self.database.facts()
    }

    fn page(&mut self) -> Result<Vec<KeyChange>, SourceReadError> {
        Ok(self.database.page()?)
    }

    fn rewind(&mut self) {
        self.database.rewind();
        self.log.rewind();
    }

    fn doubt(&self) -> Option<String> {
        self.log.doubt()
    }

    fn command(&mut self) -> Result<Option<LoggedEntry>, SourceReadError> {
        let Some(Entry { kind, term, index, data }) = self.log.next_entry()? else {
            return Ok(None);
        };
        // A request that this does not know changes no keys: members, users, versions.
        let request =
            data.filter(|_| kind == KIND_REQUEST).and_then(|data| Request::decode(data).ok());
        let command = request.and_then(Request::command);
        Ok(Some(LoggedEntry { term: Term::new(term), index: LogIndex::new(index), command }))
    }
}
