//! Encodes, decodes and validates Raft's messages between nodes.
//!
//! Entries are sent with the same bytes that the log stores. A follower decodes a message without
//! copying values, and writes the received bytes to its card. `types` defines the encoding of
//! entries and memberships, for both the log and the network.
//!
//! # Invariants
//!
//! - Decoding never panics, and its result is safe to pass to openraft: entries are consecutive, a
//!   leader's message has a committed vote, and a membership is valid.
//! - A node can send requests only on its own behalf. [`caller`] compares the vote in a request
//!   with the node in the sender's certificate.

use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, ConflictHint, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use prost::Message;
use thiserror::Error;

use crate::Member;
use crate::storage::free_space::Health;
use crate::transport::Refused;
use crate::types::{self, Entry, RaftLogId, RaftVote, SnapshotMeta, StoredMembership, TypeConfig};
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::append_reply::Result as AppendResult;
use k3s_server_base::types::{LogId, NodeId, Term, Vote};

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
pub(crate) type Appended = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type RaftVoteRequest = VoteRequest<TypeConfig>;
pub(crate) type RaftVoteResponse = VoteResponse<TypeConfig>;
pub(crate) type Transfer = TransferLeaderRequest<TypeConfig>;
pub(crate) type Transferred = TransferLeaderResponse<TypeConfig>;

/// The error for a message that cannot be decoded or is invalid.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub(crate) struct Malformed(String);

impl From<Malformed> for Refused {
    fn from(Malformed(what): Malformed) -> Self {
        Self::Malformed(what)
    }
}

impl From<prost::DecodeError> for Malformed {
    fn from(error: prost::DecodeError) -> Self {
        Self(error.to_string())
    }
}

fn malformed<T>(what: impl Into<String>) -> Result<T, Malformed> {
    Err(Malformed(what.into()))
}

fn bytes(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Checks that a request was sent by the node whose vote it carries.
pub(crate) fn caller(from: NodeId, vote: &RaftVote) -> Result<(), Malformed> {
    let found = NodeId::new(vote.leader_id.node_id);
    if found == from {
        Ok(())
    } else {
        malformed(format!("vote of node {found}, expected the caller's, which is {from}"))
    }
}

pub(crate) fn vote_to_wire(vote: Vote) -> wire::Vote {
    wire::Vote { term: vote.term.get(), node: vote.node.get(), committed: vote.committed }
}

pub(crate) fn vote_from_wire(vote: wire::Vote) -> Vote {
    Vote { term: Term::new(vote.term), node: NodeId::new(vote.node), committed: vote.committed }
}

fn vote(vote: &RaftVote) -> Option<wire::Vote> {
    Some(vote_to_wire(types::vote(vote)))
}

fn read_vote(vote: Option<wire::Vote>) -> Result<RaftVote, Malformed> {
    let Some(vote) = vote else { return malformed("no vote") };
    Ok(types::raft_vote(vote_from_wire(vote)))
}

fn read_leader(vote: Option<wire::Vote>) -> Result<RaftVote, Malformed> {
    let vote = read_vote(vote)?;
    if vote.committed { Ok(vote) } else { malformed(format!("vote {vote} of a candidate")) }
}

fn log_id(id: Option<&RaftLogId>) -> Option<wire::LogId> {
    id.map(|id| types::wire_log_id(types::log_id(id)))
}

fn read_log_id(id: Option<&wire::LogId>) -> Option<RaftLogId> {
    id.map(|id| types::raft_log_id(types::log_id_from_wire(id)))
}

pub(crate) fn encode_append(request: &Append) -> Bytes {
    let entries = request.entries.iter().map(|entry| wire::Entry {
        id: log_id(Some(&entry.log_id)),
        payload: types::encode_payload(&entry.payload),
    });
    bytes(&wire::AppendRequest {
        vote: vote(&request.vote),
        previous: log_id(request.prev_log_id.as_ref()),
        entries: entries.collect(),
        committed: log_id(request.leader_commit.as_ref()),
    })
}

pub(crate) fn decode_append(message: Bytes) -> Result<Append, Malformed> {
    let request = wire::AppendRequest::decode(message)?;
    let vote = read_leader(request.vote)?;
    let prev_log_id = read_log_id(request.previous.as_ref());
    let mut before = prev_log_id;
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let entry = read_entry(entry, before.as_ref())?;
        before = Some(entry.log_id);
        entries.push(entry);
    }
    let newest = before.map_or(0, |id| types::log_id(&id).term.get());
    if vote.leader_id.term < newest {
        return malformed(format!("an entry of term {newest} from a leader with vote {vote}"));
    }
    let leader_commit = read_log_id(request.committed.as_ref());
    Ok(Append { vote, prev_log_id, entries, leader_commit })
}

