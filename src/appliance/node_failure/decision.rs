//! Decides which leases are released, which Nodes are marked, and whose pods are deleted. Performs
//! no I/O.
//!
//! Every server passes each [`ClusterObservation`] to its detector, so a new leader has the same
//! history as the previous one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::boards::silence;
use k3s_server_base::types::NodeId;
use k3s_server_k3s::generated_config::lease_policy::{LEASE_SECONDS, LeasePolicy};
use k3s_server_raft::majority;

/// The time for which a board must be unreachable, while others respond, to be confirmed down. This
/// ends 8 s after its last report. A cable that was out for 5 s is back by then, and so is the
/// slowest port of a restarted switch.
pub(super) const CONFIRM_AFTER: Duration = silence::OFF.saturating_sub(silence::REACHABLE);

/// The time for which a board must be unreachable before its pods are deleted, which cannot be
/// undone. A running kubelet renews its lease within this time.
const DELETE_AFTER: Duration = Duration::from_secs(12);

/// A controller renews its lease every 2 s, and each renewal may wait 1 s to be batched.
const LEASE_STALE_AFTER: Duration = Duration::from_secs(5);

/// The time without a quorum after which a site-wide power failure is assumed.
const BLACKOUT: Duration = Duration::from_secs(3);

/// The failover section of a server's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FailoverSection {
    /// The lease policy of the server's K3s, or `None` if k3s-server does not configure a K3s
    /// there.
    #[serde(rename = "terms")]
    pub(super) policy: Option<LeasePolicy>,
    /// The Nodes that the server has confirmed down, or whose addresses it cannot resolve.
    #[serde(rename = "off")]
    pub(super) down: BTreeSet<String>,
    /// Whether the server's board is shutting down.
    #[serde(rename = "goes_down")]
    pub(super) is_shutting_down: bool,
}

/// The result of probing a board.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reachability {
    Responding,
    /// The board does not respond, although it would if it were running.
    Down,
    /// The ARP lookup of the board's address fails, but the board may be running at another site.
    Unresolved,
    #[default]
    Unknown,
}

impl Reachability {
    /// Combines the state of a server's peer port with a probe of its other ports and addresses. If
    /// only the peer port is silent, a firewall blocks it and the board's pods are still running.
    pub(super) fn unless_responding(self, probe: Self) -> Self {
        if self == Self::Down && probe == Self::Responding { Self::Unknown } else { self }
    }
}

/// The state of one cluster member.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberState {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) is_own: bool,
    pub(super) is_voter: bool,
    /// Whether the member's reports are currently arriving.
    pub(super) is_reporting: bool,
    /// Whether any report has arrived since this server started.
    pub(super) has_reported: bool,
    /// The reachability of the member's peer port.
    pub(super) reachability: Reachability,
    /// The latest report, or `None` if there was none.
    pub(super) report: Option<FailoverSection>,
}

impl MemberState {
    fn policy(&self) -> Option<&LeasePolicy> {
        self.report.as_ref()?.policy.as_ref()
    }

    pub(super) fn node(&self) -> &str {
        self.policy().map_or(&self.name, |policy| &policy.node)
    }

    fn host(&self) -> &str {
        self.policy().map_or(&self.name, |policy| &policy.host)
    }
}

/// The leader election lease of a Kubernetes controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ControllerLease {
    pub(super) revision: i64,
    /// The holder as `HOST_UUID`, unique to each process. Empty if the lease is released.
    pub(super) holder: String,
    pub(super) seconds: u64,
}

/// The reason why a Node is tainted and its pods are set to not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaintReason {
    Off,
    ShutDown,
}

/// The state of one Node and its board.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ObservedNode {
    /// The revision of the kubelet's lease.
    pub(super) kubelet: i64,
    /// The Node's mark, with the revision that the kubelet's lease had when it was set.
    pub(super) mark: Option<(TaintReason, i64)>,
    pub(super) reachability: Reachability,
    /// Whether the board's last report announced a shutdown.
    pub(super) is_shutting_down: bool,
}

/// Everything that a server knows at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterObservation {
    pub(super) leads: bool,
    pub(super) servers: Vec<MemberState>,
    /// The Nodes by name.
    pub(super) nodes: BTreeMap<String, ObservedNode>,
    pub(super) leases: BTreeMap<String, ControllerLease>,
    /// The revision of this server's fence.
    pub(super) fence: Option<i64>,
    /// The id of the current K3s run on this board. It is read after the store, so everything in
    /// the store was written by this run or an earlier one.
    pub(super) run: String,
}

