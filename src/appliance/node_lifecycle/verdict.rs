//! Decides which leases are released and which nodes are marked as lost. Pure: every server feeds
//! it one [`Look`] after the other, so that a new leader has seen as much as the old one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use k3s_server_base::types::NodeId;
use k3s_server_platform::k3s::handover::lease_policy::{
    CONTROLLER_MANAGER_LEASE, LEASE_SECONDS, LeasePolicy,
};

/// A server reports once a second. After this its host is asked whether it is there at all.
pub(super) const HEARD: Duration = Duration::from_secs(2);

/// After so long without a report a board is lost, if its host is off: a cable that was out for 5 s
/// is back by then.
const SILENT: Duration = Duration::from_secs(8);

/// For so long its host must have answered nothing while a quorum was heard. The ports of a switch
/// do not come back at the same moment.
const OFF: Duration = Duration::from_secs(4);

/// A controller renews its lease every 2 s, and each renewal may wait 1 s to be batched.
const UNRENEWED: Duration = Duration::from_secs(5);

/// A kubelet reports every 10 s, and two reports may get lost.
const KUBELET_SILENT: Duration = Duration::from_secs(25);

/// For so long after a server has stopped serving, kubelets may be looking for another one.
const DISTURBANCE: Duration = Duration::from_secs(60);

/// What a server tells the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// `None`: this program does not configure a K3s there.
    pub(super) terms: Option<LeasePolicy>,
    /// Its card has kept an fsync waiting for seconds.
    pub(super) card_pauses: bool,
}

/// One member.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) is_own: bool,
    pub(super) is_voter: bool,
    pub(super) silent_for: Duration,
    /// Its host has just answered nothing.
    pub(super) is_off: bool,
    /// Its K3s is down or starting, or is fenced.
    pub(super) is_k3s_away: bool,
    /// `None`: it was never heard, or its release knows no fences.
    pub(super) report: Option<Report>,
}

impl Server {
    fn terms(&self) -> Option<&LeasePolicy> {
        self.report.as_ref()?.terms.as_ref()
    }

    fn is_heard(&self) -> bool {
        self.silent_for < HEARD
    }

    fn node(&self) -> &str {
        self.terms().map_or(&self.name, |terms| &terms.node)
    }

    /// Whether a kubelet's report may get stuck in its API server.
    fn is_in_the_way(&self) -> bool {
        let pauses = self.report.as_ref().is_some_and(|report| report.card_pauses);
        !self.is_heard() || self.is_k3s_away || pauses
    }
}

/// The lease of a controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) revision: i64,
    /// `HOST_UUID`, another one for each process. Empty once it is released.
    pub(super) holder: String,
    pub(super) seconds: u64,
}

/// What the own store has.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    /// By name.
    pub(super) leases: BTreeMap<String, Lease>,
    /// The revision of each kubelet's lease, by the name of its Node.
    pub(super) kubelets: BTreeMap<String, i64>,
    /// The revision of this server's fence.
    pub(super) fence: Option<i64>,
}

/// All that a server knows at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Look {
    pub(super) leads: bool,
    pub(super) servers: Vec<Server>,
    pub(super) stored: Stored,
    /// Names the K3s of this board. Read after `stored`: what is there was written by this run or
    /// by an earlier one.
    pub(super) run: String,
}

/// What to do. Each names the revisions that it rests on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Release these leases of a board; with a fence, unless its K3s is known to have ended.
    Release { board: String, leases: Vec<(String, i64)>, fence: Option<NodeId> },
    /// Mark a Node and its pods.
    Mark { node: String, kubelet: i64, is_off: bool },
    /// Remove the own fence: the K3s that it was made for has ended.
    Lift { fence: i64 },
}

/// Since when a value is the same, and what else was true at that moment.
#[derive(Debug)]
struct Since<V, T>(BTreeMap<String, (V, T)>);

impl<V, T> Default for Since<V, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V: PartialEq, T: Clone> Since<V, T> {
    fn note(&mut self, values: impl IntoIterator<Item = (String, V)>, now: &T) {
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

impl<V: PartialEq> Since<V, Instant> {
    fn has_lasted(&self, name: &str, length: Duration, now: Instant) -> bool {
        self.of(name).is_some_and(|since| *since + length <= now)
    }
}

/// What a server remembers from one look to the next.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    renewed: Since<i64, Instant>,
    reported: Since<i64, Instant>,
    /// As `reported`, but only since kubelets can be expected to get through.
    expected: Since<i64, Instant>,
    off: Since<NodeId, Instant>,
    in_the_way: Since<NodeId, Instant>,
    /// The run of K3s in which each holder was first seen.
    holders: Since<String, String>,
    /// The own fence, and the run of K3s in which it was first seen.
    fence: Option<(i64, String)>,
    /// The Nodes that were marked, each with its kubelet's last report.
    marked: BTreeMap<String, i64>,
}

impl Verdict {
    /// What is to be done now. An action comes again until it has had its effect.
    pub(super) fn decide(&mut self, now: Instant, look: &Look) -> Vec<Action> {
        self.note(now, look);
        let mut actions = Vec::new();
        if let Some((fence, _)) = self.fence.as_ref().filter(|(_, run)| *run != look.run) {
            actions.push(Action::Lift { fence: *fence });
        }
        actions.extend(look.servers.iter().filter_map(|server| self.release(now, look, server)));
        let mut terms = look.servers.iter().filter_map(Server::terms).peekable();
        if look.leads && terms.peek().is_some() && terms.all(|terms| terms.marks_nodes) {
            let kubelets = look.stored.kubelets.iter();
            actions.extend(kubelets.filter_map(|(node, at)| self.mark(now, look, node, *at)));
        }
        actions
    }