fn read_entry(entry: wire::Entry, before: Option<&RaftLogId>) -> Result<Entry, Malformed> {
    let Some(log_id) = read_log_id(entry.id.as_ref()) else { return malformed("entry without id") };
    let expected = before.map_or(0, |before| before.index().saturating_add(1));
    if log_id.index() != expected {
        return malformed(format!("entry {log_id}, expected index {expected}"));
    }
    if before.is_some_and(|before| log_id.committed_leader_id() < before.committed_leader_id()) {
        return malformed(format!("entry {log_id} is of an older leader than the one before"));
    }
    let payload = types::decode_payload(&entry.payload).map_err(Malformed)?;
    Ok(Entry { log_id, payload })
}

/// A follower's message on an append stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AppendReply {
    /// A keepalive. The follower is still processing the oldest pending request.
    Working,
    /// The response to the oldest pending request.
    Done(Appended),
}

pub(crate) fn encode_append_reply(reply: &AppendReply) -> Bytes {
    let mut wire_hint = None;
    let result = match reply {
        AppendReply::Working => AppendResult::Working(wire::Nothing {}),
        AppendReply::Done(Ok(upto)) => {
            AppendResult::Appended(wire::Appended { upto: log_id(upto.as_ref()) })
        }
        AppendReply::Done(Err(AppendError::Conflict { log_id, hint })) => {
            wire_hint = hint.as_ref().map(hint_to_wire);
            AppendResult::Conflict(types::wire_log_id(types::log_id(log_id)))
        }
        AppendReply::Done(Err(AppendError::HigherVote(vote))) => {
            AppendResult::HigherVote(vote_to_wire(types::vote(vote)))
        }
    };
    bytes(&wire::AppendReply { result: Some(result), hint: wire_hint })
}

fn hint_to_wire(hint: &ConflictHint<TypeConfig>) -> wire::ConflictHint {
    let log_ids = hint.log_ids.iter().map(|id| types::wire_log_id(types::log_id(id)));
    wire::ConflictHint { log_ids: log_ids.collect() }
}

fn read_hint(hint: &wire::ConflictHint) -> Result<ConflictHint<TypeConfig>, Malformed> {
    let is_ascending = hint.log_ids.is_sorted_by(|one, next| one.index < next.index);
    // openraft computes the index that follows each id.
    if !is_ascending || hint.log_ids.last().is_some_and(|last| last.index == u64::MAX) {
        return malformed("the log ids of a conflict hint are not those of a log");
    }

    let log_ids = hint.log_ids.iter().map(|id| types::raft_log_id(types::log_id_from_wire(id)));
    Ok(ConflictHint::new(log_ids.collect()))
}

pub(crate) fn decode_append_reply(message: Bytes) -> Result<AppendReply, Malformed> {
    let wire::AppendReply { result, hint } = wire::AppendReply::decode(message)?;
    Ok(match result {
        Some(AppendResult::Working(_)) => AppendReply::Working,
        Some(AppendResult::Appended(appended)) => {
            AppendReply::Done(Ok(read_log_id(appended.upto.as_ref())))
        }
        Some(AppendResult::Conflict(id)) => {
            let log_id = types::raft_log_id(types::log_id_from_wire(&id));
            // A missing hint must stay missing, because an empty one describes an empty log.
            let hint = hint.as_ref().map(read_hint).transpose()?;
            AppendReply::Done(Err(AppendError::Conflict { log_id, hint }))
        }
        Some(AppendResult::HigherVote(vote)) => {
            let vote = types::raft_vote(vote_from_wire(vote));
            AppendReply::Done(Err(AppendError::HigherVote(vote)))
        }
        None => return malformed("an append reply of an unknown kind"),
    })
}

