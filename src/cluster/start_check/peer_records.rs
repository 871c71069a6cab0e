//! Remembers each peer's votes and acknowledgements, and its latest incarnation.
//!
//! These records are in memory only. The epochs, which must survive a restart, are in the log and
//! the state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use tokio::sync::watch;

use super::decision::later;
use super::wire;
use crate::split_brain::incompatible::IncompatibleServers;
use crate::split_brain::inventory::DataInspector;
use crate::split_brain::sides::Side;
use crate::split_brain::splits::Splits;
use crate::split_brain::waiting::WaitingPeers;
use crate::start_check::discovery_request::PreviousMember;
use k3s_server_base::proto::node::{HelloReply, Order, Reset, StoredMembership};
use k3s_server_base::types::{LogId, NodeId, Vote};
use k3s_server_raft::{Member, Node, QuorumLoss, Status};

/// One run of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// A random number that is new at every start.
    pub number: u64,
    /// The name and addresses that the process reported.
    pub member: Member,
}

/// The votes, acknowledgements and incarnation that this node remembers of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRecord {
    /// The highest vote that the peer has granted to this node.
    pub vote: Option<Vote>,
    /// The highest entry that the peer has acknowledged to this node.
    pub acknowledged: Option<LogId>,
    /// The vote with which this node was the leader when the peer last acknowledged that entry.
    pub acknowledged_under: Option<Vote>,
    /// The highest epoch that the peer has reported.
    pub epoch: u64,
    /// The peer's latest incarnation.
    pub incarnation: Option<Incarnation>,
    /// The addresses that the peer has reported since that incarnation was recorded.
    pub announced: Option<Member>,
}

/// A shortage of disk space that keeps a node from joining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LackOfSpace {
    /// The bytes that the cluster's data needs.
    pub needed: u64,
    /// The bytes that are free.
    pub free: u64,
}

/// Everything that this node has learned from its peers since it started.
#[derive(Debug, Default)]
pub struct PeerRecords {
    known: Mutex<BTreeMap<NodeId, PeerRecord>>,
    /// The last leader that contacted this node, and the time.
    led_by: Mutex<Option<(NodeId, Instant)>>,
    /// The last entry that this node wrote as leader, according to the logs of its peers.
    led_to: Mutex<Option<LogId>>,
    /// The reason for this node's removal, once a peer has reported it.
    removed: watch::Sender<Option<String>>,
    /// All present and former members that this node knows. Empty until it knows a membership.
    met: RwLock<BTreeSet<NodeId>>,
    /// A member of another cluster that looks for this server.
    former: watch::Sender<Option<PreviousMember>>,
    /// The servers on other sides of a reset or restore.
    pub splits: Splits,
    /// The servers that a reset or restore has left behind, and that run a refused release.
    pub incompatible: IncompatibleServers,
    /// The peers that do not serve because they hold an order.
    pub waiting: WaitingPeers,
    /// The source of the inventory of this node's data.
    pub(super) inspector: OnceLock<Arc<dyn DataInspector>>,
    /// The order that this node holds on its disk.
    pub(super) order: watch::Sender<Option<Order>>,
    /// The shortage of space that keeps this node from joining.
    lack: Mutex<Option<LackOfSpace>>,
    /// The newest membership with this node in it that a peer has reported.
    reported: Mutex<Option<StoredMembership>>,
    /// The peers to query about this node: unknown callers, starting nodes, and peers that have
    /// refused it.
    peers_to_query: watch::Sender<BTreeSet<NodeId>>,
    /// This node's name, and its addresses in this run.
    own: OnceLock<Member>,
    /// The state of this node's Raft instance, once that runs.
    raft: Mutex<Option<RaftState>>,
}

/// Subscriptions to a node's state. A [`Node`] here would be a reference cycle, because the node's
/// transport holds the records.
#[derive(Debug)]
struct RaftState {
    status: watch::Receiver<Status>,
    quorum_loss: watch::Receiver<Option<QuorumLoss>>,
}

impl PeerRecords {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerRecord>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a peer has acknowledged an entry as durable, to the leader with this vote.
    pub fn note_acknowledged(&self, node: NodeId, upto: LogId, leader: Option<Vote>) {
        let mut records = self.lock();
        let known = records.entry(node).or_default();
        if known.acknowledged <= Some(upto) {
            known.acknowledged = Some(upto);
            known.acknowledged_under = leader;
        }
    }

    /// Records that a peer has granted a vote.
    pub fn note_vote(&self, node: NodeId, vote: Vote) {
        let mut records = self.lock();
        let known = records.entry(node).or_default();
        if later(known.vote, vote) {
            known.vote = Some(vote);
        }
    }

    /// Records a peer's incarnation and epoch.
    pub fn note_incarnation(&self, node: NodeId, epoch: u64, incarnation: Incarnation) {
        let mut records = self.lock();
        let known = records.entry(node).or_default();
        known.epoch = known.epoch.max(epoch);
        known.incarnation = Some(incarnation);
        known.announced = None;
    }

    /// Records a peer's current addresses.
    pub fn note_addresses(&self, leader: Member) {
        let id = leader.id;
        self.lock().entry(id).or_default().announced = Some(leader);
    }

    /// Records that a peer has contacted this node as its leader.
    pub fn note_led_by(&self, node: NodeId, now: Instant) {
        *self.led_by.lock().unwrap_or_else(PoisonError::into_inner) = Some((node, now));
    }

    /// Returns when `node` last contacted this node as its leader, unless another leader has since.
    pub fn led_by(&self, node: NodeId) -> Option<Instant> {
        let led_by = *self.led_by.lock().unwrap_or_else(PoisonError::into_inner);
        led_by.filter(|(leader, _)| *leader == node).map(|(_, when)| when)
    }

