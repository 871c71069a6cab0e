//! End-to-end tests of the join protocol with a real CA and an in-memory TLS connection, including
//! man-in-the-middle attacks.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, ServerConnection};
use tonic::{Request, Response, Status};

use super::adopt::{self, adopt, undo_unfinished};
use super::enrol::{
    Dial, Enrolled, Enrolment, JoinCall, JoinCalls, JoinError, UnverifiedServer, is_own,
};
use super::service::{JoinGrant, JoinService, JoinServiceState};
use crate::identity::{Identity, MembershipPhase};
use crate::pki::{
    Caller, CertificateOwner, ChannelBinding, Names, Pki, Port, unverified_client_config,
};
use crate::token::rotation;
use crate::token::{self, AuthorityHash, Token};
use k3s_server_base::env::{BoxFuture, Env};
use k3s_server_base::proto::node::join_server::Join;
use k3s_server_base::proto::node::{
    BeginReply, BeginRequest, Credentials, FinishReply, FinishRequest, IntroduceReply,
    IntroduceRequest, Member, Membership, StoredMembership, VoterSet,
};
use k3s_server_base::testkit::disk::{Fate, Fault, random};
use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};
use k3s_server_base::types::{ClusterId, NodeId};
use k3s_server_settings::config::ServerUrl;
use k3s_server_settings::critical_flags::CriticalFlags;

const PASSWORD: &str = "correct-horse-battery";
const TLS: &str = "db/tls";

fn membership() -> StoredMembership {
    let member = Member { id: 0xa, name: "pi-1".to_owned(), ..Member::default() };
    let configs = vec![VoterSet { ids: vec![0xa] }];
    let membership = Some(Membership { configs, members: vec![member] });
    StoredMembership { log_id: None, membership }
}

/// A member of a cluster, with its certificates and its Join service.
struct Server {
    env: Env,
    clock: ManualClock,
    pki: Pki,
    join_service: Arc<JoinService>,
    hash: AuthorityHash,
    key_pem: Bytes,
}

struct FakeGrant(Credentials);

impl JoinGrant for FakeGrant {
    fn credentials(&self) -> Result<Credentials, String> {
        Ok(self.0.clone())
    }
}

fn server(cluster: u64, password: &str) -> Server {
    let (disk, clock) = (FaultDisk::with_dir(Path::new("db")), ManualClock::new());
    let env = testkit::env(&disk, &clock, cluster);
    let owner = CertificateOwner { cluster: ClusterId::new(cluster), node: NodeId::new(0xa) };
    let names = Names::loopback();
    let establish = Pki::establish(&env, Path::new(TLS), owner, &names);
    let (pki, _) = testkit::wait(establish).unwrap();
    let content = |name: &str| Bytes::from(disk.content(&Path::new(TLS).join(name)).unwrap());
    let (authority_pem, key_pem) = (content("ca.crt"), content("ca.key"));
    let credentials = Credentials {
        cluster,
        authority_pem: authority_pem.clone(),
        authority_key_pem: key_pem.clone(),
        membership: Some(membership()),
        flags: Bytes::from_static(b"flags"),
    };
    let password = Token::parse(password).unwrap().password;
    let hash = AuthorityHash::of(&authority_pem);
    let password = rotation::Current::new(password);
    let house = JoinServiceState { cluster: owner.cluster, authority_pem, password };
    let join_service = Arc::new(JoinService::new(&env, house, Arc::new(FakeGrant(credentials))));
    Server { env, clock, pki, join_service, hash, key_pem }
}

