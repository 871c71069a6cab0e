//! Runs the startup check: queries the peers for what they remember of this node until there is a
//! decision.
//!
//! # Invariants
//!
//! - This module decides only which peers to query, and when; see `decision` for the rest.
//! - A decision that no further response can change ends the check at once. Other decisions wait
//!   for the remaining peers, which may remember more. Permission to take part waits only briefly.
//! - Every round queries all members of the newest membership seen so far, and every node that has
//!   called. All members may have been replaced while this node was offline.
//! - A node that holds an order does not take part. It only looks for the data that the order
//!   names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;

use super::decision::{LocalState, LostState, PeerResponse, Restored, StartupDecision, decide};
use super::find::ProbeClient;
use super::peer_records::{Incarnation, LackOfSpace, PeerRecords};
use super::successor::Successor;
use super::wire;
use crate::identity::Identity;
use crate::split_brain::sides::{self, ResetHistory, Side};
use crate::start_check::lost_quorum::lost_quorum_message;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{HelloReply, HelloRequest, Order, StoredMembership};
use k3s_server_base::types::NodeId;
use k3s_server_base::{announce, versions};
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{CallError, Method, Refused, Transport};
use k3s_server_raft::{self as raft, Member, RetirementReason};
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// The time for which a node that has a quorum waits for the remaining peers.
const GRACE: Duration = Duration::from_secs(1);
/// The bounds of the backoff between two rounds.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The interval at which a node with an order looks for the new data.
const TARGET_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of rounds between two log messages.
const LOG_EVERY_ROUNDS: u32 = 8;
/// The number of probes that a successor must miss to count as gone. A busy board may miss the
/// first.
const SUCCESSOR_CALLS: u32 = 3;
/// The space that a joining node needs beyond the cluster's state, for writes that arrive
/// meanwhile.
const SPARE_BYTES: u64 = 4 << 20;

/// A function that describes how the given encoded critical flags differ from this node's, and
/// returns `None` if they match.
pub type CompareFlags = Arc<dyn Fn(&[u8]) -> Option<String> + Send + Sync>;

/// A startup check in progress.
pub struct StartupCheck {
    env: Env,
    transport: Arc<dyn Transport>,
    peer_records: Arc<PeerRecords>,
    own: LocalState,
    /// This node's current name and addresses.
    member: Member,
    request: Bytes,
    /// The other members of the newest membership seen so far.
    others: Vec<Member>,
    compare: CompareFlags,
    responses: BTreeMap<NodeId, PeerResponse>,
    finder: ProbeClient,
    /// The member that has replaced this node, as reported by each peer.
    successors: BTreeMap<NodeId, Successor>,
    /// The number of bytes by which the cluster's state exceeds this node's.
    lacking_bytes: u64,
    store: Store,
}

/// The inputs of a [`StartupCheck`].
pub struct StartupCheckParts<'a> {
    /// The disk, clock and source of randomness.
    pub env: &'a Env,
    /// The transport to the peers.
    pub transport: Arc<dyn Transport>,
    /// The records of the peers, which the check updates.
    pub peer_records: Arc<PeerRecords>,
    /// This node's identity, with this start counted.
    pub identity: Identity,
    /// The random number that identifies this run of the process.
    pub incarnation: u64,
    /// This node's current name and addresses.
    pub member: &'a Member,
    /// The store that holds this node's state.
    pub store: &'a Store,
    /// This node's write-ahead log.
    pub wal: &'a Wal,
    /// The membership given to a node that has no state yet; see `join::contacts`.
    pub contacts: Option<StoredMembership>,
    /// The function that compares a peer's critical flags with this node's.
    pub compare: CompareFlags,
}

fn request(
    identity: Identity,
    incarnation: u64,
    member: &Member,
    own: &LocalState,
) -> HelloRequest {
    HelloRequest {
        cluster: identity.cluster.get(),
        epoch: identity.epoch,
        incarnation,
        wire_version_min: *versions::own().wire.start(),
        wire_version_max: *versions::own().wire.end(),
        release: versions::own().name.to_owned(),
        self_: Some(raft::wire_member(member)),
        vote: own.vote.map(wire::wire_vote),
        last: own.last.map(wire::wire_log_id),
        format: versions::own().format,
        ..HelloRequest::default()
    }
}

