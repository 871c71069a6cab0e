//! Continues the check while a node runs. An old image that is alone in its membership has queried
//! no peer at its start.
//!
//! When a member refuses this node, or an unknown node calls it, this node queries that peer once.
//! The response shows either that the peer joined while this node was offline, or that this node
//! has lost data.
//!
//! After a change of leader, and periodically, this node also checks every member for a reset.
//! Without this, followers would never contact each other.
//!
//! After a reset or restore, the two sides may not know each other's ids. The leader therefore
//! calls the servers that were left behind until they have rejoined, and every node queries an
//! unknown node that responds at a member's address. A server on another side is polled for as long
//! as it responds.
//!
//! # Invariants
//!
//! - Votes, entries and proposals from an unknown node are refused until it has shown a committed
//!   membership that contains this node and continues its history.
//! - The decisions are in `decision`, `history` and `split_brain::sides`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;

use super::decision::{LocalState, LostState};
use super::history::{self, MembershipEvidence};
use super::peer_records::PeerRecords;
use super::successor::Successor;
use super::wire;
use crate::split_brain::sides::{self, ResetHistory, Side};
use crate::split_brain::splits::Split;
use k3s_server_base::env::Clock;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::node::{HelloReply, StoredMembership};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{CallError, Method, Refused, Transport};
use k3s_server_raft::{self as raft, Member, Node, Status};
use k3s_server_store::apply;

/// The pause between two rounds. A peer that is still refused calls again soon.
const PAUSE: Duration = Duration::from_millis(500);

/// The interval at which an unresponsive member or an unknown node is queried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The interval at which all members are queried. A reset elsewhere causes no election on this
/// side.
const MEMBER_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The bounds of the interval between calls to servers that a reset has left behind. Within them,
/// the interval is a tenth of this node's uptime.
const LEFT_BEHIND_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(2));

/// The task that repeats the startup check while the node runs, to detect outdated data and split
/// brains.
pub struct RunningCheck {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The random number that identifies this run of the process.
    pub incarnation: u64,
    /// The local state at the start.
    pub own: LocalState,
    /// The records of the peers.
    pub peer_records: Arc<PeerRecords>,
    /// The transport to the peers.
    pub transport: Arc<dyn Transport>,
}

/// The evidence that this node's data is an old image.
#[derive(Clone, Debug, PartialEq)]
pub struct OutdatedData {
    /// The state that this node has lost.
    pub what: LostState,
    /// The peer that remembers it.
    pub who: NodeId,
    /// The peer's membership, through which this node finds the cluster again.
    pub membership: StoredMembership,
}

/// The reason why a running node must stop serving.
#[derive(Clone, Debug, PartialEq)]
pub enum DataProblem {
    /// The node's data is an old image.
    Outdated(OutdatedData),
    /// The node has received an order to replace its data.
    Ordered,
}

/// The schedule of calls to nodes that are not members.
struct CallSchedule {
    began: Instant,
    /// The time of the next call to the servers that were left behind.
    next_call: Instant,
    /// The time at which each unknown node may be queried again.
    unknown_nodes: BTreeMap<NodeId, Instant>,
    /// The serving nodes that were already prompted to query this one.
    prompted: BTreeSet<NodeId>,
}

impl CallSchedule {
    fn new(began: Instant) -> Self {
        Self { began, next_call: began, unknown_nodes: BTreeMap::new(), prompted: BTreeSet::new() }
    }
}

/// A round in which every other member is checked for a reset.
struct MemberRound {
    /// The leader when the round began.
    leader: Option<NodeId>,
    /// The members that have not responded in this round.
    unchecked: BTreeSet<NodeId>,
    next_attempt: Instant,
    ends: Instant,
}

impl MemberRound {
    /// Returns whether the round's time is up, or another server has become the leader.
    fn is_over(&self, status: &Status, now: Instant) -> bool {
        let has_new_leader = status.leader.is_some() && status.leader != self.leader;
        has_new_leader || now >= self.ends
    }
}

