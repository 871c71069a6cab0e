//! Floods of unauthenticated connections must not keep peers or joiners out.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::peers::join;
use k3s_server::pki;
use k3s_server::proto::node::BeginRequest;
use k3s_server::proto::node::join_client::JoinClient;
use k3s_server::raft::transport::{Method, Transport};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::node::{CALL_TIMEOUT, Cluster, Node};

/// The number of file descriptors that the test needs. Both ends of every connection are in this
/// process.
const DESCRIPTORS: u64 = 6_000;

fn raise_file_limit() -> bool {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    let wanted = DESCRIPTORS.max(soft).min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).unwrap();
    DESCRIPTORS <= wanted
}

/// Asserts that calls succeed on an existing connection and from a new node.
async fn assert_peers_connect(cluster: &Cluster, known: &Node, to: &Node, newcomer: u64) {
    let started = Instant::now();
    let reply = known.peers.call(&to.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    reply.expect("a call on the existing connection");
    let other = cluster.node(newcomer).await;
    let reply = other.peers.call(&to.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    reply.expect("a call from a new node");
    println!("the calls of a known and a new node succeeded after {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn five_thousand_idle_connections_do_not_block_peers() {
    assert!(raise_file_limit(), "this test needs {DESCRIPTORS} open files: raise `ulimit -Hn`");
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    assert_peers_connect(&cluster, &one, &two, 3).await;
    let mut idle = Vec::new();
    for number in 0..5_000_u32 {
        idle.push(TcpStream::connect(two.address).await.unwrap());
        if number % 1_000 == 999 {
            assert_peers_connect(&cluster, &one, &two, 10 + u64::from(number)).await;
        }
    }
    // The oldest idle connections were closed to make space.
    let mut byte = [0];
    let first = tokio::time::timeout(CALL_TIMEOUT, idle[0].read(&mut byte))
        .await
        .expect("the oldest connection is closed");
    assert!(matches!(first, Ok(0) | Err(_)));
}

/// Repeats TLS handshakes without a certificate until `stop` is set, and returns their number.
async fn flood(address: SocketAddr, stop: Arc<AtomicBool>) -> u64 {
    let mut config = rustls::ClientConfig::clone(&pki::unverified_client_config().unwrap());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    let mut count = 0;
    while !stop.load(Relaxed) {
        let Ok(stream) = TcpStream::connect(address).await else { continue };
        let name = ServerName::try_from("127.0.0.1").unwrap();
        if let Ok(mut stream) = connector.connect(name, stream).await {
            drop(stream.read(&mut [0; 16]).await);
            count += 1;
        }
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_handshakes_does_not_block_peers() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    assert_peers_connect(&cluster, &one, &two, 3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut floods = JoinSet::new();
    for _ in 0..32 {
        floods.spawn(flood(two.address, Arc::clone(&stop)));
    }
    for number in 10..15 {
        assert_peers_connect(&cluster, &one, &two, number).await;
    }
    stop.store(true, Relaxed);
    let handshakes: u64 = floods.join_all().await.into_iter().sum();
    println!("{handshakes} refused handshakes");
    assert!(100 < handshakes, "vacuous test: only {handshakes} handshakes");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_joiners_block_neither_peers_nor_new_joiners() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let mut staying = Vec::new();
    while let Ok(connection) = join::connect(two.address).await {
        let mut client = JoinClient::new(connection.channel);
        if client.begin(BeginRequest::default()).await.is_err() {
            break;
        }
        staying.push(client);
        assert!(staying.len() < 100, "the number of join connections is not limited");
    }
    assert_eq!(staying.len(), 16);
    assert_peers_connect(&cluster, &one, &two, 3).await;

    // The idle joiners stay connected, and are evicted one at a time for new ones.
    let mut later = Vec::new();
    let started = Instant::now();
    while later.len() < 3 {
        assert!(started.elapsed() < CALL_TIMEOUT, "idle joiners keep new ones out");
        if let Ok(connection) = join::connect(two.address).await {
            let mut client = JoinClient::new(connection.channel);
            if client.begin(BeginRequest::default()).await.is_ok() {
                later.push(client);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("three new joiners were accepted after {:?}, despite 16 idle ones", started.elapsed());

    drop((staying, later));
    let started = Instant::now();
    while started.elapsed() < CALL_TIMEOUT {
        if let Ok(connection) = join::connect(two.address).await
            && JoinClient::new(connection.channel).begin(BeginRequest::default()).await.is_ok()
        {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("no joiner is accepted any more");
}