pub(crate) fn encode_vote(request: &RaftVoteRequest) -> Bytes {
    bytes(&wire::VoteRequest {
        vote: vote(&request.vote),
        last: log_id(request.last_log_id.as_ref()),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    })
}

/// A decoded request for a vote or a pre-vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReceivedVote {
    /// The request as an ordinary election, which a leader's lease can reject.
    pub(crate) request: RaftVoteRequest,
    /// Whether the election is a leadership transfer. The message does not name the old leader.
    pub(crate) is_transfer: bool,
}

pub(crate) fn decode_vote(message: Bytes) -> Result<ReceivedVote, Malformed> {
    let request = wire::VoteRequest::decode(message)?;
    let vote = read_vote(request.vote)?;
    if vote.committed {
        return malformed(format!(
            "the vote request contains the committed vote {vote} of a leader"
        ));
    }
    Ok(ReceivedVote {
        request: RaftVoteRequest::new(vote, read_log_id(request.last.as_ref())),
        is_transfer: request.leadership_transfer,
    })
}

pub(crate) fn encode_vote_reply(reply: &RaftVoteResponse) -> Bytes {
    bytes(&wire::VoteReply {
        vote: vote(&reply.vote),
        granted: reply.vote_granted,
        last: log_id(reply.last_log_id.as_ref()),
    })
}

pub(crate) fn decode_vote_reply(message: Bytes) -> Result<RaftVoteResponse, Malformed> {
    let reply = wire::VoteReply::decode(message)?;
    let last = read_log_id(reply.last.as_ref());
    Ok(RaftVoteResponse::new(read_vote(reply.vote)?, last, reply.granted))
}

pub(crate) fn encode_transfer(request: &Transfer) -> Bytes {
    bytes(&wire::TransferLeaderRequest {
        from: vote(request.from_leader()),
        to: *request.to_node_id(),
        last: log_id(request.last_log_id()),
    })
}

pub(crate) fn decode_transfer(message: Bytes) -> Result<Transfer, Malformed> {
    let request = wire::TransferLeaderRequest::decode(message)?;
    let last = read_log_id(request.last.as_ref());
    Ok(Transfer::new(read_leader(request.from)?, request.to, last))
}

pub(crate) fn encode_transfer_reply(reply: &Transferred) -> Bytes {
    bytes(&match reply {
        Ok(()) => wire::TransferLeaderReply { accepted: true, vote: None, last: None },
        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
            wire::TransferLeaderReply { accepted: false, vote: vote(actual), last: None }
        }
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            let last = log_id(actual.as_ref());
            wire::TransferLeaderReply { accepted: false, vote: None, last }
        }
    })
}

/// Decodes the response to a leadership transfer. `request` supplies the expected values for the
/// error.
pub(crate) fn decode_transfer_reply(
    message: Bytes,
    request: &Transfer,
) -> Result<Transferred, Malformed> {
    let reply = wire::TransferLeaderReply::decode(message)?;
    Ok(match (reply.accepted, reply.vote) {
        (true, _) => Ok(()),
        (false, Some(vote)) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: types::raft_vote(vote_from_wire(vote)),
        }),
        (false, None) => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: read_log_id(reply.last.as_ref()),
        }),
    })
}

/// The information that a leader includes in its probe of a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeFlags {
    /// Whether a quorum of the voters has free space.
    pub(crate) has_space: bool,
    /// Whether the leader resigns, so that the followers should elect another one.
    pub(crate) resigns: bool,
}

/// Decodes a leader's probe into the leader's vote and its flags.
pub(crate) fn decode_following(message: Bytes) -> Result<(RaftVote, ProbeFlags), Malformed> {
    let wire::FollowingRequest { vote, room, resigns, .. } =
        wire::FollowingRequest::decode(message)?;
    Ok((read_leader(vote)?, ProbeFlags { has_space: room, resigns }))
}

