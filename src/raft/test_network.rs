//! A deterministic in-memory network for tests. Each direction of a link can be cut, delayed or
//! lossy, and the same seed gives the same run.
//!
//! The network implements [`Transport`] between nodes in one process. A call over a cut link is
//! lost, and the caller waits for its timeout, as on a real network. A message of a stream is
//! delayed instead, as with TCP, and arrives when the link is restored.
//!
//! # Invariants
//!
//! - The messages of a stream arrive in order, each at most once.
//! - A connection delivers nothing after it was broken or its node has left.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::Member;
use crate::transport::{BoxStream, CallError, Method, RequestHandler, StreamMethod, Transport};
use k3s_server_base::env::BoxFuture;
use k3s_server_base::testkit::Random;
use k3s_server_base::types::NodeId;

/// The properties of one direction of the link between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TestLink {
    /// Whether the link delivers messages.
    pub open: bool,
    /// The minimum latency of a message.
    pub delay: Duration,
    /// The maximum additional latency.
    pub jitter: Duration,
    /// The percentage of calls that are lost.
    pub lost_percent: u64,
}

impl Default for TestLink {
    fn default() -> Self {
        let (delay, jitter) = (Duration::from_micros(300), Duration::from_micros(200));
        Self { open: true, delay, jitter, lost_percent: 0 }
    }
}

/// An in-memory network between test nodes. Clones refer to the same network.
#[derive(Clone)]
pub struct TestNetwork(Arc<Shared>);

struct Shared {
    wires: Mutex<Wires>,
    /// Notifies receivers when a link changes.
    changed: watch::Sender<()>,
}

/// A callback that receives the sender, the receiver and the size of every message.
type Tap = Arc<dyn Fn(NodeId, NodeId, usize) + Send + Sync>;

struct Wires {
    random: Random,
    tap: Option<Tap>,
    handlers: BTreeMap<NodeId, Arc<dyn RequestHandler>>,
    links: BTreeMap<(NodeId, NodeId), TestLink>,
    /// The tasks that deliver messages between pairs of nodes.
    carriers: Vec<Carrier>,
}

struct Carrier {
    from: NodeId,
    to: NodeId,
    task: AbortHandle,
    broken: Arc<AtomicBool>,
}

impl fmt::Debug for TestNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").field("links", &self.lock().links).finish_non_exhaustive()
    }
}

impl TestNetwork {
    /// Creates a network without nodes.
    pub fn new(seed: u64) -> Self {
        let wires = Wires {
            random: Random::new(seed),
            tap: None,
            handlers: BTreeMap::new(),
            links: BTreeMap::new(),
            carriers: Vec::new(),
        };
        Self(Arc::new(Shared { wires: Mutex::new(wires), changed: watch::Sender::new(()) }))
    }

    /// Returns the transport through which the node `from` reaches the other nodes.
    pub fn transport(&self, from: NodeId) -> Arc<dyn Transport> {
        Arc::new(TestTransport { network: self.clone(), from })
    }

    /// Registers the handler for requests to a node.
    pub fn join(&self, node: NodeId, handler: Arc<dyn RequestHandler>) {
        self.lock().handlers.insert(node, handler);
    }

    /// Removes a node. Calls to it fail, and all messages in flight from or to it are lost.
    pub fn leave(&self, node: NodeId) {
        let gone = self.lock().handlers.remove(&node);
        // The handler may own this network, so it must be dropped outside the lock.
        drop(gone);
        self.break_connections(|from, to| from == node || to == node);
    }

    /// Breaks the connections for which `between` returns true, like a TCP reset.
    pub fn break_connections(&self, between: impl Fn(NodeId, NodeId) -> bool) {
        let mut wires = self.lock();
        for carrier in wires.carriers.extract_if(.., |carrier| between(carrier.from, carrier.to)) {
            carrier.broken.store(true, Relaxed);
            carrier.task.abort();
        }
    }

