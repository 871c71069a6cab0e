//! Serves metrics, health and version over HTTP/1.1 on port 2381, and provides the same endpoints
//! for the client port.
//!
//! Paths, parameters, bodies and status codes match etcd's, because load balancers, kubelet probes
//! and dashboards are configured for them. The endpoints are read-only and contain no secrets. They
//! listen on loopback unless `etcd-expose-metrics` is set.
//!
//! # Structure
//!
//! The node is accessed through [`HealthSource`], so this module runs without one. [`router`]
//! handles requests, and [`serve`] runs connections from any source.
//!
//! # Invariants
//!
//! - No request can block the daemon or make it use unbounded memory: headers must arrive within
//!   [`HEADER_TIMEOUT`], bodies are not read, and a stuck check fails after [`CHECK_TIMEOUT`].

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_stream::{Stream, StreamExt};

use k3s_server_base::env::{BoxFuture, threads};
use k3s_server_base::metrics::{CONTENT_TYPE, Metrics};

/// The time within which a client must send a request's headers, including the idle time between
/// requests.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a health check, which equals etcd's request timeout.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that connections get to finish their last request when the daemon stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// An etcd alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdAlarm {
    /// The space quota is used up.
    NoSpace,
    /// Members disagree about the data.
    Corrupt,
}

impl EtcdAlarm {
    const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// The node state that the health endpoints need.
pub trait HealthSource: Send + Sync + 'static {
    /// Returns whether the node knows a leader.
    fn has_leader(&self) -> bool;
    /// Returns whether the node is a learner, which has no vote.
    fn is_learner(&self) -> bool;
    /// Returns the active alarms.
    fn alarms(&self) -> Vec<EtcdAlarm>;
    /// Performs a linearizable read. The error is the text that a client would see.
    fn linearizable_read(&self) -> BoxFuture<'_, Result<(), String>>;
    /// Performs a read of this node's local state.
    fn serializable_read(&self) -> BoxFuture<'_, Result<(), String>>;
}

/// The body of the `/version` response.
#[derive(Clone, Copy, Debug)]
pub struct VersionResponse {
    /// `etcdserver`, such as `3.6.5`.
    pub server: &'static str,
    /// `etcdcluster`, such as `3.6.0`.
    pub cluster: &'static str,
    /// `storage`, such as `3.6.0`.
    pub storage: &'static str,
}

/// The state shared by the request handlers.
#[derive(Clone)]
struct Endpoints {
    health: Arc<dyn HealthSource>,
    metrics: Arc<Metrics>,
    version: VersionResponse,
}

/// Returns the router for the metrics, health and version endpoints.
pub fn router(
    health: Arc<dyn HealthSource>,
    metrics: Arc<Metrics>,
    version: VersionResponse,
) -> Router {
    Router::new()
        .route("/metrics", any(show_metrics))
        .route("/version", any(show_version))
        .route("/health", any(show_health))
        .route("/livez", any(|state, query| probe(LIVEZ, state, query)))
        .route("/readyz", any(|state, query| probe(READYZ, state, query)))
        .route("/livez/{check}", any(|state, path| probe_one(LIVEZ, state, path)))
        .route("/readyz/{check}", any(|state, path| probe_one(READYZ, state, path)))
        .fallback(|| async { not_found() })
        .layer(middleware::from_fn(only_get))
        .with_state(Endpoints { health, metrics, version })
}

