//! Accepts connections: addresses, caps, handshakes, and the identity of the other end.
//!
//! # Shape
//!
//! [`Listeners::bind`] opens every address or none. [`Listeners::accept`] runs one accept loop per
//! address and yields established [`AcceptedConnection`]s as a stream, ready for tonic's
//! `serve_with_incoming_shutdown` and for `telemetry::http`. A TLS handshake runs in a task of its
//! own, so a client that stalls in it delays no other client. [`ConnectionSlots`] is the pure part: it
//! counts and says yes or no.
//!
//! [`Listeners::accept_peers`] is for port 2380, where two kinds of callers come: nodes, and
//! newcomers that have only a token. What a caller asks for in its first message (ALPN) decides
//! which; the two never meet again.
//!
//! # Invariants
//!
//! - Plain TCP is accepted on loopback addresses only, except for the read-only metrics port.
//! - A connection holds its place in the caps from accept to close, handshake included.
//! - A newcomer that finds no place is turned away before it costs a signature.
//! - A connection that reaches the stream has finished its handshake; its certificate's owner is in
//!   [`Caller`].
//! - Running out of file descriptors pauses accepting; it ends nothing.
//!
//! # Not here
//!
//! Timeouts of requests, limits per connection (tonic's settings), and membership checks of peers
//! (`raft`).

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{Backlog, listen, setsockopt, sockopt};
use rustls::ServerConfig;
use rustls::server::ClientHello;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use crate::pki::{ALPN_JOIN, ALPN_RAW_STREAM, Caller, CertificateIdentity, ChannelBinding};
use k3s_server_base::announce;
use k3s_server_base::env::threads::blocking_steps;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::ConnectionMetrics;

mod connection_slots;
mod inherited;
mod outbox;
mod port_owner;

pub use connection_slots::{Caps, ConnectionSlot, ConnectionSlots};
pub use inherited::Inherited;
use outbox::Outbox;

/// A client has this long to finish its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// When a port is closed, connections that are in the middle of their handshake have this long. The
/// server's shutdown waits for them.
const COMING_THROUGH: Duration = Duration::from_millis(200);

/// From the end of a handshake until the client has been greeted by HTTP/2.
const GREETING: Duration = Duration::from_millis(10);

/// A connection is dead when sent data stays unacknowledged for this long: a peer that lost power.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// An idle connection is probed after this long, and then as often.
const KEEPALIVE_SECS: u32 = 10;

/// Pause after the kernel ran out of something.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(250);

/// Connections that the kernel keeps until they are accepted. Beyond that it drops a call, which is
/// repeated after a second; and an API server has hundreds of connections, which all come back at
/// once when this process is restarted.
const BACKLOG: u16 = 1024;

/// Established connections waiting for the server to take them. The server takes them at once.
const QUEUE: usize = 16;

/// Handshakes of one port that compute at the same time. Each takes a Pi milliseconds, and an API
/// server that starts makes a hundred.
const SIGNING_MAX: usize = 2;

/// How connections are protected.
#[derive(Clone, Debug)]
pub enum Security {
    /// Mutual TLS.
    Tls(Arc<ServerConfig>),
    /// Nothing: for tests and demos, on loopback addresses only.
    PlainLoopback,
    /// Nothing, on any address: for metrics and health, which have no secrets
    /// (`etcd-expose-metrics`).
    PlainReadOnly,
    /// The port is taken, but no connection is let in before [`Listeners::with_tls`].
    ClosedUntilTls,
}

/// Whether an address has to be there when it is listened on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Now, or it is an error.
    Now,
    /// It may come later: from then on callers are heard.
    Later,
}

