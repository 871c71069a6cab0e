//! Checks Raft's invariants at every message, every fsync and every applied batch.
//!
//! End-to-end checks alone detect little: 1,550 runs that only looked for lost writes all missed a
//! vote that was not synced. The oracle therefore checks each acknowledgement and vote at the
//! moment when a node sends it.
//!
//! # Checked invariants
//!
//! - *Persist before reply*: an acknowledged entry or a granted vote is durable on the callee's
//!   card when the response is sent. A candidate's vote for itself is durable before it requests
//!   votes.
//! - *Log matching*: a log id always has the same content and the same predecessor on all cards.
//! - *Commitment*: an entry that is reported as committed is on the cards of a majority of the
//!   voters, and is never replaced.
//! - *Leader completeness*: a leader has every committed entry.
//! - *No gap*: the state on a card covers all entries that were purged from its log.
//! - *Monotonicity*: the vote on a card, and the applied entry and the revision of a running node,
//!   never go backwards.
//! - *Equal states*: every revision has the same events on all nodes, and nodes that have applied
//!   the same entry have the same state hash.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k3s_server::mvcc::{RevisionEvents, StateHash};
use k3s_server::raft::AppliedBatch;
use k3s_server::types::{LogId, NodeId, Revision, Vote};
use k3s_server::wal::{self, LogRecord, Wal};

use crate::card::Card;
use crate::log_model::{LogModel, hash_of, rank};
use crate::membership::Voters;
use crate::world::{World, trace};

/// The checker of Raft's invariants. Clones share their observations.
#[derive(Clone)]
pub(crate) struct Oracle {
    world: World,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    cards: BTreeMap<u64, Card>,
    /// The logs of running nodes, as the nodes see them.
    logs: BTreeMap<u64, Wal>,
    entries: HashMap<LogId, Entry>,
    committed: BTreeMap<u64, LogId>,
    memberships: BTreeMap<u64, Voters>,
    votes: BTreeMap<u64, Vote>,
    nodes: BTreeMap<u64, Running>,
    /// The highest entry that each node has acknowledged. When an older image replaces a card, the
    /// value moves to `replaced`, because the acknowledgement was true when it was sent and may
    /// still be in flight.
    acknowledged: BTreeMap<u64, LogId>,
    replaced: BTreeMap<u64, LogId>,
    /// The nodes that belong to a separate cluster, such as an old image of the first server. Their
    /// decisions are not checked against those of the other nodes.
    apart: BTreeSet<u64>,
    revisions: BTreeMap<i64, Arc<RevisionEvents>>,
    hashes: BTreeMap<u64, (StateHash, NodeId)>,
    checked: Checked,
}

/// The checks that [`Oracle::suspend`] has put on hold.
pub(crate) struct Suspended(Seen);

struct Entry {
    payload_hash: u64,
    previous: Option<LogId>,
}

/// The observations about one running process.
#[derive(Default)]
struct Running {
    applied: Option<LogId>,
    revision: Revision,
    /// The last term in which this process was seen as the leader.
    led: Option<u64>,
}

/// The number of checks of each kind, which shows that none of them is vacuous.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Checked {
    pub(crate) replies: u64,
    pub(crate) votes: u64,
    pub(crate) commits: u64,
    pub(crate) leaders: u64,
    pub(crate) entries: u64,
    pub(crate) batches: u64,
    pub(crate) hashes: u64,
    pub(crate) opened: u64,
}

impl Oracle {
    pub(crate) fn new(world: World) -> Self {
        Self { world, seen: Arc::default() }
    }

    /// Registers the card of a node.
    pub(crate) fn add(&self, node: NodeId, card: Card) {
        self.lock().cards.insert(node.get(), card);
    }

    /// Returns the number of checks so far.
    pub(crate) fn checked(&self) -> Checked {
        self.lock().checked
    }

    /// Returns the events of every revision that any node has applied.
    pub(crate) fn revisions(&self) -> BTreeMap<i64, Arc<RevisionEvents>> {
        self.lock().revisions.clone()
    }

    /// Records the start of a process, which may apply earlier entries again.
    pub(crate) fn started(&self, node: NodeId) {
        self.lock().nodes.insert(node.get(), Running::default());
    }