/// Reads this node's state and newest membership, including the entries that are not applied yet.
fn read_local_state(
    parts: &StartupCheckParts<'_>,
) -> Result<(LocalState, StoredMembership), String> {
    let view = parts.store.read().map_err(|error| error.to_string())?;
    let tail = stored::tail(&view, parts.wal)?;
    let nodes = apply::nodes(&view).map_err(|error| error.to_string())?;
    let membership = match &parts.contacts {
        Some(contacts) if tail.membership.log_id.is_none() => contacts.clone(),
        Some(_) | None => tail.membership,
    };

    // A new reset is only in the log until this start applies it.
    let mut reset_history = ResetHistory::new(tail.resets, &nodes);
    let left = tail.retired.iter().filter(|(_, reason)| RetirementReason::was_reset(reason));
    reset_history.left_behind.extend(left.map(|(node, _)| *node));

    let mut epochs = tail.epochs;
    for (node, record) in nodes {
        let epoch = epochs.entry(node).or_default();
        *epoch = record.epoch.max(*epoch);
    }

    let state = LocalState {
        node: parts.identity.node,
        epoch: parts.identity.epoch,
        vote: parts.wal.hard_state().vote,
        last: stored::end(&view, parts.wal),
        voters: wire::voters(&membership),
        known: epochs,
        reset_history,
        joining: parts.identity.phase.joins(),
        wire_versions: versions::own().wire.clone(),
        format: versions::own().format,
    };
    Ok((state, membership))
}

impl StartupCheck {
    /// Reads the local state. The error describes what could not be read.
    pub fn new(parts: StartupCheckParts<'_>) -> Result<Self, String> {
        let (own, membership) = read_local_state(&parts)?;
        let StartupCheckParts { transport, peer_records, identity, incarnation, member, .. } =
            parts;

        if !own.joining {
            let left_behind = &own.reset_history.left_behind;
            let known = own.known.keys().filter(|node| !left_behind.contains(node));
            peer_records.meet(own.voters.members.iter().chain(known).copied());
        }
        peer_records.note_own(member);

        let request = request(identity, incarnation, member, &own);
        let is_voter = own.voters.all().contains(&identity.node);
        let finder = ProbeClient {
            cluster: identity.cluster,
            node: identity.node,
            incarnation,
            transport: Arc::clone(&transport),
        };
        Ok(Self {
            env: parts.env.clone(),
            transport,
            peer_records,
            own,
            member: Member { learner: !is_voter, ..member.clone() },
            request: request.encode_to_vec().into(),
            others: wire::others(&membership, identity.node),
            compare: parts.compare,
            responses: BTreeMap::new(),
            finder,
            successors: BTreeMap::new(),
            lacking_bytes: 0,
            store: parts.store.clone(),
        })
    }

    /// Returns the local state that is compared.
    pub const fn own(&self) -> &LocalState {
        &self.own
    }

