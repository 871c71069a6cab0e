//! Responds to the checks of other nodes with what this node knows of them, and receives orders.
//!
//! # Invariants
//!
//! - The responses come from the log and the state, and need no running node. Nodes that start at
//!   the same time can therefore respond to each other.
//! - A duplicate is reported only after the earlier process has responded at its address with its
//!   own incarnation number. A restarted node is thus not its own duplicate, and a copy cannot
//!   respond for its original.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use super::command_proof::{KnownCallers, is_removal};
use super::peer_records::{Incarnation, PeerRecord, PeerRecords};
use super::wire;
use crate::access::{Request, Requester};
use crate::split_brain::left_behind;
use crate::split_brain::orders::{Inbox, Starts};
use crate::token::rotation::Current;
use k3s_server_base::announce;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{
    self, FollowingRequest, HelloReply, HelloRequest, Inventory, InventoryRequest, OrderDenial,
    Reset, Resets, StoredMembership,
};
use k3s_server_base::types::{ClusterId, NodeId, Vote};
use k3s_server_base::versions;
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::{Method, Refused, Transport};
use k3s_server_raft::{self as raft, Member};
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// The time that an earlier incarnation has to prove that it is running, which takes three round
/// trips. It must be shorter than `PEER_TIMEOUT`, for which the caller waits.
const PROBE_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The handler of `Hello` requests.
pub struct CheckResponder {
    cluster: ClusterId,
    node: NodeId,
    incarnation: u64,
    epoch: u64,
    store: Store,
    wal: Wal,
    /// The newest committed membership at the start. The store may have an older one until the log
    /// is replayed.
    membership: StoredMembership,
    /// The epochs that were in the log, but not yet in the store, at the start.
    epochs: BTreeMap<NodeId, u64>,
    /// The resets in the log and the state at the start.
    resets: Vec<Reset>,
    /// The nodes whose removal was in the log, but not yet in the store, at the start.
    removed: BTreeSet<NodeId>,
    password: Current,
    inbox: Inbox,
    peer_records: Arc<PeerRecords>,
    transport: Arc<dyn Transport>,
    env: Env,
    leader_silent_max: Duration,
}

/// The inputs of a [`CheckResponder`].
pub struct ResponderParts {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// The random number that identifies this run of the process.
    pub incarnation: u64,
    /// The number of this start.
    pub epoch: u64,
    /// The store that holds this node's state.
    pub store: Store,
    /// This node's write-ahead log.
    pub wal: Wal,
    /// The token that a command must prove.
    pub password: Current,
    /// The records of the peers.
    pub peer_records: Arc<PeerRecords>,
    /// The transport to the peers.
    pub transport: Arc<dyn Transport>,
    /// The disk, clock and source of randomness.
    pub env: Env,
    /// The time without contact from the leader after which this node would start an election.
    pub leader_silent_max: Duration,
}

impl CheckResponder {
    /// Creates the responder. Reads the log entries that are not applied yet, and any stored order
    /// to replace this node's data.
    pub fn new(parts: ResponderParts) -> Result<Self, String> {
        let view = parts.store.read().map_err(|error| error.to_string())?;
        let stored::Tail { epochs, committed: membership, resets, retired, .. } =
            stored::tail(&view, &parts.wal)?;
        let ResponderParts { cluster, node, incarnation, epoch, store, wal, .. } = parts;
        let ResponderParts { peer_records, transport, env, leader_silent_max, .. } = parts;
        let dir = store.path().parent().unwrap_or(Path::new("."));
        let recorded = apply::node(&view, node).map_err(|error| error.to_string())?;
        let last_served = epochs.get(&node).copied().max(recorded.map(|record| record.epoch));
        let starts = Starts { current: epoch, last_served: last_served.unwrap_or_default() };
        let inbox =
            Inbox::open(&env, dir, node, starts, peer_records.order.clone()).map_err(|error| {
                format!("cannot read the file `order` in {}: {error}", dir.display())
            })?;
        let removals = retired.into_iter().filter(|(_, reason)| is_removal(reason));
        Ok(Self {
            removed: removals.map(|(node, _)| node).collect(),
            password: parts.password,
            inbox,
            cluster,
            node,
            incarnation,
            epoch,
            store,
            wal,
            membership,
            epochs,
            resets,
            peer_records,
            transport,
            env,
            leader_silent_max,
        })
    }

