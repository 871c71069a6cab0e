//! Accepts connections: binds addresses, enforces limits, runs TLS handshakes and identifies
//! callers.
//!
//! [`Listeners::bind`] opens every address or none. [`Listeners::accept`] runs one accept loop per
//! address and yields a stream of [`AcceptedConnection`]s for tonic's
//! `serve_with_incoming_shutdown` and for `telemetry::http`. Each TLS handshake runs in its own
//! task, so a stalled client delays no other. [`ConnectionSlots`] enforces the limits and does no
//! I/O.
//!
//! [`Listeners::accept_peers`] serves port 2380, which has two kinds of callers: members, and
//! joining nodes that only have a token. The ALPN protocol in the client hello separates them into
//! two streams.
//!
//! # Invariants
//!
//! - Plain TCP is accepted on loopback addresses only, except for the read-only metrics port.
//! - A connection holds its slot from accept to close, including the handshake.
//! - A joining node that gets no slot is rejected before it costs a signature.
//! - A connection in the stream has finished its handshake, and [`Caller`] holds its certificate's
//!   identity.
//! - Running out of file descriptors pauses accepting, and closes no connection.
//!
//! Request timeouts and per-connection limits are tonic's settings. Membership is checked by
//! `peers`.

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

use crate::pki::{
    ALPN_JOIN, ALPN_RAW_STREAM, Caller, CertificateIdentity, ChannelBinding, WorkerMark,
};
use k3s_server_base::announce;
use k3s_server_base::env::threads::blocking_steps;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::metrics::ConnectionMetrics;

mod connection_slots;
mod inherited;
mod outbox;
mod port_owner;

pub use connection_slots::{ConnectionLimits, ConnectionSlot, ConnectionSlots};
pub use inherited::Inherited;
use outbox::Outbox;

/// The time that a client has to finish its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The grace period for unfinished handshakes when a port is closed. The server's shutdown waits
/// for them.
const CLOSE_GRACE: Duration = Duration::from_millis(200);

/// The time allowed between the end of a handshake and the server's HTTP/2 preface.
const PREFACE_DELAY: Duration = Duration::from_millis(10);

/// The time for which sent data may stay unacknowledged before the connection is closed. This
/// detects a peer that has lost power.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_SECS: u32 = 10;

/// The delay before accepting again after the kernel ran out of a resource.
const EXHAUSTED_BACKOFF: Duration = Duration::from_millis(250);

/// The length of the kernel's accept queue. On overflow a client retries after one second, and an
/// API server reopens hundreds of connections at once when this process restarts.
const BACKLOG: u16 = 1024;

/// The capacity of the queue of established connections. The server drains it immediately.
const QUEUE: usize = 16;

/// The maximum number of handshakes of one port that compute at the same time. Each takes
/// milliseconds on a Pi, and a starting API server opens a hundred.
const SIGNING_MAX: usize = 2;

/// The transport security of a port.
#[derive(Clone, Debug)]
pub enum Security {
    /// Mutual TLS.
    Tls(Arc<ServerConfig>),
    /// No TLS, on loopback addresses only. Intended for tests and demos.
    PlainLoopback,
    /// No TLS, on any address. Intended for metrics and health, which hold no secrets
    /// (`etcd-expose-metrics`).
    PlainReadOnly,
    /// The port is bound, but must not accept connections before [`Listeners::with_tls`].
    ClosedUntilTls,
}

/// Whether an address must already be assigned to this host when it is bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressPresence {
    /// The address must be assigned now, or binding fails.
    Now,
    /// The address may be assigned later (`IP_FREEBIND`).
    Later,
}

