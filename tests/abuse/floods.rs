//! Floods of unauthenticated connections on all ports of three servers, which must go on serving
//! valid clients.
//!
//! Each server has 1,024 file descriptors, the default for a service.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use k3s_server::pki;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

use crate::support::client::{self, serves};
use crate::support::cluster::Cluster;
use crate::support::load::alone;
use crate::support::machine::LONG;
use crate::support::wire::{
    CONTINUATION, END_HEADERS, HEADERS, RST_STREAM, Wire, block, call, call_headers, frame, stream,
};
use crate::support::{Endpoint, require};

/// The shell line that runs before each server starts.
const FEW_DESCRIPTORS: &str = "ulimit -n 1024";

/// The number of connections that stay open and send little or nothing.
const IDLE: usize = 5_000;

/// The time limit of a valid client's request. Kubernetes allows ten seconds for a lease renewal.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

/// The duration of a flood.
const FLOOD_TIME: Duration = Duration::from_secs(8);

/// The idle connections, and everything else that the test has open.
const OPEN_FILES: u64 = IDLE as u64 + 1_000;

/// The numbers of what a flood has sent.
#[derive(Default)]
struct Counts {
    opened: AtomicU64,
    closed: AtomicU64,
    handshakes: AtomicU64,
    floods: AtomicU64,
}

/// A running flood, which ends when it is dropped.
struct Flood {
    targets: Arc<Vec<SocketAddr>>,
    counts: Arc<Counts>,
    over: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.over.store(true, Relaxed);
    }
}

impl Flood {
    /// Prepares a flood of every port of every server.
    fn of(servers: &Cluster) -> Self {
        let targets = servers
            .machines
            .iter()
            .flat_map(|server| [2379, 2380, 2381].map(|port| server.at(port).parse().unwrap()));
        Self {
            targets: Arc::new(targets.collect()),
            counts: Arc::default(),
            over: Arc::default(),
            tasks: JoinSet::new(),
        }
    }

    fn targets(&self, ports: &[u16]) -> Vec<SocketAddr> {
        self.targets.iter().copied().filter(|target| ports.contains(&target.port())).collect()
    }

    /// Keeps connections open that send nothing, or only the beginning of a request.
    fn idle(&mut self, connections: usize) {
        let targets = self.targets(&[2379, 2380, 2381]);
        let each = connections.div_ceil(targets.len());
        for target in targets {
            let (counts, over) = (Arc::clone(&self.counts), Arc::clone(&self.over));
            self.tasks.spawn(keep_open(target, each, counts, over));
        }
    }

    /// Repeats TLS handshakes without a client certificate.
    fn handshakes(&mut self, callers: usize) {
        let targets = self.targets(&[2379, 2380]);
        for number in 0..callers {
            let target = targets[number % targets.len()];
            let (counts, over) = (Arc::clone(&self.counts), Arc::clone(&self.over));
            self.tasks.spawn(async move {
                let config = untrusted_ca("h2");
                while !over.load(Relaxed) {
                    match timeout(RESPONSE_TIME_MAX, shake_hands(target, &config)).await {
                        Ok(true) => drop(counts.handshakes.fetch_add(1, Relaxed)),
                        // The server is down or at its limit, so back off.
                        Ok(false) | Err(_) => tokio::time::sleep(PAUSE).await,
                    }
                }
            });
        }
    }

    /// Abuses HTTP/2 on the join service, which unauthenticated clients can reach. Each server gets
    /// one task for each kind of abuse.
    fn frames(&mut self) {
        for target in self.targets(&[2380]) {
            for abuse in [Abuse::Resets, Abuse::Continuations, Abuse::SlowHeaders] {
                let (counts, over) = (Arc::clone(&self.counts), Arc::clone(&self.over));
                self.tasks.spawn(async move {
                    while !over.load(Relaxed) {
                        match abuse.of(target).await {
                            Some(()) => drop(counts.floods.fetch_add(1, Relaxed)),
                            None => tokio::time::sleep(PAUSE).await,
                        }
                    }
                });
            }
        }
    }

    async fn end(mut self) {
        self.over.store(true, Relaxed);
        let ended = async { while self.tasks.join_next().await.is_some() {} };
        timeout(LONG, ended).await.expect("the flood ends");
        let Counts { opened, closed, handshakes, floods } = &*self.counts;
        println!(
            "{opened:?} connections, {closed:?} of them closed by servers; {handshakes:?} handshakes, {floods:?} floods of frames"
        );
    }
}