/// Completes a TLS handshake with a server. Returns both channel bindings and the server's chain.
fn handshake(server: &Server) -> (ChannelBinding, ChannelBinding, Vec<CertificateDer<'static>>) {
    let name = ServerName::try_from("join").unwrap();
    let mut client = ClientConnection::new(unverified_client_config().unwrap(), name).unwrap();
    let mut served = ServerConnection::new(server.pki.accept(Port::Join).unwrap()).unwrap();
    while client.is_handshaking() || served.is_handshaking() {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut bytes_in = bytes.as_slice();
        while !bytes_in.is_empty() {
            served.read_tls(&mut bytes_in).unwrap();
            served.process_new_packets().unwrap();
        }
        let mut bytes = Vec::new();
        while served.wants_write() {
            served.write_tls(&mut bytes).unwrap();
        }
        let mut bytes_in = bytes.as_slice();
        while !bytes_in.is_empty() {
            client.read_tls(&mut bytes_in).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    let chain = client.peer_certificates().unwrap();
    let chain = chain.iter().map(|one| one.clone().into_owned()).collect();
    (ChannelBinding::of(&client).unwrap(), ChannelBinding::of(&served).unwrap(), chain)
}

/// A client that calls a Join service over one connection, and records every byte that the joiner
/// sends.
struct RecordingClient {
    join_service: Arc<JoinService>,
    caller: Caller,
    sent: Arc<Mutex<Vec<u8>>>,
    begun: Arc<AtomicUsize>,
    /// The response that a man in the middle substitutes for the server's introduction.
    introduction: Option<IntroduceReply>,
}

impl RecordingClient {
    fn to(server: &Server, binding: ChannelBinding, fixture: &Fixture) -> Self {
        let remote = SocketAddr::from(([192, 168, 1, 9], 40_000));
        let local = SocketAddr::from(([192, 168, 1, 1], 2380));
        let caller = Caller {
            remote,
            local,
            identity: None,
            binding: Some(binding),
            is_raw_stream: false,
            worker_mark: crate::pki::WorkerMark::default(),
        };
        let (sent, begun) = (Arc::clone(&fixture.sent), Arc::clone(&fixture.begun));
        Self {
            join_service: Arc::clone(&server.join_service),
            caller,
            sent,
            begun,
            introduction: None,
        }
    }

    fn request<T: Message>(&self, message: T) -> Request<T> {
        self.sent.lock().unwrap().extend(message.encode_to_vec());
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request
    }
}

impl JoinCalls for RecordingClient {
    fn introduce(&self, request: IntroduceRequest) -> JoinCall<'_, IntroduceReply> {
        let request = self.request(request);
        Box::pin(async move {
            match &self.introduction {
                Some(reply) => Ok(reply.clone()),
                None => self.join_service.introduce(request).await.map(Response::into_inner),
            }
        })
    }

    fn begin(&self, request: BeginRequest) -> JoinCall<'_, BeginReply> {
        self.begun.fetch_add(1, Ordering::Relaxed);
        let request = self.request(request);
        Box::pin(async move { self.join_service.begin(request).await.map(Response::into_inner) })
    }

    fn finish(&self, request: FinishRequest) -> JoinCall<'_, FinishReply> {
        let request = self.request(request);
        Box::pin(async move { self.join_service.finish(request).await.map(Response::into_inner) })
    }
}

/// The joiner's side of a test.
#[derive(Default)]
struct Fixture {
    sent: Arc<Mutex<Vec<u8>>>,
    begun: Arc<AtomicUsize>,
}

/// A dialer that returns prepared connections.
struct PreparedDialer(Mutex<Vec<Result<UnverifiedServer, io::ErrorKind>>>);

impl Dial for PreparedDialer {
    fn resolve(&self, _host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let address = SocketAddr::from(([192, 168, 1, 1], port));
        Box::pin(async move { Ok(vec![address]) })
    }

    fn connect(&self, _address: SocketAddr) -> BoxFuture<'_, io::Result<UnverifiedServer>> {
        let next = self.0.lock().unwrap().pop();
        Box::pin(async move {
            next.unwrap_or(Err(io::ErrorKind::ConnectionRefused)).map_err(Into::into)
        })
    }
}

fn enrolment(
    env: &Env,
    token: &str,
    connections: Vec<Result<UnverifiedServer, io::ErrorKind>>,
) -> Enrolment {
    Enrolment {
        env: env.clone(),
        dial: Arc::new(PreparedDialer(Mutex::new(connections))),
        server: ServerUrl::parse("https://pi-1:6443").unwrap(),
        token: Token::parse(token).unwrap(),
        is_own: Box::new(|_| false),
        discovery: None,
    }
}

/// Returns a direct connection to `server`.
fn direct_connection(server: &Server, fixture: &Fixture) -> UnverifiedServer {
    let (ours, theirs, chain) = handshake(server);
    UnverifiedServer {
        calls: Box::new(RecordingClient::to(server, theirs, fixture)),
        chain,
        binding: ours,
    }
}