/// An error listening on an address.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Plain TCP was requested on an address other than loopback.
    #[error(
        "{purpose} can only listen on loopback without TLS: found {address}, expected 127.0.0.1 \
         or [::1]"
    )]
    PlainExposed {
        /// The name of the service, such as "the etcd API".
        purpose: &'static str,
        address: SocketAddr,
    },
    /// Another process is listening on the port.
    #[error("{purpose} cannot listen on {address}: the port is in use by {holder}")]
    InUse {
        /// The name of the service, such as "the etcd API".
        purpose: &'static str,
        address: SocketAddr,
        /// A description of the process that holds the port, as far as it is visible.
        holder: String,
    },
    /// No network interface of this host has the address.
    #[error("{purpose} cannot listen on {address}: no network interface has this address")]
    NoSuchAddress {
        /// The name of the service, such as "the etcd API".
        purpose: &'static str,
        address: SocketAddr,
    },
    /// Binding or listening failed for another reason.
    #[error("{purpose} cannot listen on {address}: {source}")]
    Io {
        /// The name of the service, such as "the etcd API".
        purpose: &'static str,
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

impl ListenError {
    /// Returns the address that could not be opened.
    pub const fn address(&self) -> SocketAddr {
        match self {
            Self::PlainExposed { address, .. }
            | Self::InUse { address, .. }
            | Self::NoSuchAddress { address, .. }
            | Self::Io { address, .. } => *address,
        }
    }

    /// Returns the fix to suggest to the operator.
    pub fn fix(&self) -> String {
        match self {
            Self::PlainExposed { .. } => {
                "remove the option that turns TLS off, or listen on 127.0.0.1".to_owned()
            }
            Self::InUse { address, .. } => format!(
                "stop the process that listens on the port (`ss -ltnp sport = :{}` shows it); \
                 K3s with embedded etcd uses the same ports",
                address.port()
            ),
            Self::NoSuchAddress { .. } => {
                "compare `node-ip` with the output of `ip address`; the network may not be up yet"
                    .to_owned()
            }
            Self::Io { address, .. } if address.port() < 1024 => {
                "choose a port above 1023, or run with CAP_NET_BIND_SERVICE".to_owned()
            }
            Self::Io { .. } => {
                "resolve the operating system error shown above, then start again".to_owned()
            }
        }
    }
}

/// A set of bound sockets that do not accept connections yet.
#[derive(Debug)]
pub struct Listeners {
    listeners: Vec<TcpListener>,
    security: Security,
    purpose: &'static str,
    /// The floating addresses with their ports. Each may change, or belong to another host.
    floating: Vec<(watch::Receiver<Option<IpAddr>>, u16)>,
}

impl Listeners {
    /// Binds all of `addresses`, or none if one fails. `purpose` names the service in messages,
    /// such as `the etcd API`.
    pub fn bind(
        addresses: &[SocketAddr],
        security: Security,
        purpose: &'static str,
    ) -> Result<Self, ListenError> {
        Self::bind_at(addresses, &Inherited::default(), AddressPresence::Now, security, purpose)
    }

    /// Binds like [`Listeners::bind`], but reuses inherited sockets and can bind addresses that
    /// this host does not have yet.
    pub fn bind_at(
        addresses: &[SocketAddr],
        inherited: &Inherited,
        presence: AddressPresence,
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

    /// Also accepts on a floating address, which may change, whenever this host has it. The address
    /// is not among [`Listeners::addresses`] and is ignored for plain TCP on loopback. On port 2380
    /// it only accepts joining nodes, because a connection between members would break whenever the
    /// address moves.
    #[must_use]
    pub fn also_at(mut self, address: watch::Receiver<Option<IpAddr>>, port: u16) -> Self {
        let is_allowed = !matches!(self.security, Security::PlainLoopback);
        self.floating.extend(is_allowed.then_some((address, port)));
        self
    }

    /// Enables mutual TLS with this configuration.
    #[must_use]
    pub fn with_tls(self, config: Arc<ServerConfig>) -> Self {
        Self { security: Security::Tls(config), ..self }
    }

    /// Returns the bound addresses, with port 0 replaced by the assigned port.
    pub fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.listeners.iter().map(TcpListener::local_addr).collect()
    }

    /// Duplicates the sockets' file descriptors. A socket listens until all its descriptors are
    /// closed.
    pub fn duplicates(&self) -> io::Result<Vec<OwnedFd>> {
        self.listeners.iter().map(|listener| listener.as_fd().try_clone_to_owned()).collect()
    }

    /// Starts accepting connections. Dropping the returned stream closes the sockets and aborts
    /// unfinished handshakes, but leaves open the connections that it has already yielded.
    pub fn accept(self, caps: ConnectionLimits, metrics: ConnectionMetrics) -> IncomingConnections {
        let tls = match &self.security {
            Security::Tls(config) => Some(Arc::clone(config)),
            Security::PlainLoopback | Security::PlainReadOnly => None,
            Security::ClosedUntilTls => {
                unreachable!(
                    "{} started to accept connections before TLS was configured",
                    self.purpose
                )
            }
        };
        self.run(tls, None, caps, metrics)
    }

    /// Starts accepting members, which have a certificate, and joining nodes, which do not.
    /// Dropping the members' stream closes the sockets for both.
    pub fn accept_peers(self, configs: InboundPeers, metrics: ConnectionMetrics) -> PeersIncoming {
        let (sender, joiners) = mpsc::channel(QUEUE);
        let for_joiners = JoinAcceptor::new(configs.joiners, sender);
        let nodes =
            self.run(Some(configs.nodes), Some(for_joiners), ConnectionLimits::PEERS, metrics);
        let joiners = IncomingConnections {
            receiver: joiners,
            handle: ListenerHandle::default(),
            _loops: JoinSet::new(),
        };
        PeersIncoming { nodes, joiners }
    }

    /// Starts accepting only joining nodes, for a server that has no certificates yet. The sockets
    /// stay open when the returned stream is dropped.
    pub fn accept_joiners(
        &self,
        tls: Arc<ServerConfig>,
        metrics: ConnectionMetrics,
    ) -> io::Result<IncomingConnections> {
        let sockets = self.duplicates()?.into_iter().map(|socket| take_over(socket.into()));
        let duplicate = Self {
            listeners: sockets.collect::<io::Result<_>>()?,
            security: Security::ClosedUntilTls,
            purpose: self.purpose,
            floating: self.floating.clone(),
        };
        let (sender, receiver) = mpsc::channel(QUEUE);
        let for_joiners = JoinAcceptor::new(tls, sender);
        let accepting = duplicate.run(None, Some(for_joiners), ConnectionLimits::PEERS, metrics);
        Ok(IncomingConnections { receiver, ..accepting })
    }

    fn run(
        self,
        tls: Option<Arc<ServerConfig>>,
        for_joiners: Option<JoinAcceptor>,
        caps: ConnectionLimits,
        metrics: ConnectionMetrics,
    ) -> IncomingConnections {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let slots = ConnectionSlots::new(caps);
        let signing = Arc::new(Semaphore::new(SIGNING_MAX));
        let acceptor = Acceptor {
            slots,
            signing,
            metrics,
            tls,
            for_joiners,
            is_floating: false,
            purpose: self.purpose,
            sender,
        };

        let handle = ListenerHandle::default();
        let mut loops = JoinSet::new();
        for listener in self.listeners {
            loops.spawn(acceptor.clone().run(listener, handle.closing.subscribe()));
        }
        for (address, port) in self.floating {
            let acceptor = Acceptor { is_floating: true, ..acceptor.clone() };
            loops.spawn(acceptor.follow(address, port, handle.closing.subscribe()));
        }
        IncomingConnections { receiver, handle, _loops: loops }
    }
}

/// The two TLS configurations of port 2380.
#[derive(Clone, Debug)]
pub struct InboundPeers {
    /// The configuration for members: [`Port::Peers`](crate::pki::Port::Peers).
    pub nodes: Arc<ServerConfig>,
    /// The configuration for joining nodes: [`Port::Join`](crate::pki::Port::Join).
    pub joiners: Arc<ServerConfig>,
}

/// The two streams of established connections on port 2380.
#[derive(Debug)]
pub struct PeersIncoming {
    /// The connections of members, which are identified by their certificates.
    pub nodes: IncomingConnections,
    /// The unauthenticated connections of joining nodes. [`Caller::binding`] is set for these.
    pub joiners: IncomingConnections,
}

fn listen_on(address: SocketAddr, presence: AddressPresence) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the previous process may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    if presence == AddressPresence::Later {
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG.into())
}

