//! Tests of keys and certificates through the public API: every role on every port, every crash
//! point of the bootstrap, and wrong clocks.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]

use std::fmt;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use k3s_server::env::{BoxFuture, Clock, Disk, Entropy, Env, host};
use k3s_server::pki::validity::{AUTHORITY_LIFE, LEAF_LIFE, RELEASED};
use k3s_server::pki::{
    CertificateIdentity, CertificateOwner, CertificateRole, ClientPaths, IssueReason,
    IssuedCertificate, Names, Pki, PkiError, Port,
};
use k3s_server::testkit::disk::{DiskOperation, Fate};
use k3s_server::testkit::{FaultDisk, WatchedDisk};
use k3s_server::token::AuthorityHash;
use k3s_server::types::{ClusterId, NodeId};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, HandshakeKind, NamedGroup, RootCertStore, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

const DAY: i64 = 24 * 60 * 60;
const OWNER: CertificateOwner =
    CertificateOwner { cluster: ClusterId::new(0xc1), node: NodeId::new(0xab) };

/// A clock with tokio's monotonic time and a wall time that the test sets.
#[derive(Debug)]
struct TestClock(AtomicI64);

impl Clock for TestClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        let seconds = self.0.load(Ordering::Relaxed);
        UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap())
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A counter, so that runs are repeatable. Serial numbers must be unique but need not be secret.
#[derive(Debug, Default)]
struct TestEntropy(AtomicU64);

impl Entropy for TestEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        for byte in buffer {
            let count = self.0.fetch_add(1, Ordering::Relaxed);
            *byte = u8::try_from(count * 167 % 251).unwrap();
        }
    }
}

fn env_at(wall: i64) -> (Env, Arc<TestClock>) {
    let clock = Arc::new(TestClock(AtomicI64::new(wall)));
    let env = Env {
        disk: Arc::new(host::HostDisk),
        clock: Arc::clone(&clock) as Arc<dyn Clock>,
        entropy: Arc::new(TestEntropy::default()),
    };
    (env, clock)
}

/// A node on a real directory.
struct Node {
    dir: tempfile::TempDir,
    env: Env,
    clock: Arc<TestClock>,
    owner: CertificateOwner,
}

impl Node {
    fn new(owner: CertificateOwner, wall: i64) -> Self {
        let (env, clock) = env_at(wall);
        Self { dir: tempfile::tempdir().unwrap(), env, clock, owner }
    }

    /// Creates another node of the same cluster, with a copy of the CA.
    fn joined(first: &Self, node: u64, wall: i64) -> Self {
        let node = Self::new(CertificateOwner { node: NodeId::new(node), ..first.owner }, wall);
        fs::create_dir_all(node.tls()).unwrap();
        for file in ["ca.crt", "ca.key"] {
            fs::copy(first.tls().join(file), node.tls().join(file)).unwrap();
        }
        node
    }

    fn tls(&self) -> PathBuf {
        self.dir.path().join("tls")
    }

    async fn open(&self) -> Result<(Pki, Vec<IssuedCertificate>), PkiError> {
        Pki::establish(&self.env, &self.tls(), self.owner, &Names::loopback()).await
    }

    async fn pki(&self) -> Pki {
        self.open().await.unwrap().0
    }
}

async fn bootstrapped() -> (Node, Pki) {
    let node = Node::new(OWNER, RELEASED + DAY);
    let pki = node.pki().await;
    (node, pki)
}

type StreamPair = (server::TlsStream<DuplexStream>, client::TlsStream<DuplexStream>);

/// Performs a handshake in memory and sends one byte each way, because a TLS 1.3 client notices a
/// refusal only when it reads.
async fn handshake(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> Result<StreamPair, String> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from("localhost").unwrap();
    let (accepted, connected) = tokio::join!(
        TlsAcceptor::from(server).accept(near),
        TlsConnector::from(client).connect(name, far)
    );
    let (mut accepted, mut connected) = match (accepted, connected) {
        (Ok(accepted), Ok(connected)) => (accepted, connected),
        // Only the refusing side knows the reason. The other side receives an alert.
        (Err(refused), Ok(mut connected)) => {
            assert!(connected.read_u8().await.is_err(), "refused, but the client did not notice");
            return Err(refused.to_string());
        }
        (Ok(_), Err(refused)) => return Err(refused.to_string()),
        (Err(server), Err(client)) => return Err(format!("{server} / {client}")),
    };
    exchange_bytes(&mut accepted, &mut connected).await;
    Ok((accepted, connected))
}

