//! Tests of listeners on loopback, with real sockets and real handshakes.

use std::process::Command;
use std::time::SystemTime;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt;

use super::*;
use crate::pki::{CertificateOwner, CertificateRole, Names, Pki, Port};
use k3s_server_base::env::host;
use k3s_server_base::metrics::{Metrics, Versions};
use k3s_server_base::types::{ClusterId, NodeId};

const CAPS: ConnectionLimits = ConnectionLimits {
    for_loopback: 0,
    total: 100,
    per_address: 100,
    handshakes: 100,
    handshakes_per_address: 100,
    evictable_after: None,
};

fn metrics() -> Metrics {
    let versions = Versions { server: "3.6.5", cluster: "3.6", daemon: "0.1.0" };
    Metrics::new(versions, SystemTime::UNIX_EPOCH)
}

fn loopback() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

async fn listen(
    security: Security,
    caps: ConnectionLimits,
    metrics: &Metrics,
) -> (SocketAddr, IncomingConnections) {
    let listeners = Listeners::bind(&[loopback()], security, "the test").unwrap();
    let address = listeners.addresses().unwrap()[0];
    (address, listeners.accept(caps, metrics.connections.clone()))
}

async fn pki() -> (tempfile::TempDir, Pki) {
    let dir = tempfile::tempdir().unwrap();
    let owner = CertificateOwner { cluster: ClusterId::new(0xc1), node: NodeId::new(0xab) };
    let tls = dir.path().join("tls");
    let (pki, _) = Pki::establish(&host::env(), &tls, owner, &Names::loopback()).await.unwrap();
    (dir, pki)
}

/// Returns whether the server has closed the connection. The server sends no data.
async fn is_closed(stream: &mut TcpStream) -> bool {
    matches!(stream.read(&mut [0; 1]).await, Ok(0) | Err(_))
}

#[tokio::test]
async fn plain_tcp_is_refused_outside_loopback() {
    let exposed: SocketAddr = "0.0.0.0:0".parse().unwrap();
    let error = Listeners::bind(&[loopback(), exposed], Security::PlainLoopback, "the etcd API");
    assert_eq!(
        error.unwrap_err().to_string(),
        "the etcd API can only listen on loopback without TLS: found 0.0.0.0:0, expected \
         127.0.0.1 or [::1]"
    );
}

#[tokio::test]
async fn port_in_use_names_address_and_holder() {
    let (address, _incoming) = listen(Security::PlainLoopback, CAPS, &metrics()).await;
    let error = Listeners::bind(&[address], Security::PlainLoopback, "the etcd API");
    let error = error.unwrap_err();
    let text = error.to_string();
    let expected = format!("the etcd API cannot listen on {address}: the port is in use by `");
    assert!(text.starts_with(&expected), "{text}");
    assert!(text.ends_with(&format!("(process {})", std::process::id())), "{text}");
    assert!(error.fix().contains(&address.port().to_string()));
}

#[tokio::test]
async fn binding_a_foreign_address_fails_with_that_address() {
    let foreign: SocketAddr = "192.0.2.1:2379".parse().unwrap();
    let error = Listeners::bind(&[foreign], Security::PlainReadOnly, "metrics").unwrap_err();
    assert!(matches!(error, ListenError::NoSuchAddress { .. }), "{error}");
}

#[tokio::test]
async fn tls_connection_carries_the_identity_of_its_certificate() {
    let (_dir, pki) = pki().await;
    let metrics = metrics();
    let security = Security::Tls(pki.accept(Port::Clients).unwrap());
    let (address, mut incoming) = listen(security, CAPS, &metrics).await;
    let connector = TlsConnector::from(pki.call_server().unwrap());
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();

    let (client, accepted) = tokio::join!(connector.connect(name, stream), incoming.next());
    let (mut client, mut server) = (client.unwrap(), accepted.unwrap().unwrap());
    assert_eq!(server.info().identity, Some(pki.identity(CertificateRole::Client)));
    assert_eq!(server.info().local, address);

    client.write_all(b"ping").await.unwrap();
    client.flush().await.unwrap();
    let mut buffer = [0; 4];
    server.read_exact(&mut buffer).await.unwrap();
    assert_eq!(&buffer, b"ping");
    assert_eq!(metrics.connections.open.get(), 1);
    drop(server);
    assert_eq!(metrics.connections.open.get(), 0);
}

/// tokio advances a paused clock whenever all tasks wait, so this test takes no real time.
#[tokio::test(start_paused = true)]
async fn stalled_handshake_times_out_after_five_seconds() {
    let (_dir, pki) = pki().await;
    let metrics = metrics();
    let security = Security::Tls(pki.accept(Port::Clients).unwrap());
    let (address, _incoming) = listen(security, CAPS, &metrics).await;
    let mut silent = TcpStream::connect(address).await.unwrap();
    let started = tokio::time::Instant::now();
    assert!(is_closed(&mut silent).await);
    assert!(started.elapsed() >= HANDSHAKE_TIMEOUT);
    assert_eq!(metrics.connections.handshakes_failed.get(), 1);
    assert_eq!(metrics.connections.accepted.get(), 0);
}

#[tokio::test]
async fn stalled_handshakes_do_not_delay_other_clients() {
    let (_dir, pki) = pki().await;
    let security = Security::Tls(pki.accept(Port::Clients).unwrap());
    let (address, mut incoming) = listen(security, CAPS, &metrics()).await;
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    let connector = TlsConnector::from(pki.call_server().unwrap());
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let (client, accepted) = tokio::join!(connector.connect(name, stream), incoming.next());
    assert!(client.is_ok() && accepted.unwrap().is_ok());
}

