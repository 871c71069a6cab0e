//! The client side of peer connections, which implements [`Transport`].

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prost::Message;
use tokio::sync::{Semaphore, broadcast, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Streaming;
use tonic::metadata::MetadataMap;

use super::address::{self, Location};
use super::call_metadata::CallMetadata;
use super::dial::{self, Link, LocalInfo};
use super::envelope;
use super::gone;
use super::inbound::Inbound;
use super::lane::{Dialer, LanePurpose, Peer, lock};
use super::raw_stream;
use super::traffic;
use crate::pki::{CertificateRole, Pki};
use k3s_server_base::env::{BoxFuture, Entropy};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::metrics::Page;
use k3s_server_base::proto::node::{self as wire, Envelope};
use k3s_server_base::types::NodeId;
use k3s_server_raft::Member;
use k3s_server_raft::transport::{
    BoxStream, CallError, MESSAGE_BYTES_MAX, Method, Opening, Refused, StreamMethod, Transport,
};

/// The maximum number of concurrent name lookups for all peers together.
const LOOKUPS_MAX: usize = 8;

/// The maximum number of tracked peers. Only holders of a cluster certificate are tracked, so it is
/// never reached in practice.
const NODES_MAX: usize = 256;

/// The capacity of the queue of received greetings. If it overflows, openraft's own retries find
/// the peers that have returned.
const GREETINGS: usize = 64;

/// The connections to all other nodes. Clones share their state.
#[derive(Clone)]
pub struct Peers(pub(super) Arc<Shared>);

pub(super) struct Shared {
    dialer: Arc<Dialer>,
    node: NodeId,
    peers: Mutex<HashMap<NodeId, Arc<Peer>>>,
    hints: Mutex<Vec<Location>>,
    /// The inbound connections from peers.
    pub(super) inbound: Inbound,
    greetings: broadcast::Sender<NodeId>,
    /// Whether this node has stopped serving peers.
    closed: watch::Sender<bool>,
    /// The last incarnation of each node that was rejected for an incompatible release.
    refused: Mutex<HashMap<NodeId, u64>>,
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("node", &self.0.node).finish_non_exhaustive()
    }
}

impl Peers {
    /// Creates a transport that knows no peers yet. `member` holds the addresses at which peers can
    /// reach this node; see [`Peers::announce`].
    pub fn new(
        pki: Pki,
        call_metadata: CallMetadata,
        member: &Member,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let node = pki.identity(CertificateRole::Peer).node;
        let mut headers = MetadataMap::new();
        call_metadata.write(&mut headers);
        let own = LocalInfo { call_metadata, headers, announcement: announcement(member) };
        let own = Mutex::new(Arc::new(own));
        let resolving = Arc::new(Semaphore::new(LOOKUPS_MAX));
        Self(Arc::new(Shared {
            dialer: Arc::new(Dialer { pki, entropy, own, resolving, sightings: Mutex::default() }),
            node,
            peers: Mutex::default(),
            hints: Mutex::default(),
            inbound: Inbound::default(),
            greetings: broadcast::Sender::new(GREETINGS),
            closed: watch::Sender::default(),
            refused: Mutex::default(),
        }))
    }

    /// Returns the metadata that this node sends with every call.
    pub fn call_metadata(&self) -> CallMetadata {
        self.0.dialer.own().call_metadata.clone()
    }

    /// Updates the addresses that this node announces. Peers learn them from greetings within
    /// seconds, before the membership change is committed.
    pub fn announce(&self, member: &Member) {
        let mut own = lock(&self.0.dialer.own);
        *own = Arc::new(LocalInfo { announcement: announcement(member), ..LocalInfo::clone(&own) });
    }

    /// Makes [`super::serve`] return. The node then receives no more entries from the leader, so
    /// finish the accepted client requests first.
    pub fn close(&self) {
        self.0.closed.send_replace(true);
    }

    /// Sends a greeting to all connected peers, so that they learn at once that this node is
    /// available.
    pub fn greet(&self) {
        let peers: Vec<_> = lock(&self.0.peers).values().cloned().collect();
        for peer in peers {
            tokio::spawn(async move { peer.greet().await });
        }
    }

    /// Sets locations at which some member may be found, such as the `server` that this node joined
    /// through.
    pub fn hint(&self, hints: Vec<Location>) {
        for peer in lock(&self.0.peers).values() {
            lock(&peer.address_book).hint(&hints);
            peer.wake();
        }
        *lock(&self.0.hints) = hints;
    }

    /// Adds locations of `node` that were learned from a source other than its greeting.
    pub fn learn(&self, node: NodeId, locations: impl IntoIterator<Item = Location>) {
        if let Some(peer) = self.0.peer(node)
            && lock(&peer.address_book).learn(locations)
        {
            peer.wake();
        }
    }