impl RunningCheck {
    /// Completes when the node must stop serving its data.
    pub async fn run(self, node: &Node) -> DataProblem {
        self.peer_records.note_running(node);
        let mut order = self.peer_records.order.subscribe();
        tokio::select! {
            biased;
            _ = order.wait_for(Option::is_some) => DataProblem::Ordered,
            outdated = self.poll_peers(node) => DataProblem::Outdated(outdated),
        }
    }

    /// Queries callers, unknown nodes and members until one of them shows that this node's data is
    /// outdated.
    async fn poll_peers(mut self, node: &Node) -> OutdatedData {
        let clock: Arc<dyn Clock> = Arc::clone(&node.env().clock);
        let retry_interval = Timings::of_process().pause(RETRY_INTERVAL);
        let mut peers_to_query = self.peer_records.peers_to_query();
        let mut statuses = node.watch_status();
        let mut schedule = CallSchedule::new(clock.now());
        let mut round = self.begin_round(node, &node.status());

        loop {
            let status = statuses.borrow_and_update().clone();
            if round.is_over(&status, clock.now()) {
                round = self.begin_round(node, &status);
            }

            // A new server replays memberships from before it joined. It accepts every node until
            // it finds its own id, because its leader may have joined later than those memberships.
            if status.member(self.own.node).is_some() {
                self.peer_records.meet(status.members.iter().map(|member| member.id));
            }

            let unknown_nodes = self.due_unknown_nodes(&status, &mut schedule, clock.now());
            let queued = self.peer_records.take_peers_to_query();
            for peer in queued.union(&unknown_nodes) {
                let is_queued = queued.contains(peer);
                if let Some(outdated) = self.query(node, *peer, is_queued, &mut schedule).await {
                    return outdated;
                }
            }

            // The status changes with every write, so the retries need their own timer.
            if !round.unchecked.is_empty() && clock.now() >= round.next_attempt {
                self.find_splits(node, &mut round.unchecked).await;
                round.next_attempt = clock.now() + retry_interval;
            }

            let until_next_call = self.call_left_behind(node, &status, &mut schedule).await;
            let idle_time = until_next_call.unwrap_or(retry_interval).min(retry_interval);
            clock.sleep(PAUSE).await;
            let is_running = tokio::select! {
                called = peers_to_query.wait_for(|peers| !peers.is_empty()) => called.is_ok(),
                changed = statuses.changed() => changed.is_ok(),
                () = clock.sleep(idle_time) => true,
            };
            if !is_running {
                // This task ends with the node.
                return std::future::pending().await;
            }
        }
    }

    fn begin_round(&mut self, node: &Node, status: &Status) -> MemberRound {
        self.refresh_reset_history(node);

        // Without a quorum, the operator needs to know soon whether members hold orders.
        let length = if self.peer_records.serves() { MEMBER_POLL_INTERVAL } else { RETRY_INTERVAL };
        let now = node.env().clock.now();
        let members = status.members.iter().map(|member| member.id);
        MemberRound {
            leader: status.leader,
            unchecked: members.filter(|id| *id != self.own.node).collect(),
            next_attempt: now,
            ends: now + Timings::of_process().pause(length),
        }
    }

    /// Returns the unknown nodes and the servers on other sides that are due to be queried.
    fn due_unknown_nodes(
        &self,
        status: &Status,
        schedule: &mut CallSchedule,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        schedule.unknown_nodes.retain(|_, again| now < *again);
        let mut due = BTreeSet::from_iter(self.transport.unexpected_peers());
        due.retain(|id| status.member(*id).is_none());
        for Split { server, .. } in self.peer_records.splits.all(now) {
            if status.members.iter().any(|member| member.replaces == Some(server.id)) {
                self.peer_records.splits.forget(server.id);
            } else {
                due.insert(server.id);
            }
        }
        due.retain(|id| !schedule.unknown_nodes.contains_key(id));
        let again = now + Timings::of_process().pause(RETRY_INTERVAL);
        schedule.unknown_nodes.extend(due.iter().map(|id| (*id, again)));
        due
    }

