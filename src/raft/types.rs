//! openraft's types with this project's type parameters, and their conversions to and from the
//! project's own types and protobuf messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::impls::{BoxedErrorSource, InlineBatch};
use openraft::raft::responder::Responder;
use openraft::type_config::alias::{CommittedLeaderIdOf, LogIdOf, VoteOf};
use openraft::vote::RaftLeaderId as _;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::Member;
use super::write_slots::WriteSlot;
use crate::log_command::LogCommand;
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::{LogId, LogIndex, NodeId, Term, Vote};
use k3s_server_store::apply::Outcome;

/// The type parameters with which this project instantiates openraft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = LogCommand;
    type R = EntryReply;
    type NodeId = u64;
    type Node = Contact;
    type Term = u64;
    type LeaderId = LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Contact>;
    type Payload = Payload;
    type Entry = openraft::Entry<CommittedLeaderIdOf<Self>, Payload>;
    type AsyncRuntime = super::runtime::Runtime;
    type Responder<T>
        = Waiter<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

pub(crate) type RaftLogId = LogIdOf<TypeConfig>;
pub(crate) type RaftVote = VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, Contact>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<LogCommand, Membership>;

/// openraft's result for a proposed command.
pub(crate) type Written = openraft::raft::ClientWriteResult<TypeConfig>;

/// The number of a proposal and its result, which is `None` if openraft stopped first.
pub(crate) type NumberedResult<T> = (u64, Option<T>);

/// The channel to the caller that waits for an entry's outcome. The outcome is dropped if the
/// caller has been cancelled.
#[derive(Debug)]
pub enum Waiter<T> {
    /// A channel for one proposal, and the slot that stays taken until openraft is done with it.
    Alone(oneshot::Sender<T>, WriteSlot),
    /// A channel shared by many proposals, which are identified by number.
    Numbered(Numbered<T>),
}

/// The shared variant of [`Waiter`]. If it is dropped without a result, it sends `None`.
#[derive(Debug)]
pub struct Numbered<T> {
    number: u64,
    notify: Option<mpsc::UnboundedSender<NumberedResult<T>>>,
}

impl<T> Waiter<T> {
    pub(crate) const fn numbered(
        number: u64,
        notify: mpsc::UnboundedSender<NumberedResult<T>>,
    ) -> Self {
        Self::Numbered(Numbered { number, notify: Some(notify) })
    }
}

impl<T> Numbered<T> {
    fn notify(&mut self, outcome: Option<T>) {
        if let Some(notify) = self.notify.take() {
            notify.send((self.number, outcome)).ok();
        }
    }
}

impl<T> Drop for Numbered<T> {
    fn drop(&mut self) {
        self.notify(None);
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for Waiter<T> {
    fn on_complete(self, outcome: T) {
        match self {
            Self::Alone(waiter, _slot) => drop(waiter.send(outcome)),
            Self::Numbered(mut waiter) => waiter.notify(Some(outcome)),
        }
    }
}

/// The result of applying an entry. Blank and membership entries have none.
#[derive(Clone, Debug)]
pub struct EntryReply(pub(super) Option<Outcome>);

impl fmt::Display for EntryReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(outcome) => write!(f, "revision {}", outcome.revision),
            None => f.write_str("nothing"),
        }
    }
}

/// A member's addresses and attributes, which openraft replicates with its id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    /// The id of the member that this one replaces, or 0; see [`Member`].
    pub(crate) replaces: u64,
}

impl Contact {
    pub(crate) fn of(member: &Member) -> Self {
        Self {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            replaces: member.replaces.map_or(0, NodeId::get),
        }
    }

    pub(crate) fn voter(&self, id: u64) -> Member {
        Member {
            id: NodeId::new(id),
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            learner: false,
            replaces: (self.replaces != 0).then(|| NodeId::new(self.replaces)),
        }
    }
}

/// Returns the members of an openraft membership.
pub(crate) fn members(membership: &Membership) -> Vec<Member> {
    membership
        .nodes()
        .map(|(id, contact)| Member {
            learner: !membership.voter_ids().any(|voter| voter == *id),
            ..contact.voter(*id)
        })
        .collect()
}

impl fmt::Display for Contact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.peer_urls.join(","))
    }
}

pub(crate) fn log_id(id: &RaftLogId) -> LogId {
    let leader = id.committed_leader_id();
    LogId {
        term: Term::new(leader.term),
        leader: NodeId::new(leader.node_id),
        index: LogIndex::new(id.index()),
    }
}

pub(crate) fn raft_log_id(id: LogId) -> RaftLogId {
    RaftLogId::new(
        CommittedLeaderIdOf::<TypeConfig>::new(id.term.get(), id.leader.get()),
        id.index.get(),
    )
}