    /// Closes all connections to and from a removed node, and makes further calls to it fail. The
    /// node can still connect, and then receives the reason for its removal.
    pub fn forget(&self, node: NodeId) {
        let peer = lock(&self.0.peers).get(&node).cloned();
        if let Some(peer) = peer {
            peer.forget();
        }
        lock(&self.0.dialer.sightings).remove(&node);
        self.0.inbound.cut(node);
    }

    /// Returns whether the last attempt to connect to `node` failed.
    pub fn is_lost(&self, node: NodeId) -> bool {
        lock(&self.0.peers).get(&node).is_some_and(|peer| peer.is_lost())
    }

    /// Returns whether a connection to `node` is open.
    pub fn is_connected(&self, node: NodeId) -> bool {
        lock(&self.0.peers).get(&node).is_some_and(|peer| peer.is_connected())
    }
}

fn announcement(member: &Member) -> Bytes {
    let message = wire::Member {
        id: member.id.get(),
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        ..wire::Member::default()
    };
    message.encode_to_vec().into()
}

impl Shared {
    /// Returns the peer with this id, creating it if necessary. Returns `None` for the local node,
    /// and when [`NODES_MAX`] is reached.
    pub(super) fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        let mut peers = lock(&self.peers);
        if let Some(peer) = peers.get(&node) {
            // A removed node that responds at a member's address runs an old disk image. Allow a
            // connection, so that it can be informed of its removal.
            if !(peer.is_forgotten() && lock(&self.dialer.sightings).contains_key(&node)) {
                return Some(Arc::clone(peer));
            }
        }
        if node == self.node || NODES_MAX <= peers.len() {
            return None;
        }
        let peer = Arc::new(Peer::new(node, Arc::clone(&self.dialer)));
        lock(&peer.address_book).hint(&lock(&self.hints));
        peers.insert(node, Arc::clone(&peer));
        Some(peer)
    }

    fn member(&self, to: &Member) -> Result<Arc<Peer>, CallError> {
        let not_a_peer = || {
            CallError::Unreachable(format!(
                "cannot call node {}: it is this node, or there are too many peers",
                to.id
            ))
        };
        let peer = self.peer(to.id).ok_or_else(not_a_peer)?;
        if lock(&peer.address_book).record(to) {
            peer.wake();
        }
        Ok(peer)
    }

    pub(super) fn own(&self) -> Arc<LocalInfo> {
        self.dialer.own()
    }

    pub(super) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut closed = self.closed.subscribe();
        async move { drop(closed.wait_for(|closed| *closed).await) }
    }

    /// Handles a greeting: records the node's source address and its announced addresses.
    pub(super) fn greeted(&self, node: NodeId, from: IpAddr, announcement: &[u8]) {
        let Ok(member) = wire::Member::decode(announcement) else { return };
        let Some(peer) = self.peer(node) else { return };
        let announced = member.peer_urls.iter().filter_map(|url| Location::of_url(url));
        let mut locations: Vec<_> = announced.take(4).collect();
        let mut address_book = lock(&peer.address_book);
        let port = locations.first().map_or_else(|| address_book.port(), Location::port);
        let called_from = SocketAddr::new(from.to_canonical(), port);
        address_book.called_from(called_from);
        locations.push(Location::Address(called_from));
        address_book.learn(locations);
        drop(address_book);
        peer.has_called();
        // There may be no receiver.
        drop(self.greetings.send(node));
    }

    /// Returns whether this incarnation of `node` is rejected for the first time, so that it is
    /// logged only once.
    pub(super) fn is_first_refusal(&self, node: NodeId, incarnation: u64) -> bool {
        let mut refused = lock(&self.refused);
        if NODES_MAX <= refused.len() {
            refused.clear();
        }
        refused.insert(node, incarnation) != Some(incarnation)
    }
}

impl Collector for Peers {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let peers = lock(&self.0.peers);
        let present = peers.values().filter(|peer| !peer.is_forgotten());
        let mut nodes: Vec<_> =
            present.map(|peer| (peer.node, Arc::clone(&peer.traffic))).collect();
        drop(peers);
        nodes.sort_by_key(|(node, _)| *node);
        traffic::write(&mut Page::new(encoder), self.0.node, &nodes)
    }
}

