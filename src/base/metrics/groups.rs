//! The metrics that other modules update, with the name and help text of each.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

/// Registers a metric and returns it. The encoder appends `_total` to the names of counters.
fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

fn counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    add(registry, name, help, Counter::default())
}

fn gauge(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    add(registry, name, help, Gauge::default())
}

/// The counters of the bytes that are exchanged with clients.
#[derive(Clone, Debug)]
pub struct NetworkMetrics {
    /// The bytes of gRPC messages received from clients.
    pub client_received_bytes: Counter,
    /// The bytes of gRPC messages sent to clients.
    pub client_sent_bytes: Counter,
}

impl NetworkMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        Self {
            client_received_bytes: counter(
                r,
                "etcd_network_client_grpc_received_bytes",
                "The total number of bytes received from grpc clients",
            ),
            client_sent_bytes: counter(
                r,
                "etcd_network_client_grpc_sent_bytes",
                "The total number of bytes sent to grpc clients",
            ),
        }
    }
}

/// The counters of accepted and refused connections, across all ports.
#[derive(Clone, Debug)]
pub struct ConnectionMetrics {
    /// The number of currently open connections.
    pub open: Gauge,
    /// The number of connections that were accepted and authenticated.
    pub accepted: Counter,
    /// The number of connections that were closed immediately because a limit was reached.
    pub refused: Counter,
    /// The number of TLS handshakes that failed or timed out.
    pub handshakes_failed: Counter,
}

impl ConnectionMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        Self {
            open: gauge(r, "k3s_server_connections_open", "Connections open now"),
            accepted: counter(
                r,
                "k3s_server_connections_accepted",
                "Connections accepted and authenticated",
            ),
            refused: counter(
                r,
                "k3s_server_connections_refused",
                "Connections closed at once because a cap was reached",
            ),
            handshakes_failed: counter(
                r,
                "k3s_server_handshakes_failed",
                "TLS handshakes that failed or took too long",
            ),
        }
    }
}

/// The counters of the health checks that this server has served.
#[derive(Clone, Debug)]
pub struct HealthMetrics {
    /// The number of `/health` requests that reported a healthy server.
    pub success: Counter,
    /// The number of `/health` requests that reported an unhealthy server.
    pub failures: Counter,
    checks: Family<CheckResult, Counter>,
    current: Family<Check, Gauge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Check {
    r#type: &'static str,
    name: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CheckResult {
    r#type: &'static str,
    name: &'static str,
    status: &'static str,
}

impl HealthMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        Self {
            success: counter(
                r,
                "etcd_server_health_success",
                "The total number of successful health checks",
            ),
            failures: counter(
                r,
                "etcd_server_health_failures",
                "The total number of failed health checks",
            ),
            checks: add(
                r,
                "etcd_server_healthchecks",
                "The total number of each kind of healthcheck",
                Family::default(),
            ),
            current: add(
                r,
                "etcd_server_healthcheck",
                "The result of each kind of healthcheck",
                Family::default(),
            ),
        }
    }

    /// Counts one check of `/livez` or `/readyz`.
    pub fn check(&self, r#type: &'static str, name: &'static str, passed: bool) {
        let status = if passed { "success" } else { "error" };
        self.checks.get_or_create(&CheckResult { r#type, name, status }).inc();
        self.current.get_or_create(&Check { r#type, name }).set(i64::from(passed));
    }
}