/// Why an address cannot be listened on.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Plain TCP was asked for on an address that others can reach.
    #[error(
        "{purpose} without TLS is for loopback only: found {address}, expected 127.0.0.1 or [::1]"
    )]
    PlainExposed {
        /// What listens there.
        purpose: &'static str,
        /// The address.
        address: SocketAddr,
    },
    /// Another process has the port.
    #[error("{purpose} cannot listen on {address}: the port is in use by {holder}")]
    InUse {
        /// What was to listen there.
        purpose: &'static str,
        /// The address.
        address: SocketAddr,
        /// The process, as far as it can be seen.
        holder: String,
    },
    /// This machine does not have the address.
    #[error("{purpose} cannot listen on {address}: no network interface has this address")]
    NoSuchAddress {
        /// What was to listen there.
        purpose: &'static str,
        /// The address.
        address: SocketAddr,
    },
    /// Something else.
    #[error("{purpose} cannot listen on {address}: {source}")]
    Io {
        /// What was to listen there.
        purpose: &'static str,
        /// The address.
        address: SocketAddr,
        /// The kernel's answer.
        #[source]
        source: io::Error,
    },
}

impl ListenError {
    /// The address that could not be opened.
    pub const fn address(&self) -> SocketAddr {
        match self {
            Self::PlainExposed { address, .. }
            | Self::InUse { address, .. }
            | Self::NoSuchAddress { address, .. }
            | Self::Io { address, .. } => *address,
        }
    }

    /// What the operator can do.
    pub fn remedy(&self) -> String {
        match self {
            Self::PlainExposed { .. } => {
                "remove the option that turns TLS off, or listen on 127.0.0.1".to_owned()
            }
            Self::InUse { address, .. } => format!(
                "stop the process that holds the port (`ss -ltnp sport = :{}` shows it); a K3s with embedded etcd uses the same ports",
                address.port()
            ),
            Self::NoSuchAddress { .. } => {
                "check `node-ip` and `ip address`; the network may not be up yet".to_owned()
            }
            Self::Io { address, .. } if address.port() < 1024 => {
                "choose a port above 1023, or run with CAP_NET_BIND_SERVICE".to_owned()
            }
            Self::Io { .. } => "the message above is the kernel's own".to_owned(),
        }
    }
}

/// Bound sockets that do not accept yet.
#[derive(Debug)]
pub struct Listeners {
    listeners: Vec<TcpListener>,
    security: Security,
    purpose: &'static str,
    /// More addresses, which may change or be another host's, each with its port.
    floating: Vec<(watch::Receiver<Option<IpAddr>>, u16)>,
}

impl Listeners {
    /// Listens on every address, or on none. `purpose` says in messages what listens, such as
    /// `the etcd API`.
    pub fn bind(
        addresses: &[SocketAddr],
        security: Security,
        purpose: &'static str,
    ) -> Result<Self, ListenError> {
        Self::bind_at(addresses, &Inherited::default(), Presence::Now, security, purpose)
    }

    /// As [`Listeners::bind`], also where this machine does not have the addresses yet. What the
    /// process before this one listened on is taken over.
    pub fn bind_at(
        addresses: &[SocketAddr],
        inherited: &Inherited,
        presence: Presence,
        security: Security,
        purpose: &'static str,
    ) -> Result<Self, ListenError> {
        let mut listeners = Vec::with_capacity(addresses.len());
        for &address in addresses {
            if matches!(security, Security::PlainLoopback) && !address.ip().is_loopback() {
                return Err(ListenError::PlainExposed { purpose, address });
            }
            let listener = match inherited.take(address) {
                Some(socket) => take_over(socket),
                None => listen_on(address, presence),
            };
            listeners.push(listener.map_err(|source| listen_error(purpose, address, source))?);
        }
        Ok(Self { listeners, security, purpose, floating: Vec::new() })
    }

    /// Also accepts at whatever address this names, whenever this host has it. It is not among
    /// [`Listeners::addresses`], and not for plain TCP on loopback. Port 2380 lets only newcomers
    /// in there: a connection between nodes would break whenever the address moves.
    #[must_use]
    pub fn also_at(mut self, address: watch::Receiver<Option<IpAddr>>, port: u16) -> Self {
        let is_allowed = !matches!(self.security, Security::PlainLoopback);
        self.floating.extend(is_allowed.then_some((address, port)));
        self
    }

    /// Mutual TLS from here on.
    #[must_use]
    pub fn with_tls(self, config: Arc<ServerConfig>) -> Self {
        Self { security: Security::Tls(config), ..self }
    }

