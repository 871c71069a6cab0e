//! Asks nodes that call a running one whether its card is an old image: it may be alone, and then
//! it has asked no peer when it started.
//!
//! A node that is refused by a member, or is called by a node that it has never heard of, asks back
//! once. The answer has a membership and what is remembered of this node. Either the other has come
//! while this node was away, and is heard from then on, or this node has forgotten something.
//!
//! After a change of the leader, and now and then, it also asks every member whether that was reset
//! to a cluster of its own. Only a leader calls all others anyway.
//!
//! After a reset the two sides may not know each other's ids. So the leader calls the servers that
//! were left behind until they have joined again, and every node asks a stranger that answers at a
//! member's address. A node that serves on another side is asked again and again, until it stops.
//!
//! # Invariants
//!
//! - A node that is not known is not heard (votes, entries, proposals) before it has shown a
//!   committed membership that contains this node and continues its history.
//! - Nothing is decided here: see `verdict`, `history` and `sides`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;

use super::decision::{LocalState, LostState, Restored};
use super::history::{self, MembershipEvidence};
use super::peer_records::PeerRecords;
use super::sides::{Cause, Past, QUORUM_PATIENCE, Side};
use super::splits::Split;
use super::standpoint::{self, Standpoint};
use super::successor::Successor;
use super::wire;
use k3s_server_base::env::Clock;
use k3s_server_base::proto::node::{HelloReply, StoredMembership};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{Method, Transport};
use k3s_server_raft::{self as raft, Member, Node, Status};
use k3s_server_store::apply;

/// How long one other may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Between two rounds: a node that is still not heard calls again soon.
const PAUSE: Duration = Duration::from_millis(500);

/// Until a member that did not answer is asked again.
const ANSWERS_AGAIN: Duration = Duration::from_secs(10);

/// Until all members are asked again. A reset on the other side needs no new leader on this one.
const ALL_AGAIN: Duration = Duration::from_secs(30);

/// Between two calls to servers that a reset has left behind: a tenth of the time since the start,
/// within these bounds. Until they are called, a quorum of them takes writes.
const CALLS_AGAIN: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(120));

/// A running node's questions.
pub struct RunningCheck {
    /// The cluster.
    pub cluster: ClusterId,
    /// The number of this run of the process.
    pub incarnation: u64,
    /// What this node had when it started.
    pub own: LocalState,
    /// The callers, and the known nodes.
    pub book: Arc<PeerRecords>,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
}

/// This node's data is an old image.
#[derive(Clone, Debug, PartialEq)]
pub struct OutdatedData {
    /// What shows it.
    pub what: LostState,
    /// The node that remembers.
    pub who: NodeId,
    /// The members, by which the others are found.
    pub membership: StoredMembership,
}

/// Why a node cannot go on with its data.
#[derive(Clone, Debug, PartialEq)]
pub enum DataProblem {
    /// It has forgotten something.
    Outdated(OutdatedData),
    /// It is from before a restore.
    Restored(Restored),
}

/// When the nodes across a reset were spoken to.
struct Across {
    began: Instant,
    /// Of the next call to those that were left behind.
    next_call: Instant,
    /// When a stranger may be asked again.
    strangers: BTreeMap<NodeId, Instant>,
    /// Nodes that were made to ask this one while it served.
    prompted: BTreeSet<NodeId>,
    /// When this node last had a quorum, or began to look for one.
    served: Instant,
}

/// Raft names the last leader until there is another, and a node that is left alone never gets one.
fn has_quorum(node: &Node) -> bool {
    crate::status::status(node).leader.is_some()
}