#[tokio::test]
async fn connections_above_the_cap_are_closed_and_slots_are_released() {
    let metrics = metrics();
    let caps = ConnectionLimits { total: 2, ..CAPS };
    let (address, mut incoming) = listen(Security::PlainLoopback, caps, &metrics).await;
    let mut clients = Vec::new();
    let mut servers = Vec::new();
    for _ in 0..2 {
        clients.push(TcpStream::connect(address).await.unwrap());
        servers.push(incoming.next().await.unwrap().unwrap());
    }
    let mut third = TcpStream::connect(address).await.unwrap();
    assert!(is_closed(&mut third).await);
    assert_eq!(metrics.connections.refused.get(), 1);

    servers.pop();
    let _fourth = TcpStream::connect(address).await.unwrap();
    assert!(incoming.next().await.unwrap().is_ok());
}

#[tokio::test]
async fn dropping_the_stream_closes_the_port_and_keeps_established_connections() {
    let (address, mut incoming) = listen(Security::PlainLoopback, CAPS, &metrics()).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut server = incoming.next().await.unwrap().unwrap();
    drop(incoming);
    // The accept loop ends when the runtime next polls it.
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    server.write_all(b"still here").await.unwrap();
    server.shutdown().await.unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "still here");
}

/// A Go client whose handshake is aborted waits a second before it retries.
#[tokio::test]
async fn graceful_close_lets_handshakes_in_progress_finish() {
    let (_dir, pki) = pki().await;
    let security = Security::Tls(pki.accept(Port::Clients).unwrap());
    let (address, mut incoming) = listen(security, CAPS, &metrics()).await;
    let connector = TlsConnector::from(pki.call_server().unwrap());
    let name = || ServerName::try_from("localhost").unwrap();
    let in_progress = TcpStream::connect(address).await.unwrap();
    // Connections are accepted in order, so once this one is established, the first was accepted.
    let stream = TcpStream::connect(address).await.unwrap();
    let (_second, accepted) = tokio::join!(connector.connect(name(), stream), incoming.next());
    accepted.unwrap().unwrap();

    let closing = tokio::spawn(incoming.handle().close());
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    let (client, accepted) = tokio::join!(connector.connect(name(), in_progress), incoming.next());

    client.unwrap();
    accepted.unwrap().unwrap();
    closing.await.unwrap();
}

#[tokio::test]
async fn backlog_holds_the_burst_of_reconnections_after_a_restart() {
    let inherited = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = take_over(inherited).unwrap();
    for listener in [taken, listen_on(loopback(), AddressPresence::Now).unwrap()] {
        let address = listener.local_addr().unwrap();
        let mut waiting = Vec::new();
        for _ in 0..300 {
            let connecting = TcpStream::connect(address);
            let connected = tokio::time::timeout(Duration::from_secs(5), connecting).await;
            waiting.push(connected.expect("the kernel dropped the connection attempt").unwrap());
        }
    }
}

#[test]
fn only_per_connection_accept_errors_skip_the_backoff() {
    let of = |errno: Errno| classify_error(&io::Error::from_raw_os_error(errno as i32));
    assert_eq!(of(Errno::ECONNABORTED), AcceptErrorAction::Next);
    assert_eq!(of(Errno::EMFILE), AcceptErrorAction::Pause);
    assert_eq!(of(Errno::ENFILE), AcceptErrorAction::Pause);
    assert_eq!(of(Errno::ENOMEM), AcceptErrorAction::Pause);
    assert_eq!(classify_error(&io::Error::other("anything else")), AcceptErrorAction::Pause);
}

/// The test reruns itself in a child process with a low descriptor limit, so that it does not
/// affect other tests.
#[test]
fn listener_survives_running_out_of_descriptors() {
    const INSIDE: &str = "K3S_SERVER_TEST_FEW_DESCRIPTORS";
    const NAME: &str = "listen::tests::listener_survives_running_out_of_descriptors";
    if std::env::var_os(INSIDE).is_some() {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(exhaust_descriptors());
        return;
    }
    let output = Command::new("sh")
        .args(["-c", "ulimit -n 48 && exec \"$0\" --exact --nocapture --test-threads=1 \"$1\""])
        .arg(std::env::current_exe().unwrap())
        .arg(NAME)
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("1 passed"), "{text}");
}

async fn exhaust_descriptors() {
    let (address, mut incoming) = listen(Security::PlainLoopback, CAPS, &metrics()).await;
    let mut held = Vec::new();
    let mut servers = Vec::new();
    // The client sockets are in this process too, so both sides run out of descriptors together.
    while let Ok(client) = TcpStream::connect(address).await {
        held.push(client);
        let next = tokio::time::timeout(Duration::from_millis(100), incoming.next()).await;
        match next {
            Ok(server) => servers.push(server.unwrap().unwrap()),
            Err(_) => break,
        }
    }
    assert!(10 < held.len(), "only {} connections", held.len());

    held.clear();
    servers.clear();
    let client = TcpStream::connect(address).await.unwrap();
    let local = client.local_addr().unwrap();
    // Connections that were waiting in the kernel's queue may come first.
    while incoming.next().await.unwrap().unwrap().info().remote != local {}
}