    /// Repeats the check until there is a decision other than [`StartupDecision::Wait`].
    pub async fn run(mut self) -> StartupDecision {
        let mut backoff = BACKOFF_MIN;
        let mut rounds = 0u32;
        let mut grace_end = None;
        let mut last_logged = None;

        loop {
            if let Some(order) = self.peer_records.order() {
                if let Some(restored) = self.find_target(&order).await {
                    return StartupDecision::Restored(restored);
                }
                self.env.clock.sleep(TARGET_POLL_INTERVAL).await;
                continue;
            }

            let decision = self.round().await;
            if decision == StartupDecision::Proceed && self.lacks_space() {
                self.env.clock.sleep(BACKOFF_MAX).await;
                continue;
            }
            if decision == StartupDecision::Proceed && self.has_silent_voter() {
                // After a power cut all servers start at once, and the one that remembers most may
                // be the last to open its port.
                let now = self.env.clock.now();
                let deadline = *grace_end.get_or_insert(now + GRACE);
                if now < deadline {
                    self.env.clock.sleep(BACKOFF_MIN).await;
                    continue;
                }
            }

            let StartupDecision::Wait { missing } = &decision else {
                return self.check_successor(decision).await;
            };
            if rounds.is_multiple_of(LOG_EVERY_ROUNDS) {
                self.log_missing(missing);
                // In the first round, the peers may still be starting.
                if rounds > 0
                    && let Some(text) = self.lost_quorum_message()
                    && last_logged.as_ref() != Some(&text)
                {
                    announce!(EventId::MajorityForgot, "{text}");
                    last_logged = Some(text);
                }
            }

            rounds = rounds.saturating_add(1);
            self.env.clock.sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Looks for a peer that serves the data which an order to replace this node's data refers to.
    async fn find_target(&self, order: &Order) -> Option<Restored> {
        let mut peers = self.reachable();
        peers.retain(|peer| order.servers.iter().all(|server| server.id != peer.id.get()));
        peers.extend(order.servers.iter().map(wire::voter));
        let probes = peers.iter().map(|peer| async { (peer.id, self.finder.probe(peer).await) });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Some((who, reply)) = probes.next().await {
            if let Some(reply) = reply.filter(|reply| sides::serves_target(reply, order.target)) {
                let resets = sides::resets(&reply).to_vec();
                return Some(Restored { who, membership: reply.membership?, resets });
            }
        }
        None
    }

    /// Returns whether a joining node lacks the space for the cluster's data. It would otherwise
    /// fill its card, be dropped by the leader, and start over.
    fn lacks_space(&self) -> bool {
        let needed = self.lacking_bytes + SPARE_BYTES;
        let free = self.env.disk.free_bytes(self.store.path()).unwrap_or(u64::MAX);
        let lacks = self.own.joining && 0 < self.lacking_bytes && free < needed;
        self.peer_records.note_lack_of_space(lacks.then_some(LackOfSpace { needed, free }));
        lacks
    }

    /// Returns whether a voter that may remember this node has not responded.
    fn has_silent_voter(&self) -> bool {
        let others = self.others.iter().filter(|other| !other.learner);
        !self.own.joining && others.into_iter().any(|other| !self.responses.contains_key(&other.id))
    }

    /// Changes the decision for a replaced node from "retired" to "lost data" if the member that
    /// replaced it no longer responds, so that this node may rejoin.
    async fn check_successor(&self, decision: StartupDecision) -> StartupDecision {
        let StartupDecision::Retired { who, .. } = decision else { return decision };
        let Some(Successor { member, membership }) = self.successors.get(&who) else {
            return decision;
        };
        for _ in 0..SUCCESSOR_CALLS {
            if !self.finder.responding(std::slice::from_ref(member)).await.is_empty() {
                return decision;
            }
        }
        self.peer_records.note_reported_membership(membership);
        StartupDecision::DataLost { what: LostState::Member { known: member.id }, who }
    }

    fn log_missing(&self, missing: &BTreeSet<NodeId>) {
        let name = |node: &NodeId| {
            let other = self.others.iter().find(|other| other.id == *node);
            other.map_or_else(
                || node.to_string(),
                |other| format!("{} ({})", other.name, other.peer_urls.join(", ")),
            )
        };
        let names: Vec<String> = missing.iter().map(name).collect();
        tracing::info!(
            { fields::CODE } = "waiting-for-majority",
            "waiting for a majority of the servers before taking part; no response yet from {}",
            names.join(", ")
        );
    }

    /// Returns the message for the operator if no quorum can form, because voters have lost their
    /// data and wait for admission under new ids.
    pub(super) fn lost_quorum_message(&self) -> Option<String> {
        if self.own.joining {
            return None;
        }

        let mut members = self.others.clone();
        members.push(self.member.clone());

        // A server that has lost its data responds with its old name and a new id.
        let member_ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
        let mut newcomers = self.peer_records.seen();
        newcomers.retain(|seen| self.has_responded(seen.id) && !member_ids.contains(&seen.id));

        let mut responding = BTreeSet::from([self.own.node]);
        let mut lost_data = BTreeSet::new();
        for other in &self.others {
            if self.has_responded(other.id) {
                responding.insert(other.id);
            } else if newcomers.iter().any(|newcomer| newcomer.name == other.name) {
                lost_data.insert(other.id);
            }
        }

        lost_quorum_message(&members, &lost_data, &responding)
    }

    /// Returns whether a peer has responded in the latest round.
    fn has_responded(&self, peer: NodeId) -> bool {
        self.responses.get(&peer).is_some_and(|response| !response.earlier)
    }

    /// Queries every known node once, and returns the decision. The responses from earlier rounds
    /// still count.
    pub(super) async fn round(&mut self) -> StartupDecision {
        for response in self.responses.values_mut() {
            response.earlier = true;
        }
        let mut calls: FuturesUnordered<_> = self
            .reachable()
            .into_iter()
            .map(|other| {
                let request = self.request.clone();
                let call = self.transport.call(&other, Method::Hello, request, PEER_TIMEOUT);
                async move { (other, call.await) }
            })
            .collect();
        let mut decision = decide(&self.own, &self.responses);
        let mut grace = None;
        loop {
            if decision != StartupDecision::Proceed {
                grace = None;
            } else if grace.is_none() {
                grace = Some(self.env.clock.sleep(GRACE));
            }
            let responded = match &mut grace {
                None => calls.next().await,
                Some(over) => tokio::select! {
                    biased;
                    responded = calls.next() => responded,
                    () = over => None,
                },
            };
            let Some((other, result)) = responded else { return decision };
            self.note(&other, result);
            decision = decide(&self.own, &self.responses);
            if !decision.may_change() {
                return decision;
            }
        }
    }

    /// Returns the members and all nodes that have called, because the known members may all have
    /// moved or been replaced.
    fn reachable(&self) -> Vec<Member> {
        let mut reachable = self.peer_records.seen();
        reachable.retain(|seen| seen.id != self.own.node);
        for other in &self.others {
            if reachable.iter().all(|seen| seen.id != other.id) {
                reachable.push(other.clone());
            }
        }
        // A restored server responds at its old address under a new id.
        for id in self.transport.unexpected_peers() {
            if reachable.iter().all(|known| known.id != id) {
                reachable.push(Member { id, ..Member::default() });
            }
        }
        reachable
    }

    /// Adopts a newer membership for the next round, if it continues this node's history.
    fn learn(&mut self, reply: &HelloReply) {
        if let Some(membership) = &reply.membership {
            let members = &wire::voters(membership).members;
            if !self.own.joining && !members.contains(&self.own.node) {
                return;
            }
            if !self.own.joining {
                self.peer_records.meet(members.iter().copied());
                self.peer_records.note_reported_membership(membership);
            }
            let known = self.responses.values().map(|response| response.voters.log_id);
            if known.fold(self.own.voters.log_id, Option::max) < wire::voters(membership).log_id {
                self.others = wire::others(membership, self.own.node);
            }
        }
    }

    /// Interprets a peer's reply. If a reset or restore separates the peer from this node, only a
    /// report of this node's removal counts.
    fn interpret(&mut self, other: &Member, reply: &HelloReply) -> Option<PeerResponse> {
        let side = sides::compare(self.own.side(self.own.joining), other.id, reply);
        let resets = &self.own.reset_history.resets;
        self.peer_records.note_side(other, reply, &side, resets, self.env.clock.now());

        match side {
            Side::Same if self.is_member_or_caller(other.id) => Some(self.accept(other, reply)),
            Side::Retired(reason) => Some(PeerResponse {
                retired: Some(reason),
                wire_versions: wire::response(reply, None).wire_versions,
                ..PeerResponse::default()
            }),
            Side::Other(_) if is_planted(Mutant::RestoreAlwaysFollowed) => {
                let target = sides::resets(reply).last()?.id;
                self.peer_records.order.send_replace(Some(Order { target, ..Order::default() }));
                None
            }
            Side::Same | Side::Other(_) => None,
        }
    }

    fn is_member_or_caller(&self, peer: NodeId) -> bool {
        self.others.iter().chain(&self.peer_records.seen()).any(|known| known.id == peer)
    }

    /// Records the reply of a peer on the same side, and converts it for the decision.
    fn accept(&mut self, other: &Member, reply: &HelloReply) -> PeerResponse {
        // A peer that was called by its id alone may have sent its name meanwhile, and must keep
        // it.
        let named = reply.self_.as_ref().filter(|own| other.name.is_empty() && own.id != 0);
        let member = named.map_or_else(|| other.clone(), wire::voter);
        let incarnation = Incarnation { number: reply.incarnation, member };
        let unknown_epoch = 0;
        self.peer_records.note_incarnation(other.id, unknown_epoch, incarnation);
        self.learn(reply);

        let local_bytes = self.store.size().map_or(0, |size| size.total);
        self.lacking_bytes = reply.state_bytes.saturating_sub(local_bytes);

        let successor = Successor::of(self.own.node, &self.member.name, reply);
        self.successors.extend(successor.map(|successor| (other.id, successor)));
        let last = reply.last.as_ref().map(wire::log_id);
        if let Some(last) = last.filter(|last| last.leader == self.own.node) {
            self.peer_records.note_led_to(last);
        }

        let recorded = Some(&reply.flags).filter(|flags| !flags.is_empty());
        wire::response(reply, recorded.and_then(|flags| (self.compare)(flags)))
    }

    fn note(&mut self, other: &Member, result: Result<Bytes, CallError>) {
        let response = match result {
            Ok(reply) => match HelloReply::decode(reply) {
                Ok(reply) => self.interpret(other, &reply),
                Err(error) => {
                    Some(PeerResponse { release: error.to_string(), ..PeerResponse::default() })
                }
            },
            Err(CallError::Refused(refused)) => refusal(refused),
            Err(CallError::Unreachable(_) | CallError::Interrupted(_)) => None,
        };
        if let Some(response) = response {
            self.responses.insert(other.id, response);
        }
    }
}

/// Interprets a refusal. Returns `None` if a retry may succeed.
fn refusal(refused: Refused) -> Option<PeerResponse> {
    match refused {
        Refused::Removed(reason) => {
            Some(PeerResponse { retired: Some(reason), ..PeerResponse::default() })
        }
        Refused::Duplicate(found) => {
            Some(PeerResponse { duplicate: Some(found), ..PeerResponse::default() })
        }
        Refused::Incompatible(found) => {
            Some(PeerResponse { release: found, ..PeerResponse::default() })
        }
        // The peer may be lagging or starting.
        Refused::NotReady(_)
        | Refused::NotAMember
        | Refused::WrongCluster(_)
        | Refused::Malformed(_)
        | Refused::Busy
        | Refused::NotLeader(_) => None,
    }
}
