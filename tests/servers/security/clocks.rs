//! Tests of `pki::validity` with real TLS handshakes: expired certificates, and boards whose clock
//! is wrong.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k3s_server::env::{Env, host};
use k3s_server::pki::validity::{RELEASED, certificate_time};
use k3s_server::pki::{CertificateOwner, CertificateRole, Names, Pki, PkiError, Port};
use k3s_server::testkit::ManualClock;
use k3s_server::types::{ClusterId, NodeId};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ServerConfig};
use time::OffsetDateTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::support::certificates::{CertificateSpec, authority, uri};
use crate::support::client::serves;
use crate::support::cluster::Cluster;
use crate::support::events::EventId;
use crate::support::machine::Machine;

const CLUSTER: ClusterId = ClusterId::new(0xc1);
const DAY: u64 = 24 * 60 * 60;

/// Returns the time that lies `number` days after the release date.
fn day(number: i64) -> SystemTime {
    let seconds = u64::try_from(RELEASED).unwrap();
    let days = Duration::from_secs(number.unsigned_abs() * DAY);
    let released = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    if number < 0 { released - days } else { released + days }
}

/// The time on a board whose clock has not been set.
const UNSET: SystemTime = SystemTime::UNIX_EPOCH;

/// A node with its own clock.
struct Board {
    id: NodeId,
    clock: ManualClock,
    pki: Pki,
}

impl Board {
    async fn new(dir: &Path, number: u64, wall: SystemTime) -> Result<Self, PkiError> {
        let tls = dir.join(number.to_string());
        let clock = ManualClock::new();
        clock.set_wall(wall);
        let env = Env { clock: Arc::new(clock.clone()), ..host::env() };
        let id = NodeId::new(number);
        fs::create_dir_all(&tls).unwrap();
        let first = dir.join("1");
        if number != 1 {
            for file in ["ca.crt", "ca.key"] {
                fs::copy(first.join(file), tls.join(file)).unwrap();
            }
        }
        let owner = CertificateOwner { cluster: CLUSTER, node: id };
        let (pki, _) = Pki::establish(&env, &tls, owner, &Names::loopback()).await?;
        Ok(Self { id, clock, pki })
    }

    async fn renew(&self) -> usize {
        self.pki.renew(&Names::loopback()).await.unwrap().len()
    }

    fn acceptor(&self) -> Arc<ServerConfig> {
        self.pki.accept(Port::Peers).unwrap()
    }

    fn connector_to(&self, other: &Self) -> Arc<ClientConfig> {
        self.pki.call_peer(other.id).unwrap()
    }

    /// Returns whether this board can connect to the other one.
    async fn reaches(&self, other: &Self) -> bool {
        shake_hands(self.connector_to(other), other.acceptor()).await.is_some()
    }
}

type StreamPair = (client::TlsStream<DuplexStream>, server::TlsStream<DuplexStream>);

/// Returns a connection that has carried one byte each way, if both ends accept the handshake.
async fn shake_hands(caller: Arc<ClientConfig>, callee: Arc<ServerConfig>) -> Option<StreamPair> {
    let (near, far) = tokio::io::duplex(64 << 10);
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let (near, far) = tokio::join!(
        TlsConnector::from(caller).connect(name, near),
        TlsAcceptor::from(callee).accept(far)
    );
    let mut ends = (near.ok()?, far.ok()?);
    exchanges_bytes(&mut ends).await.then_some(ends)
}

async fn exchanges_bytes((near, far): &mut StreamPair) -> bool {
    let mut byte = [0];
    near.write_all(b"?").await.is_ok()
        && near.flush().await.is_ok()
        && far.read_exact(&mut byte).await.is_ok()
        && far.write_all(b"!").await.is_ok()
        && far.flush().await.is_ok()
        && near.read_exact(&mut byte).await.is_ok()
}

fn shown(ends: &StreamPair) -> CertificateDer<'static> {
    ends.0.get_ref().1.peer_certificates().unwrap()[0].clone().into_owned()
}

#[tokio::test]
async fn boards_in_1970_and_boards_of_today_form_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut boards = Vec::new();
    for (number, wall) in [(1, UNSET), (2, UNSET), (3, day(-3_000)), (4, day(0)), (5, day(200))] {
        boards.push(Board::new(dir.path(), number, wall).await.unwrap());
    }
    for one in &boards {
        for other in &boards {
            if one.id != other.id {
                assert!(one.reaches(other).await, "{} to {}", one.id, other.id);
            }
        }
    }
}

/// To a board whose clock is years ahead, the other boards' certificates have expired. The others
/// are not disturbed, and once the clock is corrected, the certificates that the board issued
/// meanwhile still work.
#[tokio::test]
async fn board_years_ahead_is_isolated_until_its_clock_is_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let first = Board::new(dir.path(), 1, day(10)).await.unwrap();
    let second = Board::new(dir.path(), 2, day(10)).await.unwrap();
    let ahead = Board::new(dir.path(), 3, day(10 + 800)).await.unwrap();
    let twin = Board::new(dir.path(), 4, day(10 + 800)).await.unwrap();

    assert!(!ahead.reaches(&first).await && !first.reaches(&ahead).await);
    assert!(first.reaches(&second).await && second.reaches(&first).await);
    assert!(ahead.reaches(&twin).await, "two that agree on the time");

    ahead.clock.set_wall(day(10));
    assert_eq!(ahead.renew().await, 0);
    assert!(ahead.reaches(&first).await && first.reaches(&ahead).await);
}

