//! Decides whether a step has harmed the network of its board's pods. Performs no I/O.
//!
//! A test fails only if it may have worked before, and its other end is seen to work:
//!
//! | test | fails if | although |
//! |---|---|---|
//! | full-size packets | the pod reaches no other board | one that it reached still runs K3s |
//! | DNS | the pod resolves no name | a pod of the DNS is ready, and is not itself the cause |
//!
//! A board that itself reached another one through flannel's VXLAN must also still reach one.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::rollout::record::check::{Baseline, Before, CheckResult, NetworkBaseline, PodObstacle};

/// The tests that an observation includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkTests {
    pub peers: bool,
    pub dns: bool,
    /// Whether the observation fails if the running test pod's network cannot be opened.
    pub needs_pod: bool,
}

impl NetworkTests {
    pub const ALL: Self = Self { peers: true, dns: true, needs_pod: false };
    pub const NONE: Self = Self { peers: false, dns: false, needs_pod: false };

    /// Returns the tests that may have worked before. The others would only wait for timeouts.
    pub fn after(before: &NetworkBaseline) -> Self {
        let dns = before.dns.may_have_worked();
        Self {
            // Only a working tunnel shows that a silent DNS pod is itself at fault.
            peers: dns || !before.peers.is_empty() || before.traffic.may_have_worked(),
            dns,
            needs_pod: before.traffic == Before::Worked || before.dns == Before::Worked,
        }
    }
}

/// The results of the tests at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// See [`NetworkBaseline::policies`].
    pub policies: Option<u32>,
    /// The reason why the tests of the pod have not run.
    pub obstacle: Option<PodObstacle>,
    /// Whether the cluster has another Node.
    pub has_peers: bool,
    pub peers: Peers,
    /// The state of the cluster's DNS, or `None` if it was not tested or has no ready pod.
    pub dns: Option<Dns>,
}

/// The other boards that respond, by their own addresses. `None` means that a test did not run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// Whether the tests go through flannel's tunnel, as the packets for other boards' pods do.
    pub is_tunnelled: bool,
    /// The boards with which the test pod exchanges full-size packets.
    pub from_pod: Option<BTreeSet<IpAddr>>,
    /// The boards that this board reaches through the tunnel.
    pub from_board: Option<BTreeSet<IpAddr>>,
    /// The boards whose K3s responds outside the pod network, if a test has reached none.
    pub running: BTreeSet<IpAddr>,
}

impl Peers {
    /// Returns the boards that the pod reaches, or else those that the board reaches.
    fn reached(&self) -> Option<&BTreeSet<IpAddr>> {
        self.from_pod.iter().chain(&self.from_board).find(|reached| !reached.is_empty())
    }

    /// Returns whether a test has run and has reached no board.
    pub fn has_failed_test(&self) -> bool {
        self.from_pod.iter().chain(&self.from_board).any(BTreeSet::is_empty)
    }

    pub fn is_any_reached(&self) -> bool {
        self.reached().is_some()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dns {
    /// The result of the test pod's query to the DNS Service.
    pub lookup: Lookup,
    pub servers: Vec<DnsServer>,
}

/// The result of a DNS query, from the worst to the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lookup {
    Silent,
    NoAddress,
    Resolved,
}

/// A ready pod of the cluster's DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsServer {
    pub node: String,
    /// Whether it runs on this board.
    pub is_local: bool,
    /// Whether it responds to the test pod at its own address.
    pub answers_pod: bool,
    /// Whether it responds to the test pod, or else to this board over TCP.
    pub is_alive: bool,
    pub is_board_on: bool,
}

impl Dns {
    fn remote_servers(&self) -> impl Iterator<Item = &DnsServer> {
        self.servers.iter().filter(|server| !server.is_local)
    }

    fn has_local_server(&self) -> bool {
        self.servers.iter().any(|server| server.is_local)
    }

    /// Returns whether a server on another board should respond, as after a drain has moved it.
    fn works_across_boards(&self, peers: &Peers) -> bool {
        if self.remote_servers().next().is_none() {
            return peers.is_any_reached();
        }
        !self.has_local_server() || self.remote_servers().any(|server| server.answers_pod)
    }
}

impl Network {
    pub(super) fn as_baseline(&self) -> NetworkBaseline {
        let traffic = match &self.peers.from_pod {
            Some(reached) if !reached.is_empty() => Before::Worked,
            Some(_) if !self.peers.running.is_empty() => Before::Failed,
            Some(_) | None => Before::Untestable,
        };
        let dns = match &self.dns {
            Some(dns) if dns.lookup == Lookup::Resolved => Before::Worked,
            Some(_) => Before::Failed,
            None => Before::Untestable,
        };

        NetworkBaseline {
            peers: self.peers.reached().cloned().unwrap_or_default(),
            board_peers: self.peers.from_board.clone(),
            traffic,
            dns,
            dns_across_boards: self
                .dns
                .as_ref()
                .is_some_and(|it| it.works_across_boards(&self.peers)),
            policies: self.policies,
            obstacle: self.obstacle,
        }
    }
}

