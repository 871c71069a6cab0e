//! Tests the files that the handover writes for each kind of board, in a temporary directory.

use std::cell::Cell;
use std::os::unix::fs::symlink;
use std::sync::Mutex;

use tempfile::TempDir;

use super::*;
use crate::generated_config::settings::tests::config;
use crate::token::bootstrap::{BootstrapKeys, name};
use crate::token::store::StoredTokens;
use k3s_server_base::env::{BoxFuture, host};

/// A fake datastore that holds tokens and records changes to them.
#[derive(Default)]
struct Store {
    /// The passwords with which K3s has encrypted its data.
    written: Mutex<Vec<&'static str>>,
    next: Mutex<Option<Vec<u8>>>,
    settled: Mutex<Option<Vec<u8>>>,
}

impl TokenStore for Store {
    fn read_tokens(&self) -> BoxFuture<'_, Result<StoredTokens, DatastoreError>> {
        let written = self.written.lock().unwrap().clone();
        let bootstrap = BootstrapKeys::of(written.into_iter().map(|password| (name(password), 9)));
        let next = self.next.lock().unwrap().clone();
        Box::pin(async move { Ok(StoredTokens { bootstrap, next }) })
    }

    fn announce(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
        *self.next.lock().unwrap() = Some(sealed);
        Box::pin(async { Ok(()) })
    }

    fn settle(&self, sealed: Vec<u8>) -> BoxFuture<'_, Result<(), DatastoreError>> {
        *self.settled.lock().unwrap() = Some(sealed);
        Box::pin(async { Ok(()) })
    }
}

/// A board whose datastore belongs to a cluster, and whose K3s has never run.
struct Board {
    dir: TempDir,
    config: Config,
    paths: K3sPaths,
    store: Store,
    /// Whether K3s is running.
    runs: bool,
    stopped: Cell<bool>,
}

impl Board {
    fn new(text: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display().to_string();
        // Without `node-ip`, the handover would wait for an address.
        let text = format!("db-dir: {at}/db\ndata-dir: {at}/k3s\nnode-ip: 10.0.0.1\n{text}");
        let paths = K3sPaths {
            k3s_file: dir.path().join("etc/config.yaml"),
            units: vec![dir.path().join("units")],
            variables: dir.path().join("variables"),
        };
        let board = Self {
            config: config(&text, &[]),
            paths,
            dir,
            store: Store::default(),
            runs: false,
            stopped: Cell::new(false),
        };
        board.joins_cluster("first-password");
        board
    }

    /// Makes the datastore a member of a new cluster with this password.
    fn joins_cluster(&self, password: &str) {
        let made = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
        self.put("db/tls/ca.crt", &made.cert.pem());
        self.put("db/tls/ca.key", &made.signing_key.serialize_pem());
        self.has_token(password);
        let flags = k3s_server_settings::critical_flags::CriticalFlags::of(&self.config);
        let record = flags.found(std::time::UNIX_EPOCH, "pi-1").0.encode();
        let seen =
            k3s_server_base::proto::node::SeenCluster { flags: record.into(), client_urls: vec![] };
        let mut bytes = prost::Message::encode_to_vec(&seen);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        fs::write(self.path("db/flags"), bytes).unwrap();
    }