    /// The addresses really listened on: port 0 has become a port.
    pub fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.listeners.iter().map(TcpListener::local_addr).collect()
    }

    /// The same sockets once more: they listen until both are closed.
    pub fn duplicates(&self) -> io::Result<Vec<OwnedFd>> {
        self.listeners.iter().map(|listener| listener.as_fd().try_clone_to_owned()).collect()
    }

    /// Starts accepting. Dropping the stream closes the sockets and gives up unfinished handshakes;
    /// connections that were taken from it live on.
    pub fn accept(self, caps: Caps, metrics: ConnectionMetrics) -> IncomingConnections {
        let tls = match &self.security {
            Security::Tls(config) => Some(Arc::clone(config)),
            Security::PlainLoopback | Security::PlainReadOnly => None,
            Security::ClosedUntilTls => {
                unreachable!("{} accepts before it has certificates", self.purpose)
            }
        };
        self.run(tls, None, caps, metrics)
    }

    /// Starts accepting nodes, which have a certificate, and newcomers, which do not. Dropping the
    /// nodes' stream closes the sockets for both.
    pub fn accept_peers(self, doors: InboundPeers, metrics: ConnectionMetrics) -> PeersIncoming {
        let (sender, newcomers) = mpsc::channel(QUEUE);
        let side =
            SideDoor { tls: doors.newcomers, places: ConnectionSlots::new(Caps::JOINERS), sender };
        let nodes = self.run(Some(doors.nodes), Some(side), Caps::PEERS, metrics);
        let newcomers = IncomingConnections {
            receiver: newcomers,
            door: ListenerHandle::default(),
            _loops: JoinSet::new(),
        };
        PeersIncoming { nodes, newcomers }
    }

    fn run(
        self,
        tls: Option<Arc<ServerConfig>>,
        side: Option<SideDoor>,
        caps: Caps,
        metrics: ConnectionMetrics,
    ) -> IncomingConnections {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let places = ConnectionSlots::new(caps);
        let signing = Arc::new(Semaphore::new(SIGNING_MAX));
        let (purpose, floats) = (self.purpose, false);
        let acceptor = Acceptor { places, signing, metrics, tls, side, floats, purpose, sender };
        let (door, mut loops) = (ListenerHandle::default(), JoinSet::new());
        for listener in self.listeners {
            loops.spawn(acceptor.clone().run(listener, door.closing.subscribe()));
        }
        for (address, port) in self.floating {
            let acceptor = Acceptor { floats: true, ..acceptor.clone() };
            loops.spawn(acceptor.follow(address, port, door.closing.subscribe()));
        }
        IncomingConnections { receiver, door, _loops: loops }
    }
}

/// Both doors of port 2380.
#[derive(Clone, Debug)]
pub struct InboundPeers {
    /// For nodes: [`Port::Peers`](crate::pki::Port::Peers).
    pub nodes: Arc<ServerConfig>,
    /// For newcomers that want to become one: [`Port::Join`](crate::pki::Port::Join).
    pub newcomers: Arc<ServerConfig>,
}

/// Established connections of port 2380.
#[derive(Debug)]
pub struct PeersIncoming {
    /// Their certificates say which nodes they are.
    pub nodes: IncomingConnections,
    /// They have shown nothing; [`Caller::binding`] is there.
    pub newcomers: IncomingConnections,
}

fn listen_on(address: SocketAddr, presence: Presence) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the process before this one may still be ending.
    socket.set_reuseaddr(true)?;
    if presence == Presence::Later {
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG.into())
}

fn take_over(socket: std::net::TcpListener) -> io::Result<TcpListener> {
    socket.set_nonblocking(true)?;
    // What listens already takes the new number: the process before may have had another one.
    listen(&socket, Backlog::new(BACKLOG)?)?;
    socket.try_into()
}

fn listen_error(purpose: &'static str, address: SocketAddr, source: io::Error) -> ListenError {
    if source.kind() == io::ErrorKind::AddrInUse {
        let holder = port_owner::find(address).to_string();
        return ListenError::InUse { purpose, address, holder };
    }
    if source.kind() == io::ErrorKind::AddrNotAvailable {
        return ListenError::NoSuchAddress { purpose, address };
    }
    ListenError::Io { purpose, address, source }
}