    /// Checks records that have just become durable on a node's card.
    pub(crate) fn durable(&self, node: NodeId, records: &[LogRecord], log: &LogModel) {
        let mut seen = self.lock();
        if seen.apart.contains(&node.get()) {
            return;
        }
        for record in records {
            match record {
                LogRecord::Entry { id, payload } => {
                    if let Err(message) = seen.entry(node, *id, payload, log) {
                        self.world.violation(|| message);
                    }
                }
                LogRecord::Vote(vote) => {
                    let before = seen.votes.insert(node.get(), *vote);
                    if let Some(before) = before.filter(|before| rank(*vote) < rank(*before)) {
                        self.world.violation(|| {
                            format!("the vote of node {node} went back from {before} to {vote}")
                        });
                    }
                }
                LogRecord::Committed(_) | LogRecord::TruncateAfter(_) | LogRecord::Purge(_) => {}
            }
        }
    }

    /// Records that a node's card has lost data, because of an old image or damage.
    pub(crate) fn rolled_back(&self, node: NodeId) {
        let mut seen = self.lock();
        seen.votes.remove(&node.get());
        seen.nodes.remove(&node.get());
        if let Some(last) = seen.acknowledged.remove(&node.get()) {
            let replaced = seen.replaced.entry(node.get()).or_insert(last);
            *replaced = last.max(*replaced);
        }
    }

    /// Marks a node as a separate cluster, such as an image from before the other nodes joined. The
    /// node must never return under its id.
    pub(crate) fn apart(&self, node: NodeId) {
        self.lock().apart.insert(node.get());
    }

    /// Starts a new history after a reset or a restore on `node`. Earlier decisions are forgotten,
    /// and all other existing nodes count as a separate cluster.
    pub(crate) fn restart_history(&self, node: NodeId) {
        let mut seen = self.lock();
        let Seen { cards, checked, .. } = std::mem::take(&mut *seen);
        let apart = cards.keys().copied().filter(|other| *other != node.get()).collect();
        *seen = Seen { cards, apart, checked, ..Seen::default() };
    }

    /// Stops checking the history of all present nodes, because copies of their cards are about to
    /// run in their place.
    pub(crate) fn suspend(&self) -> Suspended {
        let mut seen = self.lock();
        let (cards, checked) = (seen.cards.clone(), seen.checked);
        let apart = cards.keys().copied().collect();
        Suspended(std::mem::replace(&mut *seen, Seen { cards, apart, checked, ..Seen::default() }))
    }

    /// Continues with the history of the original cards. Nodes that were added meanwhile count as a
    /// separate cluster.
    pub(crate) fn resume(&self, Suspended(mut before): Suspended) {
        let mut seen = self.lock();
        before.apart.extend(seen.cards.keys().filter(|node| !before.cards.contains_key(node)));
        *seen = Seen { cards: seen.cards.clone(), checked: seen.checked, ..before };
    }

    /// Checks a node's acknowledgement of the entries up to `upto`: both the entries and the vote
    /// for `leader` must be durable.
    pub(crate) fn acknowledges(&self, node: NodeId, leader: Vote, upto: Option<LogId>) {
        let mut seen = self.lock();
        seen.checked.replies += 1;
        let Some(card) = seen.cards.get(&node.get()) else { return };
        let held = card.durable(|log| upto.is_none_or(|upto| log.holds(upto)));
        let promised = card.durable(|log| log.vote);
        if let Some(upto) = upto {
            // Responses to heartbeats and to entries can arrive out of order.
            let last = seen.acknowledged.entry(node.get()).or_insert(upto);
            *last = upto.max(*last);
        }
        drop(seen);
        if !held {
            let last = self.card(node).durable(LogModel::last);
            self.world.violation(|| {
                format!(
                    "persist before reply: node {node} acknowledges {upto:?}, but its card ends \
                     at {last:?}"
                )
            });
        }
        if promised.is_none_or(|promised| rank(promised) < rank(leader)) {
            self.world.violation(|| {
                format!(
                    "persist before reply: node {node} follows {leader}, but its card has the \
                     vote {promised:?}"
                )
            });
        }
    }

    /// Records that a snapshot has durably replaced a node's state, and so covers its log up to
    /// `last`.
    pub(crate) fn has_snapshot(&self, node: NodeId, last: LogId) {
        if let Some(card) = self.lock().cards.get(&node.get()) {
            card.covered(last);
        }
    }

    /// Checks that a vote is durable when a node grants it, or requests votes as a candidate.
    pub(crate) fn votes(&self, node: NodeId, vote: Vote) {
        let mut seen = self.lock();
        seen.checked.votes += 1;
        let Some(card) = seen.cards.get(&node.get()) else { return };
        let durable = card.durable(|log| log.vote);
        drop(seen);
        if durable.is_none_or(|durable| rank(durable) < rank(vote)) {
            self.world.violation(|| {
                format!(
                    "persist before reply: node {node} votes {vote}, but its card has the vote \
                     {durable:?}"
                )
            });
        }
    }

