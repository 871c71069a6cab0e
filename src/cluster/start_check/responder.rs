//! Answers a node that starts: what this node's card and memory know of it.
//!
//! # Invariants
//!
//! - Works from the log and the state, not from a running node: nodes that all start at once answer
//!   each other.
//! - A living incarnation is only claimed after it was heard: it has to answer with its own number
//!   where it was before. A node that restarted does not stand in its own way, and a copy cannot
//!   answer for its original.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::peer_records::{Incarnation, PeerRecord, PeerRecords};
use super::wire;
use k3s_server_base::announce;
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{
    self, FollowingRequest, HelloReply, HelloRequest, Reset, Resets, StoredMembership,
};
use k3s_server_base::types::{ClusterId, NodeId, Vote, unix_millis};
use k3s_server_base::versions;
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{Method, Refused, Transport};
use k3s_server_raft::{self as raft, Member};
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// How long an old incarnation has to show that it is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers hellos.
pub struct CheckResponder {
    cluster: ClusterId,
    node: NodeId,
    incarnation: u64,
    epoch: u64,
    store: Store,
    wal: Wal,
    /// The newest committed membership when this node started: the store may have an older one
    /// until the log is replayed.
    membership: StoredMembership,
    /// Starts that the log knew of when this node started, and its store did not.
    epochs: BTreeMap<NodeId, u64>,
    /// The resets in log and state when this node started.
    resets: Vec<Reset>,
    book: Arc<PeerRecords>,
    transport: Arc<dyn Transport>,
    env: Env,
    leader_silent_max: Duration,
}

/// Everything an [`CheckResponder`] works with.
pub struct ResponderParts {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// The number of this run of the process.
    pub incarnation: u64,
    /// The number of this start of the card.
    pub epoch: u64,
    /// The state.
    pub store: Store,
    /// The log.
    pub wal: Wal,
    /// What others have promised.
    pub book: Arc<PeerRecords>,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
    /// Time, and the card.
    pub env: Env,
    /// After so long without a word from its leader this node would stand for election.
    pub leader_silent_max: Duration,
}

impl CheckResponder {
    /// Reads what the log holds beyond the state, once.
    pub fn new(parts: ResponderParts) -> Result<Self, String> {
        let view = parts.store.read().map_err(|error| error.to_string())?;
        let stored::Tail { epochs, committed: membership, resets, .. } =
            stored::tail(&view, &parts.wal)?;
        let ResponderParts { cluster, node, incarnation, epoch, store, wal, .. } = parts;
        let ResponderParts { book, transport, env, leader_silent_max, .. } = parts;
        Ok(Self {
            cluster,
            node,
            incarnation,
            epoch,
            store,
            wal,
            membership,
            epochs,
            resets,
            book,
            transport,
            env,
            leader_silent_max,
        })
    }

    /// A node asks this one for something that members ask each other. It is heard if this node has
    /// met it; some things only a leader asks for.
    pub fn hears(&self, from: NodeId, method: Method, request: &Bytes) -> Result<(), Refused> {
        self.has_met(from)?;
        if matches!(method, Method::Append | Method::Following) {
            self.book.note_led_by(from, self.env.clock.now());
        }
        if method == Method::Following
            && let Ok(FollowingRequest { leader: Some(leader), .. }) =
                FollowingRequest::decode(request.clone())
            && leader.id == from.get()
        {
            self.book.note_place(wire::member(&leader, false));
        }
        Ok(())
    }

    /// Refuses a node that this one has never heard of, and has it asked for its membership: see
    /// `inquire`.
    pub fn has_met(&self, from: NodeId) -> Result<(), Refused> {
        if self.book.has_met(from) || is_planted(Mutant::StrangerHeard) {
            return Ok(());
        }
        self.book.note_caller(from);
        Err(Refused::NotAMember)
    }

