//! What a log and a store say of the cluster, read without openraft: by a start, by the hello and
//! by tools.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use prost::Message;

use super::state_machine;
use crate::types::{self, Payload};
use k3s_server_base::env::Disk;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::types::{LogId, LogIndex, NodeId};
use k3s_server_store::apply;
use k3s_server_store::command::{Command, Encoded};
use k3s_server_store::mvcc::ReadTxn;
use k3s_server_store::wal::{self, Wal};

/// Log read at a time while looking for what is not applied yet.
const TAIL_BYTES: u64 = 1 << 20;

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryContent {
    /// A new leader's first entry.
    Blank,
    /// A change of the replicated state.
    Command(Encoded),
    /// The voters from here on.
    Voters(BTreeSet<NodeId>),
}

/// Decodes an entry's payload, whose checksum was right.
pub fn content(payload: &Bytes) -> Result<EntryContent, String> {
    Ok(match types::decode_payload(payload)? {
        Payload::Blank => EntryContent::Blank,
        Payload::Normal(command) => EntryContent::Command(command),
        Payload::Membership(membership) => {
            EntryContent::Voters(membership.voter_ids().map(NodeId::new).collect())
        }
    })
}

/// The end of the log, or of the state if that is later: after a snapshot the log may be behind.
pub fn end(view: &ReadTxn, wal: &Wal) -> Option<LogId> {
    wal.hard_state().last.max(view.applied())
}

/// The voters according to a store.
pub fn voters(view: &ReadTxn) -> Result<BTreeSet<NodeId>, String> {
    let stored = state_machine::stored_membership(view).map_err(|error| error.to_string())?;
    Ok(stored.membership().voter_ids().map(NodeId::new).collect())
}

/// The members according to a store, with the entry that says so: committed, but perhaps not the
/// newest.
pub fn membership(view: &ReadTxn) -> Result<wire::StoredMembership, String> {
    let Some(bytes) = view.membership().map_err(|error| error.to_string())? else {
        return Ok(wire::StoredMembership::default());
    };
    wire::StoredMembership::decode(bytes).map_err(|error| error.to_string())
}

/// The newest membership in a log, committed or not, as far as the log can be read: for a node
/// whose state is lost.
pub fn membership_in_log(disk: &dyn Disk, dir: &Path) -> Option<wire::StoredMembership> {
    let mut newest = None;
    for entry in wal::inspect::entries(disk, dir).ok()?.map_while(Result::ok) {
        if let Ok(Payload::Membership(membership)) = types::decode_payload(&entry.payload) {
            newest = Some(stored(entry.id, &membership));
        }
    }
    newest
}

fn stored(id: LogId, membership: &types::Membership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: Some(types::wire_log_id(id)),
        membership: Some(types::wire_membership(membership)),
    }
}

/// The part of the log that the store has not applied, read before the node starts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tail {
    /// The newest membership, as Raft goes by it: the store's if the log has no later one.
    pub membership: wire::StoredMembership,
    /// The newest one that is known to be committed.
    pub committed: wire::StoredMembership,
    /// Starts of nodes in the log. Each has happened, whether its entry is committed or not.
    pub epochs: BTreeMap<NodeId, u64>,
    /// The critical flags as recorded, if everything in the log is committed, as it is on a lone
    /// node.
    pub flags: Option<Bytes>,
    /// The newest format in which anything of it is written, or may be: the cluster's, that of a
    /// command in the log, or one that an entry raises it to. And the release that raised it, if
    /// that is known.
    pub format: wire::FormatRecord,
    /// The resets on record, and one that the next start applies.
    pub resets: Vec<wire::Reset>,
    /// Retirements in the log, with their reasons.
    pub retired: Vec<(NodeId, String)>,
}

/// Reads the log beyond what the store has applied: after a crash that may be minutes of it.
pub fn tail(view: &ReadTxn, wal: &Wal) -> Result<Tail, String> {
    let flags = apply::flags(view).map_err(|error| error.to_string())?;
    let format = apply::format(view).map_err(|error| error.to_string())?;
    let membership = membership(view)?;
    let committed = membership.clone();
    let resets = apply::resets(view).map_err(|error| error.to_string())?;
    let mut tail = Tail { membership, committed, flags, format, resets, ..Tail::default() };
    let known_as_committed = wal.hard_state().committed;
    let mut next = view.applied().map_or(LogIndex::new(0), |applied| applied.index.next());
    let end = wal.hard_state().last.map_or(LogIndex::new(0), |last| last.index.next());
    while next < end {
        let entries = wal.entries(next..end, TAIL_BYTES).map_err(|error| error.to_string())?;
        let Some(last) = entries.last() else { break };
        next = last.id.index.next();
        for entry in &entries {
            match types::decode_payload(&entry.payload)? {
                Payload::Blank => {}
                Payload::Membership(membership) => {
                    tail.membership = stored(entry.id, &membership);
                    if Some(entry.id) <= known_as_committed {
                        tail.committed = tail.membership.clone();
                    }
                }
                Payload::Normal(command) => tail.note(&command),
            }
        }
    }
    Ok(tail)
}

/// The command in an entry of the log, if it has one.
pub fn command(payload: &bytes::Bytes) -> Result<Option<Command>, String> {
    match types::decode_payload(payload)? {
        Payload::Blank | Payload::Membership(_) => Ok(None),
        Payload::Normal(command) => command.decode().map(Some).map_err(|error| error.to_string()),
    }
}

impl Tail {
    /// A command that cannot be read is reported when it is applied.
    fn note(&mut self, command: &Encoded) {
        self.format.format = self.format.format.max(command.format());
        let Ok(Command::Cluster(change)) = command.decode() else { return };
        match change.change {
            Some(Change::Boot(boot)) => {
                let known = self.epochs.entry(NodeId::new(boot.node)).or_default();
                *known = boot.epoch.max(*known);
            }
            // As `apply` does it.
            Some(Change::RecordFlags(first)) => {
                self.flags.get_or_insert(first.flags);
            }
            Some(Change::SetFlag(set)) if self.flags.as_ref() == Some(&set.expected) => {
                self.flags = Some(set.flags);
            }
            // Refused or not: the log may have it committed in a moment.
            Some(Change::RaiseFormat(raise)) if self.format.format < raise.format => {
                self.format = wire::FormatRecord { format: raise.format, release: raise.release };
            }
            Some(Change::RecordReset(reset)) => self.resets.push(reset),
            Some(Change::Retire(one)) => self.retired.push((NodeId::new(one.node), one.reason)),
            Some(Change::SetFlag(_) | Change::RaiseFormat(_)) | None => {}
        }
    }
}
