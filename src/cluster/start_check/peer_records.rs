//! Remembers what every other node has promised this one, and which incarnation of it was last
//! seen.
//!
//! In memory: what has to survive a start stands in the log and the state, where every node's
//! starts are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use tokio::sync::watch;

use super::decision::later;
use super::splits::Splits;
use super::wire;
use crate::start_check::discovery_request::PreviousMember;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::types::{LogId, NodeId, Vote};
use k3s_server_raft::Member;

/// One run of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// Its number: random, new with every start.
    pub number: u64,
    /// Where it said it was.
    pub member: Member,
}

/// What is known of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRecord {
    /// The highest vote it has granted to this node.
    pub vote: Option<Vote>,
    /// The highest entry it has told this node that it keeps.
    pub kept: Option<LogId>,
    /// The highest epoch it said it has.
    pub epoch: u64,
    /// Its last incarnation.
    pub incarnation: Option<Incarnation>,
    /// Where it said it was since, as leader.
    pub place: Option<Member>,
}

/// The cluster's data does not fit on the card of a node that joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LackOfSpace {
    /// In bytes.
    pub needed: u64,
    /// In bytes.
    pub free: u64,
}

/// What every other node has promised this one.
#[derive(Debug, Default)]
pub struct PeerRecords {
    known: Mutex<BTreeMap<NodeId, PeerRecord>>,
    /// The node that last spoke to this one as its leader, and when.
    led_by: Mutex<Option<(NodeId, Instant)>>,
    /// The last entry that others have of those that this node led to.
    led_to: Mutex<Option<LogId>>,
    /// Why this node itself was removed, once another one has said so.
    removed: watch::Sender<Option<String>>,
    /// Every node that is a member as far as this node has heard; empty before it is told of any.
    met: RwLock<BTreeSet<NodeId>>,
    /// A member of another cluster that looks for this server.
    former: watch::Sender<Option<PreviousMember>>,
    /// Nodes on the other side of a reset.
    pub splits: Splits,
    /// What keeps this node from joining.
    lack: Mutex<Option<LackOfSpace>>,
    /// The newest membership with this node in it that another one has told.
    told: Mutex<Option<StoredMembership>>,
    /// Nodes to ask what they know of this one: those that it has not met, that start, or that
    /// refuse it.
    callers: watch::Sender<BTreeSet<NodeId>>,
    /// This node's name, and its addresses in this run.
    own: OnceLock<Member>,
    /// Whether this node is a voter and has a leader.
    serves: AtomicBool,
}

impl PeerRecords {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerRecord>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node acknowledged an entry as durable.
    pub fn note_kept(&self, node: NodeId, upto: LogId) {
        let mut book = self.lock();
        let known = book.entry(node).or_default();
        known.kept = known.kept.max(Some(upto));
    }

    /// A node granted a vote.
    pub fn note_vote(&self, node: NodeId, vote: Vote) {
        let mut book = self.lock();
        let known = book.entry(node).or_default();
        if later(known.vote, vote) {
            known.vote = Some(vote);
        }
    }

    /// A node was heard of.
    pub fn note_incarnation(&self, node: NodeId, epoch: u64, incarnation: Incarnation) {
        let mut book = self.lock();
        let known = book.entry(node).or_default();
        known.epoch = known.epoch.max(epoch);
        known.incarnation = Some(incarnation);
        known.place = None;
    }

    /// A leader says where it is.
    pub fn note_place(&self, leader: Member) {
        let id = leader.id;
        self.lock().entry(id).or_default().place = Some(leader);
    }

    /// A node spoke as a leader.
    pub fn note_led_by(&self, node: NodeId, now: Instant) {
        *self.led_by.lock().unwrap_or_else(PoisonError::into_inner) = Some((node, now));
    }

    /// When a node spoke as a leader, if none did since.
    pub fn led_by(&self, node: NodeId) -> Option<Instant> {
        let led_by = *self.led_by.lock().unwrap_or_else(PoisonError::into_inner);
        led_by.filter(|(leader, _)| *leader == node).map(|(_, when)| when)
    }

