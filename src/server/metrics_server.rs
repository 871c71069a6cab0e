//! The HTTP server for the status page, metrics and health checks, which runs for the whole life of
//! the process.
//!
//! A server may wait hours for its peers, or restart its node. During that time a probe still
//! learns that the server is alive but not ready, and why.
//!
//! # Structure
//!
//! [`MetricsServer::open`] binds the port, and binds again after the host's address has changed.
//! The data comes from the running node ([`MetricsServer::show`]), or from the startup phase while
//! there is none.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::contained;
use super::wiring::health::NodeHealth;
use super::wiring::metrics::{NodeMetrics, encode_without_node};
use k3s_server_api::etcd;
use k3s_server_appliance::conditions::ConditionMonitor;
use k3s_server_appliance::status_page::StatusPage;
use k3s_server_base::env::Env;
use k3s_server_base::metrics::{Metrics, Page, Versions};
use k3s_server_base::systemd::Phases;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_cluster::listen::{
    AddressPresence, ConnectionLimits, Inherited, ListenError, Listeners, Security,
};
use k3s_server_cluster::peers::Peers;
use k3s_server_data::backup;
use k3s_server_data::data_dir::scrub::ScrubMetrics;
use k3s_server_host::telemetry::http::{self, VersionResponse};
use k3s_server_settings::config::{Config, ListenAddresses};

/// A metrics collector that is present only while a node is running.
struct Slot<T>(Arc<Mutex<Option<T>>>);

impl<T> Clone for Slot<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> fmt::Debug for Slot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Slot")
    }
}

impl<T: Clone> Slot<T> {
    fn put(&self, part: Option<T>) {
        *self.lock() = part;
    }

    /// Returns a clone, so that the lock is not held while the page is rendered.
    fn part(&self) -> Option<T> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Option<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Collector + Clone> Collector for Slot<T> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.part().map_or(Ok(()), |part| part.encode(encoder))
    }
}

/// The node's collector, which reports that there is no leader while no node is running.
#[derive(Debug)]
struct OfNode(Slot<NodeMetrics>);

impl Collector for OfNode {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        match self.0.part() {
            Some(node) => node.encode(encoder),
            None => encode_without_node(&mut Page::new(encoder)),
        }
    }
}

/// Returns whether one of the sockets accepts connections at `ip`. A socket at `[::]` also accepts
/// IPv4.
fn covers(sockets: &[SocketAddr], ip: IpAddr) -> bool {
    let mut own = sockets.iter().map(SocketAddr::ip);
    own.any(|own| own == ip || (own.is_unspecified() && (own.is_ipv6() || ip.is_ipv4())))
}

/// Adds a socket for each of `ips` that is not covered yet, with the port of the first socket.
fn also_on(mut sockets: Vec<SocketAddr>, ips: &[IpAddr]) -> Vec<SocketAddr> {
    for ip in ips {
        if let Some(first) = sockets.first().filter(|_| !covers(&sockets, *ip)) {
            sockets.push(SocketAddr::new(*ip, first.port()));
        }
    }
    sockets
}

/// Returns the port at which other hosts reach one of the sockets, if they do.
fn network_port(sockets: &[SocketAddr], node_ips: &[IpAddr]) -> Option<u16> {
    let is_on_network = |socket: &&SocketAddr| node_ips.iter().any(|ip| covers(&[**socket], *ip));
    sockets.iter().find(is_on_network).map(SocketAddr::port)
}

/// The addresses being served, and the task that serves them.
struct Open {
    addresses: Vec<SocketAddr>,
    _stop: oneshot::Sender<()>,
    serving: JoinHandle<()>,
}

/// Serves the status page, metrics and health.
pub(super) struct MetricsServer {
    pub(super) metrics: Arc<Metrics>,
    node: Slot<NodeMetrics>,
    peers: Slot<Peers>,
    scrub: Slot<ScrubMetrics>,
    health: Arc<NodeHealth>,
    monitor: ConditionMonitor,
    phase: watch::Receiver<PhaseReport>,
    open: tokio::sync::Mutex<Option<Open>>,
}

impl MetricsServer {
    pub(super) fn new(env: &Env, phases: &Phases, monitor: &ConditionMonitor) -> Self {
        let versions =
            Versions { server: etcd::VERSION, cluster: "3.6", daemon: env!("CARGO_PKG_VERSION") };
        let mut metrics = Metrics::new(versions, env.clock.wall());

        let node = Slot::default();
        let peers = Slot::default();
        let scrub = Slot::default();

        metrics.collect(OfNode(node.clone()));
        metrics.collect(peers.clone());
        metrics.collect(scrub.clone());
        metrics.collect(monitor.clone());

        Self {
            metrics: Arc::new(metrics),
            node,
            peers,
            scrub,
            health: Arc::new(NodeHealth::new(phases.watch())),
            monitor: monitor.clone(),
            phase: phases.watch(),
            open: tokio::sync::Mutex::default(),
        }
    }