/// Established connections, in the order in which they were established.
#[derive(Debug)]
pub struct IncomingConnections {
    receiver: mpsc::Receiver<AcceptedConnection>,
    door: ListenerHandle,
    /// The accept loops and, inside them, the handshakes: aborted when this is dropped.
    _loops: JoinSet<()>,
}

impl IncomingConnections {
    /// To close its ports before it is dropped.
    pub fn door(&self) -> ListenerHandle {
        self.door.clone()
    }
}

impl Stream for IncomingConnections {
    type Item = io::Result<AcceptedConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(self.receiver.poll_recv(cx)) {
            Some(connection) => Poll::Ready(Some(Ok(connection))),
            // Behind a closed door. The code that serves the connections decides when that ends.
            None => Poll::Pending,
        }
    }
}

/// Closes the ports of an [`IncomingConnections`] in good order.
#[derive(Clone, Debug, Default)]
pub struct ListenerHandle {
    /// Each accept loop has a receiver.
    closing: watch::Sender<bool>,
}

impl ListenerHandle {
    /// Accepts no more connections, and returns when those that were in the middle of it have come
    /// through: a client whose connection is cut there waits a second before it tries again.
    pub async fn close(self) {
        self.closing.send_replace(true);
        if tokio::time::timeout(COMING_THROUGH, self.closing.closed()).await.is_err() {
            tracing::debug!("a handshake is cut: it takes too long");
        }
        // The last of them have yet to hear that they are in.
        tokio::time::sleep(GREETING).await;
    }
}

/// What every accept loop shares.
#[derive(Clone)]
struct Acceptor {
    places: ConnectionSlots,
    signing: Arc<Semaphore>,
    metrics: ConnectionMetrics,
    tls: Option<Arc<ServerConfig>>,
    side: Option<SideDoor>,
    /// Whether it accepts at the address of [`Listeners::also_at`].
    floats: bool,
    purpose: &'static str,
    sender: mpsc::Sender<AcceptedConnection>,
}

/// Where callers go that ask to join: few at a time.
#[derive(Clone)]
struct SideDoor {
    tls: Arc<ServerConfig>,
    places: ConnectionSlots,
    sender: mpsc::Sender<AcceptedConnection>,
}

/// What to do after `accept` failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterError {
    /// That connection is gone; the next one may be fine.
    Next,
    /// The kernel has run out of something; give it time.
    Pause,
}

/// Every error of accept(2) that can happen on a listening socket concerns one connection or passes
/// with time.
fn after(error: &io::Error) -> AfterError {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(
            Errno::ECONNABORTED | Errno::ECONNRESET | Errno::EINTR | Errno::EPROTO | Errno::EPERM,
        ) => AfterError::Next,
        _ => AfterError::Pause,
    }
}

impl Acceptor {
    /// Accepts at one address after the other.
    async fn follow(
        self,
        mut address: watch::Receiver<Option<IpAddr>>,
        port: u16,
        closing: watch::Receiver<bool>,
    ) {
        loop {
            let now = *address.borrow_and_update();
            let listener = now.map(|ip| SocketAddr::new(ip, port)).and_then(|at| {
                let tell = |source| tracing::warn!("{}", listen_error(self.purpose, at, source));
                listen_on(at, Presence::Later).map_err(tell).ok()
            });
            let (acceptor, mut closing) = (self.clone(), closing.clone());
            let accepts = async move {
                match listener {
                    Some(listener) => acceptor.run(listener, closing).await,
                    None => drop(closing.wait_for(|closing| *closing).await),
                }
            };
            tokio::select! {
                () = accepts => return,
                Ok(()) = address.changed() => {}
            }
        }
    }

