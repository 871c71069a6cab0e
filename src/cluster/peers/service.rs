//! The server side of peer connections: identifies the caller, decides whether it is accepted, and
//! dispatches its request.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::call_metadata::CallMetadata;
use super::traffic::Traffic;
use super::transport::Shared;
use super::{dial, envelope};
use crate::access::{self, Requester};
use crate::pki::{Caller, CertificateRole};
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::proto::node::Envelope;
use k3s_server_base::proto::node::peers_server::Peers as PeersService;
use k3s_server_base::types::NodeId;
use k3s_server_raft::transport::{
    BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod,
};

/// The time that a stream's handler gets to finish after its caller has disconnected.
const GONE_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that is making a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallingPeer {
    /// The node id from the peer's certificate.
    pub node: NodeId,
    /// The peer's source address.
    pub remote: SocketAddr,
    /// The peer's metadata, whose cluster id and versions are already checked.
    pub call_metadata: CallMetadata,
}

/// A caller's membership status, as far as this node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerStatus {
    /// The caller may use every method. This includes unknown nodes, because this node may only
    /// learn about a new leader from the entries that the leader sends.
    Member,
    /// The caller is certainly not a member. It may only run the startup check and request
    /// admission.
    NotAMember,
    /// The caller was permanently removed, for the given reason. The startup check informs it.
    Removed(String),
    /// Another process with the same id is running at the given location. The startup check informs
    /// the caller.
    Duplicate(String),
}

/// A source of the membership status of callers.
pub trait PeerStatuses: Send + Sync + 'static {
    /// Returns the status of a caller. This runs for every call and stream, so it must not do I/O.
    fn status_of(&self, calling_peer: &CallingPeer) -> PeerStatus;

    /// Reports a request that the caller's status does not allow, which shows that the caller still
    /// considers itself a member.
    fn request_refused(&self, _calling_peer: &CallingPeer, _why: &Refused) {}
}

impl<F: Fn(&CallingPeer) -> PeerStatus + Send + Sync + 'static> PeerStatuses for F {
    fn status_of(&self, calling_peer: &CallingPeer) -> PeerStatus {
        self(calling_peer)
    }
}

/// Checks that a caller with this status may make `request`.
fn authorize(peer_status: PeerStatus, request: access::Request) -> Result<(), Refused> {
    // The leader applies this rule itself, after a linearizable read, and responds with the reason.
    if request == access::Request::Admission {
        return Ok(());
    }

    let (requester, refusal) = match peer_status {
        PeerStatus::Member => (Requester::Member, Refused::NotAMember),
        PeerStatus::NotAMember => (Requester::CertificateHolder, Refused::NotAMember),
        PeerStatus::Removed(why) => (Requester::RemovedMember, Refused::Removed(why)),
        PeerStatus::Duplicate(other) => (Requester::CertificateHolder, Refused::Duplicate(other)),
    };
    if request.is_allowed_for(requester) { Ok(()) } else { Err(refusal) }
}

/// An envelope from the caller's stream, or the error that broke the stream.
type Arrived = Result<Envelope, String>;

type Replies = BoxStream<Result<Bytes, Refused>>;

/// The handler of peer requests, over gRPC and over raw streams.
pub(super) struct Service {
    pub(super) shared: Arc<Shared>,
    pub(super) answer: Arc<dyn RequestHandler>,
    pub(super) statuses: Arc<dyn PeerStatuses>,
}

impl Service {
    /// Identifies the caller of a gRPC request.
    fn calling_peer_of<T>(
        &self,
        request: &Request<T>,
    ) -> Result<Result<CallingPeer, Refused>, Status> {
        let caller = request.extensions().get::<Caller>().ok_or_else(no_certificate)?;
        let node = self.node_of(caller)?;
        let call_metadata = CallMetadata::read(request.metadata());
        Ok(call_metadata
            .and_then(|call_metadata| self.calling_peer(node, caller.remote, call_metadata)))
    }

    /// Returns the node id from the caller's peer certificate. The TLS handshake already requires
    /// one, so an error indicates a bug.
    pub(super) fn node_of(&self, caller: &Caller) -> Result<NodeId, Status> {
        let identity = caller.identity.filter(|identity| {
            identity.role == CertificateRole::Peer
                && identity.cluster == self.shared.own().call_metadata.cluster
        });
        Ok(identity.ok_or_else(no_certificate)?.node)
    }