    /// Returns the properties of the link in one direction.
    pub fn link(&self, from: NodeId, to: NodeId) -> TestLink {
        self.lock().link(from, to)
    }

    /// Sets the properties of the link in one direction.
    pub fn set_link(&self, from: NodeId, to: NodeId, link: TestLink) {
        self.lock().links.insert((from, to), link);
        self.0.changed.send_replace(());
    }

    /// Cuts the link in one direction.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.set_link(from, to, TestLink { open: false, ..self.link(from, to) });
    }

    /// Cuts the link in both directions.
    pub fn separate(&self, one: NodeId, other: NodeId) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Registers `tap`, which is called with the sender, receiver and size of every message.
    pub fn tap(&self, tap: impl Fn(NodeId, NodeId, usize) + Send + Sync + 'static) {
        self.lock().tap = Some(Arc::new(tap));
    }

    fn note(&self, from: NodeId, to: NodeId, bytes: usize) {
        let tap = self.lock().tap.clone();
        if let Some(tap) = tap {
            tap(from, to, bytes);
        }
    }

    /// Restores all links to their default properties.
    pub fn heal(&self) {
        self.lock().links.clear();
        self.0.changed.send_replace(());
    }

    fn lock(&self) -> MutexGuard<'_, Wires> {
        self.0.wires.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task that is aborted when the connection breaks.
    fn spawn<T: Send + 'static>(
        &self,
        from: NodeId,
        to: NodeId,
        task: impl Future<Output = T> + Send + 'static,
    ) -> (AbortOnDropHandle<T>, Arc<AtomicBool>) {
        let (task, broken) = (tokio::spawn(task), Arc::new(AtomicBool::new(false)));
        let mut wires = self.lock();
        wires.carriers.retain(|carrier| !carrier.task.is_finished());
        let handle = task.abort_handle();
        wires.carriers.push(Carrier { from, to, task: handle, broken: Arc::clone(&broken) });
        (AbortOnDropHandle::new(task), broken)
    }

    /// Waits for the latency of one message of a call. Returns false if the message is lost.
    async fn deliver(&self, from: NodeId, to: NodeId) -> bool {
        let (delay, lost) = {
            let mut wires = self.lock();
            let link = wires.link(from, to);
            let lost = !link.open || wires.random.percent(link.lost_percent);
            (wires.delay(link), lost)
        };
        tokio::time::sleep(delay).await;
        !lost && self.link(from, to).open
    }

    async fn until_open(&self, from: NodeId, to: NodeId) {
        let mut changed = self.0.changed.subscribe();
        while !self.link(from, to).open {
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn arrival(&self, from: NodeId, to: NodeId) -> Instant {
        let mut wires = self.lock();
        let link = wires.link(from, to);
        Instant::now() + wires.delay(link)
    }

    fn handler_of(&self, to: NodeId) -> Result<Arc<dyn RequestHandler>, CallError> {
        let handler = self.lock().handlers.get(&to).cloned();
        handler.ok_or_else(|| CallError::Unreachable(format!("node {to} is down")))
    }
}

impl Wires {
    fn link(&self, from: NodeId, to: NodeId) -> TestLink {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    fn delay(&mut self, link: TestLink) -> Duration {
        let jitter = u64::try_from(link.jitter.as_nanos()).unwrap_or(u64::MAX);
        link.delay + Duration::from_nanos(self.random.below(jitter.saturating_add(1)))
    }
}

/// The transport of one node in the test network.
struct TestTransport {
    network: TestNetwork,
    from: NodeId,
}

impl Transport for TestTransport {
    fn call(
        &self,
        to: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (network, from, to) = (self.network.clone(), self.from, to.id);
        Box::pin(async move {
            let carrier = network.clone();
            let call = async move {
                network.note(from, to, request.len());
                if !network.deliver(from, to).await {
                    return std::future::pending().await;
                }
                let response = network.handler_of(to)?.handle_call(from, method, request).await;
                if !network.deliver(to, from).await {
                    return std::future::pending().await;
                }
                response.map_err(CallError::Refused)
            };
            // The call runs in its own task, so that breaking the connection can abort it.
            let (task, _) = carrier.spawn(from, to, tokio::time::timeout(timeout, call));
            let interrupted = |what: String| Err(CallError::Interrupted(what));
            match task.await {
                Ok(Ok(response)) => response,
                Ok(Err(_elapsed)) => interrupted(format!("no response for {timeout:?}")),
                Err(_aborted) => interrupted("the connection broke".to_owned()),
            }
        })
    }

    fn stream(
        &self,
        to: &Member,
        method: StreamMethod,
        requests: BoxStream<Bytes>,
    ) -> BoxFuture<'static, Result<BoxStream<Result<Bytes, CallError>>, CallError>> {
        let (network, from, to) = (self.network.clone(), self.from, to.id);
        Box::pin(async move {
            network.until_open(from, to).await;
            tokio::time::sleep_until(network.arrival(from, to)).await;
            let handler = network.handler_of(to)?;
            let there = Pipe { network: network.clone(), from, to };
            let back = Pipe { network: network.clone(), from: to, to: from };
            let tapped = network.clone();
            let requests = requests.inspect(move |request| tapped.note(from, to, request.len()));
            let (sent, incoming) = there.lay(Box::pin(requests));
            let incoming = incoming.map(|message| match message {
                Some(message) => Ok(message),
                None => Err(CallError::Interrupted("the caller has disconnected".to_owned())),
            });
            let (responding, responses) =
                back.lay(handler.handle_stream(from, method, Box::pin(incoming)));
            let responses = responses.map(move |message| {
                let _carried_until_dropped = (&sent, &responding);
                match message {
                    Some(Ok(message)) => Ok(message),
                    Some(Err(refused)) => Err(CallError::Refused(refused)),
                    None => Err(CallError::Interrupted("the connection broke".to_owned())),
                }
            });
            let responses: BoxStream<_> = Box::pin(responses);
            Ok(responses)
        })
    }
}

/// One direction of a stream.
struct Pipe {
    network: TestNetwork,
    from: NodeId,
    to: NodeId,
}

/// An item in a pipe: a message with its arrival time, or `None` for a clean end.
type InPipe<T> = Option<(Instant, T)>;

impl Pipe {
    /// Delivers a stream over the link. The delivered stream yields a final `None` item if the
    /// connection breaks.
    fn lay<T: Send + 'static>(
        self,
        mut source: BoxStream<T>,
    ) -> (AbortOnDropHandle<()>, BoxStream<Option<T>>) {
        let Self { network, from, to } = self;
        let (sender, receiver) = mpsc::channel::<InPipe<T>>(16);
        let (whole, ended) = oneshot::channel::<()>();
        let carrier = network.clone();
        let (task, broken) = network.spawn(from, to, async move {
            let _whole = whole;
            loop {
                let message = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    message = source.next() => message,
                };
                let ended = message.is_none();
                let item = message.map(|message| (carrier.arrival(from, to), message));
                if sender.send(item).await.is_err() {
                    return;
                }
                if ended {
                    // The connection may still break before all messages have arrived.
                    return sender.closed().await;
                }
            }
        });
        let pipe = (receiver, ended, broken, network);
        let arriving = stream::unfold(Some(pipe), move |state| async move {
            let (mut receiver, mut ended, broken, network) = state?;
            let arrived = async {
                let (at, message) = receiver.recv().await??;
                tokio::time::sleep_until(at).await;
                network.until_open(from, to).await;
                Some(message)
            };
            tokio::select! {
                biased;
                _ = &mut ended => Some((None, None)),
                message = arrived => match message? {
                    // The task has been aborted, but may not have ended yet.
                    _ if broken.load(Relaxed) => Some((None, None)),
                    message => Some((Some(message), Some((receiver, ended, broken, network)))),
                },
            }
        });
        (task, Box::pin(arriving))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::transport::Refused;

    const ONE: NodeId = NodeId::new(1);
    const TWO: NodeId = NodeId::new(2);

    /// A handler that echoes each request.
    struct Echo;

    impl RequestHandler for Echo {
        fn handle_call(
            &self,
            _from: NodeId,
            _method: Method,
            request: Bytes,
        ) -> BoxFuture<'static, Result<Bytes, Refused>> {
            Box::pin(async move { Ok(request) })
        }

        fn handle_stream(
            &self,
            _from: NodeId,
            _method: StreamMethod,
            requests: BoxStream<Result<Bytes, CallError>>,
        ) -> BoxStream<Result<Bytes, Refused>> {
            Box::pin(requests.map(|request| request.map_err(|_gone| Refused::Busy)))
        }
    }

    fn network() -> TestNetwork {
        let network = TestNetwork::new(7);
        network.join(TWO, Arc::new(Echo));
        network
    }

    fn member(id: NodeId) -> Member {
        Member { id, ..Member::default() }
    }

    async fn call(network: &TestNetwork, to: NodeId) -> Result<Bytes, CallError> {
        let request = Bytes::from_static(b"hello");
        let timeout = Duration::from_secs(1);
        network.transport(ONE).call(&member(to), Method::Vote, request, timeout).await
    }

    async fn open(network: &TestNetwork, count: u8) -> BoxStream<Result<Bytes, CallError>> {
        let requests = stream::iter((0..count).map(|n| Bytes::copy_from_slice(&[n])));
        let node_transport = network.transport(ONE);
        node_transport.stream(&member(TWO), StreamMethod::Append, Box::pin(requests)).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn calls_succeed_unless_the_link_or_the_node_is_down() {
        let network = network();
        assert_eq!(call(&network, TWO).await.unwrap(), "hello");
        let down = call(&network, NodeId::new(3)).await.unwrap_err();
        assert!(matches!(down, CallError::Unreachable(_)), "{down}");
        for (from, to) in [(ONE, TWO), (TWO, ONE)] {
            network.cut(from, to);
            let start = Instant::now();
            let error = call(&network, TWO).await.unwrap_err();
            assert!(matches!(error, CallError::Interrupted(_)), "{error}");
            assert_eq!(start.elapsed(), Duration::from_secs(1), "the whole timeout");
            network.heal();
        }
        network.set_link(ONE, TWO, TestLink { lost_percent: 100, ..TestLink::default() });
        assert!(call(&network, TWO).await.is_err());
        network.heal();
        network.leave(TWO);
        assert!(matches!(call(&network, TWO).await, Err(CallError::Unreachable(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn messages_of_a_stream_keep_their_order_despite_jitter() {
        let network = network();
        let jitter = Duration::from_millis(50);
        network.set_link(ONE, TWO, TestLink { jitter, ..TestLink::default() });
        let responses: Vec<_> =
            open(&network, 100).await.map(|response| response.unwrap()[0]).collect().await;
        assert_eq!(responses, (0..100).collect::<Vec<u8>>());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_link_holds_a_stream_and_a_broken_connection_ends_it() {
        let network = network();
        let mut responses = open(&network, 3).await;
        network.cut(ONE, TWO);
        let hour = Duration::from_hours(1);
        assert!(tokio::time::timeout(hour, responses.next()).await.is_err(), "nothing got through");
        network.heal();
        assert_eq!(responses.next().await.unwrap().unwrap(), [0].as_slice());
        network.break_connections(|from, _| from == TWO);
        let last = responses.by_ref().collect::<Vec<_>>().await.pop().unwrap();
        assert_matches!(last, Err(CallError::Interrupted(_)));
    }
}