async fn exchange_bytes(
    server: &mut server::TlsStream<DuplexStream>,
    client: &mut client::TlsStream<DuplexStream>,
) {
    client.write_all(b"?").await.unwrap();
    client.flush().await.unwrap();
    assert_eq!(server.read_u8().await.unwrap(), b'?');
    server.write_all(b"!").await.unwrap();
    server.flush().await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'!');
}

fn caller(ends: &StreamPair) -> CertificateIdentity {
    CertificateIdentity::of(&ends.0.get_ref().1.peer_certificates().unwrap()[0]).unwrap()
}

fn callee(ends: &StreamPair) -> CertificateDer<'static> {
    ends.1.get_ref().1.peer_certificates().unwrap()[0].clone().into_owned()
}

/// Returns a plain rustls client, like etcdctl's, that presents this pair and trusts this CA.
fn foreign_client(authority: &Path, pair: Option<&ClientPaths>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority).unwrap()).unwrap();
    let provider = Arc::new(k3s_server::crypto::provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match pair {
        None => builder.with_no_client_auth(),
        Some(pair) => {
            let certificate = CertificateDer::from_pem_file(&pair.certificate).unwrap();
            let key = PrivateKeyDer::from_pem_file(&pair.key).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    Arc::new(config)
}

#[tokio::test]
async fn server_accepts_the_first_key_of_a_client_that_also_knows_p384() {
    let (_node, pki) = bootstrapped().await;
    let paths = pki.paths(CertificateRole::Client);
    let client = foreign_client(&paths.authority, Some(&paths));

    let (accepted, _) = handshake(pki.accept(Port::Clients).unwrap(), client).await.unwrap();

    let connection = accepted.get_ref().1;
    assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn each_port_accepts_only_its_own_role() {
    let (_node, pki) = bootstrapped().await;
    let authority = pki.paths(CertificateRole::Server).authority;
    for (port, allowed) in
        [(Port::Clients, CertificateRole::Client), (Port::Peers, CertificateRole::Peer)]
    {
        for role in CertificateRole::ALL {
            let client = foreign_client(&authority, Some(&pki.paths(role)));
            let result = handshake(pki.accept(port).unwrap(), client).await;
            if role == allowed {
                assert_eq!(caller(&result.unwrap()), pki.identity(role));
            } else {
                let error = result.err().unwrap_or_else(|| panic!("{role} got in at {port:?}"));
                let reason = match role {
                    // A server certificate is not valid for clients, so webpki rejects it before
                    // the name is checked.
                    CertificateRole::Server => {
                        "does not allow extended key usage for client authentication"
                    }
                    CertificateRole::Peer | CertificateRole::Client => "k3s-server://c1/",
                };
                assert!(error.contains(reason), "{role} at {port:?}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn client_without_a_certificate_is_refused() {
    let (_node, pki) = bootstrapped().await;
    for port in [Port::Clients, Port::Peers] {
        let client = foreign_client(&pki.paths(CertificateRole::Client).authority, None);
        let error = handshake(pki.accept(port).unwrap(), client).await.err().unwrap();
        assert!(error.contains("no certificates"), "{port:?}: {error}");
    }
}

/// The two clusters have the same ids and names. Only the CA's key differs.
#[tokio::test]
async fn certificates_of_another_authority_are_refused_in_both_directions() {
    let (_node, pki) = bootstrapped().await;
    let (_other_node, other) = bootstrapped().await;
    let authority = pki.paths(CertificateRole::Client).authority;
    for (port, role) in
        [(Port::Clients, CertificateRole::Client), (Port::Peers, CertificateRole::Peer)]
    {
        let client = foreign_client(&authority, Some(&other.paths(role)));
        let error = handshake(pki.accept(port).unwrap(), client).await.err().unwrap();
        assert!(error.contains("BadSignature") || error.contains("UnknownIssuer"), "{error}");
    }
    let error = handshake(other.accept(Port::Clients).unwrap(), pki.call_server().unwrap()).await;
    let error = error.err().unwrap();
    assert!(error.contains("BadSignature") || error.contains("UnknownIssuer"), "{error}");
}

#[tokio::test]
async fn expired_certificate_is_refused() {
    let old = Node::new(OWNER, RELEASED);
    let old_pki = old.pki().await;
    let later = RELEASED + LEAF_LIFE + DAY;
    let new = Node::joined(&old, 0xcd, later);
    let new_pki = new.pki().await;
    let client = foreign_client(
        &new_pki.paths(CertificateRole::Client).authority,
        Some(&old_pki.paths(CertificateRole::Client)),
    );
    let error = handshake(new_pki.accept(Port::Clients).unwrap(), client).await.err().unwrap();
    assert!(error.contains("xpired"), "{error}");

    new.clock.0.store(RELEASED + LEAF_LIFE - DAY, Ordering::Relaxed);
    let client = old_pki.call_server().unwrap();
    handshake(new_pki.accept(Port::Clients).unwrap(), client).await.unwrap();
}

#[tokio::test]
async fn peers_are_recognised_by_their_node_id() {
    let (node, pki) = bootstrapped().await;
    let other = Node::joined(&node, 0xcd, RELEASED + DAY);
    let other_pki = other.pki().await;
    let ends = handshake(
        other_pki.accept(Port::Peers).unwrap(),
        pki.call_peer(NodeId::new(0xcd)).unwrap(),
    )
    .await
    .unwrap();
    assert_eq!(caller(&ends), pki.identity(CertificateRole::Peer));

    let wrong = pki.call_peer(NodeId::new(0xee)).unwrap();
    let error = handshake(other_pki.accept(Port::Peers).unwrap(), wrong).await.err().unwrap();
    assert!(error.contains("k3s-server://c1/peer/ee"), "{error}");
    let wrong_port = pki.call_peer(NodeId::new(0xcd)).unwrap();
    assert!(handshake(other_pki.accept(Port::Clients).unwrap(), wrong_port).await.is_err());
}

#[tokio::test]
async fn old_tls_and_http1_are_for_clients_only() {
    let (_node, pki) = bootstrapped().await;
    let authority = pki.paths(CertificateRole::Client).authority;
    for (port, role, is_accepted) in [
        (Port::Clients, CertificateRole::Client, true),
        (Port::Peers, CertificateRole::Peer, false),
    ] {
        let pair = pki.paths(role);
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&authority).unwrap()).unwrap();
        let provider = Arc::new(k3s_server::crypto::provider());
        let old = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS12])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_file(&pair.certificate).unwrap()],
                PrivateKeyDer::from_pem_file(&pair.key).unwrap(),
            )
            .unwrap();
        let result = handshake(pki.accept(port).unwrap(), Arc::new(old)).await;
        assert_eq!(result.is_ok(), is_accepted, "{port:?}");
    }
    for (port, role, is_accepted) in [
        (Port::Clients, CertificateRole::Client, true),
        (Port::Peers, CertificateRole::Peer, false),
    ] {
        let mut http1 = (*foreign_client(&authority, Some(&pki.paths(role)))).clone();
        http1.alpn_protocols = vec![b"http/1.1".to_vec()];
        let result = handshake(pki.accept(port).unwrap(), Arc::new(http1)).await;
        assert_eq!(result.is_ok(), is_accepted, "{port:?}");
    }
}

#[tokio::test]
async fn renewal_reaches_new_handshakes_and_leaves_old_connections_alone() {
    let (node, pki) = bootstrapped().await;
    let (accept, call) = (pki.accept(Port::Clients).unwrap(), pki.call_server().unwrap());
    let mut old = handshake(Arc::clone(&accept), Arc::clone(&call)).await.unwrap();
    assert_eq!(pki.renew(&Names::loopback()).await.unwrap(), []);

    node.clock.0.store(RELEASED + 300 * DAY, Ordering::Relaxed);
    let issued = pki.renew(&Names::loopback()).await.unwrap();
    assert_eq!(issued.iter().map(|one| one.role).collect::<Vec<_>>(), CertificateRole::ALL);
    assert!(
        issued.iter().all(|one| one.reason == IssueReason::Ends { days_left: 66 }),
        "{issued:?}"
    );

    let new = handshake(accept, call).await.unwrap();
    assert_ne!(callee(&new), callee(&old));
    let on_disk =
        CertificateDer::from_pem_file(&pki.paths(CertificateRole::Server).certificate).unwrap();
    assert_eq!(callee(&new), on_disk);
    exchange_bytes(&mut old.0, &mut old.1).await;

    let (_again, issued) = node.open().await.unwrap();
    assert_eq!(issued, [], "a restart finds nothing to do");
}

#[tokio::test]
async fn changed_address_issues_the_servers_certificates_and_not_the_clients() {
    let (node, pki) = bootstrapped().await;
    let mut names = Names::loopback();
    names.add("192.168.1.10").unwrap();
    let issued = pki.renew(&names).await.unwrap();
    assert_eq!(
        issued.iter().map(|one| one.role).collect::<Vec<_>>(),
        [CertificateRole::Server, CertificateRole::Peer]
    );
    assert!(issued.iter().all(|one| one.reason == IssueReason::NamesChanged));

    let (_pki, issued) =
        Pki::establish(&node.env, &node.tls(), OWNER, &Names::loopback()).await.unwrap();
    assert_eq!(issued.len(), 2, "back to the old address");
}

/// On a Raspberry Pi the clock jumps from 1970 to today some time after the start.
#[tokio::test(start_paused = true)]
async fn clock_that_jumps_forward_renews_at_once() {
    let node = Node::new(OWNER, 0);
    let pki = node.pki().await;
    let (issued, mut renewals) = tokio::sync::mpsc::unbounded_channel();
    let (names_sender, names) = watch::channel(Names::loopback());
    let task = tokio::spawn({
        let pki = pki.clone();
        async move { pki.renew_periodically(names, move |one| issued.send(one.unwrap()).unwrap()).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(renewals.try_recv().is_err());

    let started = tokio::time::Instant::now();
    node.clock.0.store(RELEASED + 2 * LEAF_LIFE, Ordering::Relaxed);
    assert_eq!(renewals.recv().await.unwrap().reason, IssueReason::Ends { days_left: 0 });
    assert!(started.elapsed() <= Duration::from_secs(2));
    renewals.recv().await.unwrap();
    renewals.recv().await.unwrap();

    let mut moved = Names::loopback();
    moved.add("192.168.1.11").unwrap();
    let started = tokio::time::Instant::now();
    names_sender.send(moved).unwrap();
    assert_eq!(renewals.recv().await.unwrap().reason, IssueReason::NamesChanged);
    assert!(started.elapsed() < Duration::from_secs(1), "a new address does not wait");
    task.abort();
}

#[tokio::test]
async fn cluster_comes_up_with_no_clock_at_all() {
    for wall in [0, 1, RELEASED - 1] {
        let first = Node::new(OWNER, wall);
        let pki = first.pki().await;
        let second = Node::joined(&first, 0xcd, RELEASED + 30 * DAY);
        let second_pki = second.pki().await;
        let (accept, call) = (second_pki.accept(Port::Peers), pki.call_peer(NodeId::new(0xcd)));
        handshake(accept.unwrap(), call.unwrap()).await.unwrap();
        let (accept, call) = (pki.accept(Port::Peers), second_pki.call_peer(OWNER.node));
        handshake(accept.unwrap(), call.unwrap()).await.unwrap();
    }
}

#[tokio::test]
async fn files_are_private_and_the_authority_is_that_of_the_file() {
    let (node, pki) = bootstrapped().await;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&node.tls()), 0o700);
    let mut names = Vec::new();
    for entry in fs::read_dir(node.tls()).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(mode(&path), 0o600, "{}", path.display());
        names.push(path.file_name().unwrap().to_str().unwrap().to_owned());
    }
    names.sort();
    let expected = [
        "ca.crt",
        "ca.key",
        "client.crt",
        "client.key",
        "peer.crt",
        "peer.key",
        "server.crt",
        "server.key",
    ];
    assert_eq!(names, expected);

    let bytes = fs::read(node.tls().join("ca.crt")).unwrap();
    assert_eq!(pki.authority_pem().as_bytes(), bytes);
}

/// OpenSSL's strict mode is an independent X.509 verifier. Go accepts what it accepts.
#[tokio::test]
#[ignore = "needs openssl: make test-system"]
async fn openssl_accepts_each_certificate_for_its_purpose_only() {
    let (node, pki) = bootstrapped().await;
    let verify = |purpose: &str, role: CertificateRole| {
        let paths = pki.paths(role);
        std::process::Command::new("openssl")
            .args(["verify", "-x509_strict", "-purpose", purpose, "-CAfile"])
            .arg(&paths.authority)
            .arg(&paths.certificate)
            .output()
    };
    for role in CertificateRole::ALL {
        for (purpose, fit) in [
            ("sslserver", role != CertificateRole::Client),
            ("sslclient", role != CertificateRole::Server),
        ] {
            let output = verify(purpose, role).expect("openssl");
            let text = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.success(), fit, "{role} as {purpose}: {text}");
        }
    }
    drop(node);
}