impl RunningCheck {
    /// Completes when another node shows that this one's data is of the past.
    pub async fn run(mut self, node: &Node) -> DataProblem {
        let clock: Arc<dyn Clock> = Arc::clone(&node.env().clock);
        let (mut callers, mut status) = (self.book.callers(), node.watch_status());
        let (mut leader, mut unasked, began) = (None, BTreeSet::new(), clock.now());
        let (mut next, mut all_again) = (began, began);
        let (strangers, prompted) = Default::default();
        let mut across = Across { began, next_call: began, strangers, prompted, served: began };
        let timings = Timings::of_process();
        loop {
            let now = status.borrow_and_update().clone();
            let members: Vec<NodeId> = now.members.iter().map(|member| member.id).collect();
            let votes = now.member(self.own.node).is_some_and(|own| !own.learner);
            let serves = votes && has_quorum(node);
            // Also when it has served until a moment ago.
            if self.book.serves() || serves {
                (across.served, self.own.served) = (clock.now(), Some(clock.wall()));
            }
            self.book.note_serves(serves);
            if now.leader.is_some() && (leader != now.leader || all_again <= clock.now()) {
                leader = now.leader;
                self.refresh_past(node);
                unasked = members.iter().copied().filter(|id| *id != self.own.node).collect();
                next = clock.now();
                all_again = next + timings.pause(ALL_AGAIN);
            }
            // A new server goes through memberships from before its time. It hears every node
            // until it reads its own name, because its leader may have come later than those.
            if members.contains(&self.own.node) {
                self.book.meet(members);
            }
            let strangers = self.due_strangers(&now, &mut across, clock.now());
            let callers_now = self.book.take_callers();
            for who in callers_now.union(&strangers) {
                let has_called = callers_now.contains(who);
                if let Some(finding) = self.ask(node, (*who, has_called), &mut across).await {
                    return finding;
                }
            }
            // The status changes with every write, and a board that is off answers none of these.
            if !unasked.is_empty() && next <= clock.now() {
                self.find_splits(node, &mut unasked).await;
                next = clock.now() + timings.pause(ANSWERS_AGAIN);
            }
            let calls_again = self.call_left_behind(node, &now, &mut across).await;
            let idle = timings.pause(ANSWERS_AGAIN);
            clock.sleep(PAUSE).await;
            let is_open = tokio::select! {
                called = callers.wait_for(|callers| !callers.is_empty()) => called.is_ok(),
                changed = status.changed() => changed.is_ok(),
                () = clock.sleep(calls_again.map_or(idle, |again| again.min(idle))) => true,
            };
            if !is_open {
                // This task ends with the node.
                return std::future::pending().await;
            }
        }
    }

    /// Nodes that answer in a member's place or serve on another side, and were not asked lately.
    fn due_strangers(
        &self,
        status: &Status,
        across: &mut Across,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        across.strangers.retain(|_, again| now < *again);
        let mut due = BTreeSet::from_iter(self.transport.strangers());
        due.retain(|id| status.member(*id).is_none());
        for Split { place, .. } in self.book.splits.all(now) {
            if status.members.iter().any(|member| member.replaces == Some(place.id)) {
                self.book.splits.note(place.id, None);
            } else {
                due.insert(place.id);
            }
        }
        due.retain(|id| !across.strangers.contains_key(id));
        let again = now + Timings::of_process().pause(ANSWERS_AGAIN);
        across.strangers.extend(due.iter().map(|id| (*id, again)));
        due
    }

    /// As the leader, has the servers ask this one that the last reset has left behind. Returns how
    /// soon that is due again, if any of them is still missing.
    async fn call_left_behind(
        &self,
        node: &Node,
        status: &Status,
        across: &mut Across,
    ) -> Option<Duration> {
        let clock = &node.env().clock;
        let left = self.own.past.resets.last().filter(|_| status.leader == Some(status.node))?;
        let mut left: Vec<Member> = left.left.iter().cloned().map(raft::member_from_wire).collect();
        left.retain(|one| status.members.iter().all(|member| member.name != one.name));
        if left.is_empty() {
            return None;
        }
        if across.next_call <= clock.now() {
            let answers =
                left.iter().map(|one| async move { Some((one, self.prompt(one).await?)) });
            for (one, reply) in join_all(answers).await.into_iter().flatten() {
                self.side(node, one, &reply);
            }
            let pause = clock.now().saturating_duration_since(across.began) / 10;
            across.next_call = clock.now() + pause.clamp(CALLS_AGAIN.0, CALLS_AGAIN.1);
        }
        Some(across.next_call.saturating_duration_since(clock.now()))
    }

    fn side(&self, node: &Node, place: &Member, reply: &HelloReply) -> Side {
        let joining = self.own.joining && node.status().member(self.own.node).is_none();
        let (own, book, clock) = (&self.own, &*self.book, &*node.env().clock);
        Standpoint { own, joining, book, clock }.side(place, reply)
    }

