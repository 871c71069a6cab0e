//! Makes a stopped node the only member of its cluster (`cluster-reset`), to recover from the loss
//! of a majority of the cards.
//!
//! Raft deliberately cannot do this, because it loses every write that the other servers
//! acknowledged after their last contact with this node. The reset writes the records that the
//! leader of a new term would have written: a vote, a membership with only this node, and the
//! retirement of all other members. At its next start, the node elects itself and commits these
//! entries.
//!
//! # Invariants
//!
//! - Entries at the end of the log that are not known to be committed are kept. They may have been
//!   acknowledged, and the nodes that would know are gone.
//! - The records are one batch, which is durable when [`only_member`] returns. A crash leaves all
//!   of them or none.
//! - The ids of the other nodes are never accepted again. If a card that was believed lost returns,
//!   its node learns that the reset excluded it.

use std::collections::BTreeMap;
use std::time::SystemTime;

use sha2::{Digest, Sha256};
use thiserror::Error;

use super::storage::stored;
use super::types::{self, Contact, Membership, Payload};
use super::{Member, RetirementReason};
use k3s_server_base::proto::node::cluster_change::Change;
use k3s_server_base::proto::node::{ClusterChange, Reset, Retire};
use k3s_server_base::types::{LogId, NodeId, Term, Vote, unix_millis};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::wal::{AppendRefused, Failed, LogRecord, Urgency, Wal};