/// Damages a valid directory, and returns the error from opening it.
async fn after(damage: impl FnOnce(&Node)) -> PkiError {
    let (node, _pki) = bootstrapped().await;
    damage(&node);
    let error = node.open().await.map(|_| ()).expect_err("opened in spite of the damage");
    assert!(!error.fix().is_empty());
    let text = format!("{error} {error:?}");
    assert!(!text.contains("PRIVATE KEY") && !text.contains("MIG"), "a key is in: {text}");
    error
}

#[tokio::test]
async fn damaged_files_are_named_and_nothing_is_replaced_silently() {
    let write = |file: &'static str, text: &'static str| {
        move |node: &Node| fs::write(node.tls().join(file), text).unwrap()
    };
    for (file, text) in [("peer.key", ""), ("peer.key", "not a key"), ("ca.key", "\u{fe}")] {
        let error = after(write(file, text)).await;
        assert!(
            matches!(&error, PkiError::KeyDamaged { path, .. } if path.ends_with(file)),
            "{error}"
        );
    }
    for file in ["ca.crt", "server.crt"] {
        let error = after(write(file, "-----BEGIN CERTIFICATE-----\n")).await;
        assert!(
            matches!(&error, PkiError::CertificateDamaged { path, .. } if path.ends_with(file)),
            "{error}"
        );
    }
    let error = after(|node| fs::remove_file(node.tls().join("peer.key")).unwrap()).await;
    assert!(matches!(error, PkiError::KeyDamaged { .. }), "{error}");
    let error = after(|node| fs::remove_file(node.tls().join("ca.crt")).unwrap()).await;
    assert!(matches!(error, PkiError::AuthorityMissing { .. }), "{error}");
}

