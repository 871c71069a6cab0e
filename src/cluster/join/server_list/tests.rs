//! Tests the votes with the real join protocol on loopback. The tests choose the order of the
//! surveys, and the board to which each name resolves.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::task::JoinSet;

use super::survey::Survey;
use super::waiting::{ListedServer, SurveyResult, remove_vote};
use crate::join::NetworkDialer;
use crate::join::enrol::{Dial, UnverifiedServer};
use crate::listen::{Listeners, Security};
use crate::token::Token;
use k3s_server_base::env::{BoxFuture, Env, host};
use k3s_server_base::metrics::{Metrics, Versions};
use k3s_server_base::proto::node::BootstrapObstacle;
use k3s_server_base::testkit::disk::Fate;
use k3s_server_base::testkit::{FaultDisk, Random};
use k3s_server_settings::config::{
    Config, ConfigPaths, ConfigSources, HostFacts, Problems, SourceFile, resolve,
};

const DIR: &str = "/db";
const FILE: &str = "token: a-long-random-text\ncluster-servers: [pi-3, pi-1, pi-2]\n";

/// The index of a second board with the name `pi-1`.
const TWIN: usize = 3;

/// Returns the address that a board has in the tests. [`Network`] never connects to it.
fn address(at: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, u8::try_from(at).unwrap()], 2380))
}

#[derive(Default)]
struct Network {
    names: Mutex<BTreeMap<String, usize>>,
    /// The loopback port of each running board, by its [`address`].
    ports: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
}

impl Dial for Network {
    fn resolve(&self, host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let named = self.names.lock().unwrap().get(host).copied().map(address);
        let found = named.or_else(|| Some(SocketAddr::new(host.parse().ok()?, port)));
        Box::pin(async move { Ok(vec![found.ok_or(io::ErrorKind::NotFound)?]) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<UnverifiedServer>> {
        let port = self.ports.lock().unwrap().get(&address).copied();
        Box::pin(async move { NetworkDialer.connect(port.ok_or(io::ErrorKind::TimedOut)?).await })
    }
}

struct Card {
    disk: FaultDisk,
    env: Env,
    config: Config,
}

/// Returns cards with these names. The last one also has the given lines.
fn cards(names: &[&str], lines: &str) -> Vec<Card> {
    let card = |(at, name)| {
        let lines = if at + 1 == names.len() { lines } else { "" };
        let bytes = format!("node-name: {name}\n{FILE}{lines}").into_bytes();
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: BTreeMap::new(),
            host: HostFacts::default(),
            paths: ConfigPaths::default(),
        };
        let file = SourceFile { name: "config.yaml".to_owned(), bytes, mode: 0o600 };
        let config = resolve(&[file], Problems::default(), &request).unwrap().config;
        let disk = FaultDisk::with_dir(Path::new(DIR));
        Card { env: Env { disk: Arc::new(disk.clone()), ..host::env() }, disk, config }
    };
    names.iter().enumerate().map(card).collect()
}

struct Boards<'a> {
    cards: &'a [Card],
    network: Arc<Network>,
    running: BTreeMap<usize, ListedServer<'a>>,
    serving: JoinSet<Result<(), tonic::transport::Error>>,
    /// The boards that have decided to bootstrap. Each loses its power at once, and stays off.
    bootstrapped: Vec<usize>,
}

impl<'a> Boards<'a> {
    fn start(cards: &'a [Card]) -> Self {
        let (network, running, serving, bootstrapped) = Default::default();
        let mut boards = Self { cards, network, running, serving, bootstrapped };
        for at in 0..cards.len() {
            boards.resolve(&format!("pi-{}", at + 1), at);
            boards.switch_on(at);
        }
        boards
    }

    fn resolve(&self, name: &str, at: usize) {
        self.network.names.lock().unwrap().insert(name.to_owned(), at);
    }

    fn switch_on(&mut self, at: usize) {
        let Card { env, config, .. } = &self.cards[at];
        let token = Token::parse(config.text("token")).unwrap();
        let survey = Survey { env, config, dial: self.network.clone(), token };
        let server = ListedServer::new(survey, Path::new(DIR), None);
        let any_port = [SocketAddr::from(([127, 0, 0, 1], 0))];
        let port = Listeners::bind(&any_port, Security::ClosedUntilTls, "other servers").unwrap();
        let versions = Versions { server: "3.6.5", cluster: "3.6", daemon: "0.1.0" };
        let metrics = Metrics::new(versions, std::time::UNIX_EPOCH);
        self.serving.spawn(server.serve(&port, metrics.connections).unwrap().0);
        self.network.ports.lock().unwrap().insert(address(at), port.addresses().unwrap()[0]);
        self.running.insert(at, server);
    }

    fn cut_power(&mut self, at: usize) {
        self.network.ports.lock().unwrap().remove(&address(at));
        self.running.remove(&at);
        self.cards[at].disk.power_cut(|_| Fate::LOST);
    }