/// The reason why a node cannot become the only member.
#[derive(Debug, Error)]
pub enum ResetError {
    /// The data directory contains no cluster.
    #[error("there is no cluster in this data directory to reset")]
    Empty,
    /// The node is not a voter, so its data may be incomplete.
    #[error(
        "this server is not a voting member ({found}): its data may be incomplete, and a reset would make it the cluster's"
    )]
    NotAVoter {
        /// The names and ids of the voters, for the message.
        found: String,
    },
    /// The state cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log or the membership in it cannot be read.
    #[error("{0}")]
    Unreadable(String),
    /// The log refused the reset's records.
    #[error(transparent)]
    Refused(#[from] AppendRefused),
    /// Writing the log failed.
    #[error(transparent)]
    Failed(#[from] Failed),
}

/// Appends the records that make `member` the only member at its next start. The node must not be
/// running. Returns the members that the reset excludes.
pub async fn only_member(
    wal: &Wal,
    store: &Store,
    member: &Member,
    now: SystemTime,
) -> Result<Vec<Member>, ResetError> {
    let view = store.read()?;
    let tail = stored::tail(&view, wal).map_err(ResetError::Unreadable)?;
    let membership = types::membership_from_wire(tail.membership.membership.unwrap_or_default())
        .map_err(ResetError::Unreadable)?;
    let members = types::members(&membership);
    if members.is_empty() {
        return Err(ResetError::Empty);
    }
    if !members.iter().any(|one| one.id == member.id && !one.learner) {
        let voters = members.iter().filter(|one| !one.learner);
        let names: Vec<String> = voters.map(|one| format!("{} {}", one.name, one.id)).collect();
        return Err(ResetError::NotAVoter { found: format!("voting: {}", names.join(", ")) });
    }
    let left: Vec<Member> = members.into_iter().filter(|one| one.id != member.id).collect();
    let left = with_not_rejoined(left, tail.resets.last(), member);
    let records = records(wal, view.applied(), member, &left, now)?;
    wal.append(records, Urgency::Urgent, |_| {})?;
    let _durable = wal.flush().await?;
    Ok(left)
}

/// Adds to `left` the servers that the previous reset excluded and that have not rejoined since.
fn with_not_rejoined(mut left: Vec<Member>, before: Option<&Reset>, own: &Member) -> Vec<Member> {
    for earlier in before.into_iter().flat_map(|reset| reset.left.clone()) {
        if left.iter().chain([own]).all(|known| known.name != earlier.name) {
            left.push(types::member_from_wire(earlier));
        }
    }
    left
}

/// Derives the id of a reset. It is unique, because a node starts a given term at only one log
/// position.
fn number(node: NodeId, term: Term, after: LogId) -> u64 {
    let parts = [node.get(), term.get(), after.index.get()].map(u64::to_be_bytes);
    Sha256::digest(parts.concat()).first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Returns the log records that make `member` the only voter, as the leader of a new term, and
/// retire the members in `left`.
fn records(
    wal: &Wal,
    applied: Option<LogId>,
    member: &Member,
    left: &[Member],
    now: SystemTime,
) -> Result<Vec<LogRecord>, ResetError> {
    let state = wal.hard_state();
    let mut records = Vec::new();

    let mut last = state.last;
    if let Some(applied) = applied
        && last.map(|id| id.index) < Some(applied.index)
    {
        // After a snapshot the state may be ahead of the log.
        records.push(LogRecord::Purge(applied));
        last = Some(applied);
    }
    let last = last.ok_or(ResetError::Empty)?;

    let last_term = state.vote.map_or(last.term, |vote| vote.term.max(last.term));
    let term = Term::new(last_term.get() + 1);
    records.push(LogRecord::Vote(Vote { term, node: member.id, committed: true }));

    let voter = member.id.get();
    let alone =
        Membership::new(vec![[voter].into()], BTreeMap::from([(voter, Contact::of(member))]))
            .map_err(|error| ResetError::Unreadable(error.to_string()))?;
    let mut payloads = vec![types::encode_payload(&Payload::Membership(alone))];

    let id = number(member.id, term, last);
    let reset = on(member, left, Reset { id, at_millis: unix_millis(now), ..Reset::default() });
    for retired in left {
        payloads.push(retire(retired.id, reason(&reset)).encode().bytes().clone());
    }
    payloads.push(record(reset).encode().bytes().clone());

    let mut index = last.index;
    for payload in payloads {
        index = index.next();
        let id = LogId { term, leader: member.id, index };
        records.push(LogRecord::Entry { id, payload });
    }
    Ok(records)
}

/// Completes the record of a reset with the server on which it ran and the members that it
/// excludes. `reset` supplies the id and the kind.
pub fn on(server: &Member, left: &[Member], reset: Reset) -> Reset {
    let left = left.iter().map(types::wire_member).collect();
    Reset { node: server.id.get(), name: server.name.clone(), left, ..reset }
}

/// Returns the reason with which a reset retires the other nodes.
pub fn reason(reset: &Reset) -> String {
    let id = NodeId::new(reset.node);
    let name = reset.name.clone();
    RetirementReason::by_reset(&Member { id, name, ..Member::default() })
}

/// Returns the command that records a node as retired.
pub fn retire(node: NodeId, reason: String) -> Command {
    let change = Change::Retire(Retire { node: node.get(), reason });
    Command::Cluster(ClusterChange { change: Some(change) })
}

/// Returns the command that records a reset.
pub fn record(reset: Reset) -> Command {
    Command::Cluster(ClusterChange { change: Some(Change::RecordReset(reset)) })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use bytes::Bytes;

    use super::super::tests::{OPTIONS, open_as};
    use super::super::transport::NoPeers;
    use super::super::{Node, NodeParts, Role};
    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::proto::etcdserverpb::PutRequest;
    use k3s_server_base::types::{ClusterId, LogIndex};
    use k3s_server_store::apply;

    const CLUSTER: ClusterId = ClusterId::new(0xc1);

    fn member(id: u64) -> Member {
        Member { id: NodeId::new(id), name: format!("pi-{id}"), ..Member::default() }
    }

    /// Writes the log of a follower whose two peers are lost. Its last entries are not known to be
    /// committed.
    fn follower(wal: &Wal, voters: &[u64]) {
        let members: BTreeMap<u64, Contact> =
            [1, 2, 3].map(|id| (id, Contact::of(&member(id)))).into();
        let voters = vec![voters.iter().copied().collect()];
        let membership = Payload::Membership(Membership::new(voters, members).unwrap());
        let id = |index| LogId {
            term: Term::new(4),
            leader: NodeId::new(2),
            index: LogIndex::new(index),
        };
        let put = |key: &'static str| {
            let key = Bytes::from_static(key.as_bytes());
            let put = Command::Put(PutRequest { key, ..PutRequest::default() });
            types::decode_payload(put.encode().bytes()).unwrap()
        };
        let vote = Vote { term: Term::new(4), node: NodeId::new(2), committed: true };
        let mut records = vec![LogRecord::Vote(vote)];
        for (index, payload) in [(0, membership), (1, put("known")), (2, put("perhaps"))] {
            let payload = types::encode_payload(&payload);
            records.push(LogRecord::Entry { id: id(index), payload });
        }
        records.push(LogRecord::Committed(id(1)));
        wal.append(records, Urgency::Urgent, |_| {}).unwrap();
    }

    async fn start(dir: &Path) -> Node {
        let (wal, store) = open_as(dir, NodeId::new(1)).await;
        let parts = NodeParts {
            env: host::env(),
            cluster: CLUSTER,
            member: member(1),
            wal,
            store,
            followers: vec![],
            transport: Arc::new(NoPeers),
            led_to: None,
        };
        let node = Node::start(parts, &OPTIONS).await.unwrap();
        node.elect_if_alone().await.unwrap();
        node
    }

    #[tokio::test]
    async fn last_server_keeps_everything_and_leads_alone() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, store) = open_as(dir.path(), NodeId::new(1)).await;
        follower(&wal, &[1, 2, 3]);
        for _ in 0..2 {
            // A second reset, as after a crash before the flag was written, has the same result.
            only_member(&wal, &store, &member(1), SystemTime::UNIX_EPOCH).await.unwrap();
        }
        wal.close().await.unwrap();
        store.close().await.unwrap();

        let node = start(dir.path()).await;
        let deadline = Instant::now() + Duration::from_secs(20);
        let barrier = node.read_barrier(deadline).await.unwrap();
        drop(barrier);
        let status = node.status();
        assert_eq!((status.role, status.members.len()), (Role::Leader, 1));
        assert!(Term::new(4) < status.term);
        let view = node.store().read().unwrap();
        for key in ["known", "perhaps"] {
            assert!(view.get(key.as_bytes(), None).unwrap().is_some(), "{key} is lost");
        }
        for id in [2, 3] {
            let record = apply::node(&view, NodeId::new(id)).unwrap().unwrap();
            assert!(record.retired && record.retired_reason.contains("pi-1"), "{record:?}");
        }
        let resets = apply::resets(&view).unwrap();
        let left: Vec<_> = resets.iter().map(|reset| reset.left.len()).collect();
        assert!(left == [2, 2] && resets[0].id != resets[1].id, "{resets:?}");
        drop(view);
        node.stop().await.unwrap();
    }

    #[tokio::test]
    async fn learner_and_empty_directory_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, store) = open_as(dir.path(), NodeId::new(1)).await;
        let refused = only_member(&wal, &store, &member(1), SystemTime::UNIX_EPOCH).await;
        assert_matches!(refused, Err(ResetError::Empty));
        follower(&wal, &[2, 3]);
        let refused = only_member(&wal, &store, &member(1), SystemTime::UNIX_EPOCH).await;
        assert_matches!(refused, Err(ResetError::NotAVoter { .. }));
        assert_eq!(wal.hard_state().vote.unwrap().term, Term::new(4), "something was written");
    }
}