#[tokio::test]
async fn each_mix_up_of_files_has_its_own_error() {
    let swap = |from: &'static str, to: &'static str| {
        move |node: &Node| {
            fs::copy(node.tls().join(from), node.tls().join(to)).unwrap();
        }
    };
    let error = after(swap("client.key", "peer.key")).await;
    assert!(matches!(error, PkiError::KeyMismatch { .. }), "{error}");
    let error = after(swap("client.key", "ca.key")).await;
    assert!(matches!(error, PkiError::KeyMismatch { .. }), "{error}");
    let error = after(|node| {
        swap("client.key", "peer.key")(node);
        swap("client.crt", "peer.crt")(node);
    })
    .await;
    assert!(matches!(error, PkiError::WrongOwner { .. }), "{error}");

    let (other, _pki) = bootstrapped().await;
    let error = after(|node| {
        for file in ["ca.crt", "ca.key"] {
            fs::copy(other.tls().join(file), node.tls().join(file)).unwrap();
        }
    })
    .await;
    assert!(matches!(error, PkiError::WrongAuthority { .. }), "{error}");
}

#[tokio::test]
async fn directory_of_another_cluster_or_node_is_refused() {
    let (mut node, _pki) = bootstrapped().await;
    node.owner.node = NodeId::new(1);
    let error = node.open().await.err().unwrap();
    assert!(matches!(error, PkiError::WrongOwner { .. }), "{error}");
    assert!(error.to_string().contains("k3s-server://c1/server/1"), "{error}");
    node.owner = CertificateOwner { cluster: ClusterId::new(2), ..OWNER };
    let error = node.open().await.err().unwrap();
    assert!(error.to_string().contains("k3s-server://2/authority"), "{error}");
}

