//! Serves the connections that `listen` has accepted on port 2380, from members and from joining
//! nodes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, TryStreamExt, future};
use http::{Request, Response};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tonic::codegen::Service as TowerService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::dial::{CONNECTION_WINDOW_BYTES, PING_INTERVAL, PING_TIMEOUT, STREAM_WINDOW_BYTES};
use super::envelope::ENVELOPE_BYTES_MAX;
use super::join::MESSAGE_BYTES_MAX as JOIN_BYTES_MAX;
use super::raw_stream;
use super::service::{PeerStatuses, Service};
use super::tracked::Tracked;
use super::transport::Peers;
use crate::access;
use crate::listen::IncomingConnections;
use crate::pki::Caller;
use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::node::peers_server::PeersServer;
use k3s_server_raft::transport::RequestHandler;

/// The maximum number of concurrent calls and streams on one connection.
const STREAMS_MAX: u32 = 256;

/// The maximum size of a request's headers. Peers send about 200 bytes.
const HEADER_BYTES_MAX: u32 = 8 << 10;

/// The maximum number of streams that a caller may reset before the server has accepted them.
const PENDING_RESETS_MAX: usize = 64;

/// The maximum number of concurrent calls of a joining node, which makes two or three in sequence.
const JOIN_STREAMS_MAX: u32 = 4;
const JOIN_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_CONNECTION_MAX: Duration = Duration::from_mins(1);
const JOIN_GRACE: Duration = Duration::from_secs(5);
const JOIN_WINDOW_BYTES: u32 = 64 << 10;

/// Serves other nodes until [`Peers::close`] is called and the calls in progress have finished.
///
/// `incoming` yields authenticated connections; see [`Caller`]. A request is cancelled when its
/// caller disconnects or its deadline passes.
pub async fn serve<IO>(
    peers: &Peers,
    answer: Arc<dyn RequestHandler>,
    statuses: Arc<dyn PeerStatuses>,
    incoming: impl Stream<Item = io::Result<IO>>,
) -> Result<(), tonic::transport::Error>
where
    IO: AsyncRead + AsyncWrite + Connected<ConnectInfo = Caller> + Unpin + Send + 'static,
{
    let shared = Arc::clone(&peers.0);
    let service = Arc::new(Service { shared: Arc::clone(&shared), answer, statuses });
    let grpc = PeersServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(ENVELOPE_BYTES_MAX)
        .max_encoding_message_size(ENVELOPE_BYTES_MAX);
    let incoming = incoming.try_filter_map(move |connection| {
        let caller = connection.connect_info();
        let (connection, guard) = Tracked::new(connection);
        if let Some(identity) = caller.identity {
            shared.inbound.opened(identity.node, guard);
        }
        if caller.is_raw_stream {
            tokio::spawn(raw_stream::callee::serve(Arc::clone(&service), caller, connection));
            return future::ok(None);
        }
        future::ok(Some(connection))
    });
    Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .add_service(grpc)
        .serve_with_incoming_shutdown(incoming, peers.0.closed())
        .await
}

/// Serves `routes` to nodes that only have a token, with tight limits on request size and
/// connection age.
pub fn serve_join(
    routes: Routes,
    incoming: IncomingConnections,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    Server::builder()
        .max_concurrent_streams(JOIN_STREAMS_MAX)
        .timeout(JOIN_CALL_TIMEOUT)
        .max_connection_age(JOIN_CONNECTION_MAX)
        .max_connection_age_grace(JOIN_GRACE)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .initial_stream_window_size(JOIN_WINDOW_BYTES)
        .initial_connection_window_size(JOIN_WINDOW_BYTES)
        .serve_with_incoming_shutdown(JoinGate(routes.prepare()), incoming, shutdown)
        .boxed()
}

/// A middleware that rejects RPCs without an access rule, and oversized requests before they are
/// buffered.
#[derive(Clone)]
struct JoinGate<S>(S);

impl<S> TowerService<Request<Body>> for JoinGate<S>
where
    S: TowerService<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = future::Either<future::Ready<Result<Response<Body>, S::Error>>, S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if access::Request::of_join_path(request.uri().path()).is_empty() {
            return future::ok(tonic::Status::unimplemented("").into_http()).left_future();
        }

        // gRPC prefixes each message with a header of five bytes.
        let left = JOIN_BYTES_MAX + 5;
        self.0.call(request.map(|body| Body::new(LimitedBody { body, left }))).right_future()
    }
}

/// A request body that fails once it exceeds a size limit.
struct LimitedBody {
    body: Body,
    left: usize,
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            let Some(left) = self.left.checked_sub(bytes) else {
                let text =
                    format!("the request is too large: expected at most {JOIN_BYTES_MAX} bytes");
                return Poll::Ready(Some(Err(tonic::Status::resource_exhausted(text))));
            };
            self.left = left;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
