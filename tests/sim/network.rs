//! The simulated network, which carries the real peer messages and can block, delay and lose them.
//!
//! # Design
//!
//! [`Network`] tracks the listening processes, and [`Wire`] is the [`Transport`] of one process. A
//! cut blocks one direction between two nodes, so any partition can be built from cuts. The oracle
//! checks every response before it is sent.
//!
//! # Invariants
//!
//! - A crashed process neither sends nor receives messages.
//! - `Unreachable` is returned only if the message was not delivered.
//! - A stream delivers its messages in order and at most once, or it ends.
//! - Calls and streams survive a short cut, as they do with TCP.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use k3s_server::env::BoxFuture;
use k3s_server::raft::Member;
use k3s_server::raft::transport::{
    BoxStream, CallError, Method, Opening, Refused, RequestHandler, StreamMethod, Transport,
};
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::late_requests::LateRequests;
use crate::message_checker::MessageChecker;
use crate::slow_links::{SlowLink, SlowLinks};
use crate::world::{World, trace};

/// The time for which TCP retransmits before it closes a connection.
const TCP_TIMEOUT: Duration = Duration::from_secs(4);

/// The interval at which TCP retransmits a lost message.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The round trips of the TCP and TLS handshakes, which a lasting stream needs before it opens.
const HANDSHAKE_ROUND_TRIPS: u32 = 2;

/// The time that a probe takes to find that a host does not respond.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// The size of the largest message that passes a link which loses large packets.
const PACKET_BYTES: usize = 1_400;

/// The maximum number of messages in flight on one stream.
const WINDOW: usize = 64;

/// The identity of one process: its node and the number of its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Incarnation {
    pub(crate) node: NodeId,
    pub(crate) number: u64,
}

/// The delay and the packet loss of all links.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkQuality {
    pub(crate) delay_min: Duration,
    pub(crate) delay_max: Duration,
    pub(crate) loss_percent: u64,
}

impl Default for LinkQuality {
    fn default() -> Self {
        Self {
            delay_min: Duration::from_micros(200),
            delay_max: Duration::from_millis(2),
            loss_percent: 0,
        }
    }
}

/// The links between the machines. Clones refer to the same network.
#[derive(Clone)]
pub(crate) struct Network {
    world: World,
    message_checker: MessageChecker,
    state: Arc<Mutex<State>>,
    /// For each node, the last incarnation that exited while its host kept running.
    ended: Arc<watch::Sender<BTreeMap<u64, u64>>>,
    late_requests: LateRequests,
}

struct State {
    random: Random,
    quality: LinkQuality,
    slow_links: SlowLinks,
    /// The time at which part of a stream's message last arrived, by sender and receiver.
    partial_arrivals: BTreeMap<(NodeId, NodeId), Instant>,
    cuts: BTreeSet<(u64, u64)>,
    /// The directions that lose large packets.
    narrow: BTreeSet<(NodeId, NodeId)>,
    /// The nodes behind a firewall, which can open connections but cannot accept them.
    closed: BTreeSet<NodeId>,
    listeners: BTreeMap<u64, (u64, Arc<dyn RequestHandler>)>,
    alive: BTreeMap<u64, u64>,
    /// The hosts that are switched off.
    off: BTreeSet<u64>,
    /// The number of connection resets for each pair of nodes. The smaller id comes first.
    resets: BTreeMap<(u64, u64), u64>,
    /// Whether new streams of forwarded writes pass through [`LateRequests`].
    intercepts_writes: bool,
    messages: u64,
}

impl Network {
    pub(crate) fn new(world: World, message_checker: MessageChecker) -> Self {
        let state = State {
            random: world.random(),
            quality: LinkQuality::default(),
            slow_links: SlowLinks::default(),
            partial_arrivals: BTreeMap::new(),
            cuts: BTreeSet::new(),
            narrow: BTreeSet::new(),
            closed: BTreeSet::new(),
            listeners: BTreeMap::new(),
            alive: BTreeMap::new(),
            off: BTreeSet::new(),
            resets: BTreeMap::new(),
            intercepts_writes: false,
            messages: 0,
        };
        Self {
            world,
            message_checker,
            state: Arc::new(Mutex::new(state)),
            ended: Arc::default(),
            late_requests: LateRequests::new(),
        }
    }