fn join(server: &Server, token: &str, fixture: &Fixture) -> Result<Enrolled, JoinError> {
    let connections = vec![Ok(direct_connection(server, fixture))];
    testkit::wait(enrolment(&server.env, token, connections).attempt())
}

fn full(server: &Server, password: &str) -> String {
    format!("K10{}::server:{password}", server.hash)
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn joiner_with_the_token_receives_the_credentials() {
    let server = server(0xc1, PASSWORD);
    for token in [full(&server, PASSWORD), PASSWORD.to_owned()] {
        let fixture = Fixture::default();
        let enrolled = join(&server, &token, &fixture).unwrap();
        assert_eq!(enrolled.cluster, ClusterId::new(0xc1));
        assert_eq!(enrolled.authority_key_pem, server.key_pem);
        assert_eq!(enrolled.membership, membership());
        assert_eq!(enrolled.flags, "flags");
        assert_eq!(
            enrolled.token.authority,
            Some(server.hash),
            "the stored token includes the CA hash"
        );
        assert!(!contains(&fixture.sent.lock().unwrap(), PASSWORD.as_bytes()));
        assert!(!format!("{enrolled:?}").contains("PRIVATE KEY"));
    }
}

#[test]
fn wrong_password_is_a_permanent_error() {
    let server = server(0xc1, PASSWORD);
    let error = join(&server, "another-password", &Fixture::default()).unwrap_err();
    assert!(matches!(error, JoinError::WrongPassword { .. }), "{error}");
    assert!(!error.is_transient() && !error.to_string().contains("another"));
}

#[test]
fn ca_hash_mismatch_aborts_before_the_key_exchange() {
    let (ours, foreign) = (server(0xc1, PASSWORD), server(0xc2, PASSWORD));
    let fixture = Fixture::default();
    let error = join(&foreign, &full(&ours, PASSWORD), &fixture).unwrap_err();
    let expected = format!(
        "token CA hash does not match the Cluster CA certificate hash: {} != {}",
        ours.hash, foreign.hash
    );
    assert_eq!(error.to_string(), expected);
    assert_eq!(fixture.begun.load(Ordering::Relaxed), 0, "the key exchange must not start");
}

/// Returns a connection through a man in the middle, who terminates TLS with his own certificates
/// and relays every message to the real server.
fn relay(
    real: &Server,
    middle: &Server,
    fixture: &Fixture,
    shows_real_ca: bool,
) -> UnverifiedServer {
    let (_, behind, _) = handshake(real);
    let (ours, _, chain) = handshake(middle);
    let mut wire = RecordingClient::to(real, behind, fixture);
    if !shows_real_ca {
        // The attacker presents his own CA.
        let authority_pem = Bytes::copy_from_slice(middle.pki.authority_pem().as_bytes());
        wire.introduction = Some(IntroduceReply {
            authority_pem,
            cluster: 0xc2,
            wire_version_min: 1,
            wire_version_max: 1,
            release: String::new(),
        });
    }
    UnverifiedServer { calls: Box::new(wire), chain, binding: ours }
}

#[test]
fn man_in_the_middle_who_presents_the_real_ca_is_rejected() {
    let (real, middle) = (server(0xc1, PASSWORD), server(0xc2, "his-own-password"));
    for token in [full(&real, PASSWORD), PASSWORD.to_owned()] {
        let fixture = Fixture::default();
        let connections = vec![Ok(relay(&real, &middle, &fixture, true))];
        let error = testkit::wait(enrolment(&real.env, &token, connections).attempt()).unwrap_err();
        assert!(matches!(error, JoinError::Impostor { .. }), "{error}");
        assert_eq!(fixture.begun.load(Ordering::Relaxed), 0, "the key exchange must not start");
    }
}

/// A token without a CA hash cannot identify the CA. The key exchange still fails on the server's
/// side, and neither side discloses anything.
#[test]
fn man_in_the_middle_who_relays_a_bare_password_learns_nothing() {
    let (real, middle) = (server(0xc1, PASSWORD), server(0xc2, "his-own-password"));
    let fixture = Fixture::default();
    let connections = vec![Ok(relay(&real, &middle, &fixture, false))];
    let error = testkit::wait(enrolment(&real.env, PASSWORD, connections).attempt()).unwrap_err();
    assert!(matches!(error, JoinError::WrongPassword { .. }), "{error}");
    assert_eq!(fixture.begun.load(Ordering::Relaxed), 1);
    assert!(!contains(&fixture.sent.lock().unwrap(), PASSWORD.as_bytes()));
}

/// The attacker runs the key exchange himself, with a guessed password.
#[test]
fn man_in_the_middle_who_guesses_wrong_learns_nothing() {
    let middle = server(0xc2, "his-own-password");
    let fixture = Fixture::default();
    let error = join(&middle, PASSWORD, &fixture).unwrap_err();
    assert!(matches!(error, JoinError::WrongPassword { .. }), "{error}");
    assert!(!contains(&fixture.sent.lock().unwrap(), PASSWORD.as_bytes()));
}

#[test]
fn own_address_is_detected_before_connecting() {
    let server = server(0xc1, PASSWORD);
    let mut enrolment = enrolment(&server.env, PASSWORD, Vec::new());
    enrolment.is_own =
        Box::new(|address| is_own(address, &["192.168.1.1:2380".parse().unwrap()], &[]));
    let error = testkit::wait(enrolment.attempt()).unwrap_err();
    assert!(matches!(error, JoinError::OwnAddress { .. }), "{error}");
    assert!(!error.is_transient());
}

/// Round-robin DNS is one of the ways to a fixed registration address in K3s.
#[test]
fn own_address_is_skipped_for_a_name_that_all_servers_share() {
    struct Shared(PreparedDialer);

    impl Dial for Shared {
        fn resolve(&self, _host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
            let addresses = [2, 1].map(|last| SocketAddr::from(([192, 168, 1, last], port)));
            Box::pin(async move { Ok(addresses.to_vec()) })
        }

        fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<UnverifiedServer>> {
            assert_eq!(
                address.to_string(),
                "192.168.1.1:2380",
                "the joiner connected to its own address"
            );
            self.0.connect(address)
        }
    }

    let (server, fixture) = (server(0xc1, PASSWORD), Fixture::default());
    let mut enrolment = enrolment(&server.env, &full(&server, PASSWORD), Vec::new());
    let connections = vec![Ok(direct_connection(&server, &fixture))];
    enrolment.dial = Arc::new(Shared(PreparedDialer(Mutex::new(connections))));
    enrolment.is_own = Box::new(|address| address.to_string() == "192.168.1.2:2380");

    assert!(testkit::wait(enrolment.attempt()).is_ok());
}

#[test]
fn own_address_requires_the_same_host_and_port() {
    let local: [IpAddr; 1] = ["192.168.1.5".parse().unwrap()];
    let all = ["0.0.0.0:2380".parse().unwrap()];
    let one = ["127.0.0.2:2380".parse().unwrap()];
    for (address, listens, expected) in [
        ("192.168.1.5:2380", &all, true),
        ("192.168.1.6:2380", &all, false),
        ("127.0.0.1:2380", &all, true),
        ("192.168.1.5:2381", &all, false),
        ("127.0.0.2:2380", &one, true),
        ("127.0.0.1:2380", &one, false),
    ] {
        assert_eq!(is_own(address.parse().unwrap(), listens, &local), expected, "{address}");
    }
}

#[tokio::test]
async fn join_retries_until_the_server_is_reachable() {
    let server = tokio::task::spawn_blocking(|| server(0xc1, PASSWORD)).await.unwrap();
    let fixture = Fixture::default();
    // The connections are used in reverse order.
    let refused = || Err(io::ErrorKind::ConnectionRefused);
    let connections =
        vec![Ok(direct_connection(&server, &fixture)), refused(), refused(), refused()];
    let enrolment = enrolment(&server.env, &full(&server, PASSWORD), connections);
    let joining = tokio::spawn(async move { enrolment.run(|_| ()).await });
    while !joining.is_finished() {
        tokio::task::yield_now().await;
        server.clock.advance_to_next();
    }
    assert!(joining.await.unwrap().is_ok());
}

fn begin(server: &Server, binding: ChannelBinding, exchange: Bytes) -> Result<BeginReply, Status> {
    let wire = RecordingClient::to(server, binding, &Fixture::default());
    testkit::wait(wire.begin(BeginRequest { exchange }))
}

#[test]
fn flood_of_bad_requests_is_cheap_and_blocks_joins_only_briefly() {
    let server = server(0xc1, PASSWORD);
    let (_, theirs, _) = handshake(&server);
    let wire = RecordingClient::to(&server, theirs, &Fixture::default());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut responded = 0;
    for round in 0..100_000u32 {
        // The requests are well formed, so only the rate limit prevents the curve arithmetic.
        let mut message = vec![0x41; super::pake::MESSAGE_BYTES];
        message[1..5].copy_from_slice(&round.to_le_bytes());
        let reply = runtime.block_on(wire.begin(BeginRequest { exchange: message.into() }));
        responded += usize::from(
            !matches!(reply, Err(status) if status.code() == tonic::Code::ResourceExhausted),
        );
        wire.sent.lock().unwrap().clear();
    }
    assert_eq!(responded, 5, "the number of attempts that reached the key exchange");
    server.clock.advance(Duration::from_secs(2));
    assert!(join(&server, PASSWORD, &Fixture::default()).is_ok());
}

#[test]
fn truncated_and_replayed_messages_are_rejected() {
    let server = server(0xc1, PASSWORD);
    let (_, theirs, _) = handshake(&server);
    for length in [0, 1, 32, 34, 4_000] {
        let status = begin(&server, theirs, vec![0x41; length].into()).unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{length} bytes");
    }
    let wire = RecordingClient::to(&server, theirs, &Fixture::default());
    let password = Token::parse(PASSWORD).unwrap().password;
    let context = super::pake::ExchangeContext {
        authority: server.hash,
        cluster: ClusterId::new(0xc1),
        exporter: *theirs.bytes(),
    };
    let (joiner, exchange) = super::pake::Joiner::begin(&*server.env.entropy, &password, context);
    let begun = testkit::wait(wire.begin(BeginRequest { exchange })).unwrap();
    let (_, confirmation) = joiner.finish(&begun.exchange).unwrap();
    let finish = FinishRequest {
        session: begun.session,
        confirmation,
        member_of: 0,
        member_urls: Vec::new(),
    };
    assert!(testkit::wait(wire.finish(finish.clone())).is_ok());
    let again = testkit::wait(wire.finish(finish)).unwrap_err();
    assert_eq!(again.code(), tonic::Code::NotFound, "a session used twice");
}

#[test]
fn connection_without_the_join_protocol_is_refused() {
    let server = server(0xc1, PASSWORD);
    let request = BeginRequest { exchange: vec![0x41; 33].into() };
    let status = testkit::wait(server.join_service.begin(Request::new(request))).unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unauthenticated);
}