#[tokio::test]
async fn boards_that_renew_an_expired_ca_independently_accept_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let first = Board::new(dir.path(), 1, day(0)).await.unwrap();
    let second = Board::new(dir.path(), 2, day(3_653 + 1)).await.unwrap();
    first.clock.set_wall(day(3_653 + 2));
    assert_eq!(first.renew().await, CertificateRole::ALL.len());
    assert!(first.reaches(&second).await && second.reaches(&first).await);
    assert_eq!(first.pki.authority_pem(), second.pki.authority_pem());
}

#[tokio::test]
async fn connections_survive_renewal_after_a_clock_jump() {
    let dir = tempfile::tempdir().unwrap();
    let one = Board::new(dir.path(), 1, UNSET).await.unwrap();
    let two = Board::new(dir.path(), 2, UNSET).await.unwrap();
    // A server builds its TLS configurations once, so they must pick up renewed certificates.
    let (key, acceptor) = (one.connector_to(&two), two.acceptor());
    let mut old = shake_hands(Arc::clone(&key), Arc::clone(&acceptor)).await.unwrap();

    for board in [&one, &two] {
        board.clock.set_wall(day(400));
    }
    assert!(
        shake_hands(Arc::clone(&key), Arc::clone(&acceptor)).await.is_none(),
        "the certificates have expired"
    );
    assert_eq!(one.renew().await + two.renew().await, 2 * CertificateRole::ALL.len());

    let new = shake_hands(key, acceptor).await.expect("renewed");
    assert_ne!(shown(&old), shown(&new));
    assert!(exchanges_bytes(&mut old).await, "the old connection was cut");
}

/// The manual clock skips the hour between two checks of `renew_periodically`.
#[tokio::test]
async fn certificates_are_renewed_within_an_hour() {
    let dir = tempfile::tempdir().unwrap();
    let board = Board::new(dir.path(), 1, UNSET).await.unwrap();
    let (_names, names) = tokio::sync::watch::channel(Names::loopback());
    let (sender, mut renewed) = tokio::sync::mpsc::unbounded_channel();
    let pki = board.pki.clone();
    let keeping = tokio::spawn(async move {
        pki.renew_periodically(names, move |one| sender.send(one.unwrap().role).unwrap()).await;
    });
    board.clock.set_wall(day(300));
    let mut roles = Vec::new();
    while roles.len() < CertificateRole::ALL.len() {
        // The task may have checked before the clock was set, and be asleep now.
        board.clock.advance_to_next();
        match tokio::time::timeout(Duration::from_millis(20), renewed.recv()).await {
            Ok(role) => roles.push(role.unwrap()),
            Err(_) => tokio::task::yield_now().await,
        }
    }
    roles.sort();
    assert_eq!(roles, CertificateRole::ALL);
    keeping.abort();
}

/// Replaces a server's certificates with ones for the same keys that expire at `until`.
fn replace_certificates(server: &Machine, until: OffsetDateTime) {
    let tls = server.tls_dir();
    let issuer = authority(&tls);
    for (role, usages) in [
        ("server", vec![ServerAuth]),
        ("peer", vec![ServerAuth, ClientAuth]),
        ("client", vec![ClientAuth]),
    ] {
        let key = fs::read_to_string(tls.join(format!("{role}.key"))).unwrap();
        let key = KeyPair::from_pem(&key).unwrap();
        let cert_spec = CertificateSpec { until, usages, ..CertificateSpec::of(&uri(&tls, role)) };
        // The same start of validity as the product's certificates, which its signature check
        // expects.
        let cert_spec = CertificateSpec {
            from: OffsetDateTime::UNIX_EPOCH + time::Duration::days(18_262),
            ..cert_spec
        };
        fs::write(tls.join(format!("{role}.crt")), cert_spec.issue_for(&key, &issuer)).unwrap();
    }
}

/// Three boards were switched off for longer than their certificates are valid.
#[tokio::test(flavor = "multi_thread")]
async fn servers_with_expired_certificates_start() {
    let mut servers = Cluster::of(3, "");
    servers.machines.iter_mut().for_each(Machine::stop);
    let now =
        OffsetDateTime::from_unix_timestamp(certificate_time(host::env().clock.wall())).unwrap();
    let (yesterday, soon) = (now - time::Duration::days(1), now + time::Duration::days(30));
    for (server, until) in servers.machines.iter().zip([yesterday, yesterday, soon]) {
        replace_certificates(server, until);
    }

    servers.machines.iter_mut().for_each(Machine::start);
    for server in &mut servers.machines {
        server.ready();
    }

    for server in &servers.machines {
        assert_eq!(server.logged(EventId::CertificateRenewed).len(), 3, "{}", server.printed());
        serves(server.channel().await, "again").await.unwrap();
    }
    servers.stop();
}