    /// Lets [`Self::late_requests`] control the streams of forwarded writes that open from now on.
    pub(crate) fn intercept_forwarded_writes(&self) {
        self.lock().intercepts_writes = true;
    }

    pub(crate) const fn late_requests(&self) -> &LateRequests {
        &self.late_requests
    }

    /// Registers a starting process and returns its transport.
    pub(crate) fn wire(&self, who: Incarnation) -> Wire {
        let mut state = self.lock();
        state.alive.insert(who.node.get(), who.number);
        state.off.remove(&who.node.get());
        drop(state);
        Wire { network: self.clone(), who }
    }

    /// Routes the requests for this process to `answer` from now on.
    pub(crate) fn listen(&self, who: Incarnation, answer: Arc<dyn RequestHandler>) {
        let mut state = self.lock();
        if state.alive.get(&who.node.get()) == Some(&who.number) {
            state.listeners.insert(who.node.get(), (who.number, answer));
        }
    }

    /// Disconnects a process that has ended abruptly. With `host_stays`, its host keeps running and
    /// refuses connections; otherwise the host is off.
    pub(crate) fn gone(&self, node: NodeId, host_stays: bool) {
        let mut state = self.lock();
        let ended = state.alive.remove(&node.get());
        state.listeners.remove(&node.get());
        if !host_stays {
            state.off.insert(node.get());
        }
        drop(state);
        if let Some(number) = ended.filter(|_| host_stays) {
            self.ended.send_modify(|ended| {
                ended.insert(node.get(), number);
            });
        }
    }

    /// Resets all connections between two nodes. The nodes can reconnect immediately.
    pub(crate) fn reset(&self, one: NodeId, other: NodeId) {
        *self.lock().resets.entry(pair(one, other)).or_default() += 1;
    }

    fn resets(&self, one: NodeId, other: NodeId) -> u64 {
        self.lock().resets.get(&pair(one, other)).copied().unwrap_or_default()
    }

    pub(crate) fn set_link_quality(&self, quality: LinkQuality) {
        self.lock().quality = quality;
    }

    /// Makes the link of a node slow. [`Self::heal`] does not change that.
    pub(crate) fn slow_down(&self, node: NodeId, link: SlowLink) {
        self.lock().slow_links.set(node, link);
    }