    /// Binds the configured addresses, unless this process is already serving exactly those.
    pub(super) async fn open(
        &self,
        config: &Config,
        cluster_address: watch::Receiver<Option<IpAddr>>,
    ) -> Result<(), ListenError> {
        // Clear the conditions left over from the previous instance's start.
        self.monitor.clear();

        let mut addresses = config.metrics_listen.addresses(&config.node_ips);
        if config.boolean("status-page") {
            addresses = also_on(addresses, &config.node_ips);
        }

        let mut open = self.open.lock().await;
        if open.as_ref().is_some_and(|open| open.addresses == addresses) {
            return Ok(());
        }
        if let Some(previous) = open.take() {
            previous.serving.abort();
            // Wait for the task to end, which releases its port.
            drop(previous.serving.await);
        }

        let listeners = Self::bind(&addresses, config, cluster_address)?;
        let incoming =
            listeners.accept(ConnectionLimits::OBSERVERS, self.metrics.connections.clone());
        let status_page = StatusPage {
            name: config.node_name.clone(),
            monitor: self.monitor.clone(),
            phase: self.phase.clone(),
            own_backups: backup::last_listing,
            network_port: network_port(&addresses, &config.node_ips),
        };
        let pages = self.pages().merge(contained::pages(status_page.router()));

        let (stop, stopped) = oneshot::channel();
        // The server also stops when the sender is dropped together with `self`.
        let serving = tokio::spawn(http::serve(incoming, pages, async { drop(stopped.await) }));
        *open = Some(Open { addresses, _stop: stop, serving });
        Ok(())
    }

    /// Binds `addresses`, and for the status page also the cluster address.
    fn bind(
        addresses: &[SocketAddr],
        config: &Config,
        cluster_address: watch::Receiver<Option<IpAddr>>,
    ) -> Result<Listeners, ListenError> {
        // A node address may appear after the start, and the page must not delay the datastore.
        let are_explicit = config.metrics_listen == ListenAddresses::At(addresses.to_vec());
        let presence = if are_explicit { AddressPresence::Now } else { AddressPresence::Later };
        let listeners = Listeners::bind_at(
            addresses,
            &Inherited::default(),
            presence,
            Security::PlainReadOnly,
            "metrics and health",
        )?;

        // A wildcard socket already covers the cluster address.
        let has_wildcard = covers(addresses, Ipv4Addr::UNSPECIFIED.into());
        if config.boolean("status-page")
            && !has_wildcard
            && let Some(first) = addresses.first()
        {
            return Ok(listeners.also_at(cluster_address, first.port()));
        }
        Ok(listeners)
    }

    /// Returns the routes for metrics, health and version, which the client port serves as well.
    pub(super) fn pages(&self) -> axum::Router {
        let version = VersionResponse {
            server: etcd::VERSION,
            cluster: etcd::CLUSTER_VERSION,
            storage: etcd::CLUSTER_VERSION,
        };
        let health = Arc::<NodeHealth>::clone(&self.health);
        contained::pages(http::router(health, Arc::clone(&self.metrics), version))
    }

    /// Adds the metrics of the peer connections.
    pub(super) fn add_peer_metrics(&self, peers: &Peers) {
        self.peers.put(Some(peers.clone()));
    }

    /// Adds the metrics and health of a running node.
    pub(super) fn show(&self, node: NodeMetrics, scrub: ScrubMetrics) {
        self.health.show(Some(node.node.clone()));
        self.node.put(Some(node));
        self.scrub.put(Some(scrub));
    }

    /// Removes the metrics and health of a node that is stopping.
    pub(super) fn clear(&self) {
        self.health.show(None);
        self.node.put(None);
        self.scrub.put(None);
        self.peers.put(None);
    }
}

impl Drop for MetricsServer {
    fn drop(&mut self) {
        if let Some(open) = self.open.get_mut().take() {
            open.serving.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_opened_on_each_address_of_the_node_once() {
        let ips = ["10.0.0.5".parse().unwrap(), "fd00::5".parse().unwrap()];
        for (given, expected) in [
            ("127.0.0.1:2381", "[127.0.0.1:2381, 10.0.0.5:2381, [fd00::5]:2381]"),
            ("10.0.0.5:9000", "[10.0.0.5:9000, [fd00::5]:9000]"),
            ("0.0.0.0:2381", "[0.0.0.0:2381, [fd00::5]:2381]"),
            ("[::]:2381", "[[::]:2381]"),
        ] {
            assert_eq!(format!("{:?}", also_on(vec![given.parse().unwrap()], &ips)), expected);
        }
    }

    #[test]
    fn page_on_loopback_has_no_port_for_links_to_other_servers() {
        let ips = ["10.0.0.5".parse().unwrap()];
        for (socket, expected) in
            [("127.0.0.1:2381", None), ("10.0.0.5:9000", Some(9000)), ("[::]:2381", Some(2381))]
        {
            assert_eq!(network_port(&[socket.parse().unwrap()], &ips), expected);
        }
    }
}