fn take_over(socket: std::net::TcpListener) -> io::Result<TcpListener> {
    socket.set_nonblocking(true)?;
    // Calling listen again updates the backlog, which the previous process may have set
    // differently.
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

/// A stream of established connections, in the order in which their handshakes finished.
#[derive(Debug)]
pub struct IncomingConnections {
    receiver: mpsc::Receiver<AcceptedConnection>,
    handle: ListenerHandle,
    /// The accept loops, which own the handshakes. Dropping this set aborts them.
    _loops: JoinSet<()>,
}

impl IncomingConnections {
    /// Returns a handle that can close the ports gracefully before this stream is dropped.
    pub fn handle(&self) -> ListenerHandle {
        self.handle.clone()
    }
}

impl Stream for IncomingConnections {
    type Item = io::Result<AcceptedConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(self.receiver.poll_recv(cx)) {
            Some(connection) => Poll::Ready(Some(Ok(connection))),
            // The ports are closed. The server that reads this stream decides when to stop.
            None => Poll::Pending,
        }
    }
}

/// A handle for closing the ports of an [`IncomingConnections`] gracefully.
#[derive(Clone, Debug, Default)]
pub struct ListenerHandle {
    /// The signal to stop accepting. Each accept loop holds a receiver until it ends.
    closing: watch::Sender<bool>,
}