    fn has_token(&self, password: &str) {
        let hash = AuthorityHash::of(self.text("db/tls/ca.crt").as_bytes());
        self.put("db/token", &format!("K10{hash}::server:{password}\n"));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn put(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn is_same(&self, one: &str, other: &str) -> bool {
        !self.text(one).is_empty() && self.text(one) == self.text(other)
    }

    async fn hand_over(&self) -> Result<HandoverOutcome, HandoverError> {
        let env = host::env();
        let (config, paths, store) = (&self.config, &self.paths, &self.store);
        let runs = &|| self.runs && !self.stopped.get();
        let stop = &|| {
            self.stopped.set(self.runs);
            Ok(())
        };
        let (address, cluster_address) = (&|| None, config.cluster_address);
        let node_ips = &|| vec![[10, 0, 0, 5].into()];
        let keys = &KeySupport::default();
        Handover {
            config,
            keys,
            paths,
            env: &env,
            store,
            runs,
            stop,
            address,
            node_ips,
            cluster_address,
        }
        .run()
        .await
    }

    /// Simulates a start of K3s, which writes its bootstrap data to the datastore.
    async fn k3s_runs(&self) {
        self.hand_over().await.unwrap();
        self.store.written.lock().unwrap().push("first-password");
    }

    /// Returns the token that the handover has made the cluster's token.
    fn settled(&self) -> Option<String> {
        let taken = credentials::read(&self.path("db")).unwrap();
        let sealed = self.store.settled.lock().unwrap().clone()?;
        Some(rotation::open(&taken.key, taken.hash, &sealed).unwrap().text())
    }
}

#[tokio::test(start_paused = true)]
async fn k3s_gets_the_token_and_the_authority_of_the_store() {
    let board = Board::new("");

    assert_eq!(board.hand_over().await.unwrap(), HandoverOutcome::Server);

    assert!(board.is_same("k3s/server/token", "db/token"));
    assert!(board.is_same("k3s/server/tls/server-ca.crt", "db/tls/ca.crt"));
    assert!(board.is_same("k3s/server/tls/server-ca.key", "db/tls/ca.key"));
    let written = board.text("etc/config.yaml.d/99-k3s-server.yaml");
    assert!(written.contains("datastore-endpoint: \"https://127.0.0.1:2379\""), "{written}");
    assert!(!written.contains("first-password"), "{written}");
}

#[tokio::test(start_paused = true)]
async fn nothing_changes_at_the_next_start() {
    let board = Board::new("");
    board.hand_over().await.unwrap();
    let inodes = || {
        let names = ["k3s/server/token", "etc/config.yaml.d/99-k3s-server.yaml"];
        names.map(|name| {
            std::os::unix::fs::MetadataExt::ino(&fs::metadata(board.path(name)).unwrap())
        })
    };
    let before = inodes();

    board.hand_over().await.unwrap();

    assert_eq!(inodes(), before);
}

#[tokio::test(start_paused = true)]
async fn k3s_that_started_before_the_datastore_is_restarted_with_the_token() {
    let mut board = Board::new("");
    fs::remove_dir_all(board.path("db")).unwrap();
    board.hand_over().await.unwrap_err();
    board.runs = true;
    board.joins_cluster("first-password");

    board.hand_over().await.unwrap();

    assert!(board.stopped.get());
    assert!(board.is_same("k3s/server/token", "db/token"));
    assert!(board.is_same("k3s/server/tls/server-ca.crt", "db/tls/ca.crt"));
}

#[tokio::test(start_paused = true)]
async fn serving_k3s_keeps_running_when_another_data_directory_is_configured() {
    let mut board = Board::new("");
    board.k3s_runs().await;
    board.runs = true;
    board.config = board.config.clone().with_data_dir(board.path("empty-disk"));

    board.hand_over().await.unwrap();
    board.hand_over().await.unwrap();

    assert!(!board.stopped.get());
}

#[tokio::test(start_paused = true)]
async fn k3s_with_a_configured_datastore_is_not_touched() {
    let board = Board::new("");
    board.put("etc/config.yaml", "datastore-endpoint: https://127.0.0.1:2379\n");

    let outcome = board.hand_over().await.unwrap();

    assert_eq!(
        outcome,
        HandoverOutcome::Left(ConfigOwner::Operator(board.path("etc/config.yaml")))
    );
    assert!(!board.path("k3s").exists() && !board.path("etc/config.yaml.d").exists());
}

#[tokio::test(start_paused = true)]
async fn board_that_joins_another_cluster_takes_its_k3s_along() {
    let mut board = Board::new("");
    board.hand_over().await.unwrap();
    board.put("k3s/server/cred/passwd", "of the first cluster");
    board.put("k3s/agent/etc/k3s-agent-load-balancer.json", "of the first cluster");
    board.put("k3s/agent/containerd/image", "large");
    board.joins_cluster("second-password");
    // K3s keeps running while the datastore restarts.
    board.runs = true;

    board.hand_over().await.unwrap();

    assert!(board.stopped.get());
    assert!(board.is_same("k3s/server/token", "db/token"));
    assert!(board.is_same("k3s/server/tls/server-ca.crt", "db/tls/ca.crt"));
    assert!(!board.path("k3s/server/cred").exists());
    assert!(!board.path("k3s/agent/etc/k3s-agent-load-balancer.json").exists());
    assert!(board.path("k3s/agent/containerd/image").exists());
    let moved = fs::read_dir(board.path("k3s/server")).unwrap().flatten();
    let moved: Vec<_> = moved
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("former-"))
        .map(|entry| fs::read_to_string(entry.path().join("cred/passwd")).unwrap())
        .collect();
    assert_eq!(moved, ["of the first cluster"]);
}

#[tokio::test(start_paused = true)]
async fn authority_that_the_operator_has_placed_stays_even_if_k3s_exits_at_first() {
    let board = Board::new("");
    board.put("k3s/server/tls/server-ca.crt", "own certificate");
    let error = board.hand_over().await.unwrap_err();
    assert!(matches!(error, HandoverError::AuthorityKey(_)) && error.is_configuration(), "{error}");
    assert!(!board.path("k3s/server/token").exists());

    board.put("k3s/server/tls/server-ca.key", "own key");
    assert_eq!(board.hand_over().await.unwrap(), HandoverOutcome::Server);
    board.put("k3s/server/cred/passwd", "written before K3s stores its CAs");
    assert_eq!(board.hand_over().await.unwrap(), HandoverOutcome::Server);

    assert_eq!(board.text("k3s/server/tls/server-ca.crt"), "own certificate");
    assert_eq!(board.text("k3s/server/tls/server-ca.key"), "own key");
    assert_eq!(board.text("k3s/server/token"), "first-password\n");
}

#[tokio::test(start_paused = true)]
async fn k3s_gets_the_chosen_address_unless_the_operator_has_set_one() {
    let mut board = Board::new("");
    let has_chosen =
        |board: &Board| board.text("etc/config.yaml.d/99-k3s-server.yaml").contains("10.0.0.5");
    board.hand_over().await.unwrap();
    assert!(!has_chosen(&board));

    let at = board.dir.path().display();
    board.config = config(&format!("db-dir: {at}/db\ndata-dir: {at}/k3s\n"), &[]);
    board.hand_over().await.unwrap();
    assert!(has_chosen(&board));

    board.put("etc/config.yaml", "node-ip: 10.0.0.9\n");
    board.hand_over().await.unwrap();
    assert!(!has_chosen(&board));
}

/// After an import, the datastore holds data that this K3s encrypted with its own token.
#[tokio::test(start_paused = true)]
async fn token_of_an_imported_k3s_becomes_the_clusters() {
    let board = Board::new("");
    board.put("k3s/server/db/state.db", "");
    board.put("k3s/server/tls/server-ca.crt", "its own");
    board.put("k3s/server/token", "K10own::server:imported-password");
    let left =
        HandoverOutcome::Left(ConfigOwner::NotImported(board.path("k3s/server/db/state.db")));
    assert_eq!(board.hand_over().await.unwrap(), left, "before the import");

    board.store.written.lock().unwrap().push("imported-password");
    assert_eq!(board.hand_over().await.unwrap(), HandoverOutcome::Server);

    assert_eq!(board.settled().as_deref(), Some("imported-password"));
    assert_eq!(board.text("k3s/server/tls/server-ca.crt"), "its own");
    assert_eq!(board.text("k3s/server/token"), "K10own::server:imported-password");

    let board = Board::new("");
    board.put("k3s/server/token", "short");
    board.store.written.lock().unwrap().push("short");
    let outcome = board.hand_over().await.unwrap();
    assert!(matches!(outcome, HandoverOutcome::OwnToken(TokenError::Short { .. })), "{outcome}");
    assert_eq!(board.settled(), None);
}

#[tokio::test(start_paused = true)]
async fn board_without_a_k3s_takes_part_in_one_that_has_its_own_authority() {
    let board = Board::new("");
    board.store.written.lock().unwrap().push("first-password");

    board.hand_over().await.unwrap();

    // K3s gets its CA from the datastore.
    assert!(!board.path("k3s/server/tls/server-ca.crt").exists());
    assert!(board.is_same("k3s/server/token", "db/token"));
}

#[tokio::test(start_paused = true)]
async fn a_token_that_was_changed_on_one_side_becomes_that_of_both() {
    let board = Board::new("");
    board.k3s_runs().await;

    // The token was rotated in the datastore and in K3s while this board was off.
    board.has_token("rotated-on-another-board");
    *board.store.written.lock().unwrap() = vec!["rotated-on-another-board"];
    board.hand_over().await.unwrap();
    assert!(board.is_same("k3s/server/token", "db/token"));
    assert_eq!(board.settled(), None);

    // The operator ran `k3s token rotate` on this board.
    board.put("k3s/server/token", "K10own::server:rotated-by-k3s");
    *board.store.written.lock().unwrap() = vec!["rotated-by-k3s"];
    board.hand_over().await.unwrap();
    assert_eq!(board.settled().as_deref(), Some("rotated-by-k3s"));
    assert_eq!(board.text("k3s/server/token"), "K10own::server:rotated-by-k3s");

    // The operator ran it on another board.
    board.put("k3s/server/token", "K10own::server:rotated-on-another-board");
    let refused = board.hand_over().await.unwrap_err().to_string();
    assert!(refused.contains("is encrypted with another token"), "{refused}");
}

/// K3s writes its token file before it updates the datastore.
#[tokio::test(start_paused = true)]
async fn token_that_k3s_is_changing_is_not_changed_back() {
    let mut board = Board::new("");
    board.k3s_runs().await;
    board.runs = true;
    board.put("k3s/server/token", "K10own::server:rotated-by-k3s");

    board.hand_over().await.unwrap();

    assert_eq!(board.text("k3s/server/token"), "K10own::server:rotated-by-k3s");
    assert_eq!(board.settled(), None);
}

#[tokio::test(start_paused = true)]
async fn interrupted_rotation_completes_only_if_k3s_had_the_new_token() {
    let board = Board::new("");
    board.k3s_runs().await;
    let taken = credentials::read(&board.path("db")).unwrap();
    let next = Token::parse("the-next-password").unwrap().password;
    board.store.announce(rotate::sealed(&host::env(), &taken, &next)).await.unwrap();

    board.hand_over().await.unwrap();
    assert!(board.is_same("k3s/server/token", "db/token"));
    assert_eq!(board.settled(), None);

    *board.store.written.lock().unwrap() = vec!["the-next-password"];
    board.hand_over().await.unwrap();
    assert_eq!(board.text("k3s/server/token"), "the-next-password\n");
    assert_eq!(board.settled().as_deref(), Some("the-next-password"));
}

/// The daemon's user may put anything into its directory.
#[tokio::test(start_paused = true)]
async fn links_and_strange_files_in_the_stores_directory_are_refused() {
    let board = Board::new("");
    board.put("secret", &board.text("db/token"));
    for (name, what) in [("db/token", "secret"), ("db/tls", "elsewhere")] {
        let (name, kept) = (board.path(name), board.path("kept"));
        fs::rename(&name, &kept).unwrap();
        symlink(board.path(what), &name).unwrap();
        fs::remove_dir_all(board.path("elsewhere")).ok();
        assert!(board.hand_over().await.is_err(), "{what}");
        fs::remove_file(&name).unwrap();
        fs::rename(&kept, &name).unwrap();
    }
    let other = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
    let right = board.text("db/tls/ca.key");
    board.put("db/tls/ca.key", &other.signing_key.serialize_pem());
    assert!(board.hand_over().await.unwrap_err().to_string().contains("ca.key"));
    board.put("db/tls/ca.key", &right);
    board.put("db/token", "a-password-without-a-hash");
    assert!(matches!(
        board.hand_over().await,
        Err(HandoverError::Credentials(CredentialsError::Authority { .. }))
    ));
    assert!(!board.path("k3s/server/token").exists(), "nothing was handed over");
}

#[tokio::test(start_paused = true)]
async fn a_k3s_that_starts_before_the_store_has_ever_run_begins_no_datastore() {
    let board = Board::new("disable: traefik\n");
    fs::remove_dir_all(board.path("db")).unwrap();

    assert!(board.hand_over().await.is_err());

    let written = board.text("etc/config.yaml.d/99-k3s-server.yaml");
    assert!(
        written.contains("datastore-endpoint:") && written.contains("token-file:"),
        "{written}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_worker_gets_the_token_in_a_file() {
    let board = Board::new("agent: true\nserver: https://pi-1:6443\ntoken: a-long-random-text\n");

    assert_eq!(board.hand_over().await.unwrap(), HandoverOutcome::Worker);

    assert_eq!(board.text("k3s/agent/join-token"), "a-long-random-text\n");
    let written = board.text("etc/config.yaml.d/99-k3s-server.yaml");
    assert!(!written.contains("datastore") && !written.contains("random"), "{written}");
}

/// Returns the values of a key as K3s sees them: those of the last file, then those of its flags.
fn read_by_k3s(board: &Board, key: &str) -> Vec<String> {
    let dropins = fs::read_dir(board.paths.dropins()).unwrap();
    let mut paths: Vec<_> = dropins.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let layer = |path: &PathBuf| {
        k3s_server_settings::config::read_unnamed_layer(&fs::read(path).unwrap()).0
    };
    let layers: Vec<_> = paths.iter().map(layer).collect();
    let files = k3s_server_settings::config::MergedSettings::merge(&layers, &[], &[].into());
    let arguments = EffectiveConfig::read(&board.paths).arguments;
    files.items(key).iter().chain(arguments.items(key)).map(|item| item.text.clone()).collect()
}

#[tokio::test]
async fn lists_of_the_command_line_reach_k3s_once_and_never_two_networks_of_a_family() {
    let board = Board::new("cluster-cidr: 10.52.0.0/16\ndisable: [traefik, coredns]\n");
    let flags = "--cluster-cidr=10.52.0.0/16 --service-cidr=10.53.0.0/16 --disable traefik";
    board.put("units/k3s.service", &crate::service::effective::tests::unit(flags));

    board.hand_over().await.unwrap();

    assert_eq!(read_by_k3s(&board, "cluster-cidr"), ["10.52.0.0/16"]);
    assert_eq!(read_by_k3s(&board, "service-cidr"), ["10.53.0.0/16"]);
    assert_eq!(read_by_k3s(&board, "disable"), ["coredns", "traefik"]);
}

#[tokio::test]
async fn drop_ins_that_k3s_reads_later_do_not_overrule_and_leave_nothing_behind() {
    let board = Board::new("node-label: [zone=new]\n");
    board.put("etc/config.yaml.d/custom.yaml", "node-label: [zone=old]\nkubelet-arg: v=2\n");
    board.put("etc/config.yaml.d/zzz.yml", "tls-san+: k3s.home\n");

    board.hand_over().await.unwrap();

    assert_eq!(read_by_k3s(&board, "node-label"), ["zone=new"]);
    assert_eq!(read_by_k3s(&board, "tls-san"), ["k3s.home", "pi-1.local"]);
    assert_eq!(read_by_k3s(&board, "kubelet-arg"), ["v=2"]);
    for name in ["custom.yaml", "zzz.yml"] {
        fs::remove_file(board.paths.dropins().join(name)).unwrap();
    }
    board.hand_over().await.unwrap();
    assert_eq!(fs::read_dir(board.paths.dropins()).unwrap().count(), 1);
}

#[tokio::test]
async fn running_k3s_is_restarted_once_for_a_cluster_address_that_its_certificate_lacks() {
    for (in_certificate, is_restarted) in [("10.0.0.500", true), ("10.0.0.50", false)] {
        let mut board = Board::new("cluster-address: 10.0.0.50\n");
        board.put("etc/config.yaml", "tls-san: k3s.home\n");
        board.k3s_runs().await;
        assert_eq!(read_by_k3s(&board, "tls-san"), ["k3s.home", "pi-1.local", "10.0.0.50"]);
        let file = "etc/config.yaml.d/99-k3s-server.yaml";
        board.put(file, &board.text(file).replace("10.0.0.50", "10.0.0.49"));
        board.put("k3s/server/tls/dynamic-cert.json", &format!("[\"{in_certificate}\"]"));
        board.runs = true;

        board.hand_over().await.unwrap();
        assert_eq!(board.stopped.replace(false), is_restarted);
        board.hand_over().await.unwrap();
        assert!(!board.stopped.get());
    }
}
