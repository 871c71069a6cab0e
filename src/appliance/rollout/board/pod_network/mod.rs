//! Does from the test pod's network namespace what an app does: it resolves a Service's name, and
//! exchanges full-size packets with another board. `network_check` decides what the results mean.
//!
//! # Invariants
//!
//! - Requests go only to kubelets, to K3s' own port, and to the cluster's DNS.
//! - A success from the board's own namespace never replaces a failure from the pod's.

mod dns;
mod handshake;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::thread;

use nix::sched::{CloneFlags, setns};

use self::dns::Resolver;
pub(super) use self::targets::Targets;
use self::targets::{Backend, DnsPod, Peer};
use super::network_check::{Dns, DnsServer, Lookup, Network, NetworkTests, Peers};
use crate::rollout::record::check::PodObstacle;
use k3s_server_base::limits::HOST_TIMEOUT;

const KUBELET_PORT: u16 = 10250;
const SUPERVISOR_PORT: u16 = 6443;

/// The network of a running pod.
pub(super) struct PodNamespace {
    namespace: File,
    /// The pod's DNS settings, or `None` if it does not use the cluster's DNS.
    resolver: Option<Resolver>,
}

impl PodNamespace {
    /// Opens the namespace of a process, given its directory in `/proc`.
    pub(super) fn of_process(process: &Path) -> io::Result<Self> {
        let namespace = File::open(process.join("ns/net"))?;
        let settings = fs::read_to_string(process.join("root/etc/resolv.conf"))?;
        Ok(Self { namespace, resolver: Resolver::parse(&settings) })
    }

    /// Runs `work` on a thread in the namespace. The threads that it starts are there too.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let thread = scope.spawn(|| -> io::Result<T> {
                setns(&self.namespace, CloneFlags::CLONE_NEWNET)?;
                Ok(work())
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// Runs the wanted tests. Without the pod's namespace, only the board's own test runs.
pub(super) fn probe(
    pod: Result<&PodNamespace, PodObstacle>,
    targets: &Targets,
    wanted: NetworkTests,
) -> io::Result<Network> {
    // K3s enforces a policy only some seconds after a pod has started, so the result would vary.
    let pod = if targets.restricts_test_pod { Err(PodObstacle::NetworkPolicy) } else { pod };

    let mut network = Network {
        policies: Some(targets.policies),
        obstacle: pod.err(),
        has_peers: !targets.peers.is_empty(),
        ..Network::default()
    };
    let pod = pod.ok();

    if wanted.peers && network.has_peers {
        network.peers = probe_peers(pod, targets)?;
    }
    if wanted.dns
        && !targets.dns_pods.is_empty()
        && let Some(pod) = pod
        && let Some(resolver) = &pod.resolver
    {
        network.dns = Some(probe_dns(pod, resolver, &targets.dns_pods)?);
    }
    Ok(network)
}

fn probe_peers(pod: Option<&PodNamespace>, targets: &Targets) -> io::Result<Peers> {
    let mut peers = Peers { is_tunnelled: targets.backend != Backend::Other, ..Peers::default() };

    if let Some(pod) = pod {
        let exchanges = |peer: &Peer| handshake::exchange(kubelet(peer.target)).is_ok();
        peers.from_pod = Some(pod.run(|| select_hosts(&targets.peers, exchanges))?);
    }
    if targets.backend == Backend::Vxlan {
        peers.from_board = Some(select_hosts(&targets.peers, |peer| responds(peer.target)));
    }
    if peers.has_failed_test() || !peers.is_any_reached() {
        peers.running = select_hosts(&targets.peers, |peer| runs_k3s(peer.host));
    }
    Ok(peers)
}

fn probe_dns(pod: &PodNamespace, resolver: &Resolver, dns_pods: &[DnsPod]) -> io::Result<Dns> {
    let lookup = pod.run(|| resolver.ask_service())?;

    let servers = concurrently(dns_pods, |dns_pod| -> io::Result<DnsServer> {
        let answers_pod = pod.run(|| resolver.ask_over_udp(dns_pod.address))? != Lookup::Silent;
        let is_alive = answers_pod || resolver.ask_over_tcp(dns_pod.address) != Lookup::Silent;
        Ok(DnsServer {
            node: dns_pod.node.clone(),
            is_local: dns_pod.is_local,
            answers_pod,
            is_alive,
            is_board_on: is_alive || dns_pod.is_local || runs_k3s(dns_pod.host),
        })
    });
    Ok(Dns { lookup, servers: servers.into_iter().collect::<io::Result<_>>()? })
}

/// Returns the own addresses of the peers that pass a test.
fn select_hosts(peers: &[Peer], test: impl Fn(&Peer) -> bool + Sync) -> BTreeSet<IpAddr> {
    let results = peers.iter().zip(concurrently(peers, test));
    results.filter(|(_, has_passed)| *has_passed).map(|(peer, _)| peer.host).collect()
}

/// Returns the result of `work` for each item, in the time of the slowest one.
fn concurrently<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || work(item))).collect();
        let results = threads.into_iter().map(thread::ScopedJoinHandle::join);
        results.map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

const fn kubelet(address: IpAddr) -> SocketAddr {
    SocketAddr::new(address, KUBELET_PORT)
}

/// Returns whether a small packet gets there and back. A refusal shows that too.
fn responds(address: IpAddr) -> bool {
    match TcpStream::connect_timeout(&kubelet(address), HOST_TIMEOUT) {
        Ok(_stream) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

fn runs_k3s(host: IpAddr) -> bool {
    let addresses = [kubelet(host), SocketAddr::new(host, SUPERVISOR_PORT)];
    concurrently(&addresses, |it| TcpStream::connect_timeout(it, HOST_TIMEOUT).is_ok())
        .contains(&true)
}