impl ListenerHandle {
    /// Stops accepting, and waits briefly for the handshakes in progress. A client whose handshake
    /// is aborted would wait a second before it retries.
    pub async fn close(self) {
        self.closing.send_replace(true);
        if tokio::time::timeout(CLOSE_GRACE, self.closing.closed()).await.is_err() {
            tracing::debug!("aborting handshakes that did not finish before the port closed");
        }
        // Give the last connections time to receive the HTTP/2 preface.
        tokio::time::sleep(PREFACE_DELAY).await;
    }
}

/// The state that all accept loops of a port share.
#[derive(Clone)]
struct Acceptor {
    slots: ConnectionSlots,
    signing: Arc<Semaphore>,
    metrics: ConnectionMetrics,
    tls: Option<Arc<ServerConfig>>,
    for_joiners: Option<JoinAcceptor>,
    /// Whether this loop accepts on a floating address of [`Listeners::also_at`].
    is_floating: bool,
    purpose: &'static str,
    sender: mpsc::Sender<AcceptedConnection>,
}

/// The TLS configuration, connection slots and queue for joining nodes.
#[derive(Clone)]
struct JoinAcceptor {
    tls: Arc<ServerConfig>,
    slots: ConnectionSlots,
    worker_slots: ConnectionSlots,
    sender: mpsc::Sender<AcceptedConnection>,
}

impl JoinAcceptor {
    fn new(tls: Arc<ServerConfig>, sender: mpsc::Sender<AcceptedConnection>) -> Self {
        let slots = ConnectionSlots::new(ConnectionLimits::JOINERS);
        let worker_slots = ConnectionSlots::new(ConnectionLimits::WORKERS);
        Self { tls, slots, worker_slots, sender }
    }
}

/// The reaction to a failed `accept`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AcceptErrorAction {
    /// Only that connection failed, so accept the next one.
    Next,
    /// The kernel ran out of a resource, so wait before accepting again.
    Pause,
}

/// Classifies an error of accept(2). None is fatal: each concerns one connection or is transient.
fn classify_error(error: &io::Error) -> AcceptErrorAction {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(
            Errno::ECONNABORTED | Errno::ECONNRESET | Errno::EINTR | Errno::EPROTO | Errno::EPERM,
        ) => AcceptErrorAction::Next,
        _ => AcceptErrorAction::Pause,
    }
}