const PAUSE: Duration = Duration::from_millis(50);

/// The beginnings of requests that are never completed.
const PARTIAL_REQUESTS: [&[u8]; 4] = [
    b"",
    b"\x16",
    // The first bytes of a TLS ClientHello.
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"GET /metrics HTTP/1.1\r\nHost: x\r\nX-Slow: ",
];

async fn keep_open(target: SocketAddr, count: usize, counts: Arc<Counts>, over: Arc<AtomicBool>) {
    let mut open: Vec<TcpStream> = Vec::new();
    let mut number = 0;
    while !over.load(Relaxed) {
        let before = open.len();
        open.retain(|stream| {
            let mut byte = [0; 64];
            matches!(stream.try_read(&mut byte), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
        });
        counts.closed.fetch_add((before - open.len()) as u64, Relaxed);
        while open.len() < count && !over.load(Relaxed) {
            let Ok(Ok(stream)) = timeout(RESPONSE_TIME_MAX, TcpStream::connect(target)).await
            else {
                break;
            };
            drop(stream.try_write(PARTIAL_REQUESTS[number % PARTIAL_REQUESTS.len()]));
            number += 1;
            counts.opened.fetch_add(1, Relaxed);
            open.push(stream);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn untrusted_ca(protocol: &str) -> Arc<ClientConfig> {
    let mut config = ClientConfig::clone(&pki::unverified_client_config().unwrap());
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    Arc::new(config)
}

/// Returns whether the client completed its side of a TLS handshake.
async fn shake_hands(target: SocketAddr, config: &Arc<ClientConfig>) -> bool {
    let Ok(stream) = TcpStream::connect(target).await else { return false };
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let Ok(mut stream) = TlsConnector::from(Arc::clone(config)).connect(name, stream).await else {
        return false;
    };
    // Wait for the server to reject the handshake.
    drop(stream.read(&mut [0; 16]).await);
    true
}

/// A kind of HTTP/2 abuse.
#[derive(Clone, Copy)]
enum Abuse {
    Resets,
    Continuations,
    SlowHeaders,
}

impl Abuse {
    /// Sends the abuse on a new connection. Returns `None` if the server refused the connection.
    async fn of(self, target: SocketAddr) -> Option<()> {
        const BEGIN: &str = "/node.Join/Begin";
        const FRAMES: u32 = 20_000;
        let connecting = async {
            let stream = TcpStream::connect(target).await.ok()?;
            let name = ServerName::try_from("127.0.0.1").unwrap();
            TlsConnector::from(untrusted_ca("k3s-join")).connect(name, stream).await.ok()
        };
        let connection = timeout(RESPONSE_TIME_MAX, connecting).await.ok()??;
        let mut wire = Wire::over(Box::new(connection)).await.ok()?;
        let first = frame(HEADERS, 0, 1, &block(call_headers(BEGIN)));
        match self {
            Self::Resets => {
                let cancel = 8_u32.to_be_bytes();
                let one = |number| {
                    let id = stream(number);
                    [call(id, BEGIN), frame(RST_STREAM, 0, id, &cancel)].concat()
                };
                wire.flood(FRAMES, one).await;
            }
            Self::Continuations => {
                wire.send(&first).await.ok()?;
                wire.flood(FRAMES, |_| frame(CONTINUATION, 0, 1, &block([("x", "y")]))).await;
            }
            Self::SlowHeaders => {
                wire.send(&first).await.ok()?;
                tokio::time::sleep(Duration::from_secs(2)).await;
                wire.send(&frame(CONTINUATION, END_HEADERS, 1, b"")).await.ok()?;
            }
        }
        Some(())
    }
}

/// The latencies of valid clients.
#[derive(Default)]
struct Waits(Vec<Duration>);

impl Waits {
    fn add(&mut self, began: Instant) {
        self.0.push(began.elapsed());
    }

    fn print_summary(mut self, who: &str) {
        self.0.sort_unstable();
        let at = |percent: usize| self.0[(self.0.len() - 1) * percent / 100];
        println!(
            "{who}: {} answers, half of them within {:?}, 99 in 100 within {:?}, all within {:?}",
            self.0.len(),
            at(50),
            at(99),
            at(100)
        );
    }
}

/// Asserts that a write and a read succeed within the time limit.
async fn is_served(channel: Channel, name: &str) {
    let served = timeout(RESPONSE_TIME_MAX, serves(channel, name)).await;
    served.unwrap_or_else(|_| panic!("{name}: no answer")).unwrap();
}

/// Uses one connection to each server that was opened before the flood. No request may fail.
async fn old_clients(channels: Vec<Channel>, until: Instant) -> Waits {
    let mut waits = Waits::default();
    while Instant::now() < until {
        for channel in &channels {
            let began = Instant::now();
            is_served(channel.clone(), "an old client").await;
            waits.add(began);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    waits
}

/// Opens new connections during the flood. One attempt may fail, but a client that retries must be
/// served within the time limit.
async fn new_clients(endpoints: Vec<Endpoint>, until: Instant) -> (Waits, u32) {
    let (mut waits, mut failures) = (Waits::default(), 0);
    while Instant::now() < until {
        for endpoint in &endpoints {
            let began = Instant::now();
            loop {
                let served = async {
                    let channel = client::channel(endpoint).await.ok()?;
                    serves(channel, "a new client").await.ok()
                };
                if let Ok(Some(())) = timeout(RESPONSE_TIME_MAX, served).await {
                    break;
                }
                failures += 1;
                assert!(began.elapsed() < RESPONSE_TIME_MAX, "a new client was not served in time");
            }
            waits.add(began);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    (waits, failures)
}

/// Returns the leader and the term, on which all running servers must agree.
async fn leadership(servers: &Cluster) -> (u64, u64) {
    let mut seen = Vec::new();
    for server in servers.machines.iter().filter(|server| server.runs()) {
        let status = server.status().await;
        seen.push((status.leader, status.raft_term));
    }
    assert!(seen.windows(2).all(|pair| pair[0] == pair[1]), "{seen:?}");
    seen[0]
}

async fn all_are_served(servers: &Cluster, flood: Flood) {
    let before = leadership(servers).await;
    let mut channels = Vec::new();
    for server in &servers.machines {
        channels.push(server.channel().await);
    }
    let endpoints = servers.machines.iter().map(|server| server.endpoint()).collect();
    let until = Instant::now() + FLOOD_TIME;

    let (old, (new, failures)) =
        tokio::join!(old_clients(channels, until), new_clients(endpoints, until));

    old.print_summary("clients that were there");
    new.print_summary("clients that came");
    println!("{failures} attempts of clients that came failed");
    assert_eq!(leadership(servers).await, before, "the leader has changed");
    flood.end().await;
    for server in &servers.machines {
        println!("{}: {:?}", server.name, server.usage());
        assert!(!server.printed().contains("panicked"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_serves_during_a_flood_of_idle_connections() {
    alone();
    require::open_files(OPEN_FILES);
    let servers = Cluster::with(3, "", |machine| machine.shell = Some(FEW_DESCRIPTORS));
    let mut flood = Flood::of(&servers);
    flood.idle(IDLE);
    all_are_served(&servers, flood).await;
    servers.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_serves_and_elects_during_a_flood_of_handshakes_and_frames() {
    alone();
    require::open_files(OPEN_FILES);
    let mut servers = Cluster::with(3, "", |machine| machine.shell = Some(FEW_DESCRIPTORS));
    let mut flood = Flood::of(&servers);
    flood.idle(1_000);
    flood.handshakes(24);
    flood.frames();
    all_are_served(&servers, flood).await;

    // Repeat the flood, and kill the leader during it.
    let mut flood = Flood::of(&servers);
    flood.idle(1_000);
    flood.handshakes(24);
    flood.frames();
    let (leader, term) = leadership(&servers).await;
    let mut ids = Vec::new();
    for server in &servers.machines {
        ids.push(server.status().await.header.unwrap().member_id);
    }
    let at = ids.iter().position(|id| *id == leader).unwrap();
    let others: Vec<_> = (0..3).filter(|one| *one != at).collect();
    let channel = servers.machines[others[0]].channel().await;
    servers.machines[at].kill();
    let began = Instant::now();
    loop {
        if let Ok(Ok(())) = timeout(RESPONSE_TIME_MAX, serves(channel.clone(), "without it")).await
        {
            break;
        }
        assert!(began.elapsed() < LONG, "no server leads");
    }
    println!("served again {:?} after the leader was killed", began.elapsed());
    let (new, later) = leadership(&servers).await;
    assert!(new != leader && term < later, "term {later} after {term}, leader {new:x}");
    flood.end().await;
    servers.stop();
}
