//! The daemon's Prometheus metrics, under the names that etcd's dashboards and alerts already use.
//!
//! Metrics reach the `/metrics` page in two ways. Values that a module tracks anyway, such as the
//! log's fsyncs or the store's size, stay in that module, and a collector writes them to a [`Page`]
//! at each scrape. Such a module uses a [`Histogram`] if it needs buckets. Values that exist only
//! as metrics are handles that are cloned from [`Metrics`]. In both cases, counting takes a few
//! atomic additions, without locking or allocating.
//!
//! Metrics that etcd does not have use the prefix `k3s_server_`.
//!
//! # Structure
//!
//! [`Metrics::new`] creates the handles, and [`Metrics::collect`] adds collectors. After that the
//! registry is shared, and its set of names is fixed. Label values always come from a closed set,
//! so a client cannot make the page grow. [`process`] reads its values from the kernel, and
//! [`grpc`] holds the call counters of each method.
//!
//! # Invariants
//!
//! - Running code updates every metric on the page. A golden test lists their names.
//!
//! # Out of scope
//!
//! `telemetry::http` serves the page, and `server::wiring::metrics` defines the collectors. No
//! decision in the daemon depends on a metric.

pub mod backups;
pub mod grpc;
pub mod process;
pub mod today;

mod groups;
mod histogram;
mod page;

use std::fmt;
use std::time::SystemTime;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub use groups::{ConnectionMetrics, HealthMetrics, NetworkMetrics};
pub use histogram::{COUNTS, Durations, Histogram, MICROS, Observations};
pub use page::{Labelled, MetricRow, Page};

use grpc::GrpcMetrics;
use process::Process;

/// The media type of [`Metrics::text`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics registry of the process, with the handles that other modules update.
pub struct Metrics {
    /// The bytes that are exchanged with clients.
    pub network: NetworkMetrics,
    /// The accepted and refused connections.
    pub connections: ConnectionMetrics,
    /// The health checks that were served.
    pub health: HealthMetrics,
    /// The gRPC calls of clients.
    pub grpc: GrpcMetrics,
    registry: Registry,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

/// The versions shown as labels.
#[derive(Clone, Copy, Debug)]
pub struct Versions {
    /// The etcd version whose behaviour this server has, such as `3.6.5`.
    pub server: &'static str,
    /// The etcd cluster version, which has no patch number, such as `3.6`.
    pub cluster: &'static str,
    /// This daemon's own version.
    pub daemon: &'static str,
}

impl Metrics {
    /// Creates the registry with all metrics at zero. `started` is the start time of the process,
    /// which Prometheus uses to detect counter resets.
    pub fn new(versions: Versions, started: SystemTime) -> Self {
        let mut registry = Registry::default();
        register_versions(&mut registry, versions);
        registry.register_collector(Box::new(Process::new(started)));
        Self {
            network: NetworkMetrics::register(&mut registry),
            connections: ConnectionMetrics::register(&mut registry),
            health: HealthMetrics::register(&mut registry),
            grpc: GrpcMetrics::register(&mut registry),
            registry,
        }
    }

    /// Registers a collector that runs on every scrape. The collector may block.
    pub fn collect(&mut self, collector: impl Collector) {
        self.registry.register_collector(Box::new(collector));
    }

    /// Renders the page that `/metrics` serves, in the format [`CONTENT_TYPE`]. This blocks while
    /// the collectors do.
    pub fn text(&self) -> String {
        let mut page = String::with_capacity(16 * 1024);
        match encode(&mut page, &self.registry) {
            Ok(()) => page,
            Err(error) => unreachable!("writing into a String failed: {error}"),
        }
    }
}

fn register_versions(registry: &mut Registry, versions: Versions) {
    let mut version = |name: &str, help: &str, label: &str, value: &str| {
        let family = Family::<Vec<(String, String)>, Gauge>::default();
        family.get_or_create(&vec![(label.to_owned(), value.to_owned())]).set(1);
        registry.register(name, help, family);
    };
    version(
        "etcd_server_version",
        "The etcd version whose behaviour this server has",
        "server_version",
        versions.server,
    );
    version(
        "etcd_cluster_version",
        "The cluster version reported to etcd clients",
        "cluster_version",
        versions.cluster,
    );
    version("k3s_server_version", "The version of this daemon", "version", versions.daemon);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::encoding::DescriptorEncoder;

    use super::*;

    fn metrics() -> Metrics {
        let versions = Versions { server: "3.6.5", cluster: "3.6", daemon: "0.1.0" };
        Metrics::new(versions, SystemTime::UNIX_EPOCH + Duration::from_hours(500000))
    }

    #[derive(Debug)]
    struct Log(Histogram);

    impl Collector for Log {
        fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
            let mut page = Page::new(encoder);
            let seen = self.0.snapshot();
            page.gauges(&[("size_bytes", "Size", 7_u64)])?;
            page.counters(&[("frames", "Frames", seen.count)])?;
            page.labelled(("alarms", "Alarms", "alarm"), &[("NOSPACE", 1), ("CORRUPT", 0)])?;
            page.counts(("records", "Records", &seen))?;
            page.seconds(("barrier_seconds", "Barriers", &seen.from_bound(1_000)))
        }
    }

    #[test]
    fn collected_values_are_read_at_each_scrape() {
        let mut metrics = metrics();
        let log = std::sync::Arc::new(Log(Histogram::new(&MICROS)));
        metrics.collect(std::sync::Arc::clone(&log));
        assert!(metrics.text().contains("frames_total 0\n"));
        log.0.observe(20);
        log.0.observe(1_500_000);
        let page = metrics.text();
        for line in [
            "# TYPE size_bytes gauge\nsize_bytes 7\n",
            "# TYPE frames counter\nframes_total 2\n",
            "alarms{alarm=\"NOSPACE\"} 1\nalarms{alarm=\"CORRUPT\"} 0\n",
            "records_sum 1500020.0\nrecords_count 2\nrecords_bucket{le=\"15.0\"} 0\n",
            "barrier_seconds_sum 1.50002\nbarrier_seconds_count 2\n",
            "barrier_seconds_bucket{le=\"0.001\"} 1\n",
            "barrier_seconds_bucket{le=\"2.048\"} 2\n",
            "barrier_seconds_bucket{le=\"+Inf\"} 2\n",
        ] {
            assert!(page.contains(line), "`{line}` is missing from:\n{page}");
        }
    }

    #[test]
    fn updates_of_handles_appear_on_the_page() {
        let metrics = metrics();
        metrics.grpc.method("/etcdserverpb.KV/Range").unwrap().call().finish(0);
        metrics.network.client_sent_bytes.inc_by(5);
        let page = metrics.text();
        for line in [
            "etcd_network_client_grpc_sent_bytes_total 5",
            "grpc_server_started_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Range\"} 1",
            "grpc_server_handling_seconds_bucket{le=\"10.0\",grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"Range\"} 1",
            "process_start_time_seconds 1800000000",
            "etcd_server_version{server_version=\"3.6.5\"} 1",
        ] {
            assert!(page.contains(line), "`{line}` is missing from:\n{page}");
        }
        assert!(page.ends_with("# EOF\n"));
    }
}