    /// Prompts the servers that the last reset has left behind to query this node, if it is the
    /// leader. Returns the time until the next call, if any server is still missing.
    async fn call_left_behind(
        &self,
        node: &Node,
        status: &Status,
        schedule: &mut CallSchedule,
    ) -> Option<Duration> {
        if status.leader != Some(status.node) {
            return None;
        }

        let last_reset = self.own.reset_history.resets.last()?;
        let mut left: Vec<Member> =
            last_reset.left.iter().cloned().map(raft::member_from_wire).collect();
        left.retain(|one| status.members.iter().all(|member| member.name != one.name));
        if left.is_empty() {
            return None;
        }

        let clock = &node.env().clock;
        if clock.now() >= schedule.next_call {
            join_all(left.iter().map(|server| self.call_one_left_behind(node, server))).await;

            let now = clock.now();
            let (shortest, mut longest) = LEFT_BEHIND_INTERVAL;
            if !self.peer_records.incompatible.all(now).is_empty() {
                // Only these calls keep such a server on its list.
                longest = RETRY_INTERVAL;
            }
            let pause = now.saturating_duration_since(schedule.began) / 10;
            schedule.next_call = now + pause.clamp(shortest, longest);
        }
        Some(schedule.next_call.saturating_duration_since(clock.now()))
    }

    /// Prompts a server that was left behind, and records its side or its incompatible release.
    async fn call_one_left_behind(&self, node: &Node, server: &Member) {
        let Some(request) = self.prompt_request() else { return };
        match self.transport.call(server, Method::Hello, request, PEER_TIMEOUT).await {
            Ok(response) => {
                if let Ok(reply) = HelloReply::decode(response) {
                    self.side(node, server, &reply);
                }
            }
            Err(CallError::Refused(Refused::Incompatible(reason))) => {
                self.peer_records.incompatible.record(server, reason, node.env().clock.now());
            }
            Err(_) => {}
        }
    }

    fn side(&self, node: &Node, announced: &Member, reply: &HelloReply) -> Side {
        let joining = self.own.joining && node.status().member(self.own.node).is_none();
        let side = sides::compare(self.own.side(joining), announced.id, reply);
        let resets = &self.own.reset_history.resets;
        let now = node.env().clock.now();
        self.peer_records.note_side(announced, reply, &side, resets, now);
        side
    }

    /// Checks whether members are on another side, and removes those that respond from `unchecked`.
    async fn find_splits(&self, node: &Node, unchecked: &mut BTreeSet<NodeId>) {
        let members = node.status().members;
        let pending = members.iter().filter(|member| unchecked.contains(&member.id));
        let replies =
            pending.map(|member| async move { Some((member, self.hello(member).await?)) });
        for (member, reply) in join_all(replies).await.into_iter().flatten() {
            unchecked.remove(&member.id);
            if self.side(node, member, &reply) != Side::Same {
                self.peer_records.queue_query(member.id);
            }
        }
        unchecked.retain(|id| members.iter().any(|member| member.id == *id));
    }