#[tokio::test]
async fn key_that_others_can_read_is_refused() {
    for mode in [0o640, 0o604, 0o660] {
        let error = after(|node| {
            let key = node.tls().join("server.key");
            fs::set_permissions(key, fs::Permissions::from_mode(mode)).unwrap();
        })
        .await;
        assert!(
            matches!(error, PkiError::PermissionsTooOpen { mode: found, .. } if found == mode),
            "{error}"
        );
    }
}

#[tokio::test]
async fn node_without_the_ca_key_works_until_its_certificates_expire() {
    let (node, _pki) = bootstrapped().await;
    fs::remove_file(node.tls().join("ca.key")).unwrap();
    node.clock.0.store(RELEASED + LEAF_LIFE - DAY, Ordering::Relaxed);
    let (pki, issued) = node.open().await.unwrap();
    assert_eq!(issued, []);
    assert_eq!(pki.renew(&Names::loopback()).await.unwrap(), []);
    node.clock.0.store(RELEASED + LEAF_LIFE + 2 * DAY, Ordering::Relaxed);
    let error = node.open().await.err().unwrap();
    assert!(matches!(error, PkiError::Expired { .. }), "{error}");

    fs::remove_file(node.tls().join("client.crt")).unwrap();
    node.clock.0.store(RELEASED, Ordering::Relaxed);
    let error = node.open().await.err().unwrap();
    assert!(matches!(error, PkiError::AuthorityKeyMissing { .. }), "{error}");
}