fn matched() -> k3s_server_settings::critical_flags::MatchedFlags {
    let request = k3s_server_settings::config::ConfigSources {
        command_line: Vec::new(),
        environment: std::collections::BTreeMap::new(),
        host: k3s_server_settings::config::HostFacts {
            name: Some("pi-2".to_owned()),
            ..k3s_server_settings::config::HostFacts::default()
        },
        paths: k3s_server_settings::config::ConfigPaths::default(),
    };
    let loaded = k3s_server_settings::config::resolve(
        &[],
        k3s_server_settings::config::Problems::default(),
        &request,
    );
    let loaded = loaded.unwrap_or_else(|problems| panic!("{problems}"));
    CriticalFlags::of(&loaded.config).found(std::time::SystemTime::UNIX_EPOCH, "pi-2").1
}

/// Starts as the daemon does: recovers from an interrupted join, then loads the identity.
fn start(env: &Env) -> Option<Identity> {
    let dir = Path::new("db");
    testkit::wait(undo_unfinished(env, dir)).unwrap();
    Identity::load(env, dir).unwrap()
}

#[test]
fn join_is_completed_or_rolled_back_after_a_power_cut_at_any_disk_operation() {
    let server = server(0xc1, PASSWORD);
    let enrolled = join(&server, PASSWORD, &Fixture::default()).unwrap();
    let (dir, flags) = (Path::new("db"), matched());
    let (mut finished, mut undone, mut nth) = (0, 0, 0);
    loop {
        nth += 1;
        for seed in 0..4 {
            let disk = FaultDisk::with_dir(dir);
            let env = testkit::env(&disk, &server.clock, seed);
            disk.fail(Fault::power_loss(nth));
            let result = testkit::wait(adopt(&env, dir, &enrolled, flags));
            if result.is_ok() && !disk.has_failed() {
                assert!(5 < finished && 5 < undone, "{finished} finished, {undone} undone");
                return;
            }
            match seed {
                0 => disk.power_cut(|_| Fate::KEPT),
                1 => disk.power_cut(|_| Fate::LOST),
                _ => disk.power_cut(random(Random::new(seed * 1_000 + nth))),
            }
            match start(&env) {
                Some(identity) => {
                    finished += 1;
                    assert_eq!(identity.phase, MembershipPhase::Joining { replaces: None });
                    check_adopted(&env, identity);
                }
                None => {
                    undone += 1;
                    let left: Vec<_> = disk.files();
                    assert!(left.is_empty(), "power lost at {nth}, seed {seed}: {left:?}");
                    let identity = testkit::wait(adopt(&env, dir, &enrolled, flags)).unwrap();
                    check_adopted(&env, identity);
                }
            }
        }
    }
}