    async fn hello(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, wire::probe(self.cluster, self.own.node, self.incarnation)).await
    }

    /// Sends a request that makes the peer query this node in turn.
    async fn prompt(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, self.prompt_request()?).await
    }

    fn prompt_request(&self) -> Option<Bytes> {
        Some(wire::ask_back(self.cluster, self.peer_records.own()?, self.incarnation))
    }

    async fn call(&self, to: &Member, hello: Bytes) -> Option<HelloReply> {
        let result = self.transport.call(to, Method::Hello, hello, PEER_TIMEOUT).await;
        HelloReply::decode(result.ok()?).ok()
    }

    /// Returns the name and addresses that are known of a peer, or else only its id.
    fn last_known_member(&self, peer: NodeId, now: Instant) -> Member {
        let record = self.peer_records.known(peer);
        let split = self.peer_records.splits.all(now).into_iter().find(|it| it.server.id == peer);

        record
            .announced
            .or(record.incarnation.map(|incarnation| incarnation.member))
            .or(split.map(|split| split.server))
            .unwrap_or_else(|| Member { id: peer, ..Member::default() })
    }

    /// Queries one peer, and prompts it to query this node if only the peer can be outdated.
    async fn query(
        &mut self,
        node: &Node,
        who: NodeId,
        is_queued: bool,
        schedule: &mut CallSchedule,
    ) -> Option<OutdatedData> {
        let announced = self.last_known_member(who, node.env().clock.now());
        let reply = self.hello(&announced).await?;
        self.refresh(node);
        self.refresh_reset_history(node);

        match self.side(node, &announced, &reply) {
            Side::Same if is_queued => return self.compare(node, who, reply).await,
            // The peer may be an old image with a retired id, which no member calls.
            Side::Same => {
                if self.peer_records.serves() && reply.serves {
                    self.prompt(&announced).await;
                }
                return None;
            }
            // The peer may not know this side's addresses. It does not prompt back, because it does
            // not serve.
            Side::Other(_) if self.peer_records.serves() && !reply.serves => {
                self.prompt(&announced).await;
            }
            Side::Other(_) | Side::Retired(_) => {}
        }

        // Prompt only once, or the two nodes would query each other for ever.
        if self.peer_records.serves() && reply.serves && schedule.prompted.insert(who) {
            self.prompt(&announced).await;
        }
        None
    }

    /// Compares this node with a peer on the same side. Either may have been offline or be an old
    /// image.
    async fn compare(
        &mut self,
        node: &Node,
        caller: NodeId,
        reply: HelloReply,
    ) -> Option<OutdatedData> {
        let response = wire::response(&reply, None);
        let mut lost = self.own.forgot_while_running(&response);
        if lost.is_some() {
            // A member may have just joined, and be in this node's log but not yet in its status.
            node.env().clock.sleep(PAUSE).await;
            self.refresh(node);
            lost = self.own.forgot_while_running(&response);
        }
        if let Some(what) = lost {
            let membership = reply.membership.unwrap_or_default();
            return Some(OutdatedData { what, who: caller, membership });
        }

        let name = node.status().name_of(self.own.node);
        if let Some(Successor { member, membership }) = Successor::of(self.own.node, &name, &reply)
            && self.hello(&member).await.is_none()
        {
            return Some(OutdatedData {
                what: LostState::Member { known: member.id },
                who: caller,
                membership,
            });
        }

        let met = |node| self.own.has_met(node);
        match history::read(self.own.node, &self.own.voters, &response.voters, &met) {
            MembershipEvidence::Continues => {
                tracing::info!("node {caller} became a member while this server was offline");
                self.peer_records.meet(response.voters.members);
            }
            // A joining node was given these members.
            MembershipEvidence::Known => self.peer_records.meet(response.voters.members),
            MembershipEvidence::Forgotten | MembershipEvidence::Without => {}
        }
        None
    }

    /// Reloads the resets, which a node that joined in this run has received from the leader.
    fn refresh_reset_history(&mut self, node: &Node) {
        let Ok(view) = node.store().read() else { return };
        let resets = apply::resets(&view).unwrap_or_default();
        if self.own.reset_history.resets.len() <= resets.len() {
            self.own.reset_history =
                ResetHistory::new(resets, &apply::nodes(&view).unwrap_or_default());
        }
    }

    /// Reloads the membership and the epochs. A read error is ignored, because the store reports it
    /// and stops the node.
    fn refresh(&mut self, node: &Node) {
        for member in node.status().members.iter() {
            self.own.known.entry(member.id).or_default();
        }
        let Ok(view) = node.store().read() else { return };
        self.own.last = stored::end(&view, node.wal());
        if let Ok(stored) = stored::membership(&view) {
            let voters = wire::voters(&stored);
            if self.own.voters.log_id < voters.log_id {
                self.own.voters = voters;
            }
        }
        for (node, record) in apply::nodes(&view).unwrap_or_default() {
            let epoch = self.own.known.entry(node).or_default();
            *epoch = record.epoch.max(*epoch);
        }
    }
}
