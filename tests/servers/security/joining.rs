//! Attacks on the join service: a man in the middle, password guessing, and malformed requests.

use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use k3s_server::env::host;
use k3s_server::join::pake::{ExchangeContext, Joiner, MESSAGE_BYTES};
use k3s_server::pki::CertificateIdentity;
use k3s_server::proto::node::{BeginRequest, Credentials, FinishRequest, IntroduceRequest};
use k3s_server::token::{AuthorityHash, Token};
use k3s_server::types::ClusterId;
use prost::Message;
use tokio::task::JoinSet;
use tonic::Code;

use crate::security::middle::{Attack, Attacker, JoinConnection};
use crate::security::secrets::Secrets;
use crate::support::certificates::uri;
use crate::support::client::{self, serves};
use crate::support::cluster::Cluster;
use crate::support::events;
use crate::support::events::{EventId, Marker, entries, find};
use crate::support::machine::{CONFIGURATION, LONG, Machine};

const REFUSED: EventId = EventId::JoinRefused;
const GIVEN: events::Code = events::Code("credentials-issued");

fn cluster(server: &Machine) -> ClusterId {
    uri(&server.tls_dir(), "peer").parse::<CertificateIdentity>().unwrap().cluster
}

/// Returns the password part of the server's token.
fn password(server: &Machine) -> String {
    server.token().rsplit_once(':').unwrap().1.to_owned()
}

/// Returns the secrets that a join must protect.
fn secrets(server: &Machine) -> Secrets {
    let mut secrets = Secrets::new();
    secrets.add("the password", password(server).as_bytes());
    let key = fs::read_to_string(server.tls_dir().join("ca.key")).unwrap();
    secrets.add_key("the authority's key", &key);
    secrets
}

/// Asserts that a refused joiner has none of the cluster's files.
fn assert_has_no_files(joiner: &Machine) {
    for file in ["tls", "token", "node.json", "wal", "state.redb"] {
        assert!(!joiner.db_dir().join(file).exists(), "{file} is there");
    }
}

fn count(log: &str, marker: impl Marker) -> usize {
    find(log, marker, &[]).len()
}

/// Joins through the attacker, asserts that the join fails with `code` and leaks nothing, and
/// returns what the real server logged meanwhile.
async fn is_refused(
    servers: &mut Cluster,
    attack: Attack,
    token: &str,
    code: events::Code,
) -> String {
    let first = &servers.machines[0];
    let (address, cluster, before) = (first.at(2380), cluster(first), first.printed());
    let secrets = secrets(first);
    let at = servers.subnet().address(99);
    let middle = Attacker::start(attack, at, address, cluster).await;
    let joiner = servers.add();
    joiner.configure(&format!("server: https://{at}:6443\ntoken: \"{token}\"\n"));
    joiner.start();
    let mut joiner = servers.machines.pop().unwrap();
    let (status, printed) = tokio::task::block_in_place(|| joiner.ended());
    let captured = middle.captured();

    assert_eq!(status, CONFIGURATION, "{attack:?}: {printed}");
    assert_eq!(count(&printed, code), 1, "{attack:?}: {printed}");
    assert!(printed.contains("fix: "), "{attack:?}: {printed}");
    assert!(!captured.is_empty(), "{attack:?}: nothing went through the middle");
    secrets.are_not_in(&format!("what {attack:?} captured"), &captured);
    secrets.are_not_in(&format!("what the joiner printed ({attack:?})"), printed.as_bytes());
    assert_has_no_files(&joiner);
    fs::remove_dir_all(joiner.db_dir()).ok();
    let log = servers.machines[0].printed()[before.len()..].to_owned();
    assert_eq!(count(&log, GIVEN), 0, "{attack:?}: {log}");
    log
}