impl ClusterObservation {
    /// Returns whether at least one server has a lease policy, and `holds` is true for every
    /// policy.
    fn all_policies(&self, holds: impl Fn(&LeasePolicy) -> bool) -> bool {
        let mut policy = self.servers.iter().filter_map(MemberState::policy).peekable();
        policy.peek().is_some() && policy.all(holds)
    }

    /// Returns whether this server reaches enough of the cluster to conclude that a board is down.
    fn is_connected(&self) -> bool {
        let voters: Vec<_> = self.servers.iter().filter(|server| server.is_voter).collect();
        let reporting = voters.iter().filter(|voter| voter.is_reporting).count();
        if reporting < majority(voters.len()) {
            return false;
        }

        // A single server is its own quorum even when its cable is out, so it needs another Node to
        // respond.
        let local_node = self.own().map(MemberState::node);
        voters.len() > 1 || self.responding_nodes().any(|node| Some(node) != local_node)
    }

    fn responding_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes
            .iter()
            .filter(|(_, status)| status.reachability == Reachability::Responding)
            .map(|(node, _)| node.as_str())
    }

    /// Returns the revision of the kubelet's lease for each Node whose probe has one of these
    /// results.
    fn kubelets(&self, results: &[Reachability]) -> Vec<(String, i64)> {
        let found = self.nodes.iter().filter(|(_, status)| results.contains(&status.reachability));
        found.map(|(node, status)| (node.clone(), status.kubelet)).collect()
    }

    /// Returns whether every other server that is reporting has confirmed that `node` is down.
    fn is_confirmed_down_by_peers(&self, node: &str) -> bool {
        self.servers
            .iter()
            .filter(|server| !server.is_own && server.is_reporting)
            .all(|peer| peer.report.as_ref().is_some_and(|report| report.down.contains(node)))
    }

    fn own(&self) -> Option<&MemberState> {
        self.servers.iter().find(|server| server.is_own)
    }

    /// Returns the leases of a server that may be released on its behalf, with their revisions.
    fn held_by(&self, server: &MemberState) -> Vec<(String, i64)> {
        // A server that never reported can hold a lease of our duration only if it has our policy.
        let policy = if server.has_reported {
            server.policy()
        } else {
            self.own().and_then(MemberState::policy)
        };
        let Some(policy) = policy else { return Vec::new() };
        if !self.can_be_fenced(server) {
            return Vec::new();
        }

        let mut held = Vec::new();
        for (name, lease) in &self.leases {
            let is_holder =
                lease.holder.rsplit_once('_').is_some_and(|(host, _)| host == server.host());
            if is_holder && policy.leases.contains(name) && lease.seconds == LEASE_SECONDS {
                held.push((name.clone(), lease.revision));
            }
        }
        held
    }

    /// Returns whether every other server has another host name than `server`.
    fn can_be_fenced(&self, server: &MemberState) -> bool {
        let mut others = self.servers.iter().filter(|other| other.id != server.id);
        others.all(|other| other.host() != server.host())
    }

    /// Returns the actions that a server takes when its board shuts down.
    pub(super) fn shutdown_actions(&self) -> Vec<FailoverAction> {
        let Some(local) = self.own() else { return Vec::new() };
        let mut actions = Vec::new();

        if self.all_policies(|policy| policy.marks_boards)
            && let Some(status) = self.nodes.get(local.node())
        {
            actions.push(FailoverAction::mark(local.node(), status, Some(TaintReason::ShutDown)));
        }

        let has_k3s_stopped = self.run.is_empty();
        let leases = self.held_by(local);
        if has_k3s_stopped && !leases.is_empty() {
            actions.push(FailoverAction::Release {
                board: local.name.clone(),
                leases,
                fence: None,
            });
        }

        actions
    }
}