    /// Checks that a request between members comes from a known node, and records a leader's
    /// contact and addresses.
    pub fn check_member_request(
        &self,
        from: NodeId,
        method: Method,
        request: &Bytes,
    ) -> Result<(), Refused> {
        self.has_met(from)?;
        if matches!(method, Method::Append | Method::Following) {
            self.peer_records.note_led_by(from, self.env.clock.now());
        }
        if method == Method::Following
            && let Ok(FollowingRequest { leader: Some(leader), .. }) =
                FollowingRequest::decode(request.clone())
            && leader.id == from.get()
        {
            self.peer_records.note_addresses(wire::voter(&leader));
        }
        Ok(())
    }

    /// Refuses an unknown node, and queues it so that `running_check` requests its membership.
    pub fn has_met(&self, from: NodeId) -> Result<(), Refused> {
        if self.peer_records.has_met(from) || is_planted(Mutant::UnknownPeerAccepted) {
            return Ok(());
        }
        self.peer_records.queue_query(from);
        Err(Refused::NotAMember)
    }

    /// Responds to a caller whose certificate identifies it as `from`.
    pub fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: &Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        let this = Arc::clone(self);
        let request = request.clone();
        Box::pin(async move {
            let request = HelloRequest::decode(request)
                .map_err(|error| Refused::Malformed(error.to_string()))?;
            Ok(this.reply(from, &request).await?.encode_to_vec().into())
        })
    }

    async fn reply(&self, from: NodeId, request: &HelloRequest) -> Result<HelloReply, Refused> {
        if request.cluster != self.cluster.get() {
            return Err(Refused::WrongCluster(format!(
                "this server is in cluster {:x}, but the caller is in cluster {:x}",
                self.cluster.get(),
                request.cluster
            )));
        }
        let caller = request.self_.clone().unwrap_or_default();
        if caller.id != from.get() {
            return Err(Refused::Malformed(format!(
                "node {from} claims to be node {:x}",
                caller.id
            )));
        }

        let known = self.peer_records.known(from);
        let kind = Request::of_hello(request);
        let mut order_denial = OrderDenial::None;
        if kind != Request::StartupCheck {
            let requester = self.identify_command(from, request);
            order_denial = denial_for(requester);
            if !kind.is_allowed_for(requester) {
                tracing::warn!(?requester, "refused a request of `restore` or `resolve-split`");
                let reply =
                    self.describe(from, &known, String::new()).map_err(Refused::NotReady)?;
                return Ok(HelloReply { order_denial: order_denial.into(), ..reply });
            }
        }

        // A probe must not trigger a probe, or two nodes would query each other for ever.
        let duplicate = if request.probe { None } else { self.duplicate(request, &known).await };
        if let Some(order) = &request.order
            && let Err(error) = self.inbox.receive(order).await
        {
            tracing::warn!(%error, "cannot store the order to replace this server's data");
        }
        let inventory = match &request.inventory {
            Some(wanted) => Some(self.inventory(wanted).await),
            None => None,
        };

        let reply = self.describe(from, &known, duplicate.unwrap_or_default());
        let order = self.peer_records.order();
        let reply = HelloReply {
            expects_restore: self.inbox.reserve(&request.restores),
            other_sides: self.peer_records.splits.sides(self.env.clock.now()),
            inventory,
            order_denial: order_denial.into(),
            reserved_by: self.inbox.reserve_for_split(request),
            yields: order.is_some(),
            nonce: self.inbox.nonce(),
            ordered_to: order.map_or(0, |order| order.target),
            ..reply.map_err(Refused::NotReady)?
        };

        log_if_incompatible(&caller, request, &reply);
        if request.ask_back {
            self.peer_records.note_addresses(wire::voter(&caller));
        }
        if !request.probe || request.ask_back {
            self.peer_records.queue_query(from);
        }
        // A refused copy must not replace the record of its original.
        if reply.duplicate.is_empty() && !reply.retired && !request.probe {
            let member = wire::voter(&caller);
            let incarnation = Incarnation { number: request.incarnation, member };
            self.peer_records.note_incarnation(from, request.epoch, incarnation);
        }
        Ok(reply)
    }

    fn identify_command(&self, from: NodeId, request: &HelloRequest) -> Requester {
        // A damaged state is a reason for a restore, so the token alone decides then.
        let mut callers = blocking(|| KnownCallers::read(&self.store)).unwrap_or_default();
        callers.removed.extend(&self.removed);
        callers.identify(from, request.proof.as_ref(), self.node, &self.password.password())
    }

    /// Collects the requested parts of the inventory. A part that cannot be read is left out.
    async fn inventory(&self, wanted: &InventoryRequest) -> Inventory {
        let inspector = self.peer_records.inspector.get();
        let mut inventory = Inventory::default();
        if let Some(inspector) = inspector.filter(|_| wanted.quarantined) {
            inventory.quarantined = inspector.quarantined().await;
        }
        blocking(|| {
            let Ok(view) = self.store.read() else { return };
            if let Some(inspector) = inspector.filter(|_| wanted.last_write) {
                let end = stored::end(&view, &self.wal);
                inventory.last_write = inspector.last_write(end).unwrap_or_default();
            }
            if wanted.former_members {
                inventory.former_members = left_behind::former_members(&view).ok();
            }
        });
        inventory
    }

    /// Returns the name and address of another running incarnation of the caller, if there is one.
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
            kept_known: known.acknowledged.map(wire::wire_log_id),
            kept_under: known.acknowledged_under.map(wire::wire_vote),
            retired: record.retired,
            retired_reason: record.retired_reason,
            duplicate,
            membership: Some(membership),
            vote: state.vote.map(wire::wire_vote),
            last: stored::end(&view, &self.wal).map(wire::wire_log_id),
            flags: flags.unwrap_or_default(),
            seen: self.peer_records.seen().iter().map(raft::wire_member).collect(),
            format: Some(apply::format(&view).map_err(|error| error.to_string())?),
            leader: state.vote.and_then(|vote| self.leader(vote)).map_or(0, NodeId::get),
            epoch: self.epoch,
            has_met: self.peer_records.has_met(from),
            resets: Some(Resets { all }),
            serves: self.peer_records.serves(),
            revision: view.revision().get(),
            self_: Some(self.peer_records.own().map(raft::wire_member).unwrap_or_default()),
            free_bytes: self.env.disk.free_bytes(self.store.path()).unwrap_or(u64::MAX),
            state_bytes: self.store.size().map_or(0, |size| size.total),
            ..HelloReply::default()
        })
    }

    /// Adds this server's addresses, which restored data lacks until the server has recorded them.
    fn add_own_addresses(&self, stored: &mut StoredMembership) {
        let mut members = stored.membership.iter_mut().flat_map(|known| &mut known.members);
        let lacking = members.find(|one| one.id == self.node.get() && one.peer_urls.is_empty());
        if let (Some(lacking), Some(own)) = (lacking, self.peer_records.own()) {
            lacking.peer_urls.clone_from(&own.peer_urls);
        }
    }

    /// Returns the leader that this node follows, unless it has been silent for an election
    /// timeout.
    fn leader(&self, vote: Vote) -> Option<NodeId> {
        let follows = vote.committed && vote.node != self.node;
        let last_contact = self.peer_records.led_by(vote.node).filter(|_| follows)?;
        let silence = self.env.clock.now().saturating_duration_since(last_contact);
        (silence <= self.leader_silent_max).then_some(vote.node)
    }

    /// Returns the highest known vote of `from`. A leader in this node's log has voted for itself.
    fn vote_known(&self, from: NodeId, known: &PeerRecord, own: Option<Vote>) -> Option<Vote> {
        let led = own.filter(|vote| vote.committed && vote.node == from);
        match (known.vote, led) {
            (known, Some(led)) if super::decision::later(known, led) => Some(led),
            (known, _) => known,
        }
    }
}

/// Returns the reason why this caller may send no order, which a command checks before it starts.
fn denial_for(requester: Requester) -> OrderDenial {
    if Request::Order.is_allowed_for(requester) {
        OrderDenial::None
    } else if requester == Requester::RemovedMember {
        OrderDenial::Removed
    } else {
        OrderDenial::WrongToken
    }
}

/// Logs a caller that cannot read the cluster's format. The caller logs this too, but the operator
/// may look here first.
fn log_if_incompatible(caller: &node::Member, request: &HelloRequest, reply: &HelloReply) {
    let cluster = reply.format.as_ref().map_or(versions::FORMAT_FIRST, |record| record.format);
    let reads = versions::announced(request.format);
    if reads < cluster && !request.probe {
        announce!(
            EventId::Incompatible,
            { fields::PEER } = %caller.name,
            "{} cannot take part: its release {} reads data only up to format {reads}, and the \
             cluster's data is in format {cluster}",
            caller.name,
            request.release
        );
    }
}
