//! Converts between the `Hello` messages and the types of `decision`.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::decision::PeerResponse;
use super::history::Voters;
use k3s_server_base::proto::node::{self as wire, HelloReply, HelloRequest};
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term, Vote};
use k3s_server_base::versions;
use k3s_server_raft::{self as raft, Member};

pub(super) fn vote(vote: &wire::Vote) -> Vote {
    Vote { term: Term::new(vote.term), node: NodeId::new(vote.node), committed: vote.committed }
}

pub(super) fn wire_vote(vote: Vote) -> wire::Vote {
    wire::Vote { term: vote.term.get(), node: vote.node.get(), committed: vote.committed }
}

/// Converts a log id from its stored form.
pub fn log_id(id: &wire::LogId) -> LogId {
    LogId {
        term: Term::new(id.term),
        leader: NodeId::new(id.leader),
        index: LogIndex::new(id.index),
    }
}

/// Converts a log id to its stored form.
pub fn wire_log_id(id: LogId) -> wire::LogId {
    wire::LogId { term: id.term.get(), leader: id.leader.get(), index: id.index.get() }
}

/// Returns the voters of a stored membership.
pub(super) fn voters(stored: &wire::StoredMembership) -> Voters {
    let membership = stored.membership.clone().unwrap_or_default();
    let ids = |set: &wire::VoterSet| set.ids.iter().copied().map(NodeId::new).collect();
    Voters {
        log_id: stored.log_id.as_ref().map(log_id),
        configs: membership.configs.iter().map(ids).collect(),
        members: membership.members.iter().map(|member| NodeId::new(member.id)).collect(),
    }
}

/// Returns the members of a stored membership.
pub fn members(stored: &wire::StoredMembership) -> Vec<Member> {
    let membership = stored.membership.clone().unwrap_or_default();
    let voters: BTreeSet<u64> =
        membership.configs.iter().flat_map(|config| config.ids.iter().copied()).collect();
    membership
        .members
        .iter()
        .map(|one| Member { learner: !voters.contains(&one.id), ..voter(one) })
        .collect()
}

/// Returns the members of a stored membership other than `own`.
pub fn others(stored: &wire::StoredMembership, own: NodeId) -> Vec<Member> {
    let mut others = members(stored);
    others.retain(|other| other.id != own);
    others
}

pub(super) fn voter(one: &wire::Member) -> Member {
    Member {
        id: NodeId::new(one.id),
        name: one.name.clone(),
        peer_urls: one.peer_urls.clone(),
        client_urls: one.client_urls.clone(),
        learner: false,
        replaces: Some(NodeId::new(one.replaces)).filter(|id| id.get() != 0),
    }
}

/// Returns an encoded probe: a request that does not announce a start.
pub(super) fn probe(cluster: ClusterId, node: NodeId, incarnation: u64) -> Bytes {
    probe_request(cluster, node, incarnation).encode_to_vec().into()
}

/// Returns an encoded probe that makes the peer query the caller in turn.
pub(super) fn ask_back(cluster: ClusterId, member: &Member, incarnation: u64) -> Bytes {
    HelloRequest { ask_back: true, ..probe_of(cluster, member, incarnation) }.encode_to_vec().into()
}

fn probe_of(cluster: ClusterId, member: &Member, incarnation: u64) -> HelloRequest {
    HelloRequest {
        cluster: cluster.get(),
        incarnation,
        wire_version_min: *versions::own().wire.start(),
        wire_version_max: *versions::own().wire.end(),
        release: versions::own().name.to_owned(),
        self_: Some(raft::wire_member(member)),
        probe: true,
        ..HelloRequest::default()
    }
}

/// Returns a probe to which the caller can add fields.
pub(super) fn probe_request(cluster: ClusterId, node: NodeId, incarnation: u64) -> HelloRequest {
    probe_of(cluster, &Member { id: node, ..Member::default() }, incarnation)
}

/// Converts a reply. `flags_differ` describes how the peer's flags differ from this server's.
pub(super) fn response(reply: &HelloReply, flags_differ: Option<String>) -> PeerResponse {
    PeerResponse {
        epoch: reply.epoch_known,
        vote: reply.vote_known.as_ref().map(vote),
        acknowledged: reply.kept_known.as_ref().map(log_id),
        acknowledged_under: reply.kept_under.as_ref().map(vote),
        retired: reply.retired.then(|| reply.retired_reason.clone()),
        duplicate: Some(reply.duplicate.clone()).filter(|found| !found.is_empty()),
        voters: reply.membership.as_ref().map(voters).unwrap_or_default(),
        last: reply.last.as_ref().map(log_id),
        flags_differ,
        wire_versions: Some(reply.wire_version_min..=reply.wire_version_max),
        format: versions::announced(reply.format.as_ref().map_or(0, |record| record.format)),
        release: reply.release.clone(),
        leader: Some(NodeId::new(reply.leader)).filter(|leader| leader.get() != 0),
        has_met: reply.has_met,
        own_epoch: Some(reply.epoch).filter(|epoch| *epoch != 0),
        earlier: false,
    }
}