pub(crate) fn vote(vote: &RaftVote) -> Vote {
    Vote {
        term: Term::new(vote.leader_id.term),
        node: NodeId::new(vote.leader_id.node_id),
        committed: vote.committed,
    }
}

pub(crate) fn raft_vote(vote: Vote) -> RaftVote {
    if vote.committed {
        RaftVote::new_committed(vote.term.get(), vote.node.get())
    } else {
        RaftVote::new(vote.term.get(), vote.node.get())
    }
}

/// Returns openraft's id for the leader of a term.
pub(crate) fn leadership(term: Term, leader: NodeId) -> CommittedLeaderIdOf<TypeConfig> {
    CommittedLeaderIdOf::<TypeConfig>::new(term.get(), leader.get())
}

/// Converts a member to the protobuf message in which it is sent and stored.
pub fn wire_member(member: &Member) -> wire::Member {
    wire::Member {
        id: member.id.get(),
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        replaces: member.replaces.map_or(0, NodeId::get),
    }
}

/// Converts a protobuf message to a member. The result is always a learner, because only the
/// membership determines whether a member votes.
pub fn member_from_wire(member: wire::Member) -> Member {
    Member {
        id: NodeId::new(member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: true,
        replaces: (member.replaces != 0).then(|| NodeId::new(member.replaces)),
    }
}

pub(crate) fn wire_log_id(id: LogId) -> wire::LogId {
    wire::LogId { term: id.term.get(), leader: id.leader.get(), index: id.index.get() }
}

pub(crate) fn log_id_from_wire(id: &wire::LogId) -> LogId {
    LogId {
        term: Term::new(id.term),
        leader: NodeId::new(id.leader),
        index: LogIndex::new(id.index),
    }
}

pub(crate) fn wire_membership(membership: &Membership) -> wire::Membership {
    let configs = membership
        .get_joint_config()
        .iter()
        .map(|ids| wire::VoterSet { ids: ids.iter().copied().collect() })
        .collect();
    let members = membership
        .nodes()
        .map(|(id, member)| wire::Member {
            id: *id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            replaces: member.replaces,
        })
        .collect();
    wire::Membership { configs, members }
}

pub(crate) fn membership_from_wire(wire: wire::Membership) -> Result<Membership, String> {
    let configs: Vec<BTreeSet<u64>> =
        wire.configs.into_iter().map(|set| set.ids.into_iter().collect()).collect();
    let members: BTreeMap<u64, Contact> = wire
        .members
        .into_iter()
        .map(|member| {
            let contact = Contact {
                name: member.name,
                peer_urls: member.peer_urls,
                client_urls: member.client_urls,
                replaces: member.replaces,
            };
            (member.id, contact)
        })
        .collect();
    Membership::new(configs, members).map_err(|error| error.to_string())
}

/// The first byte of an entry's payload, which identifies the kind of entry. The first byte of a
/// command is its format version, so a command is logged exactly as it was encoded, without a copy.
/// These values must never change.
mod first_byte {
    pub(crate) const BLANK: u8 = 0;
    pub(crate) const COMMAND_VERSIONS: std::ops::RangeInclusive<u8> = 1..=0x7f;
    pub(crate) const MEMBERSHIP: u8 = 0x80;
}

/// Encodes an entry's payload as it is stored in the log.
pub(crate) fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => Bytes::from_static(&[first_byte::BLANK]),
        Payload::Normal(command) => command.bytes().clone(),
        Payload::Membership(membership) => {
            let mut bytes = vec![first_byte::MEMBERSHIP];
            bytes.extend(wire_membership(membership).encode_to_vec());
            bytes.into()
        }
    }
}

/// Decodes a payload that [`encode_payload`] has encoded and whose checksum has been verified.
pub(crate) fn decode_payload(bytes: &Bytes) -> Result<Payload, String> {
    match bytes.first() {
        Some(&first_byte::BLANK) => Ok(Payload::Blank),
        Some(&first_byte::MEMBERSHIP) => {
            let wire = wire::Membership::decode(bytes.slice(1..))
                .map_err(|error| format!("cannot decode a membership entry: {error}"))?;
            Ok(Payload::Membership(membership_from_wire(wire)?))
        }
        Some(version) if first_byte::COMMAND_VERSIONS.contains(version) => {
            Ok(Payload::Normal(LogCommand::of_entry(bytes.clone())))
        }
        Some(other) => Err(format!("entry has unknown kind {other}")),
        None => Err("entry has no payload".to_owned()),
    }
}