    /// Blocks all messages from `from` to `to`.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId) {
        self.lock().cuts.insert((from.get(), to.get()));
    }

    /// Drops the messages from `from` to `to` that are larger than one packet.
    pub(crate) fn lose_large(&self, from: NodeId, to: NodeId) {
        self.lock().narrow.insert((from, to));
    }

    /// Blocks all requests to this node. Responses to its own requests still arrive.
    pub(crate) fn close_port(&self, node: NodeId) {
        self.lock().closed.insert(node);
    }

    fn is_closed(&self, node: NodeId) -> bool {
        self.lock().closed.contains(&node)
    }

    fn is_too_large(&self, from: NodeId, to: NodeId, bytes: usize) -> bool {
        PACKET_BYTES < bytes && self.lock().narrow.contains(&(from, to))
    }

    /// Removes all cuts, firewalls and size limits.
    pub(crate) fn heal(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.narrow.clear();
        state.closed.clear();
    }

    /// Returns the number of messages delivered so far.
    pub(crate) fn messages(&self) -> u64 {
        self.lock().messages
    }

    fn is_alive(&self, who: Incarnation) -> bool {
        self.lock().alive.get(&who.node.get()) == Some(&who.number)
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.lock().cuts.contains(&(from.get(), to.get()))
    }

    fn listener(&self, node: NodeId) -> Option<(Incarnation, Arc<dyn RequestHandler>)> {
        let state = self.lock();
        let (number, answer) = state.listeners.get(&node.get())?;
        Some((Incarnation { node, number: *number }, Arc::clone(answer)))
    }

    fn delay(&self, from: NodeId, to: NodeId) -> Duration {
        let mut state = self.lock();
        let LinkQuality { delay_min, delay_max, .. } = state.quality;
        let micros = u64::try_from((delay_max - delay_min).as_micros()).unwrap_or(0);
        let jitter = Duration::from_micros(state.random.below(micros.max(1)));
        delay_min + jitter + state.slow_links.delay(from, to)
    }

    /// Passes a message through the narrow links in its way, one packet at a time, so that other
    /// connections get their share. Calls `on_progress` after each packet but the last.
    async fn transmit(&self, from: NodeId, to: NodeId, bytes: usize, on_progress: impl Fn()) {
        let mut left = bytes;
        while left > 0 {
            let packet = left.min(PACKET_BYTES);
            let Some(passed) = self.lock().slow_links.queue(from, to, packet) else { return };
            sleep_until(passed).await;
            left -= packet;
            if left > 0 {
                on_progress();
            }
        }
    }

    fn note_partial_arrival(&self, from: NodeId, to: NodeId) {
        if !self.is_cut(from, to) {
            self.lock().partial_arrivals.insert((from, to), Instant::now());
        }
    }

    fn loses(&self) -> bool {
        let mut state = self.lock();
        let percent = state.quality.loss_percent;
        percent != 0 && state.random.percent(percent)
    }

    /// Returns a new connection's direction from `caller` to `callee`, and the opposite one.
    fn connection(&self, caller: Incarnation, callee: Incarnation) -> (Link, Link) {
        let resets = self.resets(caller.node, callee.node);
        let link = |from, to| Link { network: self.clone(), from, to, callee: callee.node, resets };
        (link(caller, callee), link(callee, caller))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn call(
        self,
        from: Incarnation,
        to: NodeId,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let deadline = Instant::now() + timeout;
        if !self.is_alive(from) {
            // Sleep, so that a leftover task of a crashed process cannot retry in a busy loop.
            sleep(timeout.max(Duration::from_secs(1))).await;
            return Err(CallError::Unreachable("this process has crashed".to_owned()));
        }
        trace!(self.world, "call {} -> {to} {method:?} {}", from.node, request.len());
        self.message_checker.on_request(from.node, method, &request);
        let Some((callee, answer)) = self.listener(to) else {
            sleep(self.delay(from.node, to)).await;
            return Err(CallError::Unreachable(format!("node {to} is not listening")));
        };
        let exchange = self.clone().exchange(from, callee, answer, method, request);
        // Use a separate task, because the callee continues after the caller has timed out.
        let exchange = tokio::spawn(exchange);
        match tokio::time::timeout_at(deadline, exchange).await {
            Ok(Ok(Some(answer))) => answer.map_err(CallError::Refused),
            Ok(Ok(None) | Err(_)) => Err(CallError::Interrupted("connection reset".to_owned())),
            Err(_elapsed) => Err(CallError::Interrupted("the request timed out".to_owned())),
        }
    }

    /// Delivers a request and its response. Returns `None` if the connection breaks.
    async fn exchange(
        self,
        from: Incarnation,
        callee: Incarnation,
        answer: Arc<dyn RequestHandler>,
        method: Method,
        request: Bytes,
    ) -> Option<Result<Bytes, Refused>> {
        let (there, back) = self.connection(from, callee);
        if !there.carry(request.len()).await {
            return None;
        }
        let reply = answer.handle_call(from.node, method, request.clone()).await;
        if !self.is_alive(callee) {
            return None;
        }
        if let Ok(reply) = &reply {
            self.message_checker.on_response(callee.node, method, &request, reply);
        }
        let arrived = back.carry(reply.as_ref().map_or(0, Bytes::len)).await;
        arrived.then_some(reply)
    }

    async fn open(
        self,
        from: Incarnation,
        to: NodeId,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Result<BoxStream<Result<Bytes, CallError>>, CallError> {
        let unreachable = |why: &str| Err(CallError::Unreachable(format!("node {to}: {why}")));
        if !self.is_alive(from) {
            sleep(Duration::from_secs(1)).await;
            return unreachable("this process has crashed");
        }
        let Some((callee, answer)) = self.listener(to) else {
            sleep(self.delay(from.node, to)).await;
            return unreachable("not listening");
        };
        trace!(self.world, "open {} -> {to} {method:?}", from.node);
        let (there, back) = self.connection(from, callee);
        if !there.carry(0).await || !back.carry(0).await {
            return unreachable("the connection attempt failed");
        }
        let (request_sender, incoming) = mpsc::channel(WINDOW);
        let (reply, replies) = mpsc::channel(WINDOW);
        let message_checker = self.message_checker.stream(callee.node, method);
        let request_checker = message_checker.clone();
        let network = self.clone();
        let requests = requests.map(move |request| {
            if network.is_alive(from) {
                request_checker.on_request(from.node, &request);
            }
            Ok(request)
        });
        let requests: BoxStream<Result<Bytes, CallError>> = Box::pin(requests);
        let pump = tokio::spawn(there.pump(requests, request_sender));
        let incoming: BoxStream<_> = Box::pin(ends_with_an_error(incoming));
        let handler = |incoming| answer.handle_stream(from.node, method, incoming);
        let responses = if method == StreamMethod::Propose && self.lock().intercepts_writes {
            self.late_requests.intercept(incoming, handler)
        } else {
            handler(incoming)
        };
        let network = self.clone();
        let responses = responses.map(move |reply| {
            if let Ok(reply) = &reply
                && network.is_alive(callee)
            {
                message_checker.on_response(reply);
            }
            reply.map_err(CallError::Refused)
        });
        let back = tokio::spawn(back.pump(Box::pin(responses), reply));
        let guards = vec![pump.abort_handle(), back.abort_handle()];
        Ok(Box::pin(Replies { inner: Box::pin(ends_with_an_error(replies)), guards }))
    }
}

fn pair(one: NodeId, other: NodeId) -> (u64, u64) {
    (one.get().min(other.get()), one.get().max(other.get()))
}

/// A message of a stream, or the marker of its orderly end.
enum Item {
    Message(Result<Bytes, CallError>),
    End,
}

/// Converts a channel into a stream that ends with an error if the channel closes before
/// [`Item::End`].
fn ends_with_an_error(
    receiver: mpsc::Receiver<Item>,
) -> impl Stream<Item = Result<Bytes, CallError>> + Send {
    futures_util::stream::unfold(Some(receiver), |receiver| async move {
        let mut receiver = receiver?;
        match receiver.recv().await {
            Some(Item::Message(message)) => Some((message, Some(receiver))),
            Some(Item::End) => None,
            None => Some((Err(CallError::Interrupted("connection reset".to_owned())), None)),
        }
    })
}

/// The caller's end of a stream. Dropping it aborts both directions.
struct Replies {
    inner: BoxStream<Result<Bytes, CallError>>,
    guards: Vec<AbortHandle>,
}

impl Stream for Replies {
    type Item = Result<Bytes, CallError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.inner.as_mut().poll_next(context)
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        for guard in &self.guards {
            guard.abort();
        }
    }
}

