//! Large numbers of connections that send little or nothing.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::host::Host;
use crate::support::Endpoint;
use crate::support::client;
use crate::support::load::alone;
use crate::support::require;

/// The time within which the server must close a stalled handshake. Its own timeout is 5 seconds.
const HANDSHAKE_MAX: Duration = Duration::from_secs(20);

/// More connections than any cluster has, and fewer than the server's limit.
const IDLE: usize = 1_200;

/// The open files that the largest test needs, and its server too.
const OPEN_FILES: u64 = 4_096;

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_time_out_without_delaying_other_clients() {
    alone();
    let mut host = Host::with_tls().await;
    let beginnings: [&[u8]; 3] = [&[], &[22], &[22, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]];
    let started = Instant::now();
    let mut slow = Vec::new();
    for number in 0..300 {
        let mut stream = TcpStream::connect(&host.endpoint().address).await.unwrap();
        stream.write_all(beginnings[number % beginnings.len()]).await.unwrap();
        slow.push(stream);
    }

    host.assert_healthy().await;
    // A new client is served too, while the stalled handshakes still occupy their slots.
    let newcomer = client::channel(host.endpoint()).await.unwrap();
    let health = client::call(&newcomer, "/grpc.health.v1.Health/Check", bytes::Bytes::new());
    timeout(Duration::from_secs(3), health).await.expect("in time").expect("a healthy server");
    println!("served beside 300 open handshakes after {:?}", started.elapsed());

    for mut stream in slow {
        let mut answer = Vec::new();
        let ended = timeout(HANDSHAKE_MAX, stream.read_to_end(&mut answer)).await;
        assert!(ended.is_ok(), "a handshake of {:?} is still waited for", started.elapsed());
    }
    host.assert_healthy().await;
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_idle_connections_do_not_affect_other_clients() {
    require::open_files(OPEN_FILES);
    let mut host = Host::with_tls().await;
    let idle_mib = host.rss_mib();
    let mut connections = connect(host.endpoint(), IDLE).await;
    println!("{} idle connections: {} MiB more", connections.len(), host.rss_mib() - idle_mib);

    host.assert_healthy().await;

    // The server has not closed the idle connections: a sample of them still speaks HTTP/2.
    for stream in connections.iter_mut().step_by(97) {
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let mut header = [0; 9];
        timeout(Duration::from_secs(10), stream.read_exact(&mut header)).await.unwrap().unwrap();
        assert_eq!(header[3], crate::support::wire::SETTINGS);
    }
    drop(connections);
    host.assert_healthy().await;
    host.stops().await;
}

async fn connect(endpoint: &Endpoint, count: usize) -> Vec<Box<dyn client::Stream>> {
    const AT_ONCE: usize = 32;
    let (mut dialing, mut connected) = (JoinSet::new(), Vec::new());
    for _ in 0..count {
        if dialing.len() == AT_ONCE {
            connected.push(dialing.join_next().await.unwrap().unwrap());
        }
        let endpoint = endpoint.clone();
        dialing.spawn(async move { client::dial_endpoint(&endpoint).await.unwrap() });
    }
    connected.extend(dialing.join_all().await);
    connected
}

/// Beyond the limit, the server closes new connections at once. It accepts them again when others
/// close.
#[tokio::test(flavor = "multi_thread")]
async fn connections_beyond_the_limit_are_refused() {
    const LIMIT: usize = 2_048;
    require::open_files(OPEN_FILES);
    let mut host = Host::plain().await;
    let mut open = Vec::new();
    let mut refused = 0;
    for _ in 0..LIMIT + 64 {
        let Ok(mut stream) = TcpStream::connect(&host.endpoint().address).await else {
            refused += 1;
            continue;
        };
        // An accepted connection receives nothing, and a refused one is closed.
        let mut byte = [0];
        if LIMIT - 8 < open.len()
            && let Ok(Ok(0) | Err(_)) =
                timeout(Duration::from_millis(500), stream.read(&mut byte)).await
        {
            refused += 1;
            if 3 <= refused {
                break;
            }
            continue;
        }
        open.push(stream);
    }
    assert!(3 <= refused, "{} connections were let in", open.len());

    // The well-behaved client connected before the limit was reached.
    host.assert_healthy().await;
    drop(open);
    host.assert_healthy().await;
    let newcomer = async {
        while client::channel(host.endpoint()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(10), newcomer).await.expect("room for a newcomer");
    host.stops().await;
}