/// A change to make in the datastore. Each carries the revisions that it depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailoverAction {
    /// Releases these leases of a board. Also fences the board, unless its K3s is known to have
    /// exited.
    Release { board: String, leases: Vec<(String, i64)>, fence: Option<NodeId> },
    /// Marks a Node and its pods, or removes the Node's mark.
    Mark { node: String, kubelet: i64, mark: Option<TaintReason> },
    /// Deletes those pods of a Node that can safely run elsewhere.
    Evict { node: String, kubelet: i64 },
    /// Removes this server's fence, because the fenced K3s has exited.
    Lift { fence: i64 },
}

impl FailoverAction {
    fn mark(node: &str, status: &ObservedNode, mark: Option<TaintReason>) -> Self {
        Self::Mark { node: node.to_owned(), kubelet: status.kubelet, mark }
    }
}

/// A map from names to values, which records the context (such as the time) of each value's last
/// change.
#[derive(Debug)]
struct UnchangedSince<V, T>(BTreeMap<String, (V, T)>);

impl<V, T> Default for UnchangedSince<V, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V: PartialEq, T: Clone> UnchangedSince<V, T> {
    fn record(&mut self, values: impl IntoIterator<Item = (String, V)>, now: &T) {
        let mut before = std::mem::take(&mut self.0);
        for (name, value) in values {
            let same = before.remove(&name).filter(|known| known.0 == value);
            self.0.insert(name, same.unwrap_or_else(|| (value, now.clone())));
        }
    }

    fn of(&self, name: &str) -> Option<&T> {
        self.0.get(name).map(|known| &known.1)
    }
}

impl<V: PartialEq> UnchangedSince<V, Instant> {
    fn has_lasted(&self, name: &str, length: Duration, now: Instant) -> bool {
        self.of(name).is_some_and(|since| *since + length <= now)
    }
}

/// The state that a server keeps between observations.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    renewed: UnchangedSince<i64, Instant>,
    /// The times since which servers and Nodes have been unreachable. A renewal of the kubelet's
    /// lease restarts a Node's time.
    servers_down: UnchangedSince<NodeId, Instant>,
    nodes_down: UnchangedSince<i64, Instant>,
    /// The times since which Nodes have been down or [`Reachability::Unresolved`].
    nodes_missing: UnchangedSince<i64, Instant>,
    /// The Nodes that have responded since the last blackout. Any other Node may just be booting
    /// late.
    seen: BTreeSet<String>,
    had_quorum: Option<Instant>,
    /// The K3s run in which each lease holder was first seen.
    holders: UnchangedSince<String, String>,
    /// This server's fence, and the K3s run in which it was first seen.
    fence: Option<(i64, String)>,
}