/// One direction of a connection.
struct Link {
    network: Network,
    from: Incarnation,
    to: Incarnation,
    /// The node that accepted the connection.
    callee: NodeId,
    /// The value of [`Network::resets`] when the connection was opened.
    resets: u64,
}

impl Link {
    /// Carries a single message. Returns false if the connection breaks or times out first.
    async fn carry(&self, bytes: usize) -> bool {
        let Self { network, from, to, .. } = self;
        network.transmit(from.node, to.node, bytes, || {}).await;
        sleep(network.delay(from.node, to.node)).await;
        let arrives = self.gets_through(bytes).await;
        network.lock().messages += u64::from(arrives);
        arrives
    }

    /// Carries a stream until it ends or the connection breaks.
    async fn pump(
        self,
        mut messages: BoxStream<Result<Bytes, CallError>>,
        out: mpsc::Sender<Item>,
    ) {
        let (sent, arriving) = mpsc::channel(WINDOW);
        let network = self.network.clone();
        let from = self.from.node;
        let to = self.to.node;
        let deliver = tokio::spawn(self.deliver(arriving, out));
        let _ends_with_this = AbortOnDrop(deliver.abort_handle());
        let mut at = Instant::now();
        loop {
            let message = messages.next().await;
            if let Some(Ok(bytes)) = &message {
                let on_progress = || network.note_partial_arrival(from, to);
                network.transmit(from, to, bytes.len(), on_progress).await;
            }
            at = at.max(Instant::now() + network.delay(from, to));
            let last = !matches!(message, Some(Ok(_)));
            let item = message.map_or(Item::End, Item::Message);
            if sent.send((at, item)).await.is_err() || last {
                break;
            }
        }
        drop(sent);
        deliver.await.ok();
    }

