//! The cluster's metadata: its critical flags, its resets, its data format, and a record of every
//! node that has ever started.
//!
//! These records are stored next to the keys, and are replicated and included in snapshots like
//! them. Changing one creates no revision, and etcd clients never see it.
//!
//! # Invariants
//!
//! - A retired node stays retired.
//! - A node's epoch only grows. A start with an epoch that is already known comes from an old or a
//!   copied card.
//! - The format is never lowered. It is raised only if, as of this entry, every member has
//!   announced that it can read the new format.

use bytes::Bytes;
use prost::Message;

use crate::mvcc::{ReadTxn, StoreError, WriteTxn};
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::cluster_reply::Result as ReplyResult;
use k3s_server_base::proto::node::{
    Boot, ClusterChange, ClusterReply, FormatRecord, NodeRecord, RaiseFormat, Reset, Resets,
    Retire, StoredMembership,
};
use k3s_server_base::types::NodeId;
use k3s_server_base::versions;

use super::Step;

const FLAGS: &str = "flags";
const FORMAT: &str = "format";
const RESETS: &str = "resets";
const NODES: &str = "node/";

fn node_name(id: u64) -> String {
    format!("{NODES}{id:016x}")
}

fn reply_with(result: ReplyResult) -> ClusterReply {
    ClusterReply { result: result.into(), epoch: 0 }
}

pub(super) fn change(txn: &mut WriteTxn<'_>, change: &ClusterChange) -> Step<ClusterReply> {
    let done = match &change.change {
        Some(Change::RecordFlags(record)) => replace_flags(txn, None, &record.flags)?,
        Some(Change::SetFlag(set)) => replace_flags(txn, Some(&set.expected), &set.flags)?,
        Some(Change::Boot(boot)) => self::boot(txn, boot)?,
        Some(Change::Retire(retire)) => self::retire(txn, retire)?,
        Some(Change::RaiseFormat(raise)) => raise_format(txn, raise)?,
        Some(Change::RecordReset(reset)) => record_reset(txn, reset)?,
        // A later release wrote a change that this release does not know, so it is not applied.
        None => reply_with(ReplyResult::Conflict),
    };
    Ok(done)
}

/// Replaces the critical flags if they currently equal `expected`. Writing the same flags again
/// succeeds, so that a caller that lost its connection can retry.
fn replace_flags(
    txn: &mut WriteTxn<'_>,
    expected: Option<&[u8]>,
    flags: &[u8],
) -> Step<ClusterReply> {
    let found = txn.record(FLAGS)?;
    if found.as_deref() == Some(flags) {
        return Ok(reply_with(ReplyResult::Done));
    }
    if found.as_deref() != expected {
        return Ok(reply_with(ReplyResult::Conflict));
    }
    txn.set_record(FLAGS, flags)?;
    Ok(reply_with(ReplyResult::Done))
}

fn boot(txn: &mut WriteTxn<'_>, boot: &Boot) -> Step<ClusterReply> {
    let name = node_name(boot.node);
    let known = decode(txn.record(&name)?.as_deref())?;
    if known.retired {
        return Ok(reply_with(ReplyResult::Retired));
    }
    if boot.epoch <= known.epoch {
        return Ok(ClusterReply { result: ReplyResult::StaleEpoch.into(), epoch: known.epoch });
    }
    let record = NodeRecord {
        epoch: boot.epoch,
        name: boot.name.clone(),
        release: boot.release.clone(),
        wire_version: boot.wire_version,
        format: boot.format,
        ..known
    };
    txn.set_record(&name, &record.encode_to_vec())?;
    Ok(reply_with(ReplyResult::Done))
}

fn retire(txn: &mut WriteTxn<'_>, retire: &Retire) -> Step<ClusterReply> {
    let name = node_name(retire.node);
    let known = decode(txn.record(&name)?.as_deref())?;
    if !known.retired {
        let record = NodeRecord { retired: true, retired_reason: retire.reason.clone(), ..known };
        txn.set_record(&name, &record.encode_to_vec())?;
    }
    Ok(reply_with(ReplyResult::Done))
}

fn record_reset(txn: &mut WriteTxn<'_>, reset: &Reset) -> Step<ClusterReply> {
    let mut all = decode_resets(txn.record(RESETS)?.as_deref())?;
    if all.iter().all(|known| known.id != reset.id) {
        all.push(reset.clone());
        txn.set_record(RESETS, &Resets { all }.encode_to_vec())?;
    }
    Ok(reply_with(ReplyResult::Done))
}

fn decode_resets(bytes: Option<&[u8]>) -> Result<Vec<Reset>, StoreError> {
    let resets = Resets::decode(bytes.unwrap_or_default());
    Ok(resets.map_err(|error| StoreError::damaged("meta", error.to_string()))?.all)
}