    /// Checks the caller's cluster id and versions, and logs an incompatible release once per
    /// process.
    pub(super) fn calling_peer(
        &self,
        node: NodeId,
        remote: SocketAddr,
        call_metadata: CallMetadata,
    ) -> Result<CallingPeer, Refused> {
        let fits = self.shared.own().call_metadata.check(&call_metadata);
        if let Err(refused @ Refused::Incompatible(_)) = &fits
            && self.shared.is_first_refusal(node, call_metadata.incarnation)
        {
            announce!(
                EventId::Incompatible,
                { fields::PEER } = %node,
                "rejected requests from node {node} at {}: {refused}",
                remote.ip()
            );
        }
        fits?;
        Ok(CallingPeer { node, remote, call_metadata })
    }

    /// Checks that this node supports a message's protocol version. Version 0 means version 1.
    fn reads(&self, version: u32) -> Result<(), Refused> {
        self.shared.own().call_metadata.reads(version.max(1))
    }

    async fn handle_call(
        &self,
        calling_peer: CallingPeer,
        envelope: Envelope,
    ) -> Result<Bytes, Refused> {
        let peer_status = self.statuses.status_of(&calling_peer);
        if envelope.method == 0 {
            // Ignore the addresses that a removed node or a duplicate announces.
            if matches!(peer_status, PeerStatus::Member | PeerStatus::NotAMember) {
                let from = calling_peer.remote.ip();
                self.shared.greeted(calling_peer.node, from, &envelope.body);
            }
            return Ok(Bytes::new());
        }
        self.reads(envelope.wire_version)?;
        let method = Method::of_number(envelope.method);
        let method = method.ok_or_else(|| unknown(envelope.method))?;
        authorize(peer_status, access::Request::of_call(method))
            .inspect_err(|why| self.statuses.request_refused(&calling_peer, why))?;
        let peer = self.shared.peer(calling_peer.node);
        if let Some(peer) = &peer {
            peer.traffic.received(envelope.body.len());
        }
        let reply = self.answer.handle_call(calling_peer.node, method, envelope.body).await?;
        if let Some(peer) = &peer {
            peer.traffic.sent(reply.len());
        }
        Ok(reply)
    }

    /// Starts the stream that the envelope `opening` requests, if the caller may use it.
    pub(super) fn start(
        &self,
        calling_peer: &CallingPeer,
        opening: &Envelope,
        requests: impl Stream<Item = Arrived> + Send + Unpin + 'static,
    ) -> Result<Replies, Refused> {
        self.reads(opening.wire_version)?;
        let method = StreamMethod::of_number(opening.method);
        let method = method.ok_or_else(|| unknown(opening.method))?;
        authorize(self.statuses.status_of(calling_peer), access::Request::of_stream(method))
            .inspect_err(|why| self.statuses.request_refused(calling_peer, why))?;
        let traffic = self.shared.peer(calling_peer.node).map(|peer| Arc::clone(&peer.traffic));
        let incoming = Incoming { requests: Some(requests), traffic: traffic.clone() };
        let requests: BoxStream<_> = match method {
            // This stream lasts for the leader's whole term, so shutdown must end it. The others
            // are finite.
            StreamMethod::Append => Box::pin(incoming.take_until(self.shared.closed())),
            StreamMethod::Snapshot | StreamMethod::Propose => Box::pin(incoming),
        };
        let replies = self.answer.handle_stream(calling_peer.node, method, requests);
        Ok(Box::pin(replies.inspect(move |reply| {
            if let (Ok(body), Some(traffic)) = (reply, &traffic) {
                traffic.sent(body.len());
            }
        })))
    }
}

fn no_certificate() -> Status {
    Status::unauthenticated("a peer certificate of this cluster is required")
}

/// Reads a stream's first envelope, which names the method.
pub(super) async fn opening(
    requests: &mut (impl Stream<Item = Arrived> + Unpin),
) -> Result<Envelope, Refused> {
    let malformed = |text: &str| Refused::Malformed(text.to_owned());
    let opening = tokio::time::timeout(PEER_TIMEOUT, requests.next()).await;
    let opening =
        opening.map_err(|_| malformed("timed out waiting for the stream's first message"))?;
    opening
        .ok_or_else(|| malformed("the stream ended before its first message"))?
        .map_err(Refused::Malformed)
}

/// Returns the envelopes that the callee sends: its acceptance or refusal, followed by the replies.
pub(super) fn enveloped(started: Result<Replies, Refused>) -> impl Stream<Item = Envelope> {
    let first = started.as_ref().map(|_| Bytes::new()).map_err(Refused::clone);
    let replies = started.unwrap_or_else(|_| Box::pin(stream::empty()));
    stream::iter([first]).chain(replies).map(envelope::response)
}