impl Acceptor {
    /// Accepts on a floating address, and binds again whenever the address changes.
    async fn follow(
        self,
        mut address: watch::Receiver<Option<IpAddr>>,
        port: u16,
        closing: watch::Receiver<bool>,
    ) {
        loop {
            let now = *address.borrow_and_update();
            let listener = now.map(|ip| SocketAddr::new(ip, port)).and_then(|at| {
                let log_error =
                    |source| tracing::warn!("{}", listen_error(self.purpose, at, source));
                listen_on(at, AddressPresence::Later).map_err(log_error).ok()
            });
            let acceptor = self.clone();
            let mut closing = closing.clone();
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
                // Remove finished handshakes, so that the set does not grow.
                Some(_) = handshakes.join_next() => continue,
                _closing = closing.wait_for(|closing| *closing) => break,
            };
            match accepted {
                Ok((stream, remote)) => {
                    exhausted = false;
                    self.admit(stream, remote, &mut handshakes);
                    // Without this yield, a burst would evict handshakes that have not been polled
                    // yet.
                    tokio::task::yield_now().await;
                }
                Err(error) if classify_error(&error) == AcceptErrorAction::Next => {}
                Err(error) => {
                    // Log once per shortage, to avoid flooding the journal of an overloaded host.
                    if !exhausted {
                        tracing::warn!(
                            %error,
                            purpose = self.purpose,
                            "temporarily unable to accept connections"
                        );
                    }
                    exhausted = true;
                    tokio::time::sleep(EXHAUSTED_BACKOFF).await;
                }
            }
        }
        drop(listener);
        while handshakes.join_next().await.is_some() {}
    }

    fn admit(&self, stream: TcpStream, remote: SocketAddr, handshakes: &mut JoinSet<()>) {
        let now = tokio::time::Instant::now().into_std();
        let Some(mut slot) = self.slots.enter(remote.ip(), now) else {
            self.refused(remote);
            return;
        };
        let acceptor = self.clone();
        handshakes.spawn(async move {
            let metrics = acceptor.metrics.clone();
            let evicted = slot.evicted();
            let handshake = acceptor.establish(stream, remote, slot);
            let failure = tokio::select! {
                handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => match handshake {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "timed out".to_owned(),
                },
                () = evicted => "evicted by newer handshakes".to_owned(),
            };
            metrics.handshakes_failed.inc();
            tracing::debug!(%remote, %failure, "handshake failed");
        });
    }

    fn refused(&self, remote: SocketAddr) {
        self.metrics.refused.inc();
        // The text omits the caller's address, so that the journal can collapse repetitions.
        announce!(
            EventId::ConnectionsRefused,
            { fields::ADDRESS } = %remote,
            "refusing incoming connections on the port for {}: too many are open",
            self.purpose
        );
    }

    async fn establish(
        self,
        stream: TcpStream,
        remote: SocketAddr,
        slot: ConnectionSlot,
    ) -> io::Result<()> {
        tune(&stream)?;
        let local = stream.local_addr()?;
        let caller = Caller {
            remote,
            local,
            identity: None,
            binding: None,
            is_raw_stream: false,
            worker_mark: WorkerMark::default(),
        };
        if self.tls.is_none() && self.for_joiners.is_none() {
            return self.enqueue(&self.sender, Io::Plain(stream), caller, slot).await;
        }
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
        if let Some(for_joiners) = &self.for_joiners
            && wants_to_join(&hello.client_hello())
        {
            // A joining node uses separate slots, so release the one for members.
            drop(slot);
            return self.establish_joiner(for_joiners, hello, caller).await;
        }
        let is_only_for_joiners = self.is_floating && self.for_joiners.is_some();
        let Some(tls) = self.tls.clone().filter(|_| !is_only_for_joiners) else { return Ok(()) };
        let stream = self.run_handshake(hello, tls).await?;
        let is_raw_stream = stream.get_ref().1.alpn_protocol() == Some(ALPN_RAW_STREAM);
        let caller = Caller { identity: Some(owner(&stream)?), is_raw_stream, ..caller };
        self.enqueue(&self.sender, Io::Tls(Box::new(stream)), caller, slot).await
    }

    async fn run_handshake(
        &self,
        hello: StartHandshake<TcpStream>,
        tls: Arc<ServerConfig>,
    ) -> io::Result<TlsStream<TcpStream>> {
        // `into_stream` signs before it returns its future.
        blocking_steps(&self.signing, async { hello.into_stream(tls).await }).await
    }

    async fn establish_joiner(
        &self,
        for_joiners: &JoinAcceptor,
        hello: StartHandshake<TcpStream>,
        caller: Caller,
    ) -> io::Result<()> {
        let now = tokio::time::Instant::now().into_std();
        let Some(mut slot) = for_joiners.slots.enter(caller.remote.ip(), now) else {
            self.refused(caller.remote);
            return Ok(());
        };
        let stream = tokio::select! {
            stream = self.run_handshake(hello, Arc::clone(&for_joiners.tls)) => stream?,
            () = slot.evicted() => return Err(io::ErrorKind::ConnectionAborted.into()),
        };
        let binding = ChannelBinding::of(stream.get_ref().1).map_err(io::Error::other)?;
        let caller = Caller { binding: Some(binding), ..caller };
        self.enqueue(&for_joiners.sender, Io::Tls(Box::new(stream)), caller, slot).await
    }

    async fn enqueue(
        &self,
        to: &mpsc::Sender<AcceptedConnection>,
        io: Io,
        caller: Caller,
        mut slot: ConnectionSlot,
    ) -> io::Result<()> {
        if !slot.established(tokio::time::Instant::now().into_std()) {
            self.refused(caller.remote);
            return Ok(());
        }
        let eviction: Eviction = Box::pin(slot.evicted());
        self.metrics.accepted.inc();
        let open = OpenGuard { slot, gauge: self.metrics.open.clone() };
        open.gauge.inc();
        // The server may have stopped meanwhile; then this connection is dropped.
        let outbox = Outbox::new(&outbox::BUFFER_PERMITS);
        let worker_slots = self.for_joiners.as_ref().map(|it| it.worker_slots.clone());
        let connection =
            AcceptedConnection { io, outbox, info: caller, eviction, worker_slots, open };
        let _server_stopped = to.send(connection).await.is_err();
        Ok(())
    }
}