    /// Checks that the state which a starting node has opened covers all purged entries.
    pub(crate) fn opened(&self, node: NodeId, applied: Option<LogId>) {
        let purged = self.card(node).durable(|log| log.purged);
        self.lock().checked.opened += 1;
        if applied.map(|applied| applied.index) < purged.map(|purged| purged.index) {
            self.world.violation(|| {
                format!(
                    "purged too early: the state of node {node} ends at {applied:?}, but its \
                     log is purged up to {purged:?}"
                )
            });
        }
    }

    /// Registers the log of a running node.
    pub(crate) fn runs(&self, node: NodeId, log: Wal) {
        self.lock().logs.insert(node.get(), log);
    }

    /// Checks an append request of a leader: leader completeness, and the entry that it reports as
    /// committed.
    pub(crate) fn leads(&self, node: NodeId, vote: Vote, committed: Option<LogId>) {
        let mut seen = self.lock();
        if seen.apart.contains(&node.get()) {
            return;
        }
        let first = seen.running(node).led.replace(vote.term.get()) != Some(vote.term.get());
        let newest = seen.committed.values().next_back().copied();
        if first {
            seen.checked.leaders += 1;
            trace!(self.world, "leader {node} {vote}");
            // This leader need not have the entries that a later leader has committed.
            if let Some(newest) =
                newest.filter(|newest| (newest.term.get(), newest.leader) <= rank(vote))
                && seen.logs.get(&node.get()).is_some_and(|log| !has_entry(log, newest))
            {
                self.world.violation(|| {
                    format!("leader completeness: {node} leads with {vote} without {newest}, which is committed")
                });
            }
        }
        if let Some(committed) = committed
            && let Err(message) = seen.commit(node, committed)
        {
            self.world.violation(|| message);
        }
    }

    /// Checks a batch that a node has applied, for monotonicity, equal events and commitment.
    pub(crate) fn applied(&self, node: NodeId, batch: &AppliedBatch) {
        trace!(self.world, "applied {node} {} revision {}", batch.applied, batch.revision);
        let mut seen = self.lock();
        let seen = &mut *seen;
        if seen.apart.contains(&node.get()) {
            return;
        }
        seen.checked.batches += 1;
        let running = seen.nodes.entry(node.get()).or_default();
        let index = batch.applied.index;
        let backwards = running.applied.is_some_and(|applied| index <= applied.index)
            || batch.revision < running.revision && batch.revision.get() != 0;
        if backwards {
            let (applied, revision) = (running.applied, running.revision);
            self.world.violation(|| {
                format!(
                    "node {node} applied {} revision {} after {applied:?} revision {revision}",
                    batch.applied, batch.revision
                )
            });
        }
        running.applied = Some(batch.applied);
        running.revision = running.revision.max(batch.revision);
        for events in &batch.events {
            let known =
                seen.revisions.entry(events.revision.get()).or_insert_with(|| Arc::clone(events));
            if known != events {
                self.world.violation(|| {
                    format!(
                        "revision {} is {:?} on one node and {:?} on node {node}",
                        events.revision, known, events
                    )
                });
            }
        }
        if let Err(message) = seen.commit(node, batch.applied) {
            self.world.violation(|| message);
        }
    }

    /// Checks that a node's state hash after the entry `applied` equals that of the other nodes.
    pub(crate) fn state(&self, node: NodeId, applied: LogId, hash: StateHash) {
        let mut seen = self.lock();
        if seen.apart.contains(&node.get()) {
            return;
        }
        seen.checked.hashes += 1;
        let (known, by) = *seen.hashes.entry(applied.index.get()).or_insert((hash, node));
        if known != hash {
            self.world.violation(|| {
                format!("after {applied} the state of node {node} is {hash:?}, that of node {by} is {known:?}")
            });
        }
    }