fn env_on(disk: impl Disk, wall: i64) -> Env {
    Env { disk: Arc::new(disk), ..env_at(wall).0 }
}

fn writes(operation: DiskOperation) -> bool {
    use DiskOperation::{Rename, Sync, SyncDir, Write};
    matches!(operation, Write | Sync | Rename | SyncDir)
}

/// Runs `work` with a power cut after 0, 1, 2, … disk changes until it succeeds, and returns the
/// number of crash points.
async fn cut_power_everywhere<F, T, E>(
    disk: impl Fn() -> FaultDisk,
    work: impl Fn(WatchedDisk) -> F,
    check: impl AsyncFn(FaultDisk, PathBuf),
) -> u64
where
    F: Future<Output = Result<T, E>>,
    E: fmt::Debug,
{
    for cuts in 0.. {
        for fate in [Fate::LOST, Fate::KEPT] {
            let disk = disk();
            let done = work(WatchedDisk::ending_after(disk.clone(), cuts, writes)).await.is_ok();
            disk.power_cut(|_| fate);
            check(disk, PathBuf::from("/tls")).await;
            if done {
                return cuts;
            }
        }
    }
    unreachable!()
}

#[tokio::test]
async fn interrupted_bootstrap_is_finished_by_the_next_start() {
    let dir = Path::new("/tls");
    let names = Names::loopback();
    let cuts = cut_power_everywhere(
        || FaultDisk::with_dir(dir),
        |disk| {
            let names = names.clone();
            async move { Pki::establish(&env_on(disk, RELEASED), dir, OWNER, &names).await }
        },
        async |disk, dir| {
            let authority = disk.content(&dir.join("ca.crt"));
            let env = env_on(disk.clone(), RELEASED);
            let (pki, _) = Pki::establish(&env, &dir, OWNER, &Names::loopback()).await.unwrap();
            if let Some(authority) = authority {
                assert_eq!(pki.authority_pem().as_bytes(), authority, "the authority changed");
            }
            let (accept, call) = (pki.accept(Port::Clients), pki.call_server());
            handshake(accept.unwrap(), call.unwrap()).await.unwrap();
            assert!(disk.list(&dir).unwrap().iter().all(|path| path.extension().unwrap() != "tmp"));
        },
    )
    .await;
    assert_eq!(cuts, 8 * 4, "eight files, four changes each");
}

#[tokio::test]
async fn power_cut_at_any_moment_of_renewal_leaves_usable_pairs() {
    let later = RELEASED + 300 * DAY;
    let dir = Path::new("/tls");
    let good = FaultDisk::with_dir(dir);
    let names = Names::loopback();
    Pki::establish(&env_on(good.clone(), RELEASED), dir, OWNER, &names).await.unwrap();
    let cuts = cut_power_everywhere(
        || good.fork(),
        |disk| {
            let names = names.clone();
            async move { Pki::establish(&env_on(disk, later), dir, OWNER, &names).await }
        },
        async |disk, dir| {
            let env = env_on(disk.clone(), later);
            let (pki, _) = Pki::establish(&env, &dir, OWNER, &Names::loopback()).await.unwrap();
            let (accept, call) = (pki.accept(Port::Peers), pki.call_peer(OWNER.node));
            handshake(accept.unwrap(), call.unwrap()).await.unwrap();
        },
    )
    .await;
    assert_eq!(cuts, 3 * 4, "three certificates, four changes each; the keys stay");
}