/// Encodes a leader's probe. `leader` is the sender's own member record, which gives the follower
/// the leader's addresses.
pub(crate) fn encode_following(vote: Vote, leader: Option<&Member>, flags: ProbeFlags) -> Bytes {
    let leader = leader.map(types::wire_member);
    let ProbeFlags { has_space: room, resigns } = flags;
    bytes(&wire::FollowingRequest { vote: Some(vote_to_wire(vote)), leader, room, resigns })
}

/// Encodes the response to a leader's probe: whether this node follows that leader, and this node's
/// health.
pub(crate) fn encode_following_reply(follows: bool, health: Health) -> Bytes {
    let stalled_millis = u64::try_from(health.stalled.as_millis()).unwrap_or(u64::MAX);
    bytes(&wire::FollowingReply {
        follows,
        stalled_millis,
        full: health.full,
        stopping: health.stopping,
        misses_leader: health.misses_leader,
    })
}

pub(crate) fn decode_following_reply(message: Bytes) -> Result<(bool, Health), Malformed> {
    let reply = wire::FollowingReply::decode(message)?;
    let stalled = Duration::from_millis(reply.stalled_millis);
    let wire::FollowingReply { follows, full, stopping, misses_leader, .. } = reply;
    Ok((follows, Health { stalled, full, stopping, misses_leader }))
}

/// The first message of a snapshot stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: RaftVote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) records_estimate: u64,
}

pub(crate) fn encode_snapshot_header(header: &SnapshotHeader) -> Bytes {
    bytes(&wire::SnapshotHeader {
        vote: vote(&header.vote),
        last: log_id(header.meta.last_log_id.as_ref()),
        membership: Some(membership_to_wire(&header.meta.last_membership)),
        records_estimate: header.records_estimate,
    })
}

pub(crate) fn decode_snapshot_header(message: Bytes) -> Result<SnapshotHeader, Malformed> {
    let header = wire::SnapshotHeader::decode(message)?;
    let vote = read_leader(header.vote)?;
    let Some(last) = header.last.as_ref().map(types::log_id_from_wire) else {
        return malformed("the snapshot header has no last log id");
    };
    if leader_of(last) > (vote.leader_id.term, vote.leader_id.node_id) {
        return malformed(format!("a snapshot up to {last} from a leader with vote {vote}"));
    }
    let last_membership = membership_from_wire(header.membership.unwrap_or_default())?;
    let meta = SnapshotMeta { last_log_id: Some(types::raft_log_id(last)), last_membership };
    Ok(SnapshotHeader { vote, meta, records_estimate: header.records_estimate })
}

fn leader_of(id: LogId) -> (u64, u64) {
    (id.term.get(), id.leader.get())
}

fn membership_to_wire(membership: &StoredMembership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: log_id(membership.log_id().as_ref()),
        membership: Some(types::wire_membership(membership.membership())),
    }
}

fn membership_from_wire(wire: wire::StoredMembership) -> Result<StoredMembership, Malformed> {
    let membership = types::membership_from_wire(wire.membership.unwrap_or_default())
        .map_err(|error| Malformed(format!("membership: {error}")))?;
    Ok(StoredMembership::new(read_log_id(wire.log_id.as_ref()), membership))
}

/// The receiver's message on a snapshot stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotReply {
    /// A keepalive with the number of chunks that the receiver has stored.
    Working(u64),
    /// The final response, with the receiver's vote. The snapshot was installed or declined.
    Done(RaftVote),
}

pub(crate) fn encode_snapshot_reply(reply: SnapshotReply) -> Bytes {
    bytes(&match reply {
        SnapshotReply::Working(chunks) => wire::SnapshotReply { vote: None, chunks },
        SnapshotReply::Done(done) => wire::SnapshotReply { vote: vote(&done), chunks: 0 },
    })
}

pub(crate) fn decode_snapshot_reply(message: Bytes) -> Result<SnapshotReply, Malformed> {
    let reply = wire::SnapshotReply::decode(message)?;
    Ok(match reply.vote {
        None => SnapshotReply::Working(reply.chunks),
        Some(vote) => SnapshotReply::Done(types::raft_vote(vote_from_wire(vote))),
    })
}