/// Checks that all files of a finished join exist, and that the CA issues valid certificates.
fn check_adopted(env: &Env, identity: Identity) {
    let dir = Path::new("db");
    assert_eq!(adopt::contacts(env, dir).unwrap(), Some(membership()));
    let kept = token::load(env, dir).unwrap().unwrap();
    assert!(kept.password.equals(&Token::parse(PASSWORD).unwrap().password));
    assert!(kept.authority.is_some());
    let owner = CertificateOwner { cluster: identity.cluster, node: identity.node };
    let names = Names::loopback();
    let establish = Pki::establish(env, Path::new(TLS), owner, &names);
    let (_, issued) = testkit::wait(establish).unwrap();
    assert_eq!(issued.len(), 3);
}

#[test]
fn power_cut_during_a_rollback_leaves_no_files() {
    let server = server(0xc1, PASSWORD);
    let enrolled = join(&server, PASSWORD, &Fixture::default()).unwrap();
    let (dir, flags) = (Path::new("db"), matched());
    for first in [8, 14, 18] {
        for second in 1..=12 {
            let disk = FaultDisk::with_dir(dir);
            let env = testkit::env(&disk, &server.clock, second);
            disk.fail(Fault::power_loss(first));
            drop(testkit::wait(adopt(&env, dir, &enrolled, flags)));
            disk.power_cut(random(Random::new(first)));
            disk.fail(Fault::power_loss(second));
            drop(testkit::wait(undo_unfinished(&env, dir)));
            disk.power_cut(random(Random::new(second)));
            if start(&env).is_none() {
                assert_eq!(disk.files(), Vec::<std::path::PathBuf>::new(), "{first}, {second}");
            }
        }
    }
}

