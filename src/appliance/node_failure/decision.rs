//! Decides which leases are released, which boards are marked, and whose pods may move. Pure: every
//! server feeds it one [`Look`] after the other, so that a new leader has seen as much as the old
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::boards::silence;
use k3s_server_base::types::NodeId;
use k3s_server_k3s::handover::lease_policy::{LEASE_SECONDS, LeasePolicy};
use k3s_server_raft::majority;

/// For so long a board must have answered nothing while others did: 8 s after its last word. A
/// cable that was out for 5 s is back by then, and so is the last port of a switch.
const OFF: Duration = silence::OFF.saturating_sub(silence::HEARD);

/// The same before its pods are deleted, which cannot be undone. A kubelet that is there has
/// reported meanwhile.
const GONE: Duration = Duration::from_secs(12);

/// A controller renews its lease every 2 s, and each renewal may wait 1 s to be batched.
const UNRENEWED: Duration = Duration::from_secs(5);

/// Without a quorum for so long, the house may have lost its power.
const BLACKOUT: Duration = Duration::from_secs(3);

/// What a server tells the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// `None`: this program does not configure a K3s there.
    pub(super) terms: Option<LeasePolicy>,
    /// The Nodes whose boards it has found off.
    pub(super) off: BTreeSet<String>,
    /// Its board shuts down.
    pub(super) goes_down: bool,
}

/// What a board does when it is called.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reach {
    Answers,
    /// Nothing, where it would answer if it ran.
    Off,
    #[default]
    Unknown,
}

/// One member.
#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) is_own: bool,
    pub(super) is_voter: bool,
    /// Its reports come.
    pub(super) is_heard: bool,
    /// Any has come since this server's start.
    pub(super) was_heard: bool,
    /// Of its host.
    pub(super) reach: Reach,
    /// `None`: it was never heard, or its release knows no fences.
    pub(super) report: Option<Report>,
}

impl Server {
    fn terms(&self) -> Option<&LeasePolicy> {
        self.report.as_ref()?.terms.as_ref()
    }

    pub(super) fn node(&self) -> &str {
        self.terms().map_or(&self.name, |terms| &terms.node)
    }

    fn host(&self) -> &str {
        self.terms().map_or(&self.name, |terms| &terms.host)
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

/// Why a board's pods are out of their Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    Off,
    ShutDown,
}

/// One Node and its board.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Signs {
    /// The revision of its kubelet's lease.
    pub(super) kubelet: i64,
    /// Its mark, and that revision when it was made.
    pub(super) mark: Option<(Mark, i64)>,
    pub(super) reach: Reach,
    /// The last word of its board was that it shuts down.
    pub(super) goes_down: bool,
}

/// All that a server knows at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Look {
    pub(super) leads: bool,
    pub(super) servers: Vec<Server>,
    /// By name.
    pub(super) nodes: BTreeMap<String, Signs>,
    pub(super) leases: BTreeMap<String, Lease>,
    /// The revision of this server's fence.
    pub(super) fence: Option<i64>,
    /// Names the K3s of this board. Read after the store: what is there was written by this run or
    /// by an earlier one.
    pub(super) run: String,
}

impl Look {
    /// Whether some server has terms, and this holds for all that have.
    fn all_terms(&self, holds: impl Fn(&LeasePolicy) -> bool) -> bool {
        let mut terms = self.servers.iter().filter_map(Server::terms).peekable();
        terms.peek().is_some() && terms.all(holds)
    }

    /// Whether a toleration of 12 s can only be that of a former release.
    pub(super) fn mends_tolerations(&self) -> bool {
        self.all_terms(|terms| !terms.sets_tolerations)
    }

    fn own(&self) -> Option<&Server> {
        self.servers.iter().find(|server| server.is_own)
    }

    /// The leases of a server that may be released for it, with their revisions.
    fn held_by<'a>(&'a self, server: &'a Server) -> impl Iterator<Item = (String, i64)> + 'a {
        // One that was never heard holds a lease of our length only if it has our terms.
        let terms =
            if server.was_heard { server.terms() } else { self.own().and_then(Server::terms) };
        // Each of the others may lead next, and none may pass for this one.
        let is_distinct = |other: &Server| {
            let knows_fences = other.report.is_some() || !other.was_heard;
            other.id == server.id || (knows_fences && other.host() != server.host())
        };
        let terms = terms.filter(|_| self.servers.iter().all(is_distinct));
        let is_its = move |(name, lease): &(&String, &Lease)| {
            terms.is_some_and(|terms| terms.leases.contains(*name))
                && lease.seconds == LEASE_SECONDS
                && lease.holder.rsplit_once('_').is_some_and(|(host, _)| host == server.host())
        };
        self.leases.iter().filter(is_its).map(|(name, lease)| (name.clone(), lease.revision))
    }

    /// What a server does last when its board shuts down.
    pub(super) fn farewell(&self) -> Vec<Action> {
        let Some(own) = self.own() else { return Vec::new() };
        let leases: Vec<_> = self.held_by(own).filter(|_| self.run.is_empty()).collect();
        let release =
            Action::Release { board: own.name.clone(), leases: leases.clone(), fence: None };
        let signs = self.nodes.get(own.node()).filter(|_| self.all_terms(|it| it.marks_boards));
        let mark = signs.map(|signs| Action::mark(own.node(), signs, Some(Mark::ShutDown)));
        mark.into_iter().chain((!leases.is_empty()).then_some(release)).collect()
    }
}