/// Adds to `present` what worked before an upgrade that has not passed.
pub(super) fn inherit(present: &mut NetworkBaseline, earlier: &NetworkBaseline) {
    present.board_peers = Some(present.reached_by_board() | earlier.reached_by_board());
    present.peers.extend(&earlier.peers);
    if present.policies.is_some() && present.policies != earlier.policies {
        return;
    }

    present.policies = earlier.policies;
    if earlier.traffic == Before::Worked {
        present.traffic = Before::Worked;
    }
    if earlier.dns == Before::Worked {
        present.dns = Before::Worked;
        present.dns_across_boards = earlier.dns_across_boards;
    }
}

/// Ends the tests after a check has passed, so that no later fault counts against the upgrade. The
/// test of DNS goes on until a name was resolved, because CoreDNS may have been moving.
pub(super) fn end_tests(before: &mut NetworkBaseline, after: &Network) {
    before.peers.clear();
    before.board_peers = None;
    before.traffic = Before::Untestable;
    if after.dns.as_ref().is_some_and(|dns| dns.lookup == Lookup::Resolved) {
        before.dns = Before::Untestable;
    }
}

/// Compares the network, or the error of the query for its tests, with the state before a step.
pub fn compare(before: &Baseline, after: &Result<Network, String>) -> CheckResult {
    let harm = match after {
        Ok(after) => harm_to_peers(&before.network, after).or_else(|| harm_to_dns(before, after)),
        Err(_) if before.network.peers.is_empty() && before.network.dns != Before::Worked => None,
        Err(why) => {
            let why = format!("cannot find out whether the pod network works: {why}");
            return CheckResult::Unanswered(why);
        }
    };
    harm.map_or(CheckResult::Passed, CheckResult::Harmed)
}

fn harm_to_peers(before: &NetworkBaseline, after: &Network) -> Option<String> {
    // A peer that is off, or whose K3s is stopped, shows nothing.
    let lost_peer = |test: &Option<BTreeSet<IpAddr>>, reached: &BTreeSet<IpAddr>| {
        let has_failed = test.as_ref().is_some_and(BTreeSet::is_empty);
        let was_expected =
            |peer: &IpAddr| before.traffic == Before::Unknown || reached.contains(peer);
        after.peers.running.iter().copied().find(was_expected).filter(|_| has_failed)
    };

    let (failure, peer) = match lost_peer(&after.peers.from_board, before.reached_by_board()) {
        Some(peer) => ("it reaches no other board through the pod network", peer),
        None if is_pod_comparable(before.traffic, before, after) => {
            let peer = lost_peer(&after.peers.from_pod, &before.peers)?;
            ("its pods exchange no full-size packets with another board", peer)
        }
        None => return None,
    };
    Some(format!("{failure}, although {peer} responds directly"))
}

/// Returns whether a failure counts, given the earlier result of that test of the pod.
fn is_pod_comparable(result: Before, before: &NetworkBaseline, after: &Network) -> bool {
    result == Before::Unknown || (result == Before::Worked && before.policies == after.policies)
}

fn harm_to_dns(before: &Baseline, after: &Network) -> Option<String> {
    let dns = after.dns.as_ref()?;
    if !is_pod_comparable(before.network.dns, &before.network, after) {
        return None;
    }

    let (server, failure) = match dns.lookup {
        Lookup::Resolved => (cut_off_server(before, dns)?, "get no response from"),
        Lookup::NoAddress if dns.servers.iter().all(|server| before.covers(&server.node)) => {
            (dns.servers.first()?, "get no Service's address from")
        }
        Lookup::NoAddress => return None,
        Lookup::Silent => {
            let server = dns.servers.iter().find(|it| should_respond(it, before, &after.peers))?;
            (server, "get no response from")
        }
    };
    Some(format!("its pods {failure} the cluster's DNS, which is ready on {}", server.node))
}

/// Returns a working server on another board, if only this board's own one responds to its pods.
fn cut_off_server<'d>(before: &Baseline, dns: &'d Dns) -> Option<&'d DnsServer> {
    let is_only_local = dns.has_local_server() && !dns.remote_servers().any(|it| it.answers_pod);
    if !before.network.dns_across_boards || !is_only_local {
        return None;
    }
    dns.remote_servers().find(|server| server.is_alive)
}

/// Returns whether the silence of this server counts against the step.
fn should_respond(server: &DnsServer, before: &Baseline, peers: &Peers) -> bool {
    if server.is_local {
        return true;
    }
    if !before.network.dns_across_boards || !server.is_board_on {
        return false;
    }

    // If this board's end of the tunnel works, a server that responds in no way is itself at fault.
    let has_working_tunnel = peers.is_tunnelled && peers.is_any_reached();
    server.is_alive || before.covers(&server.node) || !has_working_tunnel
}