#[test]
fn invalid_ca_is_not_adopted() {
    let (one, other) = (server(0xc1, PASSWORD), server(0xc2, PASSWORD));
    let good = one.pki.authority_pem().to_owned();
    let (disk, clock) = (FaultDisk::with_dir(Path::new("db")), ManualClock::new());
    let env = testkit::env(&disk, &clock, 1);
    let cluster = ClusterId::new(0xc1);
    let twice = format!("{good}{good}");
    let leaf = std::str::from_utf8(&other.key_pem).unwrap().to_owned();
    for (what, cluster, certificate, key) in [
        ("the key of another CA", cluster, good.as_str(), &other.key_pem),
        ("another cluster", ClusterId::new(0xc3), good.as_str(), &one.key_pem),
        ("the CA of another cluster", cluster, other.pki.authority_pem(), &other.key_pem),
        ("two certificates", cluster, twice.as_str(), &one.key_pem),
        ("no certificate", cluster, "", &one.key_pem),
        ("a key in place of a certificate", cluster, leaf.as_str(), &one.key_pem),
    ] {
        let adopt = Pki::adopt(&env, Path::new(TLS), cluster, certificate.as_bytes(), key);
        assert!(testkit::wait(adopt).is_err(), "{what}");
        assert_eq!(disk.files(), Vec::<std::path::PathBuf>::new(), "{what}");
    }
    // An expired CA is adopted, because the next start renews it.
    clock.set_wall(
        std::time::UNIX_EPOCH + Duration::from_secs(60 * 365 * 24 * 3_600 + 40 * 365 * 24 * 3_600),
    );
    let adopt = Pki::adopt(&env, Path::new(TLS), cluster, good.as_bytes(), &one.key_pem);
    testkit::wait(adopt).unwrap();
}