impl Transport for Peers {
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let peer = self.0.member(to);
        Box::pin(async move {
            let peer = peer?;
            counted(&peer, call(&peer, method, request, Instant::now() + timeout).await)
        })
    }

    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening {
        let peer = self.0.member(to);
        Box::pin(async move {
            let peer = peer?;
            counted(&peer, stream(&peer, method, requests).await)
        })
    }

    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        let peer = self.0.member(to);
        Box::pin(async move {
            let peer = peer?;
            counted(&peer, lasting_stream(&peer, method, requests).await)
        })
    }

    fn since_partial_message(&self, from: NodeId) -> Option<Duration> {
        lock(&self.0.peers).get(&from)?.traffic.since_partial_message()
    }

    fn peer_announcements(&self) -> BoxStream<NodeId> {
        let greetings = self.0.greetings.subscribe();
        Box::pin(stream::unfold(greetings, |mut greetings| async {
            loop {
                match greetings.recv().await {
                    Ok(node) => return Some((node, greetings)),
                    Err(broadcast::error::RecvError::Lagged(_)) => {}
                    Err(broadcast::error::RecvError::Closed) => return None,
                }
            }
        }))
    }

    fn gone(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let locations = || shared.peer(node).map(|peer| lock(&peer.address_book).proven());
            gone::gone(&shared.inbound, node, &locations).await;
        })
    }

    fn is_off(&self, node: NodeId) -> BoxFuture<'static, bool> {
        let locations = self.0.peer(node).map(|peer| lock(&peer.address_book).proven());
        Box::pin(gone::is_off(locations.unwrap_or_default()))
    }

    fn runs(&self, member: &Member, incarnation: u64) -> BoxFuture<'static, bool> {
        let peer = self.0.peer(member.id);
        let locations = address::locations(member);
        Box::pin(async move {
            match peer {
                Some(peer) => {
                    let proven =
                        lock(&peer.address_book).proven().into_iter().map(Location::Address);
                    let locations = locations.into_iter().chain(proven).collect();
                    peer.runs_at(locations, incarnation).await
                }
                None => false,
            }
        })
    }

    fn unexpected_peers(&self) -> Vec<NodeId> {
        let sighted = lock(&self.0.dialer.sightings);
        sighted.keys().copied().filter(|node| *node != self.0.node).collect()
    }

    fn disconnect(&self, node: NodeId) {
        if let Some(peer) = self.0.peer(node) {
            peer.hang_up();
        }
    }
}

fn counted<T>(peer: &Peer, result: Result<T, CallError>) -> Result<T, CallError> {
    if matches!(result, Err(CallError::Unreachable(_) | CallError::Interrupted(_))) {
        peer.traffic.sending_failed();
    }
    result
}

async fn call(
    peer: &Arc<Peer>,
    method: Method,
    body: Bytes,
    deadline: Instant,
) -> Result<Bytes, CallError> {
    if MESSAGE_BYTES_MAX < body.len() {
        return Err(too_large(body.len()).into());
    }
    loop {
        let late = || CallError::Unreachable(format!("timed out connecting to node {}", peer.node));
        let link =
            timeout_at(deadline, peer.link(LanePurpose::Calls)).await.map_err(|_| late())??;
        let envelope = envelope::open(method.number(), link.version, body.clone());
        let mut request = dial::request(&peer.own(), envelope);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let mut client = link.client();
        match timeout_at(deadline, client.call(request)).await {
            Ok(Ok(reply)) => {
                peer.traffic.sent(body.len());
                let reply = envelope::parse_response(reply.into_inner())?;
                peer.traffic.received(reply.len());
                return Ok(reply);
            }
            // The connection had already closed unnoticed, so reconnect and retry.
            Ok(Err(status)) if dial::was_not_sent(&status) => link.cut(),
            Ok(Err(status)) => return Err(CallError::Interrupted(dial::reason(&status))),
            Err(_) => return Err(CallError::Interrupted("timed out".to_owned())),
        }
    }
}

fn too_large(bytes: usize) -> Refused {
    Refused::Malformed(format!(
        "the message is too large: found {bytes} bytes, expected at most {MESSAGE_BYTES_MAX}"
    ))
}

/// Opens a long-lived stream as a raw stream if possible, and over gRPC otherwise.
async fn lasting_stream(
    peer: &Arc<Peer>,
    method: StreamMethod,
    requests: BoxStream<Bytes>,
) -> Result<BoxStream<Result<Bytes, CallError>>, CallError> {
    let link = peer.link(LanePurpose::Calls).await?;
    let opened = timeout(PEER_TIMEOUT, raw_stream::caller::open(peer, &link, method)).await;
    match opened.unwrap_or_else(|late| Err(late.into())) {
        Ok((raw_stream, first)) => {
            envelope::parse_response(first)?;
            Ok(raw_stream.carry(requests, link, Arc::clone(&peer.traffic)))
        }
        Err(error) => {
            tracing::debug!(
                node = %peer.node,
                %error,
                "cannot open a raw stream; falling back to gRPC"
            );
            stream(peer, method, requests).await
        }
    }
}