/// Drains a stream that is no longer needed, for at most [`GONE_TIMEOUT`].
pub(super) async fn drain(rest: impl Stream) {
    if tokio::time::timeout(GONE_TIMEOUT, rest.count()).await.is_err() {
        tracing::debug!("dropped an unfinished stream after its caller disconnected");
    }
}

/// Runs a reply stream in its own task. gRPC drops the response stream when the caller disconnects,
/// and the separate task gives the handler time to see the error in its requests and clean up.
fn spawn_replies(mut replies: Replies) -> Replies {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let reply = tokio::select! {
                reply = replies.next() => reply,
                () = sender.closed() => break,
            };
            let Some(reply) = reply else { return };
            if sender.send(reply).await.is_err() {
                break;
            }
        }
        drain(replies).await;
    });
    Box::pin(ReceiverStream::new(receiver))
}

fn unknown(method: u32) -> Refused {
    Refused::Malformed(format!("this release does not support method {method}"))
}

#[tonic::async_trait]
impl PeersService for Service {
    type StreamStream = BoxStream<Result<Envelope, Status>>;

    async fn call(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
        let calling_peer = self.calling_peer_of(&request)?;
        let envelope = request.into_inner();
        let is_greeting = envelope.method == 0;
        let result = match calling_peer {
            Ok(calling_peer) => self.handle_call(calling_peer, envelope).await,
            Err(refused) => Err(refused),
        };
        let mut response = Response::new(envelope::response(result));
        if is_greeting {
            *response.metadata_mut() = self.shared.own().headers.clone();
        }
        Ok(response)
    }

    async fn stream(
        &self,
        request: Request<Streaming<Envelope>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let calling_peer = self.calling_peer_of(&request)?;
        let mut requests = request.into_inner().map_err(|status| dial::reason(&status));
        let start = async {
            let calling_peer = calling_peer?;
            let opening = opening(&mut requests).await?;
            self.start(&calling_peer, &opening, requests).map(spawn_replies)
        };
        Ok(Response::new(Box::pin(enveloped(start.await).map(Ok))))
    }
}

/// The messages of a caller's stream. A stream that ends without a `last` envelope yields an error.
struct Incoming<S> {
    /// The underlying stream, or `None` once it has ended.
    requests: Option<S>,
    traffic: Option<Arc<Traffic>>,
}

impl<S: Stream<Item = Arrived> + Unpin> Stream for Incoming<S> {
    type Item = Result<Bytes, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(requests) = &mut self.requests else { return Poll::Ready(None) };
        let broken = match ready!(Pin::new(requests).poll_next(cx)) {
            Some(Ok(envelope)) if envelope.last => None,
            Some(Ok(envelope)) => {
                if let Some(traffic) = &self.traffic {
                    traffic.received(envelope.body.len());
                }
                return Poll::Ready(Some(Ok(envelope.body)));
            }
            Some(Err(why)) => Some(why),
            None => Some("the caller closed the stream before its end".to_owned()),
        };
        self.requests = None;
        if broken.is_some()
            && let Some(traffic) = &self.traffic
        {
            traffic.receiving_failed();
        }
        Poll::Ready(broken.map(|why| Err(CallError::Interrupted(why))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(peer_status: PeerStatus, method: Method) -> Result<(), Refused> {
        authorize(peer_status, access::Request::of_call(method))
    }

    #[test]
    fn non_members_may_only_call_hello_and_admit() {
        let out = [
            (PeerStatus::NotAMember, Refused::NotAMember),
            (PeerStatus::Removed("retired".to_owned()), Refused::Removed("retired".to_owned())),
            (PeerStatus::Duplicate("pi-2".to_owned()), Refused::Duplicate("pi-2".to_owned())),
        ];
        for (peer_status, refused) in out {
            for method in Method::ALL {
                let is_open = [Method::Hello, Method::Admit].contains(method);
                let expected = if is_open { Ok(()) } else { Err(refused.clone()) };
                assert_eq!(admit(peer_status.clone(), *method), expected, "{method:?}");
            }
            for method in StreamMethod::ALL {
                let request = access::Request::of_stream(*method);
                assert_eq!(authorize(peer_status.clone(), request), Err(refused.clone()));
            }
        }
        for method in Method::ALL {
            assert_eq!(admit(PeerStatus::Member, *method), Ok(()));
        }
    }
}