    /// Asks members whether they are on the other side of a reset. Those that answer are asked no
    /// more.
    async fn find_splits(&self, node: &Node, unasked: &mut BTreeSet<NodeId>) {
        let members = node.status().members;
        let asked = members.iter().filter(|member| unasked.contains(&member.id));
        let answers = asked.map(|member| async move { Some((member, self.hello(member).await?)) });
        for (member, reply) in join_all(answers).await.into_iter().flatten() {
            unasked.remove(&member.id);
            if self.side(node, member, &reply) != Side::Same {
                self.book.note_caller(member.id);
            }
        }
        unasked.retain(|id| members.iter().any(|member| member.id == *id));
    }

    async fn hello(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, wire::probe(self.cluster, self.own.node, self.incarnation)).await
    }

    /// A hello that makes the other node ask this one in turn.
    async fn prompt(&self, to: &Member) -> Option<HelloReply> {
        self.call(to, wire::ask_back(self.cluster, self.book.own()?, self.incarnation)).await
    }

    async fn call(&self, to: &Member, hello: Bytes) -> Option<HelloReply> {
        let answer = self.transport.call(to, Method::Hello, hello, ANSWER_TIMEOUT).await;
        HelloReply::decode(answer.ok()?).ok()
    }

    async fn ask(
        &mut self,
        node: &Node,
        (who, has_called): (NodeId, bool),
        across: &mut Across,
    ) -> Option<DataProblem> {
        let known = self.book.known(who);
        let place = known.place.or_else(|| known.incarnation.map(|incarnation| incarnation.member));
        let mut splits = self.book.splits.all(node.env().clock.now()).into_iter();
        let place = place.or_else(|| Some(splits.find(|split| split.place.id == who)?.place));
        let place = place.unwrap_or_else(|| Member { id: who, ..Member::default() });
        let reply = self.hello(&place).await?;
        self.refresh(node);
        self.refresh_past(node);
        let follow =
            |cause, reply| Some(DataProblem::Restored(standpoint::restored(cause, who, reply)));
        let is_stranded = across.served + QUORUM_PATIENCE <= node.env().clock.now();
        match self.side(node, &place, &reply) {
            Side::Same if has_called => {
                return self.compare(node, who, reply).await.map(DataProblem::Outdated);
            }
            // An old image whose id is retired: no member calls it under that id.
            Side::Same => {
                if self.book.serves() && reply.serves {
                    self.prompt(&place).await;
                }
                return None;
            }
            Side::Joined(cause) => return follow(cause, reply),
            Side::Called { on, .. } if is_stranded && !has_quorum(node) => {
                return follow(Cause::Called(on), reply);
            }
            // It may not know where this side is. It does not prompt back, because it does not
            // serve.
            Side::LeftBehind { .. } if self.book.serves() && !reply.serves => {
                self.prompt(&place).await;
            }
            Side::Called { .. } | Side::LeftBehind { .. } | Side::Ahead(_) | Side::Apart(_) => {}
        }
        // Once, or the two would ask each other for ever.
        if self.book.serves() && reply.serves && across.prompted.insert(who) {
            self.prompt(&place).await;
        }
        None
    }

    /// With a node of the same side: one of the two may have been away, or be an old image.
    async fn compare(
        &mut self,
        node: &Node,
        caller: NodeId,
        reply: HelloReply,
    ) -> Option<OutdatedData> {
        let said = wire::said(&reply, None);
        let mut forgot = self.own.forgot_while_running(&said);
        if forgot.is_some() {
            // A member may have come just now, and this node's log have it and not yet its status.
            node.env().clock.sleep(PAUSE).await;
            self.refresh(node);
            forgot = self.own.forgot_while_running(&said);
        }
        if let Some(what) = forgot {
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
        match history::read(self.own.node, &self.own.voters, &said.voters, &met) {
            MembershipEvidence::Continues => {
                tracing::info!("node {caller} became a member while this server was away");
                self.book.meet(said.voters.members);
            }
            // It was told of them when it joined.
            MembershipEvidence::Known => self.book.meet(said.voters.members),
            MembershipEvidence::Forgotten | MembershipEvidence::Without => {}
        }
        None
    }

    /// A node that has joined in this run has got these records from the leader.
    fn refresh_past(&mut self, node: &Node) {
        let Ok(view) = node.store().read() else { return };
        let resets = apply::resets(&view).unwrap_or_default();
        if self.own.past.resets.len() <= resets.len() {
            self.own.past = Past::new(resets, &apply::nodes(&view).unwrap_or_default());
        }
    }

    /// Takes up what has been applied since. A store that cannot be read stops the node by its own
    /// channel.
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