/// Returns every reset and restore that the data has gone through, oldest first.
pub fn resets(view: &ReadTxn) -> Result<Vec<Reset>, StoreError> {
    decode_resets(view.record(RESETS)?.as_deref())
}

/// Returns the resets among the records of a backup.
pub fn resets_in(records: &[(String, Bytes)]) -> Result<Vec<Reset>, StoreError> {
    decode_resets(records.iter().find(|(name, _)| name == RESETS).map(|(_, bytes)| &bytes[..]))
}

/// Raises the data format if all members can read it. A repeated request succeeds without a change.
fn raise_format(txn: &mut WriteTxn<'_>, raise: &RaiseFormat) -> Step<ClusterReply> {
    let known = decode_format(txn.record(FORMAT)?.as_deref())?;
    if raise.format <= known.format {
        return Ok(reply_with(ReplyResult::Done));
    }
    let Some(members) = txn.membership()? else { return Ok(reply_with(ReplyResult::Conflict)) };
    let members = StoredMembership::decode(members.as_ref())
        .map_err(|error| StoreError::damaged("meta", error.to_string()))?;
    let members = members.membership.unwrap_or_default().members;
    for member in &members {
        let record = decode(txn.record(&node_name(member.id))?.as_deref())?;
        if versions::announced(record.format) < raise.format {
            return Ok(reply_with(ReplyResult::Conflict));
        }
    }
    if members.is_empty() {
        return Ok(reply_with(ReplyResult::Conflict));
    }
    let record = FormatRecord { format: raise.format, release: raise.release.clone() };
    txn.set_record(FORMAT, &record.encode_to_vec())?;
    Ok(reply_with(ReplyResult::Done))
}

fn decode_format(bytes: Option<&[u8]>) -> Result<FormatRecord, StoreError> {
    let first = FormatRecord { format: versions::FORMAT_FIRST, release: String::new() };
    let Some(bytes) = bytes else { return Ok(first) };
    FormatRecord::decode(bytes).map_err(|error| StoreError::damaged("meta", error.to_string()))
}

/// Returns the format in which the cluster's data is written, and the release that raised it.
pub fn format(view: &ReadTxn) -> Result<FormatRecord, StoreError> {
    decode_format(view.record(FORMAT)?.as_deref())
}

fn decode(bytes: Option<&[u8]>) -> Result<NodeRecord, StoreError> {
    let Some(bytes) = bytes else { return Ok(NodeRecord::default()) };
    NodeRecord::decode(bytes).map_err(|error| StoreError::damaged("meta", error.to_string()))
}

/// Returns the recorded critical flags, if any, in the encoding of `critical_flags::ClusterFlags`.
pub fn flags(view: &ReadTxn) -> Result<Option<Bytes>, StoreError> {
    view.record(FLAGS)
}

/// Returns the cluster's record of a node.
pub fn node(view: &ReadTxn, id: NodeId) -> Result<Option<NodeRecord>, StoreError> {
    view.record(&node_name(id.get()))?.map(|bytes| decode(Some(&bytes))).transpose()
}

/// Returns the record of every node that has ever started, ordered by id.
pub fn nodes(view: &ReadTxn) -> Result<Vec<(NodeId, NodeRecord)>, StoreError> {
    nodes_in(&view.records(NODES)?)
}