    /// Another node has an entry that this one led to.
    pub fn note_led_to(&self, id: LogId) {
        let mut led_to = self.led_to.lock().unwrap_or_else(PoisonError::into_inner);
        *led_to = led_to.max(Some(id));
    }

    /// The last of them.
    pub fn led_to(&self) -> Option<LogId> {
        *self.led_to.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is known of a node.
    pub fn known(&self, node: NodeId) -> PeerRecord {
        self.lock().get(&node).cloned().unwrap_or_default()
    }

    /// Another node refuses this one, because it was removed.
    pub fn note_removed(&self, reason: String) {
        self.removed.send_replace(Some(reason));
    }

    /// Why this node was removed, when it is told so.
    pub fn removed(&self) -> watch::Receiver<Option<String>> {
        self.removed.subscribe()
    }

    /// These are, or were, members.
    pub fn meet(&self, members: impl IntoIterator<Item = NodeId>) {
        self.met.write().unwrap_or_else(PoisonError::into_inner).extend(members);
    }

    /// A member of another cluster looks for this server, and knows its token.
    pub fn note_former(&self, former: PreviousMember) {
        self.former.send_if_modified(|known| {
            let is_news = known.as_ref() != Some(&former);
            *known = Some(former);
            is_news
        });
    }

    /// The node that looks for this server.
    pub fn former(&self) -> watch::Receiver<Option<PreviousMember>> {
        self.former.subscribe()
    }

    /// Where this node is in this run.
    pub(super) fn note_own(&self, member: &Member) {
        self.own.get_or_init(|| member.clone());
    }

    pub(super) fn own(&self) -> Option<&Member> {
        self.own.get()
    }

    pub(super) fn note_serves(&self, serves: bool) {
        self.serves.store(serves, Ordering::Relaxed);
    }

    /// Whether this node is a voter and has a leader.
    pub fn serves(&self) -> bool {
        self.serves.load(Ordering::Relaxed)
    }

    pub(super) fn note_lack(&self, lack: Option<LackOfSpace>) {
        *self.lack.lock().unwrap_or_else(PoisonError::into_inner) = lack;
    }

    /// What keeps this node from joining, if its card does.
    pub fn lack(&self) -> Option<LackOfSpace> {
        *self.lack.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another node tells a membership with this one in it.
    pub fn note_told(&self, membership: &StoredMembership) {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let at = |stored: &StoredMembership| stored.log_id.as_ref().map(wire::log_id);
        if told.as_ref().and_then(at) < at(membership) {
            *told = Some(membership.clone());
        }
    }

    /// The newest that was told.
    pub fn told(&self) -> Option<StoredMembership> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether this node has heard of another one as a member. One that knows no members yet
    /// believes every caller.
    pub fn has_met(&self, node: NodeId) -> bool {
        let met = self.met.read().unwrap_or_else(PoisonError::into_inner);
        met.is_empty() || met.contains(&node)
    }

    /// This one may know more of this node than it does itself: it is to be asked.
    pub fn note_caller(&self, node: NodeId) {
        self.callers.send_if_modified(|callers| callers.insert(node));
    }

    /// The nodes that are to be asked.
    pub fn callers(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.callers.subscribe()
    }

    /// The nodes that are to be asked, each once.
    pub fn take_callers(&self) -> BTreeSet<NodeId> {
        self.callers.send_replace(BTreeSet::new())
    }

    /// All nodes that were heard of, at the addresses that they gave.
    pub fn seen(&self) -> Vec<Member> {
        let book = self.lock();
        let place = |known: &PeerRecord| {
            let incarnation = known.incarnation.as_ref().map(|incarnation| &incarnation.member);
            known.place.as_ref().or(incarnation).cloned()
        };
        book.values().filter_map(place).collect()
    }

    /// Forgets a node that was removed for good.
    pub fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }
}