    /// A Node and all its pods are marked.
    pub(super) fn marked(&mut self, node: &str, kubelet: i64) {
        self.marked.insert(node.to_owned(), kubelet);
    }

    fn note(&mut self, now: Instant, look: &Look) {
        let Look { servers, stored, run, .. } = look;
        let leases = || stored.leases.iter().map(|(name, lease)| (name.clone(), lease));
        self.renewed.note(leases().map(|(name, lease)| (name, lease.revision)), &now);
        self.holders.note(leases().map(|(name, lease)| (name, lease.holder.clone())), run);
        self.reported.note(stored.kubelets.clone(), &now);
        self.marked.retain(|node, at| stored.kubelets.get(node) == Some(&*at));
        let before = self.fence.take().filter(|(fence, _)| Some(*fence) == stored.fence);
        self.fence = before.or_else(|| Some((stored.fence?, run.clone())));

        let voters = || servers.iter().filter(|server| server.is_voter);
        let has_quorum = voters().count() < 2 * voters().filter(|one| one.is_heard()).count();
        let off = servers.iter().filter(|server| has_quorum && server.is_off);
        self.off.note(off.map(|server| (server.name.clone(), server.id)), &now);

        // The controller manager's renewals show that an API server writes.
        let writes = stored.leases.contains_key(CONTROLLER_MANAGER_LEASE)
            && !self.renewed.has_lasted(CONTROLLER_MANAGER_LEASE, UNRENEWED, now);
        let in_the_way = || servers.iter().filter(|server| server.is_in_the_way());
        self.in_the_way.note(in_the_way().map(|server| (server.name.clone(), server.id)), &now);
        let is_past = |server: &Server| self.in_the_way.has_lasted(&server.name, DISTURBANCE, now);
        let is_calm = writes && in_the_way().all(is_past);
        // The pods of a server go on while its datastore or its K3s is away.
        let is_excused = |node: &str| in_the_way().any(|server| server.node() == node);
        let kubelets = stored.kubelets.clone().into_iter();
        self.expected.note(kubelets.filter(|(node, _)| is_calm && !is_excused(node)), &now);
    }

    fn is_lost(&self, now: Instant, server: &Server) -> bool {
        SILENT <= server.silent_for && self.off.has_lasted(&server.name, OFF, now)
    }

    fn release(&self, now: Instant, look: &Look, server: &Server) -> Option<Action> {
        let terms = server.terms()?;
        // Each of the others may lead next, and none may pass for this one.
        let is_distinct = |other: &Server| {
            other.report.is_some() && other.terms().is_none_or(|theirs| theirs.host != terms.host)
        };
        let mut others = look.servers.iter().filter(|other| other.id != server.id);
        let is_lost = look.leads && self.is_lost(now, server);
        if !(server.is_own || is_lost) || !others.all(is_distinct) {
            return None;
        }
        let is_due = |(name, lease): &(&String, &Lease)| {
            let has_ended = self.holders.of(name).is_some_and(|run| *run != look.run);
            terms.leases.contains(*name)
                && lease.seconds == LEASE_SECONDS
                && lease.holder.rsplit_once('_').is_some_and(|(host, _)| host == terms.host)
                && self.renewed.has_lasted(name, UNRENEWED, now)
                && (is_lost || has_ended)
        };
        let leases = look.stored.leases.iter().filter(is_due);
        let leases: Vec<_> = leases.map(|(name, lease)| (name.clone(), lease.revision)).collect();
        let (board, fence) = (server.name.clone(), is_lost.then_some(server.id));
        (!leases.is_empty()).then_some(Action::Release { board, leases, fence })
    }

    fn mark(&self, now: Instant, look: &Look, node: &str, kubelet: i64) -> Option<Action> {
        let is_off = look.servers.iter().any(|one| one.node() == node && self.is_lost(now, one))
            && self.reported.has_lasted(node, UNRENEWED, now);
        let is_due = is_off || self.expected.has_lasted(node, KUBELET_SILENT, now);
        let action = || Action::Mark { node: node.to_owned(), kubelet, is_off };
        (is_due && !self.marked.contains_key(node)).then(action)
    }
}

#[cfg(test)]
#[path = "verdict_tests.rs"]
mod tests;