    /// Answers a caller whose certificate says that it is `from`.
    pub fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: &Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        let (this, request) = (Arc::clone(self), request.clone());
        Box::pin(async move {
            let request = HelloRequest::decode(request)
                .map_err(|error| Refused::Malformed(error.to_string()))?;
            Ok(this.reply(from, &request).await?.encode_to_vec().into())
        })
    }

    async fn reply(&self, from: NodeId, request: &HelloRequest) -> Result<HelloReply, Refused> {
        if request.cluster != self.cluster.get() {
            return Err(Refused::WrongCluster(format!(
                "{:x} here, {:x} there",
                self.cluster.get(),
                request.cluster
            )));
        }
        let caller = request.self_.clone().unwrap_or_default();
        if caller.id != from.get() {
            return Err(Refused::Malformed(format!("node {from} says that it is {:x}", caller.id)));
        }
        let known = self.book.known(from);
        // A probe is not answered by a probe: two nodes would ask each other for ever.
        let duplicate = if request.probe { None } else { self.duplicate(request, &known).await };
        let (splits, now) = (&self.book.splits, self.env.clock.now());
        if request.yield_to != 0 {
            splits.yield_to(request.yield_to, now);
            splits.all(now).iter().for_each(|split| self.book.note_caller(split.place.id));
        }
        let reply = self.describe(from, &known, duplicate.unwrap_or_default());
        let reply = HelloReply {
            expects_restore: splits.expect_restore(&request.restores, now),
            other_sides: splits.sides(now),
            yields: splits.yields_to(now).is_some(),
            ..reply.map_err(Refused::NotReady)?
        };
        say_if_older(&caller, request, &reply);
        if request.ask_back {
            self.book.note_place(wire::member(&caller, false));
        }
        if !request.probe || request.ask_back {
            self.book.note_caller(from);
        }
        // A refused copy must not take the place of the original.
        if reply.duplicate.is_empty() && !reply.retired && !request.probe {
            let member = wire::member(&caller, false);
            let incarnation = Incarnation { number: request.incarnation, member };
            self.book.note_incarnation(from, request.epoch, incarnation);
        }
        Ok(reply)
    }

    /// Where another incarnation of the caller lives, if one does.
    async fn duplicate(&self, request: &HelloRequest, known: &PeerRecord) -> Option<String> {
        let old = known.incarnation.as_ref()?;
        if old.number == request.incarnation {
            return None;
        }
        let runs = self.transport.runs(&old.member, old.number);
        let is_alive = tokio::select! {
            runs = runs => runs,
            () = self.env.clock.sleep(PROBE_TIMEOUT) => false,
        };
        is_alive.then(|| {
            let Member { name, peer_urls, .. } = &old.member;
            format!("{name} at {}", peer_urls.join(", "))
        })
    }

    fn describe(
        &self,
        from: NodeId,
        known: &PeerRecord,
        duplicate: String,
    ) -> Result<HelloReply, String> {
        let view = self.store.read().map_err(|error| error.to_string())?;
        let record =
            apply::node(&view, from).map_err(|error| error.to_string())?.unwrap_or_default();
        let in_log = self.epochs.get(&from).copied().unwrap_or_default();
        let flags = apply::flags(&view).map_err(|error| error.to_string())?;
        let state = self.wal.hard_state();
        let mut membership = stored::membership(&view)?;
        let at = |stored: &StoredMembership| stored.log_id.as_ref().map(wire::log_id);
        if at(&membership) < at(&self.membership) {
            membership = self.membership.clone();
        }
        self.add_own_addresses(&mut membership);
        let mut all = apply::resets(&view).map_err(|error| error.to_string())?;
        if all.len() < self.resets.len() {
            all.clone_from(&self.resets);
        }
        Ok(HelloReply {
            incarnation: self.incarnation,
            wire_version_min: *versions::own().wire.start(),
            wire_version_max: *versions::own().wire.end(),
            release: versions::own().name.to_owned(),
            epoch_known: record.epoch.max(in_log),
            vote_known: self.vote_known(from, known, state.vote).map(wire::wire_vote),
            kept_known: known.kept.map(wire::wire_log_id),
            retired: record.retired,
            retired_reason: record.retired_reason,
            duplicate,
            membership: Some(membership),
            vote: state.vote.map(wire::wire_vote),
            last: stored::end(&view, &self.wal).map(wire::wire_log_id),
            flags: flags.unwrap_or_default(),
            seen: self.book.seen().iter().map(raft::wire_member).collect(),
            format: Some(apply::format(&view).map_err(|error| error.to_string())?),
            leader: state.vote.and_then(|vote| self.leader(vote)).map_or(0, NodeId::get),
            epoch: self.epoch,
            has_met: self.book.has_met(from),
            resets: Some(Resets { all }),
            serves: self.book.serves(),
            revision: view.revision().get(),
            self_: Some(self.book.own().map(raft::wire_member).unwrap_or_default()),
            wall_millis: unix_millis(self.env.clock.wall()),
            free_bytes: self.env.disk.free_bytes(self.store.path()).unwrap_or(u64::MAX),
            state_bytes: self.store.size().map_or(0, |size| size.total),
            ..HelloReply::default()
        })
    }

    /// Restored data has the server's name only, until the server has run for a moment.
    fn add_own_addresses(&self, stored: &mut StoredMembership) {
        let mut members = stored.membership.iter_mut().flat_map(|known| &mut known.members);
        let lacking = members.find(|one| one.id == self.node.get() && one.peer_urls.is_empty());
        if let (Some(lacking), Some(own)) = (lacking, self.book.own()) {
            lacking.peer_urls.clone_from(&own.peer_urls);
        }
    }

    /// The leader that this node follows by its vote, if it is not silent for so long that this
    /// node would stand for election.
    fn leader(&self, vote: Vote) -> Option<NodeId> {
        let follows = vote.committed && vote.node != self.node;
        let heard = self.book.led_by(vote.node).filter(|_| follows)?;
        let silence = self.env.clock.now().saturating_duration_since(heard);
        (silence <= self.leader_silent_max).then_some(vote.node)
    }

    /// A node that led, as our own log tells, had voted for itself.
    fn vote_known(&self, from: NodeId, known: &PeerRecord, own: Option<Vote>) -> Option<Vote> {
        let led = own.filter(|vote| vote.committed && vote.node == from);
        match (known.vote, led) {
            (known, Some(led)) if super::decision::later(known, led) => Some(led),
            (known, _) => known,
        }
    }
}

/// The caller will see from the reply that it does not read what the cluster writes. Written to
/// this server's journal, too, because an operator may look here first.
fn say_if_older(caller: &node::Member, request: &HelloRequest, reply: &HelloReply) {
    let cluster = reply.format.as_ref().map_or(versions::FORMAT_FIRST, |record| record.format);
    let reads = versions::announced(request.format);
    if reads < cluster && !request.probe {
        announce!(
            EventId::Incompatible,
            { fields::PEER } = %caller.name,
            "{} runs release {}, which reads data up to format {reads}; the cluster's is in format {cluster}: it takes no part",
            caller.name,
            request.release
        );
    }
}