    async fn run(self, listener: TcpListener, mut closing: watch::Receiver<bool>) {
        let mut handshakes = JoinSet::new();
        let mut exhausted = false;
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                // Finished handshakes are forgotten here, so the set does not grow.
                Some(_) = handshakes.join_next() => continue,
                () = self.sender.closed() => return,
                _closing = closing.wait_for(|closing| *closing) => break,
            };
            match accepted {
                Ok((stream, remote)) => {
                    exhausted = false;
                    self.admit(stream, remote, &mut handshakes);
                    // Or a burst would push out handshakes that have not had their first turn.
                    tokio::task::yield_now().await;
                }
                Err(error) if after(&error) == AfterError::Next => {}
                Err(error) => {
                    // Once per shortage: a line per attempt would fill the journal while the
                    // machine is in trouble.
                    if !exhausted {
                        tracing::warn!(%error, purpose = self.purpose, "connections cannot be accepted for now");
                    }
                    exhausted = true;
                    tokio::time::sleep(EXHAUSTED_PAUSE).await;
                }
            }
        }
        drop(listener);
        while handshakes.join_next().await.is_some() {}
    }

    fn admit(&self, stream: TcpStream, remote: SocketAddr, handshakes: &mut JoinSet<()>) {
        let now = tokio::time::Instant::now().into_std();
        let Some(mut place) = self.places.enter(remote.ip(), now) else {
            self.refused(remote);
            return;
        };
        let acceptor = self.clone();
        handshakes.spawn(async move {
            let metrics = acceptor.metrics.clone();
            let pushed_out = place.pushed_out();
            let shaken = acceptor.establish(stream, remote, place);
            let failure = tokio::select! {
                shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, shaken) => match shaken {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "it took too long".to_owned(),
                },
                () = pushed_out => "others came and it had not ended".to_owned(),
            };
            metrics.handshakes_failed.inc();
            tracing::debug!(%remote, %failure, "handshake failed");
        });
    }

    fn refused(&self, remote: SocketAddr) {
        self.metrics.refused.inc();
        // One text for all callers: what repeats is told with its number.
        announce!(
            EventId::ConnectionsRefused,
            { fields::ADDRESS } = %remote,
            "connections for {} are refused: too many are open",
            self.purpose
        );
    }

    async fn establish(
        self,
        stream: TcpStream,
        remote: SocketAddr,
        place: ConnectionSlot,
    ) -> io::Result<()> {
        tune(&stream)?;
        let local = stream.local_addr()?;
        let caller = Caller { remote, local, identity: None, binding: None, is_raw_stream: false };
        let Some(tls) = self.tls.clone() else {
            return self.hand_over(&self.sender, Io::Plain(stream), caller, place).await;
        };
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        if let Some(side) = &self.side
            && wants_to_join(&hello.client_hello())
        {
            // The place among the nodes' handshakes is free again from here on.
            drop(place);
            return self.establish_newcomer(side, hello, caller).await;
        }
        if self.floats && self.side.is_some() {
            return Ok(());
        }
        let stream = self.shake_hands(hello, tls).await?;
        let is_raw_stream = stream.get_ref().1.alpn_protocol() == Some(ALPN_RAW_STREAM);
        let caller = Caller { identity: Some(owner(&stream)?), is_raw_stream, ..caller };
        self.hand_over(&self.sender, Io::Tls(Box::new(stream)), caller, place).await
    }

    async fn shake_hands(
        &self,
        hello: StartHandshake<TcpStream>,
        tls: Arc<ServerConfig>,
    ) -> io::Result<TlsStream<TcpStream>> {
        // `into_stream` signs before it returns its future.
        blocking_steps(&self.signing, async { hello.into_stream(tls).await }).await
    }

    async fn establish_newcomer(
        &self,
        side: &SideDoor,
        hello: StartHandshake<TcpStream>,
        caller: Caller,
    ) -> io::Result<()> {
        let now = tokio::time::Instant::now().into_std();
        let Some(mut place) = side.places.enter(caller.remote.ip(), now) else {
            self.refused(caller.remote);
            return Ok(());
        };
        let stream = tokio::select! {
            stream = self.shake_hands(hello, Arc::clone(&side.tls)) => stream?,
            () = place.pushed_out() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        let binding = ChannelBinding::of(stream.get_ref().1).map_err(io::Error::other)?;
        let caller = Caller { binding: Some(binding), ..caller };
        self.hand_over(&side.sender, Io::Tls(Box::new(stream)), caller, place).await
    }

    async fn hand_over(
        &self,
        to: &mpsc::Sender<AcceptedConnection>,
        io: Io,
        caller: Caller,
        mut place: ConnectionSlot,
    ) -> io::Result<()> {
        if !place.established(tokio::time::Instant::now().into_std()) {
            self.refused(caller.remote);
            return Ok(());
        }
        let unwanted: PushedOut = Box::pin(place.pushed_out());
        self.metrics.accepted.inc();
        let open = Open { _place: place, gauge: self.metrics.open.clone() };
        open.gauge.inc();
        // The server may have stopped meanwhile; then this connection is dropped.
        let outbox = Outbox::new(&outbox::PLACES);
        let connection = AcceptedConnection { io, outbox, info: caller, unwanted, _open: open };
        let _unwanted = to.send(connection).await.is_err();
        Ok(())
    }
}

