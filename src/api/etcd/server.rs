//! Runs the services on the connections that the listener has accepted.
//!
//! The memory that one connection can occupy is bounded. There are limits on its streams, header
//! bytes, reset streams, message size, incoming requests (`intake`) and unread responses
//! (`budget`).

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use futures_util::stream::StreamExt as _;
use thiserror::Error;
use tokio::sync::Notify;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::util::{BoxCloneService, MapRequest};
use tower::{Layer, Service};

use super::admin::AdminService;
use super::api::Api;
use super::auth::AuthService;
use super::cluster::ClusterService;
use super::connection::{ConnectionAccounts, TrackedConnection};
use super::election::ElectionService;
use super::gate::Gate;
use super::kv::KvService;
use super::lease::LeaseService;
use super::lock::LockService;
use super::maintenance::MaintenanceService;
use super::watch::WatchService;
use k3s_server_base::limits::{
    CONCURRENT_STREAMS_MAX, CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES,
};
use k3s_server_base::proto::etcdserverpb::auth_server::AuthServer;
use k3s_server_base::proto::etcdserverpb::cluster_server::ClusterServer;
use k3s_server_base::proto::etcdserverpb::kv_server::KvServer;
use k3s_server_base::proto::etcdserverpb::lease_server::LeaseServer;
use k3s_server_base::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use k3s_server_base::proto::etcdserverpb::watch_server::WatchServer;
use k3s_server_base::proto::node::admin_server::AdminServer;
use k3s_server_base::proto::v3electionpb::election_server::ElectionServer;
use k3s_server_base::proto::v3lockpb::lock_server::LockServer;
use k3s_server_cluster::listen::IncomingConnections;
use k3s_server_cluster::pki::Caller;

/// The maximum size of a request's headers. etcd's clients send a few hundred bytes.
const HEADER_BYTES_MAX: u32 = 16 << 10;

/// The maximum number of streams that a client may reset before the server has accepted them. More
/// than this are treated as an attack.
///
/// After a pause of a few seconds, the server finds every call that has timed out meanwhile, each
/// followed by its reset. Kubernetes has thousands of calls on one connection, and would lose all
/// its watches with that connection. The limit is therefore the number of streams that a client may
/// have open.
const PENDING_RESETS_MAX: usize = CONCURRENT_STREAMS_MAX as usize;

/// The number of streams that the server resets because of a client's errors before it closes the
/// connection.
const LOCAL_RESETS_MAX: usize = 1_024;

/// The idle time before a connection is pinged. This and the ping timeout are etcd's defaults.
const KEEPALIVE_INTERVAL: Duration = Duration::from_hours(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest time that calls in progress and stalled clients may delay a shutdown.
const LINGER: Duration = Duration::from_millis(1_500);

/// An error that ended serving before a shutdown was requested.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The reflection service could not be built from the compiled-in descriptors.
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The transport failed.
    #[error("failed to serve client connections: {0}")]
    Transport(#[from] tonic::transport::Error),
}

/// Serves clients until `shutdown` completes, and then until the calls in progress have finished.
/// Open-ended streams are ended at the shutdown, so it is quick unless a client does not read its
/// responses.
///
/// `incoming` yields accepted connections, after the TLS handshake if TLS is used. An error in it
/// affects only one connection. `pages` serves the requests that are not gRPC. `around` is a layer
/// that wraps all services, for example to collect metrics.
pub async fn serve<S>(
    api: Api,
    pages: axum::Router,
    around: impl Layer<Gate, Service = S>,
    incoming: IncomingConnections,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError>
where
    S: Service<Request, Response = Response, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let services = Services::new(around.layer(gate(&api, pages)?));
    start(api, services, incoming, Box::pin(shutdown)).await
}

type Services = BoxCloneService<Request, Response, Infallible>;

/// The future is boxed so that HTTP/2 is compiled in this package, which is optimised for speed.
#[inline(never)]
fn start(
    api: Api,
    services: Services,
    incoming: IncomingConnections,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(run(api, services, incoming, shutdown))
}

async fn run(
    api: Api,
    services: Services,
    incoming: IncomingConnections,
    shutdown: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let settings = *api.settings();
    let budget = api.budget().clone();

    let accounts = budget.clone();
    let intake = api.intake().clone();
    let incoming = incoming
        .map(move |io| io.map(|io| TrackedConnection::new(io, accounts.open(), intake.open())));

    let clock = Arc::clone(&api.parts().env.clock);
    let shutdown_began = Notify::new();
    let shutdown = async {
        shutdown.await;
        api.stop();
        shutdown_began.notify_one();
    };

    let services = MapRequest::new(services, unpack_accounts);
    let served = Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(settings.concurrent_streams_max)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .http2_max_local_error_reset_streams(Some(LOCAL_RESETS_MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_with_incoming_shutdown(services, incoming, shutdown);

    let close_remaining_connections = async {
        shutdown_began.notified().await;
        clock.sleep(LINGER).await;
        budget.end_connections();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        served = served => Ok(served?),
        () = close_remaining_connections => {
            unreachable!("closing the connections ends the server first")
        }
    }
}

/// Stores each account of the connection as a separate extension, where the services look for it.
fn unpack_accounts(mut request: Request<tonic::body::Body>) -> Request<axum::body::Body> {
    let extensions = request.extensions_mut();
    if let Some(ConnectionAccounts { account, request_accounts, info }) =
        extensions.remove::<ConnectionAccounts<Caller>>()
    {
        extensions.insert(account);
        extensions.insert(request_accounts);
        extensions.insert(info);
    }
    request.map(axum::body::Body::new)
}

/// Builds all services, and wraps them in the request filter.
fn gate(api: &Api, pages: axum::Router) -> Result<Gate, ServeError> {
    let bytes_max = api.settings().message_bytes_max();
    let (_reporter, health) = tonic_health::server::health_reporter();
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(k3s_server_base::proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    /// Sets the size limit on a service. This is a macro, because the generated servers share no
    /// trait for the method.
    macro_rules! limited {
        ($server:ident($service:expr)) => {
            $server::new($service).max_decoding_message_size(bytes_max)
        };
    }
    let services = Routes::new(limited!(KvServer(KvService(api.clone()))))
        .add_service(limited!(WatchServer(WatchService(api.clone()))))
        .add_service(limited!(LeaseServer(LeaseService(api.clone()))))
        .add_service(limited!(ClusterServer(ClusterService(api.clone()))))
        .add_service(limited!(MaintenanceServer(MaintenanceService(api.clone()))))
        .add_service(limited!(AuthServer(AuthService(api.clone()))))
        .add_service(limited!(LockServer(LockService(api.clone()))))
        .add_service(limited!(ElectionServer(ElectionService(api.clone()))))
        .add_service(limited!(AdminServer(AdminService(api.clone()))))
        .add_service(health)
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?);
    Ok(Gate::new(api.clone(), services.prepare().into_axum_router(), pages))
}