    /// Records that a peer's log contains this entry, which this node wrote as leader.
    pub fn note_led_to(&self, id: LogId) {
        let mut led_to = self.led_to.lock().unwrap_or_else(PoisonError::into_inner);
        *led_to = led_to.max(Some(id));
    }

    /// Returns the last entry that this node wrote as leader, according to the logs of its peers.
    pub fn led_to(&self) -> Option<LogId> {
        *self.led_to.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the record of a peer.
    pub fn known(&self, node: NodeId) -> PeerRecord {
        self.lock().get(&node).cloned().unwrap_or_default()
    }

    /// Records that a peer has refused this node because it was removed.
    pub fn note_removed(&self, reason: String) {
        self.removed.send_replace(Some(reason));
    }

    /// Subscribes to the reason for this node's removal.
    pub fn removed(&self) -> watch::Receiver<Option<String>> {
        self.removed.subscribe()
    }

    /// Records the side of a peer that has responded. `own` are this node's resets.
    pub(super) fn note_side(
        &self,
        peer: &Member,
        reply: &HelloReply,
        side: &Side,
        own: &[Reset],
        now: Instant,
    ) {
        self.incompatible.forget(peer.id);
        self.splits.record(peer, reply, side, now);
        self.waiting.record(peer, reply, side, own, now);
    }

    /// Sets the source of the inventory of this node's data.
    pub fn set_inspector(&self, inspector: Arc<dyn DataInspector>) {
        self.inspector.get_or_init(|| inspector);
    }

    /// Returns the stored order to replace this node's data, if there is one.
    pub fn order(&self) -> Option<Order> {
        self.order.borrow().clone()
    }

    /// Records these nodes as present or former members.
    pub fn meet(&self, members: impl IntoIterator<Item = NodeId>) {
        self.met.write().unwrap_or_else(PoisonError::into_inner).extend(members);
    }

    /// Records that a member of another cluster looks for this server and knows its token.
    pub fn note_former(&self, former: PreviousMember) {
        self.former.send_if_modified(|known| {
            let has_changed = known.as_ref() != Some(&former);
            *known = Some(former);
            has_changed
        });
    }

    /// Subscribes to discovery requests from members of another cluster that look for this server.
    pub fn former(&self) -> watch::Receiver<Option<PreviousMember>> {
        self.former.subscribe()
    }

    /// Records this node's name and addresses.
    pub(super) fn note_own(&self, member: &Member) {
        self.own.get_or_init(|| member.clone());
    }

    pub(super) fn own(&self) -> Option<&Member> {
        self.own.get()
    }

    /// Makes [`Self::serves`] report the state of `node`.
    pub(super) fn note_running(&self, node: &Node) {
        let state =
            RaftState { status: node.watch_status(), quorum_loss: node.watch_quorum_loss() };
        *self.raft.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
    }

    /// Returns whether this node is a voter and has a live leader at this moment. Peers decide on
    /// this whether to replace their data, so it is never cached.
    pub fn serves(&self) -> bool {
        let raft = self.raft.lock().unwrap_or_else(PoisonError::into_inner);
        raft.as_ref().is_some_and(|RaftState { status, quorum_loss }| {
            // Raft's own status keeps naming the last leader until there is a new one.
            let has_quorum = quorum_loss.borrow().is_none();
            let status = status.borrow();
            let votes = status.member(status.node).is_some_and(|own| !own.learner);
            votes && has_quorum && status.leader.is_some()
        })
    }

    pub(super) fn note_lack_of_space(&self, lack: Option<LackOfSpace>) {
        *self.lack.lock().unwrap_or_else(PoisonError::into_inner) = lack;
    }

    /// Returns the shortage of space that keeps this node from joining, if any.
    pub fn lack_of_space(&self) -> Option<LackOfSpace> {
        *self.lack.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a membership with this node in it that a peer has reported.
    pub fn note_reported_membership(&self, membership: &StoredMembership) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let at = |stored: &StoredMembership| stored.log_id.as_ref().map(wire::log_id);
        if reported.as_ref().and_then(at) < at(membership) {
            *reported = Some(membership.clone());
        }
    }

    /// Returns the newest membership that a peer has reported.
    pub fn reported_membership(&self) -> Option<StoredMembership> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether `node` is a known member. A node that knows no members yet accepts every
    /// caller.
    pub fn has_met(&self, node: NodeId) -> bool {
        let met = self.met.read().unwrap_or_else(PoisonError::into_inner);
        met.is_empty() || met.contains(&node)
    }

    /// Queues a peer to be queried, because it may remember something that this node has lost.
    pub fn queue_query(&self, node: NodeId) {
        self.peers_to_query.send_if_modified(|peers| peers.insert(node));
    }

    /// Subscribes to the queue of peers to query.
    pub fn peers_to_query(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.peers_to_query.subscribe()
    }

    /// Empties the queue of peers to query, and returns them.
    pub fn take_peers_to_query(&self) -> BTreeSet<NodeId> {
        self.peers_to_query.send_replace(BTreeSet::new())
    }

    /// Returns all peers that have been in contact with this node, with the addresses that they
    /// reported.
    pub fn seen(&self) -> Vec<Member> {
        let records = self.lock();
        let announced = |known: &PeerRecord| {
            let incarnation = known.incarnation.as_ref().map(|incarnation| &incarnation.member);
            known.announced.as_ref().or(incarnation).cloned()
        };
        records.values().filter_map(announced).collect()
    }

    /// Drops the record of a removed node.
    pub fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }
}