fn wants_to_join(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|mut protocols| protocols.any(|protocol| protocol == ALPN_JOIN))
}

/// The owner of the certificate, which the verifier has accepted.
fn owner(stream: &TlsStream<TcpStream>) -> io::Result<CertificateIdentity> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.ok_or_else(|| io::Error::other("no client certificate"))?;
    CertificateIdentity::of(certificate).map_err(io::Error::other)
}

/// No delay for small replies, and a dead peer is noticed in seconds instead of in a quarter of an
/// hour.
fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_SECS)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &KEEPALIVE_SECS)?;
    let timeout = u32::try_from(USER_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    setsockopt(stream, sockopt::TcpUserTimeout, &timeout)?;
    Ok(())
}

#[derive(Debug)]
enum Io {
    Plain(TcpStream),
    // Boxed because it is many times larger than the other.
    Tls(Box<TlsStream<TcpStream>>),
}

/// Counts an open connection, and gives its place back when it closes.
#[derive(Debug)]
struct Open {
    _place: ConnectionSlot,
    gauge: prometheus_client::metrics::gauge::Gauge,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// Completes when a connection has to make room for another one.
type PushedOut = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An established connection, for a server that reads from it whenever it runs, as hyper does: then
/// leaves what was flushed before.
pub struct AcceptedConnection {
    io: Io,
    outbox: Outbox,
    info: Caller,
    unwanted: PushedOut,
    _open: Open,
}

impl fmt::Debug for AcceptedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("io", &self.io)
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

impl AcceptedConnection {
    /// The other end.
    pub const fn info(&self) -> &Caller {
        &self.info
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.info.clone()
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unwanted.as_mut().poll(cx).is_ready() {
            // Stays so: the other side of a server's connection is not polled after its end.
            self.unwanted = Box::pin(std::future::ready(()));
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let this = &mut *self;
        match &mut this.io {
            Io::Plain(stream) => {
                this.outbox.run(stream, cx)?;
                Pin::new(stream).poll_read(cx, buffer)
            }
            Io::Tls(stream) => {
                this.outbox.run(stream, cx)?;
                Pin::new(stream).poll_read(cx, buffer)
            }
        }
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        match &mut this.io {
            Io::Plain(stream) => this.outbox.poll_write(stream, cx, slices),
            // A raw stream gathers by itself, and its writer does not read.
            Io::Tls(stream) if this.info.is_raw_stream => {
                Pin::new(stream).poll_write_vectored(cx, slices)
            }
            Io::Tls(stream) => this.outbox.poll_write(stream, cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        match &mut this.io {
            Io::Plain(stream) => this.outbox.poll_flush(stream, cx),
            Io::Tls(stream) => this.outbox.poll_flush(stream, cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        match &mut this.io {
            Io::Plain(stream) => {
                ready!(this.outbox.poll_all(stream, cx))?;
                Pin::new(stream).poll_shutdown(cx)
            }
            Io::Tls(stream) => {
                ready!(this.outbox.poll_all(stream, cx))?;
                Pin::new(stream).poll_shutdown(cx)
            }
        }
    }
}

#[cfg(test)]
mod tests;
