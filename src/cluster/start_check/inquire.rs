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
//! # Invariants
//!
//! - A node that is not known is not heard (votes, entries, proposals) before it has shown a
//!   committed membership that contains this node and continues its history.
//! - Nothing is decided here: see `verdict` and `history`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;

use super::book::HelloBook;
use super::history::{self, Shown};
use super::verdict::{Forgotten, Own};
use super::wire;
use crate::raft::storage::stored;
use crate::raft::transport::{Method, Transport};
use crate::raft::{Leaving, Member, Node};
use k3s_server_base::env::Clock;
use k3s_server_base::proto::node::{HelloReply, StoredMembership};
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_store::apply;

/// How long one other may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Between two rounds: a node that is still not heard calls again soon.
const PAUSE: Duration = Duration::from_millis(500);

/// Until a member that did not answer is asked again.
const ANSWERS_AGAIN: Duration = Duration::from_secs(10);

/// Until all members are asked again. A reset on the other side needs no new leader on this one.
const ALL_AGAIN: Duration = Duration::from_secs(30);

/// A running node's questions. See the module documentation.
pub struct Inquirer {
    /// The cluster.
    pub cluster: ClusterId,
    /// The number of this run of the process.
    pub incarnation: u64,
    /// What this node had when it started.
    pub own: Own,
    /// Who calls, and who is known.
    pub book: Arc<HelloBook>,
    /// How others are reached.
    pub transport: Arc<dyn Transport>,
}

/// This node's data is an old image.
#[derive(Clone, Debug, PartialEq)]
pub struct Outdated {
    /// What shows it.
    pub what: Forgotten,
    /// Who remembers.
    pub who: NodeId,
    /// The members, by which the others are found.
    pub membership: StoredMembership,
}

impl Inquirer {
    /// Completes when another node shows that this one has forgotten something.
    pub async fn run(mut self, node: &Node) -> Outdated {
        let clock: Arc<dyn Clock> = Arc::clone(&node.env().clock);
        let (mut callers, mut status) = (self.book.callers(), node.watch_status());
        let (mut leader, mut unasked) = (None, BTreeSet::new());
        let (mut next, mut all_again) = (clock.now(), clock.now());
        loop {
            let now = status.borrow_and_update().clone();
            let members: Vec<NodeId> = now.members.iter().map(|member| member.id).collect();
            if now.leader.is_some() && (leader != now.leader || all_again <= clock.now()) {
                leader = now.leader;
                unasked = members.iter().copied().filter(|id| *id != self.own.node).collect();
                next = clock.now();
                all_again = next + Timings::of_process().pause(ALL_AGAIN);
            }
            // A new server goes through memberships from before its time. It hears every node until
            // it reads its own name, because its leader may have come later than those.
            if members.contains(&self.own.node) {
                self.book.meet(members);
            }
            for caller in self.book.take_callers() {
                if let Some(outdated) = self.ask(node, caller).await {
                    return outdated;
                }
            }
            // The status changes with every write, and a board that is off answers none of these.
            if !unasked.is_empty() && next <= clock.now() {
                self.find_splits(&now.members, &mut unasked).await;
                next = clock.now() + Timings::of_process().pause(ANSWERS_AGAIN);
            }
            clock.sleep(PAUSE).await;
            let is_open = tokio::select! {
                called = callers.wait_for(|callers| !callers.is_empty()) => called.is_ok(),
                changed = status.changed() => changed.is_ok(),
                () = clock.sleep(Timings::of_process().pause(ANSWERS_AGAIN)) => true,
            };
            if !is_open {
                // This task ends with the node.
                return std::future::pending().await;
            }
        }
    }

    /// Asks members whether they are on the other side of a reset. Those that answer are asked no
    /// more.
    async fn find_splits(&self, members: &[Member], unasked: &mut BTreeSet<NodeId>) {
        let asked = members.iter().filter(|member| unasked.contains(&member.id));
        let answers = asked.map(|member| async { Some((member.id, self.hello(member).await?)) });
        for (member, reply) in join_all(answers).await.into_iter().flatten() {
            unasked.remove(&member);
            if reply.retired && Leaving::was_reset(&reply.retired_reason) {
                self.book.note_split(member, reply.retired_reason);
            }
        }
        unasked.retain(|id| members.iter().any(|member| member.id == *id));
    }

    async fn hello(&self, to: &Member) -> Option<HelloReply> {
        let probe = wire::probe(self.cluster, self.own.node, self.incarnation);
        let answer = self.transport.call(to, Method::Hello, probe, ANSWER_TIMEOUT).await;
        HelloReply::decode(answer.ok()?).ok()
    }

    async fn ask(&mut self, node: &Node, caller: NodeId) -> Option<Outdated> {
        let known = self.book.known(caller);
        let place = known.place.or_else(|| known.incarnation.map(|incarnation| incarnation.member));
        let place = place.unwrap_or_else(|| Member { id: caller, ..Member::default() });
        let reply = self.hello(&place).await?;
        let said = wire::said(&reply, None);
        self.refresh(node);
        let mut forgot = self.own.forgot_while_running(&said);
        if forgot.is_some() {
            // A member may have come just now, and this node's log have it and not yet its status.
            node.env().clock.sleep(PAUSE).await;
            self.refresh(node);
            forgot = self.own.forgot_while_running(&said);
        }
        if let Some(what) = forgot {
            let membership = reply.membership.unwrap_or_default();
            return Some(Outdated { what, who: caller, membership });
        }
        let met = |node| self.own.has_met(node);
        match history::read(self.own.node, &self.own.voters, &said.voters, &met) {
            Shown::Continues => {
                tracing::info!("node {caller} became a member while this server was away");
                self.book.meet(said.voters.members);
            }
            // It was told of them when it joined.
            Shown::Known => self.book.meet(said.voters.members),
            Shown::Forgotten | Shown::Without => {}
        }
        None
    }

    /// Takes up what has been applied since. A store that cannot be read stops the node by its own
    /// channel.
    fn refresh(&mut self, node: &Node) {
        for member in node.status().members.iter() {
            self.own.known.entry(member.id).or_default();
        }
        let Ok(view) = node.store().read() else { return };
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