    fn card(&self, node: NodeId) -> Card {
        match self.lock().cards.get(&node.get()) {
            Some(card) => card.clone(),
            None => unreachable!("node {node} has no card"),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Seen {
    fn running(&mut self, node: NodeId) -> &mut Running {
        self.nodes.entry(node.get()).or_default()
    }

    fn entry(
        &mut self,
        node: NodeId,
        id: LogId,
        payload: &[u8],
        log: &LogModel,
    ) -> Result<(), String> {
        self.checked.entries += 1;
        let index = id.index.get();
        let payload_hash = hash_of(payload);
        let previous = index.checked_sub(1).and_then(|before| log.id_at(before));
        let known = self.entries.entry(id).or_insert(Entry { payload_hash, previous });
        if known.payload_hash != payload_hash {
            return Err(format!(
                "log matching: two different entries have the id {id}, one of them on node {node}"
            ));
        }
        match (known.previous, previous) {
            (Some(known), Some(found)) if known != found => Err(format!(
                "log matching: the entry before {id} is {known} on one node and {found} on node \
                 {node}"
            )),
            (None, Some(_)) => {
                known.previous = previous;
                Ok(())
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// Checks and records that `node` considers the entry `id` committed.
    fn commit(&mut self, node: NodeId, id: LogId) -> Result<(), String> {
        let index = id.index.get();
        if let Some(known) = self.committed.get(&index) {
            return if *known == id {
                Ok(())
            } else {
                Err(format!(
                    "commitment: node {node} considers {id} committed, but {known} was \
                     committed at that index"
                ))
            };
        }
        self.checked.commits += 1;
        self.check_quorum(node, id)?;
        self.committed.insert(index, id);
        self.learn_before(node, id);
        Ok(())
    }

    /// Marks the predecessors of a committed entry as committed, and records their memberships.
    fn learn_before(&mut self, node: NodeId, id: LogId) {
        let mut newest = Some(id);
        while let Some(id) = newest {
            newest = self.entries.get(&id).and_then(|entry| entry.previous);
            let Some(before) = newest else { break };
            if self.committed.insert(before.index.get(), before).is_some() {
                break;
            }
        }
        let Some(card) = self.cards.get(&node.get()) else { return };
        let known = card.durable(|log| {
            log.memberships
                .range(..=id.index.get())
                .map(|(index, voters)| (*index, voters.clone()))
                .collect::<Vec<_>>()
        });
        self.memberships.extend(known);
    }

    /// Returns whether the node had acknowledged the entry before an older image replaced its card.
    fn held(&self, node: u64, id: LogId) -> bool {
        let last = self.replaced.get(&node);
        last.is_some_and(|last| {
            (last.term, last.leader) == (id.term, id.leader) && id.index <= last.index
        })
    }

    fn check_quorum(&self, node: NodeId, id: LogId) -> Result<(), String> {
        let index = id.index.get();
        let holders: Vec<u64> = self
            .cards
            .iter()
            .filter(|(node, card)| {
                let own = !self.apart.contains(node) && card.durable(|log| log.holds(id));
                own || self.held(**node, id)
            })
            .map(|(node, _)| *node)
            .collect();
        let mut known = self.memberships.clone();
        for card in holders.iter().filter_map(|holder| self.cards.get(holder)) {
            card.durable(|log| known.extend(log.memberships.iter().map(|(i, v)| (*i, v.clone()))));
        }
        if let Some(log) = self.logs.get(&node.get()) {
            known.extend(memberships_after(log, id));
        }
        let at = known.range(..=index).next_back().map(|(at, _)| *at).unwrap_or_default();
        // A leader uses the newest membership in its log, which may come after the entry.
        let decided =
            known.range(at..).any(|(_, voters)| voters.is_quorum(|id| holders.contains(&id)));
        if decided || known.is_empty() && holders.len() == 1 {
            return Ok(());
        }
        Err(format!(
            "commitment: node {node} considers {id} committed, but only {holders:x?} of the \
             voters {:x?} have stored it",
            known.range(..=index).next_back().map(|(_, voters)| voters.ids())
        ))
    }
}

/// Returns whether a running node has the entry in its log, or has a checkpoint that covers it.
fn has_entry(log: &Wal, id: LogId) -> bool {
    let state = log.hard_state();
    if state.purged.is_some_and(|purged| id.index <= purged.index) {
        return true;
    }
    let found = log.entries(id.index..id.index.next(), u64::MAX);
    // A read error is an injected card fault, and does not fail this check.
    found.map_or(true, |entries| entries.first().is_some_and(|entry| entry.id == id))
}

/// Returns the memberships that follow the entry `id` in a node's log, including those that are not
/// durable yet.
fn memberships_after(log: &Wal, id: LogId) -> Vec<(u64, Voters)> {
    let start = id.index.next();
    let end = log.hard_state().last.map_or(start, |last| last.index.next().max(start));
    let entries = log.entries(start..end, u64::MAX).unwrap_or_default();
    let voters =
        |entry: &wal::LogEntry| Some((entry.id.index.get(), Voters::of_payload(&entry.payload)?));
    entries.iter().filter_map(voters).collect()
}