    /// Runs one survey on each of these boards, and returns the message of the last one that waits.
    async fn survey(&mut self, order: &[usize]) -> String {
        let mut message = String::new();
        for &at in order {
            let Some(server) = self.running.get(&at) else { continue };
            match server.survey().await.unwrap() {
                SurveyResult::Wait(wait) => message = format!("{}; {}", wait.why, wait.fix),
                SurveyResult::Join(..) => unreachable!("no running board has a cluster"),
                SurveyResult::Bootstrap => {
                    self.bootstrapped.push(at);
                    self.cut_power(at);
                }
            }
        }
        message
    }
}

#[tokio::test]
async fn first_server_bootstraps_in_any_order_but_only_after_the_last_start() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let cards = cards(&["pi-1", "pi-2", "pi-3"], "");
        let mut boards = Boards::start(&cards);
        boards.cut_power(order[2]);
        let message = boards.survey(&order.repeat(2)).await;
        assert!(message.starts_with(&format!("pi-{} does not", order[2] + 1)), "{message}");
        assert!(boards.bootstrapped.is_empty(), "{order:?}");

        boards.switch_on(order[2]);
        boards.survey(&order.repeat(2)).await;
        assert_eq!(boards.bootstrapped, [0], "{order:?}");
    }
}

#[tokio::test]
async fn any_difference_prevents_the_bootstrap_and_is_named() {
    for (lines, expected) in [
        ("cluster-servers: [pi-1, pi-3]", "is [pi-1, pi-3] on pi-3"),
        ("cluster-servers: [pi-2, pi-3]", "is [pi-2, pi-3] on pi-3"),
        ("service-cidr: 10.53.0.0/16", "service-cidr is 10.53.0.0/16 on pi-3"),
        ("token: another-long-text", "pi-3 rejected the token"),
        ("node-name: pi-2", "both have the name pi-2"),
        ("server: https://pi-9", "agreement of pi-3"),
    ] {
        let cards = cards(&["pi-1", "pi-2", "pi-3"], lines);
        let mut boards = Boards::start(&cards);
        let message = boards.survey(&[2, 1, 0, 2, 1, 0]).await;
        assert!(message.contains(expected) && boards.bootstrapped.is_empty(), "{lines}: {message}");
    }
}

#[tokio::test]
async fn data_on_any_board_prevents_the_bootstrap() {
    for at in [0, 2] {
        let cards = cards(&["pi-1", "pi-2", "pi-3"], "");
        let mut boards = Boards::start(&cards);
        let obstacle = BootstrapObstacle { why: "K3s has data".into(), fix: "import it".into() };
        boards.running[&at].set_obstacle(Some(obstacle));
        let message = boards.survey(&[2, 1, 0, 1]).await;
        assert!(message.contains("K3s has data") && boards.bootstrapped.is_empty(), "{message}");
    }
}

#[tokio::test]
async fn import_bootstraps_only_if_all_respond_and_no_other_server_has_one() {
    let cards = cards(&["pi-1", "pi-2", "pi-3"], "");
    let mut boards = Boards::start(&cards);
    [1, 2].iter().for_each(|at| boards.running[at].announce_import());
    assert!(boards.survey(&[0, 2, 1]).await.contains("both pi-2 and pi-3 have imported"));
    boards.cut_power(2);
    assert!(boards.survey(&[0, 1]).await.contains("pi-3 does not respond"));
    assert!(boards.bootstrapped.is_empty());

    boards.switch_on(2);
    boards.survey(&[2, 0, 1, 2, 0]).await;
    assert_eq!(boards.bootstrapped, [1]);
}

#[tokio::test]
async fn board_counts_once_and_only_if_it_is_listed() {
    let cards = cards(&["pi-1", "pi-2", "pi-3", "pi-0"], "");
    let mut boards = Boards::start(&cards);
    assert!(boards.survey(&[1, 2, 3]).await.contains("pi-0 is not in cluster-servers"));
    boards.resolve("pi-3", 1);
    assert!(boards.survey(&[1, 0]).await.contains("the same board"));
    assert!(boards.bootstrapped.is_empty());
}

#[tokio::test]
async fn vote_outlasts_a_power_cut_until_the_operator_removes_it() {
    let cards = cards(&["pi-1", "pi-2", "pi-3", "pi-1"], "");
    let mut boards = Boards::start(&cards);
    boards.survey(&[1, 2, 0]).await;
    boards.resolve("pi-1", TWIN);
    for at in [1, 2] {
        boards.cut_power(at);
        boards.switch_on(at);
    }

    let message = boards.survey(&[1, 2, TWIN, 1]).await;

    assert_eq!(boards.bootstrapped, [0]);
    assert!(message.contains("`rm /db/first-server` on pi-2"), "{message}");
    cards.iter().for_each(|card| remove_vote(&card.env, Path::new(DIR)).unwrap());
    boards.survey(&[1, 2, TWIN]).await;
    assert_eq!(boards.bootstrapped, [0, TWIN]);
}

#[tokio::test]
async fn two_boards_with_the_first_name_never_both_bootstrap() {
    let mut clusters = 0;
    for seed in 0..if std::env::var_os("CUT_ALL").is_some() { 300 } else { 10 } {
        let mut random = Random::new(seed);
        let cards = cards(&["pi-1", "pi-2", "pi-3", "pi-1"], "");
        let mut boards = Boards::start(&cards);
        for _ in 0..10 {
            // The name changes its board, and each of the two may find either one.
            boards.resolve("pi-1", [0, TWIN][random.index(2)]);
            boards.survey(&[(); 5].map(|()| random.index(4))).await;
            let at = random.index(4);
            if !boards.bootstrapped.contains(&at) {
                boards.cut_power(at);
                boards.switch_on(at);
            }
        }
        assert!(boards.bootstrapped.len() <= 1, "seed {seed}");
        clusters += boards.bootstrapped.len();
    }
    assert!(0 < clusters);
}