/// Rejects every method except GET, including HEAD, as etcd does.
async fn only_get(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let refusal = plain(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    ([(header::ALLOW, "GET")], refusal).into_response()
}

fn plain(status: StatusCode, body: String) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

fn json(body: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn show_metrics(State(endpoints): State<Endpoints>) -> Response {
    // Use a blocking thread, because some metrics are read from the store on the card.
    match threads::for_feature(move || endpoints.metrics.text()).await {
        Ok(page) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], page).into_response(),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

async fn show_version(State(endpoints): State<Endpoints>) -> Response {
    let VersionResponse { server, cluster, storage } = endpoints.version;
    json(format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"}}"#))
}

/// Returns all non-empty values of a query parameter. No percent-decoding is needed for the names
/// that etcd uses.
fn values<'q>(query: &'q str, name: &str) -> Vec<&'q str> {
    query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .filter(|(key, value)| *key == name && !value.is_empty())
        .map(|(_, value)| value)
        .collect()
}

fn is_present(query: &str, name: &str) -> bool {
    query.split('&').any(|pair| pair.split('=').next() == Some(name))
}

async fn show_health(State(endpoints): State<Endpoints>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let serializable = values(&query, "serializable").first() == Some(&"true");
    match health_problem(&*endpoints.health, &values(&query, "exclude"), serializable).await {
        None => {
            endpoints.metrics.health.success.inc();
            json(r#"{"health":"true","reason":""}"#.to_owned())
        }
        Some(reason) => {
            endpoints.metrics.health.failures.inc();
            let body = serde_json::json!({ "health": "false", "reason": reason });
            // etcd sends failures through Go's http.Error: text/plain, one newline.
            plain(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

/// Runs the checks of `/health` in etcd's order, and returns the first failure.
async fn health_problem(
    health: &dyn HealthSource,
    excluded: &[&str],
    serializable: bool,
) -> Option<String> {
    if let Some(alarm) = health.alarms().iter().find(|alarm| !excluded.contains(&alarm.name())) {
        return Some(format!("ALARM {}", alarm.name()));
    }
    if !serializable && !health.has_leader() {
        return Some("RAFT NO LEADER".to_owned());
    }
    let read = if serializable { health.serializable_read() } else { health.linearizable_read() };
    within(read).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

async fn within(check: BoxFuture<'_, Result<(), String>>) -> Result<(), String> {
    match tokio::time::timeout(CHECK_TIMEOUT, check).await {
        Ok(result) => result,
        Err(_) => Err("context deadline exceeded".to_owned()),
    }
}

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// A path and its checks.
#[derive(Clone, Copy, Debug)]
struct Probe {
    name: &'static str,
    checks: &'static [Check],
}

const LIVEZ: Probe = Probe { name: "livez", checks: &[Check::SerializableRead] };
const READYZ: Probe = Probe {
    name: "readyz",
    checks: &[
        Check::DataCorruption,
        Check::SerializableRead,
        Check::LinearizableRead,
        Check::NonLearner,
    ],
};

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, health: &dyn HealthSource) -> Result<(), String> {
        match self {
            Self::DataCorruption if health.alarms().contains(&EtcdAlarm::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Self::NonLearner if health.is_learner() => Err("not supported for learner".to_owned()),
            Self::DataCorruption | Self::NonLearner => Ok(()),
            Self::SerializableRead => within(health.serializable_read()).await,
            Self::LinearizableRead => within(health.linearizable_read()).await,
        }
    }
}

async fn probe(
    probe: Probe,
    State(endpoints): State<Endpoints>,
    RawQuery(query): RawQuery,
) -> Response {
    let query = query.unwrap_or_default();
    let excluded: BTreeSet<&str> = values(&query, "exclude").into_iter().collect();
    let checks = probe.checks.iter().copied().filter(|check| !excluded.contains(check.name()));
    run_checks(&endpoints, probe.name, checks, is_present(&query, "verbose")).await
}

async fn probe_one(probe: Probe, state: State<Endpoints>, Path(name): Path<String>) -> Response {
    match probe.checks.iter().find(|check| check.name() == name) {
        Some(check) => run_checks(&state.0, probe.name, [*check].into_iter(), false).await,
        None => not_found(),
    }
}

fn not_found() -> Response {
    plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

async fn run_checks(
    endpoints: &Endpoints,
    name: &'static str,
    checks: impl Iterator<Item = Check>,
    verbose: bool,
) -> Response {
    let mut report = String::new();
    let mut all_passed = true;
    for check in checks {
        let result = check.run(&*endpoints.health).await;
        endpoints.metrics.health.check(name, check.name(), result.is_ok());
        match result {
            Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
            Err(error) => {
                all_passed = false;
                report.push_str(&format!("[-]{} failed: {error}\n", check.name()));
            }
        }
    }
    if !all_passed {
        return plain(StatusCode::SERVICE_UNAVAILABLE, format!("{report}\n"));
    }
    let body = if verbose { format!("{report}ok\n") } else { "ok\n".to_owned() };
    plain(StatusCode::OK, body)
}

/// Serves connections until `stop` completes, and then gives requests in progress a moment to
/// finish.
///
/// The source of `incoming` is responsible for limiting the number of connections.
pub async fn serve<I, Io>(mut incoming: I, router: Router, stop: impl Future<Output = ()>)
where
    I: Stream<Item = io::Result<Io>> + Unpin,
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(16 * 1024);
    let stopping = watch::Sender::new(false);
    let mut connections = JoinSet::new();
    tokio::pin!(stop);
    loop {
        let io = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            next = incoming.next() => match next {
                Some(Ok(io)) => io,
                Some(Err(_)) => continue,
                None => break,
            },
        };
        let service = TowerToHyperService::new(router.clone());
        let connection = builder.serve_connection(TokioIo::new(io), service);
        connections.spawn(run_connection(connection, stopping.subscribe()));
    }
    drop(incoming);
    stopping.send_replace(true);
    let finished = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(STOP_TIMEOUT, finished).await.is_err() {
        tracing::debug!("closed connections to the metrics port that did not finish in time");
    }
}

type Served<Io> = http1::Connection<TokioIo<Io>, TowerToHyperService<Router>>;

async fn run_connection<Io>(connection: Served<Io>, mut stopping: watch::Receiver<bool>)
where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = begins(&mut stopping) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection to the metrics port failed");
    }
}

/// Waits until the value becomes true or its sender is dropped.
async fn begins(stopping: &mut watch::Receiver<bool>) {
    let _gone = stopping.wait_for(|stopping| *stopping).await.is_err();
}

#[cfg(test)]
mod tests;
