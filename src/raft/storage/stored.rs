//! Reads information about the cluster from a log and a store without running openraft. It is used
//! at startup, by the startup check, and by offline commands.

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

/// The number of bytes to read at a time while scanning the unapplied part of the log.
const TAIL_BYTES: u64 = 1 << 20;

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryContent {
    /// A new leader's first entry.
    Blank,
    /// A change of the replicated state.
    Command(Encoded),
    /// A membership change, with the new set of voters.
    Voters(BTreeSet<NodeId>),
}

/// Decodes the payload of an entry whose checksum has been verified.
pub fn content(payload: &Bytes) -> Result<EntryContent, String> {
    Ok(match types::decode_payload(payload)? {
        Payload::Blank => EntryContent::Blank,
        Payload::Normal(command) => EntryContent::Command(Encoded::clone(&command)),
        Payload::Membership(membership) => {
            EntryContent::Voters(membership.voter_ids().map(NodeId::new).collect())
        }
    })
}

/// Returns the id of the last log entry, or of the last applied entry if that is later. The log can
/// be behind the state after a snapshot.
pub fn end(view: &ReadTxn, wal: &Wal) -> Option<LogId> {
    wal.hard_state().last.max(view.applied())
}

/// Returns the voters of the store's last applied membership.
pub fn voters(view: &ReadTxn) -> Result<BTreeSet<NodeId>, String> {
    let stored = state_machine::stored_membership(view).map_err(|error| error.to_string())?;
    Ok(stored.membership().voter_ids().map(NodeId::new).collect())
}

/// Returns the store's last applied membership with its log id. It is committed, but the log may
/// contain a newer one.
pub fn membership(view: &ReadTxn) -> Result<wire::StoredMembership, String> {
    let Some(bytes) = view.membership().map_err(|error| error.to_string())? else {
        return Ok(wire::StoredMembership::default());
    };
    wire::StoredMembership::decode(bytes).map_err(|error| error.to_string())
}

/// Returns the newest membership in the readable part of a log, whether or not it is committed.
/// This is for a node whose state is lost.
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

/// The cluster's records according to the store and the unapplied part of the log, read before the
/// node starts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tail {
    /// The newest membership, which is the one that Raft uses. It comes from the store unless the
    /// log has a later one.
    pub membership: wire::StoredMembership,
    /// The newest membership that is known to be committed.
    pub committed: wire::StoredMembership,
    /// The highest epoch of each node in the unapplied log. Each of these starts has happened,
    /// whether or not its entry is committed.
    pub epochs: BTreeMap<NodeId, u64>,
    /// The recorded critical flags, assuming that the whole log gets committed, as it does on a
    /// single server.
    pub flags: Option<Bytes>,
    /// The newest data format that is or may be in use, with the release that raised it if that is
    /// known. It is the maximum of the cluster's format, the formats of the commands in the log,
    /// and any format that an entry raises it to.
    pub format: wire::FormatRecord,
    /// The recorded resets, including those in the log that the next start will apply.
    pub resets: Vec<wire::Reset>,
    /// The nodes that the unapplied log retires, with their reasons.
    pub retired: Vec<(NodeId, String)>,
}

/// Scans the entries that the store has not applied. After a crash, these may cover many minutes of
/// writes.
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

/// Decodes the command in an entry's payload. Returns `None` for a blank entry or a membership.
pub fn command(payload: &bytes::Bytes) -> Result<Option<Command>, String> {
    match types::decode_payload(payload)? {
        Payload::Blank | Payload::Membership(_) => Ok(None),
        Payload::Normal(command) => command.decode().map(Some).map_err(|error| error.to_string()),
    }
}

impl Tail {
    /// Updates the records with the effect of a command. A command that cannot be decoded is
    /// skipped here, and reported when it is applied.
    fn note(&mut self, command: &Encoded) {
        self.format.format = self.format.format.max(command.format());
        let Ok(Command::Cluster(change)) = command.decode() else { return };
        match change.change {
            Some(Change::Boot(boot)) => {
                let known = self.epochs.entry(NodeId::new(boot.node)).or_default();
                *known = boot.epoch.max(*known);
            }
            // These rules mirror those of `apply`.
            Some(Change::RecordFlags(first)) => {
                self.flags.get_or_insert(first.flags);
            }
            Some(Change::SetFlag(set)) if self.flags.as_ref() == Some(&set.expected) => {
                self.flags = Some(set.flags);
            }
            // Count the format even if applying the entry might reject it, because the entry may be
            // committed at any moment.
            Some(Change::RaiseFormat(raise)) if self.format.format < raise.format => {
                self.format = wire::FormatRecord { format: raise.format, release: raise.release };
            }
            Some(Change::RecordReset(reset)) => self.resets.push(reset),
            Some(Change::Retire(one)) => self.retired.push((NodeId::new(one.node), one.reason)),
            Some(Change::SetFlag(_) | Change::RaiseFormat(_)) | None => {}
        }
    }
}