    async fn deliver(self, mut arriving: mpsc::Receiver<(Instant, Item)>, out: mpsc::Sender<Item>) {
        while let Some((at, item)) = arriving.recv().await {
            sleep_until(at).await;
            let bytes = if let Item::Message(Ok(bytes)) = &item { bytes.len() } else { 0 };
            if !self.gets_through(bytes).await {
                return;
            }
            if let Item::Message(Ok(bytes)) = &item {
                trace!(
                    self.network.world,
                    "stream {} -> {} {}",
                    self.from.node,
                    self.to.node,
                    bytes.len()
                );
            }
            self.network.lock().messages += 1;
            if out.send(item).await.is_err() {
                return;
            }
        }
    }

    /// Retransmits a message as TCP does. Returns false if the connection breaks or times out
    /// first.
    async fn gets_through(&self, bytes: usize) -> bool {
        let Self { network, from, to, callee, resets } = self;
        let deadline = Instant::now() + TCP_TIMEOUT;
        loop {
            if !network.is_alive(*from) || !network.is_alive(*to) {
                return false;
            }
            if network.resets(from.node, to.node) != *resets {
                return false;
            }
            let is_dropped =
                network.is_closed(*callee) || network.is_too_large(from.node, to.node, bytes);
            if !is_dropped && !network.is_cut(from.node, to.node) && !network.loses() {
                return true;
            }
            if deadline < Instant::now() {
                return false;
            }
            sleep(RETRANSMISSION).await;
        }
    }
}

/// A guard that aborts a task when it is dropped.
pub(crate) struct AbortOnDrop(pub(crate) AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The transport of one process on the simulated network.
#[derive(Clone)]
pub(crate) struct Wire {
    network: Network,
    who: Incarnation,
}

impl Wire {
    /// Returns the time by which slow links lengthen a round trip to the node.
    fn round_trip(&self, node: NodeId) -> Duration {
        self.network.lock().slow_links.delay(self.who.node, node) * 2
    }

    /// Returns whether a probe of the node's host ends before the response arrives.
    fn is_too_distant(&self, node: NodeId) -> bool {
        self.round_trip(node) > PROBE_TIMEOUT
    }
}

impl Transport for Wire {
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        Box::pin(self.network.clone().call(self.who, to.id, method, request, timeout))
    }

    fn stream(&self, to: &Member, method: StreamMethod, requests: BoxStream<Bytes>) -> Opening {
        Box::pin(self.network.clone().open(self.who, to.id, method, requests))
    }

    fn lasting_stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> Opening {
        let handshakes = self.round_trip(to.id) * HANDSHAKE_ROUND_TRIPS;
        let opening = self.stream(to, method, requests);
        Box::pin(async move {
            sleep(handshakes).await;
            opening.await
        })
    }

    fn since_partial_message(&self, from: NodeId) -> Option<Duration> {
        self.network.lock().partial_arrivals.get(&(from, self.who.node)).map(Instant::elapsed)
    }

    /// Completes when the node's process has exited and its host refuses connections. The refusal
    /// is only visible if neither direction of the link is cut.
    fn gone(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let wire = self.clone();
        let (network, who) = (self.network.clone(), self.who);
        Box::pin(async move {
            let now = network.lock().alive.get(&node.get()).copied();
            let mut ended = network.ended.subscribe();
            let is_over = |ended: &BTreeMap<u64, u64>| now <= ended.get(&node.get()).copied();
            let has_exited = now.is_some() && ended.wait_for(is_over).await.is_ok();
            let is_cut = network.is_cut(who.node, node) || network.is_cut(node, who.node);
            if !has_exited || is_cut || wire.is_too_distant(node) || !network.is_alive(who) {
                return std::future::pending().await;
            }
            sleep(network.delay(who.node, node)).await;
        })
    }

    fn is_off(&self, node: NodeId) -> BoxFuture<'static, bool> {
        let is_too_distant = self.is_too_distant(node);
        let (network, who) = (self.network.clone(), self.who);
        Box::pin(async move {
            let silent = |network: &Network| {
                let is_cut = network.is_cut(who.node, node) || network.is_cut(node, who.node);
                is_cut || is_too_distant || network.lock().off.contains(&node.get())
            };
            let before = silent(&network);
            sleep(PROBE_TIMEOUT).await;
            before && silent(&network)
        })
    }
}