/// Opens a gRPC stream. The requests are only sent once the peer has accepted it.
async fn stream(
    peer: &Arc<Peer>,
    method: StreamMethod,
    requests: BoxStream<Bytes>,
) -> Result<BoxStream<Result<Bytes, CallError>>, CallError> {
    let purpose = match method {
        StreamMethod::Append | StreamMethod::Propose => LanePurpose::Calls,
        StreamMethod::Snapshot => LanePurpose::Bulk,
    };
    let link = peer.link(purpose).await?;

    let (accept, accepted) = oneshot::channel();
    let (guard, unwanted) = oneshot::channel();
    let outgoing = Outgoing {
        stage: Stage::Opening(method.number(), link.version),
        accepted,
        unwanted,
        requests,
        peer: Arc::clone(peer),
    };
    let request = dial::request(&peer.own(), outgoing);

    // Until the callee has accepted, no message has left, so every failure is `Unreachable`.
    let unreachable = |why: String| CallError::Unreachable(format!("node {}: {why}", peer.node));
    let opening = async {
        let reply = link.client().stream(request).await;
        let mut replies = reply.map_err(|status| {
            if dial::was_not_sent(&status) {
                link.cut();
            }
            unreachable(dial::reason(&status))
        })?;
        let replies_stream = replies.get_mut();
        match replies_stream.message().await {
            Ok(Some(first)) => envelope::parse_response(first)?,
            Ok(None) => {
                return Err(unreachable("the stream was closed before it was accepted".to_owned()));
            }
            Err(status) => return Err(unreachable(dial::reason(&status))),
        };
        Ok(replies.into_inner())
    };
    let Ok(opened) = timeout(PEER_TIMEOUT, opening).await else {
        return Err(unreachable("timed out waiting for the peer to accept the stream".to_owned()));
    };
    let replies = opened?;

    // The receiver is only gone if the connection closed, which the replies then report.
    accept.send(()).ok();
    Ok(Box::pin(Replies { replies: Some((replies, guard)), peer: Arc::clone(peer), _link: link }))
}

enum Stage {
    Opening(u32, u32),
    Waiting,
    Sending,
    Ended,
}

/// The caller's side of a gRPC stream: the opening envelope and, once that is accepted, the
/// messages and a `last` envelope. If the replies are dropped, it stops without the `last`
/// envelope.
struct Outgoing {
    stage: Stage,
    accepted: oneshot::Receiver<()>,
    unwanted: oneshot::Receiver<()>,
    requests: BoxStream<Bytes>,
    peer: Arc<Peer>,
}

impl Stream for Outgoing {
    type Item = Envelope;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Envelope>> {
        let this = &mut *self;
        loop {
            match this.stage {
                Stage::Opening(method, version) => {
                    this.stage = Stage::Waiting;
                    return Poll::Ready(Some(envelope::open(method, version, Bytes::new())));
                }
                Stage::Waiting => {
                    this.stage = match ready!(Pin::new(&mut this.accepted).poll(cx)) {
                        Ok(()) => Stage::Sending,
                        Err(_) => Stage::Ended,
                    };
                }
                Stage::Sending => {
                    if Pin::new(&mut this.unwanted).poll(cx).is_ready() {
                        this.stage = Stage::Ended;
                        return Poll::Ready(None);
                    }
                    let Some(body) = ready!(this.requests.as_mut().poll_next(cx)) else {
                        this.stage = Stage::Ended;
                        return Poll::Ready(Some(envelope::last()));
                    };
                    if MESSAGE_BYTES_MAX < body.len() {
                        tracing::error!(
                            bytes = body.len(),
                            "closing a stream to a peer, because a message exceeds the size \
                             limit"
                        );
                        this.stage = Stage::Ended;
                        return Poll::Ready(None);
                    }
                    this.peer.traffic.sent(body.len());
                    return Poll::Ready(Some(envelope::message(body)));
                }
                Stage::Ended => return Poll::Ready(None),
            }
        }
    }
}

/// The callee's replies on a gRPC stream. Dropping this value ends the stream.
struct Replies {
    /// The replies, and a sender whose drop stops the requests; `None` once the stream has ended.
    replies: Option<(Streaming<Envelope>, oneshot::Sender<()>)>,
    peer: Arc<Peer>,
    /// The connection, which is kept open for as long as the stream exists.
    _link: Arc<Link>,
}

impl Stream for Replies {
    type Item = Result<Bytes, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some((replies, _)) = &mut self.replies else { return Poll::Ready(None) };
        let item = match ready!(Pin::new(replies).poll_next(cx)) {
            Some(Ok(envelope)) => envelope::parse_response(envelope),
            Some(Err(status)) => {
                self.peer.traffic.sending_failed();
                Err(CallError::Interrupted(dial::reason(&status)))
            }
            None => {
                self.replies = None;
                return Poll::Ready(None);
            }
        };
        match &item {
            Ok(body) => self.peer.traffic.received(body.len()),
            // A refusal or an error ends the stream.
            Err(_) => self.replies = None,
        }
        Poll::Ready(Some(item))
    }
}