#[tokio::test(flavor = "multi_thread")]
async fn man_in_the_middle_of_a_join_gets_no_secret() {
    let mut servers = Cluster::of(1, "");
    let (full, bare) = (servers.machines[0].token(), password(&servers.machines[0]));

    // The full token pins the CA, so an impostor is detected before any secret is used.
    for attack in [Attack::Guess, Attack::RelayExchange] {
        let log = is_refused(&mut servers, attack, &full, events::Code("join-ca-mismatch")).await;
        assert_eq!(count(&log, REFUSED), 0, "{log}");
    }
    for token in [&full, &bare] {
        let code = events::Code("join-untrusted-certificate");
        is_refused(&mut servers, Attack::Relay, token, code).await;
    }
    // With a bare password, an attacker who does not know it cannot prove it, and a relayed proof
    // is bound to another connection.
    let code = events::Code("join-password-not-proved");
    is_refused(&mut servers, Attack::Guess, &bare, code).await;
    let code = events::Code("join-wrong-password");
    let log = is_refused(&mut servers, Attack::RelayExchange, &bare, code).await;
    assert_eq!(count(&log, REFUSED), 1, "one line for the one attempt: {log}");

    serves(servers.machines[0].channel().await, "after all").await.unwrap();
    servers.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn successful_join_sends_no_secret_in_the_clear() {
    let mut servers = Cluster::of(1, "");
    let first = &servers.machines[0];
    let (secrets, token_file) = (secrets(first), first.token_file());
    let at = servers.subnet().address(99);
    let middle = Attacker::start(Attack::Wiretap, at, first.at(2380), cluster(first)).await;
    let joiner = servers.add();
    let token_file = token_file.display();
    joiner.configure(&format!("server: https://{at}:6443\ntoken-file: {token_file}\n"));
    joiner.start();
    tokio::task::block_in_place(|| joiner.ready());

    assert_eq!(count(&servers.machines[0].printed(), GIVEN), 1);
    let captured = middle.captured();
    println!("{} bytes went over the wire", captured.len());
    assert!(2_000 < captured.len(), "the join did not go through the wiretap");
    secrets.are_not_in("the wire", &captured);
    for server in &servers.machines {
        secrets.are_not_in("the log", server.printed().as_bytes());
    }
    servers.stop();
}

/// The result of a join attempt.
#[derive(Debug)]
enum Guess {
    Right(Credentials),
    Wrong,
    /// The rate limit rejected the attempt before the password was checked.
    TooMany,
}

/// The public information about a server.
#[derive(Clone)]
struct Target {
    address: String,
    authority: AuthorityHash,
    cluster: ClusterId,
}

impl Target {
    fn of(server: &Machine) -> Self {
        let ca = fs::read(server.tls_dir().join("ca.crt")).unwrap();
        let authority = AuthorityHash::of(&ca);
        Self { address: server.at(2380), authority, cluster: cluster(server) }
    }
}

/// Makes one attempt to join with a password.
async fn guess(source: Ipv4Addr, target: &Target, password: &str) -> Guess {
    let mut visit = JoinConnection::from(source, &target.address).await.unwrap();
    let Target { authority, cluster, .. } = *target;
    let context = ExchangeContext { authority, cluster, exporter: *visit.binding.bytes() };
    let password = Token::parse(password).unwrap().password;
    let (joiner, exchange) = Joiner::begin(&*host::env().entropy, &password, context);
    let begun = match visit.client.begin(BeginRequest { exchange }).await {
        Ok(begun) => begun.into_inner(),
        Err(status) => {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            return Guess::TooMany;
        }
    };
    let (expecting, confirmation) = joiner.finish(&begun.exchange).unwrap();
    let request = FinishRequest {
        session: begun.session,
        confirmation,
        member_of: 0,
        member_urls: Vec::new(),
    };
    match visit.client.finish(request).await {
        Ok(reply) => {
            let reply = reply.into_inner();
            let confirmed = expecting.confirm(&reply.confirmation).unwrap();
            let opened = confirmed.open(&reply.sealed).unwrap();
            Guess::Right(Credentials::decode(opened.as_slice()).unwrap())
        }
        Err(status) => {
            assert_eq!(status.code(), Code::PermissionDenied, "{status}");
            Guess::Wrong
        }
    }
}

/// Makes `count` wrong guesses from `sources` addresses, several at a time. Returns how many the
/// server checked, and how long that took.
async fn wrong_guesses(target: &Target, count: u32, sources: u32) -> (usize, Duration) {
    const AT_ONCE: usize = 8;
    let began = Instant::now();
    let mut guesses = JoinSet::new();
    let mut wrong = 0;
    let mut judge = |guess| match guess {
        Guess::Wrong => wrong += 1,
        Guess::TooMany => {}
        Guess::Right(_) => panic!("a wrong password was right"),
    };
    for number in 0..count {
        if guesses.len() == AT_ONCE {
            judge(guesses.join_next().await.unwrap().unwrap());
        }
        let source = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 1, 1, 1)) + number % sources);
        let target = target.clone();
        guesses.spawn(async move {
            guess(source, &target, &format!("a-wrong-password-{number}")).await
        });
    }
    guesses.join_all().await.into_iter().for_each(&mut judge);
    (wrong, began.elapsed())
}

