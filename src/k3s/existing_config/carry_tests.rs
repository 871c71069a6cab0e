//! Tests which settings the first start copies from K3s' configuration.

use expect_test::expect;

use super::super::differences::import_blocker;
use super::super::effective::tests::{Board, unit};
use super::*;
use k3s_server_settings::config::{ConfigPaths, HostFacts};

pub(crate) fn load(board: &Board) -> LoadedConfig {
    let paths =
        ConfigPaths { default_file: board.path("own/config.yaml"), ..ConfigPaths::default() };
    let environment = [("K3S_DB_DIR".to_owned(), board.path("db").display().to_string())].into();
    let request =
        ConfigSources { command_line: Vec::new(), environment, host: HostFacts::default(), paths };
    config::load(&request).unwrap()
}

/// Returns the output of a first start, and the configuration that the daemon then reads.
fn carry(board: &Board) -> (String, Config) {
    let mut output = Vec::new();
    if let Some(carried) = plan(&load(board), &board.paths()) {
        carried.keep(&board.paths(), &mut output).unwrap();
    }
    (board.shown(&String::from_utf8(output).unwrap()), load(board).config)
}

#[test]
fn relevant_settings_are_copied_from_every_source() {
    let flags = "--service-cidr 10.53.0.0/16 --cluster-dns 10.53.0.9 --disable traefik \
                 -d $D/ssd --cluster-init --token not-this --kubelet-arg v=2";
    let board = Board::new(&[
        ("own/config.yaml", "cluster-init: true\netcd-snapshot-retention: 3\n"),
        ("units/k3s.service", &(unit(flags) + "EnvironmentFile=$D/env\n")),
        ("env", "AWS_SECRET_ACCESS_KEY='a \"secret\"'\n"),
        ("k3s/config.yaml", "disable: servicelb\netcd-s3-bucket: b\netcd-snapshot-retention: 28\n"),
    ]);

    let (output, config) = carry(&board);

    expect![[r#"
        settings of K3s for $D/own/config.yaml.d/00-from-k3s.yaml
          service-cidr: 10.53.0.0/16  ($D/units/k3s.service)
          cluster-dns: 10.53.0.9  ($D/units/k3s.service)
          disable: servicelb,traefik  ($D/units/k3s.service)
          etcd-s3-secret-key: ********  ($D/env)
          etcd-s3-bucket: b  ($D/k3s/config.yaml)
          data-dir: $D/ssd  ($D/units/k3s.service)
          token: ********  ($D/units/k3s.service)
    "#]]
    .assert_eq(&output);
    assert_eq!(config.text("etcd-s3-secret-key"), "a \"secret\"");
    assert_eq!(
        (config.text("etcd-snapshot-retention"), &config.data_dir),
        ("3", &board.path("ssd"))
    );
    assert_eq!(import_blocker(&config, &board.read()), None);
    assert_eq!(carry(&board).0, "", "said and written once");
}

#[test]
fn dropin_follows_k3s_until_the_board_joins_and_the_main_file_wins() {
    let board = Board::new(&[("own/config.yaml", ""), ("k3s/config.yaml", "disable: traefik\n")]);
    carry(&board);
    board.put("k3s/config.yaml", "");
    assert!(carry(&board).1.texts("disable").is_empty());
    board.put("k3s/config.yaml", "etcd-snapshot-retention: 7\ndisable: coredns\n");
    carry(&board);

    board.put("db/node.json", "");
    board.put("k3s/config.yaml", "");
    board.put("own/config.yaml", "etcd-snapshot-retention: 9\n");

    let (_, config) = carry(&board);
    assert_eq!((config.text("disable"), config.text("etcd-snapshot-retention")), ("coredns", "9"));
}

#[test]
fn invalid_settings_are_reported_and_the_rest_is_copied() {
    let theirs = "etcd-arg: quota-backend-bytes=lots\ncluster-cidr: 10.50.0.0/16\n\
                  data-dir: $D/data\netcd-snapshot-dir: $D/data/server/db/snapshots\n";
    let board = Board::new(&[("own/config.yaml", ""), ("k3s/config.yaml", theirs)]);

    let (output, config) = carry(&board);

    assert!(output.contains("not carried over: etcd-arg, because"), "{output}");
    assert!(output.contains("not carried over: etcd-snapshot-dir, because only root"), "{output}");
    assert_eq!(config.text("cluster-cidr"), "10.50.0.0/16");
}

#[test]
fn joining_server_copies_cluster_flags_unless_it_was_a_sqlite_cluster() {
    let own = "server: https://pi-1:6443\ntoken: a-long-random-text\ndata-dir: $D/data\n";
    for (datastore, disable) in
        [("etcd/member/wal/0.wal", "traefik"), ("state.db", ""), ("../token", "traefik")]
    {
        let board = Board::new(&[
            ("own/config.yaml", own),
            ("k3s/config.yaml", "disable: traefik\nnode-name: kitchen\n"),
            (&format!("data/server/db/{datastore}"), ""),
        ]);
        let (_, config) = carry(&board);
        assert_eq!((config.text("disable"), &*config.node_name), (disable, "kitchen"));
    }
}

#[test]
fn s3_locations_are_not_mixed_and_an_external_datastore_is_left_alone() {
    let theirs = "etcd-s3-bucket: old\netcd-s3-folder: old\n";
    let board =
        Board::new(&[("own/config.yaml", "etcd-s3-bucket: new\n"), ("k3s/config.yaml", theirs)]);
    assert_eq!(carry(&board).1.text("etcd-s3-folder"), "");
    board.put("k3s/config.yaml", "datastore-endpoint: https://127.0.0.1:2379\ndisable: traefik\n");
    assert_eq!(carry(&board).1.text("disable"), "");
}

/// Returns `server`, `cluster-init` and `token` after a first start on the host `pi-1`.
fn membership(files: &[(&str, &str)]) -> (String, bool, String) {
    let board = Board::new(&[("own/config.yaml.d/a.yaml", "node-name: pi-1\ndata-dir: $D/data\n")]);
    files.iter().for_each(|(name, text)| board.put(name, text));
    let config = carry(&board).1;
    (
        config.text("server").to_owned(),
        config.boolean("cluster-init"),
        config.text("token").to_owned(),
    )
}

#[test]
fn new_board_joins_the_cluster_that_k3s_files_name() {
    const FILE: &str = "k3s/config.yaml";
    let (url, token) = ("https://pi-0:6443", "a-long-random-text");
    let joins = "server: https://pi-0:6443\ntoken: a-long-random-text\n";
    let variables = "K3S_URL=https://pi-0:6443\nK3S_TOKEN=a-long-random-text\n";
    let (init, own) = ("cluster-init: true\n", "own/config.yaml");
    let (both, names_itself) = (format!("{joins}{init}"), joins.replace("pi-0", "pi-1.lan") + init);
    for (files, expected) in [
        (&[(FILE, joins)][..], (url, false, token)),
        (&[("k3s/config.yaml.d/join.yml", joins)], (url, false, token)),
        (&[("units/k3s.service.env", variables)], (url, false, token)),
        (
            &[(own, "agent: true\n"), ("units/k3s-agent.service.env", variables)],
            (url, false, token),
        ),
        (&[(FILE, init)], ("", true, "")),
        (&[(FILE, &both)], (url, false, token)),
        (&[(FILE, &names_itself)], ("", true, token)),
        (&[(FILE, init), (own, joins)], (url, false, token)),
        // A K3s with data is imported only on request.
        (&[(FILE, &both), ("data/server/db/etcd/name", "")], ("", false, "")),
    ] {
        let (server, bootstraps, token) = membership(files);
        assert_eq!((&*server, bootstraps, &*token), expected, "{files:?}");
    }
}

#[test]
fn corrected_token_counts_until_the_board_has_joined() {
    let own = "agent: true\nserver: https://pi-0:6443\n";
    let board =
        Board::new(&[("own/config.yaml", own), ("k3s/config.yaml", "token: a-mistyped-token\n")]);
    carry(&board);
    board.put("k3s/config.yaml.d/99-k3s-server.yaml", "");

    board.put("k3s/config.yaml", "token: the-correct-token\n");
    assert!(plan(&load(&board), &board.paths()).unwrap().is_outdated());
    assert_eq!(carry(&board).1.text("token"), "the-correct-token");

    board.put("db/worker.json", "");
    board.put("k3s/config.yaml", "token: a-much-later-token\n");
    assert_eq!(carry(&board).1.text("token"), "the-correct-token");
}

#[test]
fn new_board_does_not_start_with_an_invalid_file_of_k3s() {
    for (theirs, is_refused) in [
        ("server: pi-0\n", true),
        ("\tserver: [https://pi-0:6443\n", true),
        ("cluster-cidr: 10.42.0.0/99\n", true),
        ("etcd-snapshot-retention: many\n", false),
    ] {
        let board =
            Board::new(&[("own/config.yaml", "data-dir: $D/data\n"), ("k3s/config.yaml", theirs)]);
        let carried = plan(&load(&board), &board.paths()).unwrap();
        assert_eq!(carried.refusal.is_some(), is_refused, "{theirs}");
    }
}