/// Unlike rustls, OpenSSL and Go reject a certificate whose CA has expired.
fn openssl_verifies(authority: &Path, certificate: &Path, at: i64) -> bool {
    let mut command = std::process::Command::new("openssl");
    command.args(["verify", "-attime", &at.to_string(), "-CAfile"]).args([authority, certificate]);
    command.output().unwrap().status.success()
}

#[tokio::test]
#[ignore = "needs openssl: make test-system"]
async fn openssl_accepts_the_renewed_ca_and_a_copy_of_the_old_one_until_it_expires() {
    let (node, pki) = bootstrapped().await;
    let (current, copy) = (node.tls().join("ca.crt"), node.dir.path().join("copy.crt"));
    fs::copy(&current, &copy).unwrap();
    let end = RELEASED + DAY + AUTHORITY_LIFE;
    node.clock.0.store(end - 100 * DAY, Ordering::Relaxed);
    pki.renew(&Names::loopback()).await.unwrap();

    let server = node.tls().join("server.crt");
    let verified = [(&copy, end - DAY), (&copy, end + DAY), (&current, end + DAY)]
        .map(|(authority, at)| openssl_verifies(authority, &server, at));
    assert_eq!(verified, [true, false, true]);
}

#[tokio::test]
async fn ca_is_renewed_in_its_last_year_and_keeps_its_hash() {
    let (node, pki) = bootstrapped().await;
    let file = || fs::read(node.tls().join("ca.crt")).unwrap();
    let (original, mut end) = (file(), RELEASED + DAY + AUTHORITY_LIFE);
    for _decade in 0..3 {
        let before = file();
        node.clock.0.store(end - 366 * DAY, Ordering::Relaxed);
        pki.renew(&Names::loopback()).await.unwrap();
        assert_eq!(file(), before);
        node.clock.0.store(end - 364 * DAY, Ordering::Relaxed);
        pki.renew(&Names::loopback()).await.unwrap();
        assert_ne!(file(), before);
        assert_eq!(AuthorityHash::of(&file()), AuthorityHash::of(&original));
        assert_eq!(node.pki().await.authority_pem().as_bytes(), original);
        end += AUTHORITY_LIFE - 364 * DAY;
    }
    // A restore takes the file of a quarantined datastore as it is.
    let (other, key) = (Node::new(OWNER, end), fs::read(node.tls().join("ca.key")).unwrap());
    Pki::adopt(&other.env, &other.tls(), OWNER.cluster, &file(), &key).await.unwrap();
    assert_eq!(other.pki().await.authority_pem().as_bytes(), original);
}

#[tokio::test]
async fn power_cut_at_any_moment_of_renewing_an_expired_ca_keeps_the_identity() {
    let (later, dir) = (RELEASED + 2 * AUTHORITY_LIFE, Path::new("/tls"));
    let (good, names) = (FaultDisk::with_dir(dir), Names::loopback());
    Pki::establish(&env_on(good.clone(), RELEASED), dir, OWNER, &names).await.unwrap();
    let original = good.content(&dir.join("ca.crt")).unwrap();
    let cuts = cut_power_everywhere(
        || good.fork(),
        |disk| {
            let names = names.clone();
            async move { Pki::establish(&env_on(disk, later), dir, OWNER, &names).await }
        },
        async |disk, dir| {
            let env = env_on(disk.clone(), later);
            let (pki, _) = Pki::establish(&env, &dir, OWNER, &Names::loopback()).await.unwrap();
            assert_eq!(pki.authority_pem().as_bytes(), original);
            let (accept, call) = (pki.accept(Port::Peers), pki.call_peer(OWNER.node));
            handshake(accept.unwrap(), call.unwrap()).await.unwrap();
        },
    )
    .await;
    assert_eq!(cuts, 4 * 4, "the CA and three certificates, four changes each");
}