/// Returns the node records among the records of a backup.
pub fn nodes_in(records: &[(String, Bytes)]) -> Result<Vec<(NodeId, NodeRecord)>, StoreError> {
    let mut nodes = Vec::new();
    for (name, bytes) in records.iter().filter(|(name, _)| name.starts_with(NODES)) {
        let id = name.strip_prefix(NODES).and_then(|id| u64::from_str_radix(id, 16).ok());
        let Some(id) = id else {
            return Err(StoreError::damaged(
                "meta",
                format!("the record name {name} does not contain a node id"),
            ));
        };
        nodes.push((NodeId::new(id), decode(Some(bytes))?));
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use crate::apply::Reply;
    use crate::apply::tests::Machine;
    use crate::command::Command;
    use k3s_server_base::proto::node as wire;
    use k3s_server_base::proto::node::{RecordFlags, SetFlag};

    use super::*;

    fn done(machine: &mut Machine, change: Change) -> ClusterReply {
        let applied = machine.apply(Command::Cluster(ClusterChange { change: Some(change) }));
        assert_eq!(applied.outcome.revision.get(), 1, "a metadata change creates no revision");
        let Ok(Reply::Cluster(reply)) = applied.outcome.reply else {
            panic!("{:?}", applied.outcome)
        };
        reply
    }

    fn boot(epoch: u64) -> Change {
        Change::Boot(Boot { node: 7, epoch, name: "pi-1".to_owned(), ..Boot::default() })
    }

    #[test]
    fn boot_with_a_known_epoch_is_rejected() {
        let mut machine = Machine::new();
        assert_eq!(done(&mut machine, boot(1)), reply_with(ReplyResult::Done));
        assert_eq!(done(&mut machine, boot(3)), reply_with(ReplyResult::Done));
        for old in [1, 3] {
            let reply = ClusterReply { result: ReplyResult::StaleEpoch.into(), epoch: 3 };
            assert_eq!(done(&mut machine, boot(old)), reply);
        }
        let known = node(&machine.store.read().unwrap(), NodeId::new(7)).unwrap().unwrap();
        assert_eq!((known.epoch, known.name.as_str()), (3, "pi-1"));
    }

    #[test]
    fn retired_node_cannot_boot_again() {
        let mut machine = Machine::new();
        done(&mut machine, boot(1));
        let reason = "removed by an operator".to_owned();
        let retire = Change::Retire(Retire { node: 7, reason });
        assert_eq!(done(&mut machine, retire), reply_with(ReplyResult::Done));
        assert_eq!(done(&mut machine, boot(9)), reply_with(ReplyResult::Retired));
        let nodes = nodes(&machine.store.read().unwrap()).unwrap();
        assert_eq!(nodes.len(), 1);
        assert!(nodes[0].1.retired && nodes[0].1.retired_reason.contains("operator"));
    }

    fn raise(format: u32) -> Change {
        Change::RaiseFormat(RaiseFormat { format, release: "0.2.0".to_owned() })
    }

    fn boots(node: u64, epoch: u64, format: u32) -> Change {
        Change::Boot(Boot { node, epoch, format, ..Boot::default() })
    }

    #[test]
    fn format_is_raised_when_every_member_reads_it_and_never_lowered() {
        let mut machine = Machine::new();
        let now = |machine: &Machine| format(&machine.store.read().unwrap()).unwrap().format;
        assert_eq!(
            done(&mut machine, raise(2)),
            reply_with(ReplyResult::Conflict),
            "the cluster has no members"
        );
        let members = [7, 8].map(|id| wire::Member { id, ..Default::default() }).to_vec();
        let membership = wire::Membership { members, ..Default::default() };
        let stored = StoredMembership { membership: Some(membership), log_id: None };
        machine.store.write(|txn| txn.set_membership(&stored.encode_to_vec())).unwrap();

        done(&mut machine, boots(7, 1, 2));
        assert_eq!(
            done(&mut machine, raise(2)),
            reply_with(ReplyResult::Conflict),
            "node 8 has never started"
        );
        done(&mut machine, boots(8, 1, 0));
        assert_eq!(
            done(&mut machine, raise(2)),
            reply_with(ReplyResult::Conflict),
            "node 8 reads only format 1"
        );
        done(&mut machine, boots(8, 2, 3));
        assert_eq!(
            done(&mut machine, raise(3)),
            reply_with(ReplyResult::Conflict),
            "node 7 does not read format 3"
        );
        assert_eq!(now(&machine), 1);
        assert_eq!(done(&mut machine, raise(2)), reply_with(ReplyResult::Done));
        assert_eq!(
            done(&mut machine, raise(2)),
            reply_with(ReplyResult::Done),
            "a repeated request succeeds"
        );
        assert_eq!(
            done(&mut machine, raise(1)),
            reply_with(ReplyResult::Done),
            "the format is already higher"
        );
        assert_eq!(now(&machine), 2);
        // A node that is no longer a member does not count.
        done(&mut machine, boots(7, 2, 3));
        done(&mut machine, boots(9, 1, 1));
        assert_eq!(done(&mut machine, raise(3)), reply_with(ReplyResult::Done));
        assert_eq!(now(&machine), 3);
    }

    #[test]
    fn flags_are_recorded_once_and_changed_only_by_compare_and_set() {
        let mut machine = Machine::new();
        let record =
            |flags: &'static [u8]| Change::RecordFlags(RecordFlags { flags: flags.into() });
        let set = |expected: &'static [u8], flags: &'static [u8]| {
            let (flags, expected) = (flags.into(), expected.into());
            Change::SetFlag(SetFlag { flags, expected, flag: String::new() })
        };
        assert_eq!(done(&mut machine, record(b"a")), reply_with(ReplyResult::Done));
        assert_eq!(
            done(&mut machine, record(b"a")),
            reply_with(ReplyResult::Done),
            "a repeated request succeeds"
        );
        assert_eq!(done(&mut machine, record(b"b")), reply_with(ReplyResult::Conflict));
        assert_eq!(done(&mut machine, set(b"x", b"c")), reply_with(ReplyResult::Conflict));
        assert_eq!(done(&mut machine, set(b"a", b"c")), reply_with(ReplyResult::Done));
        assert_eq!(flags(&machine.store.read().unwrap()).unwrap().unwrap(), "c");
    }
}