fn wants_to_join(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|mut protocols| protocols.any(|protocol| protocol == ALPN_JOIN))
}

/// Returns the identity in the client's certificate, which the verifier has already accepted.
fn owner(stream: &TlsStream<TcpStream>) -> io::Result<CertificateIdentity> {
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.ok_or_else(|| io::Error::other("no client certificate"))?;
    CertificateIdentity::of(certificate).map_err(io::Error::other)
}

/// Disables Nagle's algorithm, and sets timeouts that detect a dead peer in seconds instead of 15
/// minutes.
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
    // The TLS stream is boxed because it is many times larger than a TCP stream.
    Tls(Box<TlsStream<TcpStream>>),
}

/// A guard that counts an open connection and releases its slot on drop.
#[derive(Debug)]
struct OpenGuard {
    slot: ConnectionSlot,
    gauge: prometheus_client::metrics::gauge::Gauge,
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// A future that completes when the connection is evicted.
type Eviction = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An established connection. Flushed writes are sent during the next read, so the server must poll
/// for reading whenever its task runs, as hyper does.
pub struct AcceptedConnection {
    io: Io,
    outbox: Outbox,
    info: Caller,
    eviction: Eviction,
    /// The slots to which the connection moves if a worker authenticates on it.
    worker_slots: Option<ConnectionSlots>,
    open: OpenGuard,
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
    /// Returns the address and identity of the caller.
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
        if self.info.worker_mark.is_set()
            && let Some(slots) = self.worker_slots.take()
        {
            self.open.slot.move_to(&slots, tokio::time::Instant::now().into_std());
        }

        if self.eviction.as_mut().poll(cx).is_ready() {
            // A completed future must not be polled again, so replace it with a ready one.
            self.eviction = Box::pin(std::future::ready(()));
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
            // A raw stream does its own batching, and its writer never polls for reading.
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