impl FailureDetector {
    /// Returns the actions to take now. An action is returned again until it has taken effect.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        observation: &ClusterObservation,
    ) -> Vec<FailoverAction> {
        self.record_leases(now, observation);
        self.record_reachability(now, observation);
        let mut actions = Vec::new();
        if let Some((fence, _)) = self.fence.as_ref().filter(|(_, run)| *run != observation.run) {
            actions.push(FailoverAction::Lift { fence: *fence });
        }
        actions.extend(
            observation.servers.iter().filter_map(|server| self.release(now, observation, server)),
        );
        actions.extend(
            observation
                .nodes
                .iter()
                .filter_map(|(node, status)| self.decide_node(now, observation, node, status)),
        );
        actions
    }

    /// Records that the pods of a Node have been deleted.
    pub(super) fn evicted(&mut self, node: &str) {
        self.seen.remove(node);
    }

    /// Returns the Nodes that the leader may confirm down, for this server's report. They include
    /// the unresolved ones, or a server at another site would prevent every worker's failover.
    pub(super) fn confirmable_nodes(&self, now: Instant) -> BTreeSet<String> {
        let missing = &self.nodes_missing;
        let names = missing.0.keys();
        names.filter(|node| missing.has_lasted(node, CONFIRM_AFTER, now)).cloned().collect()
    }

    /// Returns whether a board has only just stopped responding, so that the next observation
    /// should come soon.
    pub(super) fn is_confirming(&self, now: Instant) -> bool {
        self.nodes_down.0.values().any(|(_, since)| now < *since + DELETE_AFTER)
    }

    /// Records when each lease was last renewed, and in which run of the local K3s its holder and
    /// the fence last changed.
    fn record_leases(&mut self, now: Instant, observation: &ClusterObservation) {
        let ClusterObservation { leases, fence, run, .. } = observation;
        self.renewed
            .record(leases.iter().map(|(name, lease)| (name.clone(), lease.revision)), &now);
        self.holders
            .record(leases.iter().map(|(name, lease)| (name.clone(), lease.holder.clone())), run);

        let known_fence = self.fence.as_ref().map(|(fence, _)| *fence);
        if known_fence != *fence {
            self.fence = fence.map(|fence| (fence, run.clone()));
        }
    }

    /// Records since when each server and each Node has been down. Nothing counts as down while
    /// this server may be the one that is cut off.
    fn record_reachability(&mut self, now: Instant, observation: &ClusterObservation) {
        if !observation.is_connected() {
            self.servers_down.0.clear();
            self.nodes_down.0.clear();
            self.nodes_missing.0.clear();
            if self.had_quorum.is_some_and(|at| now >= at + BLACKOUT) {
                self.seen.clear();
            }
            return;
        }

        let servers_down =
            observation.servers.iter().filter(|server| server.reachability == Reachability::Down);
        self.servers_down.record(servers_down.map(|server| (server.name.clone(), server.id)), &now);

        self.nodes_down.record(observation.kubelets(&[Reachability::Down]), &now);
        let missing = observation.kubelets(&[Reachability::Down, Reachability::Unresolved]);
        self.nodes_missing.record(missing, &now);

        self.had_quorum = Some(now);
        self.seen.extend(observation.responding_nodes().map(str::to_owned));
    }

    /// Releases the stale leases of `server` if it is lost, or if an earlier run of the local K3s
    /// acquired them. A lost server is also fenced.
    fn release(
        &self,
        now: Instant,
        observation: &ClusterObservation,
        server: &MemberState,
    ) -> Option<FailoverAction> {
        let is_lost =
            observation.leads && self.servers_down.has_lasted(&server.name, CONFIRM_AFTER, now);

        let mut leases = Vec::new();
        for (name, revision) in observation.held_by(server) {
            let is_stale = self.renewed.has_lasted(&name, LEASE_STALE_AFTER, now);
            let is_of_earlier_run =
                server.is_own && self.holders.of(&name).is_some_and(|run| *run != observation.run);
            if is_stale && (is_lost || is_of_earlier_run) {
                leases.push((name, revision));
            }
        }
        if leases.is_empty() {
            return None;
        }

        let fence = if is_lost { Some(server.id) } else { None };
        Some(FailoverAction::Release { board: server.name.clone(), leases, fence })
    }

    /// Decides whether to taint `node`, to remove its taint, or to evict its pods.
    fn decide_node(
        &self,
        now: Instant,
        observation: &ClusterObservation,
        node: &str,
        status: &ObservedNode,
    ) -> Option<FailoverAction> {
        // A taint is outdated once the kubelet has renewed its lease again.
        let current_taint = match status.mark {
            Some((reason, kubelet)) if kubelet == status.kubelet => Some(reason),
            _ => None,
        };
        let is_down = self.nodes_down.has_lasted(node, CONFIRM_AFTER, now)
            && observation.is_confirmed_down_by_peers(node);
        let needs_taint = observation.all_policies(|policy| policy.marks_boards)
            && (is_down || status.is_shutting_down);

        if !needs_taint && status.mark.is_some() && current_taint.is_none() {
            return Some(FailoverAction::mark(node, status, None));
        }
        if !needs_taint || !observation.leads {
            return None;
        }

        // A kubelet that is still running sets its pods to ready again.
        let must_repeat =
            status.is_shutting_down && status.reachability == Reachability::Responding;
        if current_taint.is_none() || must_repeat {
            let reason =
                if status.is_shutting_down { TaintReason::ShutDown } else { TaintReason::Off };
            return Some(FailoverAction::mark(node, status, Some(reason)));
        }

        if current_taint == Some(TaintReason::Off) && self.may_evict(now, observation, node) {
            return Some(FailoverAction::Evict { node: node.to_owned(), kubelet: status.kubelet });
        }
        None
    }

    fn may_evict(&self, now: Instant, observation: &ClusterObservation, node: &str) -> bool {
        // Kubernetes also stops evicting when most of its nodes are unreachable.
        let is_minority_down = 2 * self.nodes_down.0.len() < observation.nodes.len();

        is_minority_down
            && self.seen.contains(node)
            && self.nodes_down.has_lasted(node, DELETE_AFTER, now)
    }
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