/// What to do. Each names the revisions that it rests on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Release these leases of a board; with a fence, unless its K3s is known to have ended.
    Release { board: String, leases: Vec<(String, i64)>, fence: Option<NodeId> },
    /// Mark a Node and its pods, or take the Node's mark away.
    Mark { node: String, kubelet: i64, mark: Option<Mark> },
    /// Delete those of a Node's pods that will run elsewhere.
    Evict { node: String, kubelet: i64 },
    /// Remove the own fence: the K3s that it was made for has ended.
    Lift { fence: i64 },
}

impl Action {
    fn mark(node: &str, signs: &Signs, mark: Option<Mark>) -> Self {
        Self::Mark { node: node.to_owned(), kubelet: signs.kubelet, mark }
    }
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
    /// Of servers, and of Nodes with their kubelet's last report.
    servers_off: Since<NodeId, Instant>,
    nodes_off: Since<i64, Instant>,
    /// The Nodes whose boards have answered since the last blackout. The others are only late.
    seen: BTreeSet<String>,
    had_quorum: Option<Instant>,
    /// The run of K3s in which each holder was first seen.
    holders: Since<String, String>,
    /// The own fence, and the run of K3s in which it was first seen.
    fence: Option<(i64, String)>,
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
        actions.extend(
            look.nodes.iter().filter_map(|(node, signs)| self.judge(now, look, node, signs)),
        );
        actions
    }

    /// The pods of this Node that can move are deleted.
    pub(super) fn evicted(&mut self, node: &str) {
        self.seen.remove(node);
    }

    /// For the own report.
    pub(super) fn found_off(&self, now: Instant) -> BTreeSet<String> {
        let names = self.nodes_off.0.keys();
        names.filter(|node| self.nodes_off.has_lasted(node, OFF, now)).cloned().collect()
    }

    /// Whether a board has just fallen silent, so that the next look should come soon.
    pub(super) fn is_in_suspense(&self, now: Instant) -> bool {
        self.nodes_off.0.values().any(|(_, since)| now < *since + GONE)
    }

    fn note(&mut self, now: Instant, look: &Look) {
        let Look { servers, nodes, run, .. } = look;
        let leases = || look.leases.iter().map(|(name, lease)| (name.clone(), lease));
        self.renewed.note(leases().map(|(name, lease)| (name, lease.revision)), &now);
        self.holders.note(leases().map(|(name, lease)| (name, lease.holder.clone())), run);
        let before = self.fence.take().filter(|(fence, _)| Some(*fence) == look.fence);
        self.fence = before.or_else(|| Some((look.fence?, run.clone())));

        let voters = || servers.iter().filter(|server| server.is_voter);
        let has_quorum = majority(voters().count()) <= voters().filter(|it| it.is_heard).count();
        // The only server is its own quorum, also when its cable is out.
        let own_node = look.own().map(Server::node);
        let answering = || nodes.iter().filter(|(_, signs)| signs.reach == Reach::Answers);
        let is_connected = has_quorum
            && (1 < voters().count() || answering().any(|(node, _)| Some(&**node) != own_node));
        let off = servers.iter().filter(|server| is_connected && server.reach == Reach::Off);
        self.servers_off.note(off.map(|server| (server.name.clone(), server.id)), &now);
        let off = nodes.iter().filter(|(_, signs)| is_connected && signs.reach == Reach::Off);
        self.nodes_off.note(off.map(|(node, signs)| (node.clone(), signs.kubelet)), &now);
        if is_connected {
            self.had_quorum = Some(now);
            self.seen.extend(answering().map(|(node, _)| node.clone()));
        } else if self.had_quorum.is_some_and(|at| at + BLACKOUT <= now) {
            self.seen.clear();
        }
    }

    fn release(&self, now: Instant, look: &Look, server: &Server) -> Option<Action> {
        let is_lost = look.leads && self.servers_off.has_lasted(&server.name, OFF, now);
        let is_due = |(name, _): &(String, i64)| {
            let has_ended =
                server.is_own && self.holders.of(name).is_some_and(|run| *run != look.run);
            self.renewed.has_lasted(name, UNRENEWED, now) && (is_lost || has_ended)
        };
        let leases: Vec<_> = look.held_by(server).filter(is_due).collect();
        let (board, fence) = (server.name.clone(), is_lost.then_some(server.id));
        (!leases.is_empty()).then_some(Action::Release { board, leases, fence })
    }

    fn judge(&self, now: Instant, look: &Look, node: &str, signs: &Signs) -> Option<Action> {
        let current = signs.mark.filter(|(_, at)| *at == signs.kubelet).map(|(mark, _)| mark);
        let agrees = |server: &Server| {
            let has_found = server.report.as_ref().is_some_and(|report| report.off.contains(node));
            server.is_own || !server.is_heard || has_found
        };
        let is_off = self.nodes_off.has_lasted(node, OFF, now) && look.servers.iter().all(agrees);
        let mark = |mark| Some(Action::mark(node, signs, mark));
        if !look.all_terms(|terms| terms.marks_boards) || !(is_off || signs.goes_down) {
            return mark(None).filter(|_| signs.mark.is_some() && current.is_none());
        }
        // Kubernetes evicts nothing either when most of its nodes are lost.
        let is_alone = 2 * self.nodes_off.0.len() < look.nodes.len();
        match current {
            _ if !look.leads => None,
            // A kubelet that still runs calls its pods ready again.
            _ if signs.goes_down && signs.reach == Reach::Answers => mark(Some(Mark::ShutDown)),
            None => mark(Some(if signs.goes_down { Mark::ShutDown } else { Mark::Off })),
            Some(Mark::Off) if is_alone && self.seen.contains(node) => {
                let evict = || Action::Evict { node: node.to_owned(), kubelet: signs.kubelet };
                self.nodes_off.has_lasted(node, GONE, now).then(evict)
            }
            Some(Mark::Off | Mark::ShutDown) => None,
        }
    }
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