/// The rate limit allows one address a burst of five and then one guess in two seconds. For all
/// addresses together it allows a burst of twenty and then five a second.
#[tokio::test(flavor = "multi_thread")]
async fn password_guesses_are_rate_limited() {
    let servers = Cluster::of(1, "");
    let server = &servers.machines[0];
    let target = Target::of(server);

    let (checked, took) = wrong_guesses(&target, 100, 1).await;
    println!("one address: 100 guesses, {checked} checked, in {took:?}");
    let most = 5 + took.as_millis() as usize / 2_000 + 1;
    assert!((1..=most).contains(&checked), "{checked}, expected at most {most}");

    let (checked, took) = wrong_guesses(&target, 400, 200).await;
    println!("200 addresses: 400 guesses, {checked} checked, in {took:?}");
    let most = 20 + took.as_millis() as usize / 200 + 1;
    assert!((1..=most).contains(&checked), "{checked}, expected at most {most}");

    // A server with the right token gets in as soon as the rate limit allows.
    let began = Instant::now();
    let credentials = loop {
        match guess(Ipv4Addr::new(127, 2, 2, 2), &target, &server.token()).await {
            Guess::Right(credentials) => break credentials,
            Guess::TooMany => assert!(began.elapsed() < LONG, "the rate limit never ends"),
            Guess::Wrong => panic!("the right password was wrong"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(credentials.cluster, cluster(server).get());
    let key = fs::read(server.tls_dir().join("ca.key")).unwrap();
    assert_eq!(credentials.authority_key_pem, key);

    let printed = server.printed();
    secrets(server).are_not_in("the log", printed.as_bytes());
    assert_eq!(count(&printed, GIVEN), 1);
    servers.stop();
}

/// Returns requests that need no credentials, each with the status code that it must get.
fn noise() -> Vec<(&'static str, Bytes, Code)> {
    const INTRODUCE: &str = "/node.Join/Introduce";
    const BEGIN: &str = "/node.Join/Begin";
    const FINISH: &str = "/node.Join/Finish";
    let begin = |bytes: usize| {
        let exchange = (0..bytes).map(|n| (n * 167 % 251) as u8).collect::<Vec<_>>();
        BeginRequest { exchange: exchange.into() }.encode_to_vec().into()
    };
    let finish = |bytes: usize| {
        let session: Bytes = vec![9; bytes].into();
        FinishRequest {
            confirmation: session.clone(),
            session,
            member_of: 0,
            member_urls: Vec::new(),
        }
        .encode_to_vec()
        .into()
    };
    let new =
        IntroduceRequest { wire_version_min: 900, wire_version_max: 901, ..Default::default() };
    let new = new.encode_to_vec().into();
    vec![
        (INTRODUCE, Bytes::new(), Code::FailedPrecondition),
        (INTRODUCE, new, Code::FailedPrecondition),
        (INTRODUCE, Bytes::from_static(b"\xff\xff\xff"), Code::Internal),
        (BEGIN, begin(0), Code::InvalidArgument),
        (BEGIN, begin(MESSAGE_BYTES - 1), Code::InvalidArgument),
        (BEGIN, begin(3_000), Code::InvalidArgument),
        // A well-formed request, which the rate limit rejects after the first few.
        (BEGIN, begin(MESSAGE_BYTES), Code::ResourceExhausted),
        (BEGIN, Bytes::from_static(b"\x0a\xff\xff"), Code::Internal),
        (FINISH, finish(0), Code::NotFound),
        (FINISH, finish(16), Code::NotFound),
        (FINISH, finish(1_500), Code::NotFound),
        ("/node.Join/Nothing", Bytes::new(), Code::Unimplemented),
        ("/node.Peers/Call", Bytes::new(), Code::Unimplemented),
        ("/etcdserverpb.KV/Range", Bytes::new(), Code::Unimplemented),
    ]
}

/// Sends this many bad requests, several at a time.
async fn make_noise(server: &Machine, requests: usize) {
    const CONNECTIONS: usize = 4;
    const STREAMS: usize = 4;
    let mut callers = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let visit = JoinConnection::from(Ipv4Addr::LOCALHOST, &server.at(2380)).await.unwrap();
        for _ in 0..STREAMS {
            let channel = visit.channel.clone();
            callers.spawn(async move {
                for (path, message, code) in
                    noise().into_iter().cycle().take(requests / CONNECTIONS / STREAMS)
                {
                    let status = client::call(&channel, path, message).await.unwrap_err();
                    // The rate limit lets one well-formed request through every two seconds, and
                    // that one is invalid.
                    let checked =
                        code == Code::ResourceExhausted && status.code() == Code::InvalidArgument;
                    assert!(status.code() == code || checked, "{path}: {status}");
                }
            });
        }
    }
    callers.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_bad_requests_cost_little() {
    const REQUESTS: usize = 10_000;
    const RSS_KIB_MAX: u64 = 8 << 10;
    let servers = Cluster::of(1, "");
    let server = &servers.machines[0];
    make_noise(server, 800).await;

    let (began, before, printed) = (Instant::now(), server.usage(), server.printed());
    // Several rounds, because the server closes a connection after a minute.
    for _ in 0..5 {
        make_noise(server, REQUESTS / 5).await;
    }
    let (took, after) = (began.elapsed(), server.usage());

    let growth = after.rss_kib.saturating_sub(before.rss_kib);
    let each = (after.processor - before.processor) / REQUESTS as u32;
    println!("{REQUESTS} bad requests in {took:?}: {each:?} of processor each, {growth} KiB more");
    assert!(growth <= RSS_KIB_MAX, "{growth} KiB more, expected at most {RSS_KIB_MAX}");
    let lines = server.printed()[printed.len()..].to_owned();
    let most = took.as_secs() as usize + 2;
    assert!(count(&lines, REFUSED) <= most, "in {took:?}, expected at most {most}:\n{lines}");
    let about_joining = entries(&lines).into_iter().filter(|entry| entry.contains("join"));
    assert_eq!(about_joining.count(), count(&lines, REFUSED), "{lines}");
    serves(server.channel().await, "after all").await.unwrap();
    servers.stop();
}
