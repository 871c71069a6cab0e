//! Reads K3s' embedded etcd: its database file, and the log entries that the file does not include
//! yet.
//!
//! Those entries are requests. They are applied by this program's own state machine, which is
//! tested against a real etcd.
//!
//! # Invariants
//!
//! - Every log entry is applied, whether or not this member knows it to be committed. It may have
//!   been acknowledged, and the only member of a cluster would commit all of them at its next
//!   start.

use prost::Message;

use super::etcd_log::{EtcdLogEntry, EtcdLogTail, LogFile};
use crate::conversion::source::{ConversionSource, LoggedEntry, SourceReadError};
use crate::etcd_file::database::{DatabaseFacts, EtcdDatabase};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::{LogIndex, Term};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::KeyChange;

/// The entry type that holds a request.
const KIND_REQUEST: i32 = 0;

/// The fields of `etcdserverpb.InternalRaftRequest` that change keys and leases.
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
pub struct EtcdSource {
    database: EtcdDatabase,
    log: EtcdLogTail,
}

impl EtcdSource {
    /// Combines a database file with its log files.
    pub(super) fn new(database: EtcdDatabase, log: Vec<LogFile>) -> Result<Self, SourceReadError> {
        let log = EtcdLogTail::open(log, applied(&database))?;
        Ok(Self { database, log })
    }
}

/// Returns the index of the last entry that a database file includes.
pub(super) fn applied(database: &EtcdDatabase) -> u64 {
    database.facts().applied.map_or(0, |(_, index)| index.get())
}

impl ConversionSource for EtcdSource {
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

    fn loss_warning(&self) -> Option<String> {
        self.log.loss_warning()
    }

    fn command(&mut self) -> Result<Option<LoggedEntry>, SourceReadError> {
        let Some(EtcdLogEntry { kind, term, index, data }) = self.log.next_entry()? else {
            return Ok(None);
        };
        // Any other request changes no keys; it concerns members, users or versions.
        let request = match data {
            Some(data) if kind == KIND_REQUEST => Request::decode(data).ok(),
            _ => None,
        };
        let command = request.and_then(Request::command);
        Ok(Some(LoggedEntry { term: Term::new(term), index: LogIndex::new(index), command }))
    }
}
