//! Tests of the preview together with the edit that each board's step makes in its files.
//!
//! `APPLY_SEED=7` repeats one run of the property test, and `APPLY_SEEDS=1000` makes more of them.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use super::*;
use crate::boards::K3sState;
use crate::rollout::record::settings::BoardSettings;
use crate::rollout::released_tests::settings_of_0_6_0;
use crate::rollout::{BoardState, RolloutBoard};
use k3s_server_base::testkit::Random;
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::config_editor::ConfigFiles;
use k3s_server_k3s::shared_settings::entries::{BoardEntries, FileOutline};
use k3s_server_k3s::shared_settings::shared_values::K3sStart;
use k3s_server_settings::critical_flags;

/// A board's files in the order in which they are read.
const FILE_NAMES: [&str; 4] =
    ["c.d/00-from-k3s.yaml", "c", "c.d/50-playbook.yaml", "c.d/zz-this-board.yaml"];

fn files(texts: [&str; 4]) -> ConfigFiles {
    let named = FILE_NAMES.into_iter().zip(texts);
    ConfigFiles::new(named.map(|(name, text)| (name.to_owned(), text.to_owned())).collect())
}

fn main_file(text: &str) -> ConfigFiles {
    files(["", text, "", ""])
}

fn request(text: &str, made_equal: &[&str]) -> ApplyRequest {
    let file = main_file(text);
    let made_equal = made_equal.iter().map(|key| (*key).to_owned()).collect();
    ApplyRequest::of_file(&file.layers()[1], &file.merged(), made_equal)
}

fn is_worker(files: &ConfigFiles) -> bool {
    files.merged().one("agent").is_some()
}

/// Returns the report of a board that runs with its files.
fn report(files: &ConfigFiles) -> BoardSettings {
    let merged = files.merged();
    let digests =
        shared_values::digests(&shared_values::of(&merged, BoardRole::worker_if(is_worker(files))));
    let mut settings = BoardSettings { configures_k3s: true, ..BoardSettings::default() };

    settings.entries =
        Some(BoardEntries::of(&files.layers(), &merged, BoardRole::worker_if(is_worker(files))));
    settings.k3s = Some(K3sStart { given: digests.clone(), ..K3sStart::default() });
    settings.daemon = digests.clone();
    settings.files = digests;
    settings
}

/// Returns the values in force, sorted and separated by spaces.
fn value(files: &ConfigFiles, key: &str) -> String {
    let mut texts: Vec<_> = files.merged().items(key).iter().map(|it| it.text.clone()).collect();
    texts.sort();
    texts.join(" ")
}

struct TestCluster {
    boards: Vec<ConfigFiles>,
    state: ClusterSettings,
    /// The main file with which all daemons were started, if it has been edited since.
    main_at_start: Option<FileOutline>,
}

impl TestCluster {
    fn new(boards: Vec<ConfigFiles>) -> Self {
        Self { boards, state: ClusterSettings::default(), main_at_start: None }
    }

    fn set_flag(&mut self, flag: &str, text: &str) {
        let change = critical_flags::change(&self.state.flags, flag, text, UNIX_EPOCH, "");
        self.state.flags = change.unwrap().record;
    }

    fn preview(&mut self, request: &ApplyRequest) -> Preview {
        self.state.view.boards.clear();
        for (index, files) in self.boards.iter().enumerate() {
            let mut settings = report(files);
            if let Some(outline) = &self.main_at_start {
                settings.entries.as_mut().unwrap().main_at_start = outline.clone();
            }

            let settings = Some(settings);
            self.state.view.boards.push(RolloutBoard {
                name: index.to_string(),
                is_worker: is_worker(files),
                state: Some(BoardState { settings, k3s: K3sState::Ready, ..BoardState::default() }),
                ..RolloutBoard::default()
            });
        }
        self.state.preview_file(request).unwrap()
    }

    /// Performs all steps, and checks that the preview has named exactly the boards that change.
    fn roll_out(&mut self, request: &ApplyRequest) -> Preview {
        let preview = self.preview(request);

        for (index, files) in self.boards.iter_mut().enumerate() {
            let change = preview.change.clone().for_step(is_worker(files), false);
            let edited = change.apply_to(files).unwrap();
            assert_eq!(edited != *files, preview.daemon_restarts.contains(&index.to_string()));
            assert!(change.apply_to(&edited).unwrap() == edited, "a repeated step has an effect");
            *files = edited;
        }

        for (flag, transition) in &preview.change.flags {
            self.set_flag(flag, &transition.to);
        }
        let stored = serde_json::to_vec(&preview.change).unwrap();
        self.state.last = serde_json::from_slice(&stored).unwrap();
        self.state.is_last_reverted = false;
        preview
    }

    fn apply(&mut self, text: &str) -> Preview {
        self.roll_out(&request(text, &[]))
    }

    fn values(&self, key: &str) -> Vec<String> {
        self.boards.iter().map(|files| value(files, key)).collect()
    }
}

#[test]
fn imported_settings_stay_until_the_file_names_them() {
    let imported = "flannel-backend: none\ndisable: servicelb\netcd-s3-bucket: b\n";
    let mut cluster = TestCluster::new(vec![files([imported, "", "", ""])]);
    cluster.set_flag("flannel-backend", "none");
    cluster.set_flag("disable", "servicelb");

    let preview = cluster.apply("disable: traefik");
    assert_eq!(preview.lines.0.iter().filter(|it| matches!(it.effect, Effect::Kept(_))).count(), 3);
    assert_eq!(cluster.values("disable"), ["servicelb traefik"]);
    assert_eq!(cluster.values("flannel-backend"), ["none"]);

    let preview = cluster.apply("etcd-s3-bucket: b");
    assert!(preview.keys.iter().all(|change| !change.takes_back));
    assert_eq!(cluster.values("disable"), ["servicelb"]);

    let preview = cluster.apply("flannel-backend: vxlan");
    assert_eq!(cluster.values("flannel-backend"), [""]);
    assert_eq!(cluster.values("etcd-s3-bucket"), [""]);
    assert_eq!(preview.lines.0.last().unwrap().dropins, ["00-from-k3s.yaml"]);
}

#[test]
fn make_equal_spares_only_the_boards_dropin() {
    let boards =
        vec![main_file("v: 1"), files(["", "v: 1", "v: 2", ""]), files(["", "v: 1", "", "v: 3"])];
    let mut cluster = TestCluster::new(boards);
    assert!(cluster.apply("v: 1").plan.is_none());

    cluster.roll_out(&request("v: 1", &["v"]));
    assert_eq!(cluster.values("v"), ["1", "1", "3"]);

    let preview = cluster.apply("v: 4");
    assert_eq!(cluster.values("v"), ["4", "4", "3"]);
    assert!(!preview.k3s_restarts.contains("2"));
    assert_eq!(preview.keys[0].boards, ["0", "1"]);
}

#[test]
fn new_argument_replaces_only_one_that_it_contradicts() {
    let own = main_file("agent: true\nkubelet-arg: [--v=9, feature-gates=A=true, max-pods=200]");
    let mut cluster = TestCluster::new(vec![main_file(""), own]);

    let preview = cluster.apply("kubelet-arg: [v=2, feature-gates=B=true]");

    let expected = "feature-gates=A=true feature-gates=B=true max-pods=200 v=2";
    assert_eq!(cluster.values("kubelet-arg")[1], expected);
    assert_eq!(preview.replaced_own_values["kubelet-arg"], ["1"]);
}

#[test]
fn input_file_is_needed_only_where_its_value_takes_effect() {
    let boards =
        vec![main_file(""), files(["", "", "", "resolv-conf: /own"]), main_file("agent: true")];

    let preview =
        TestCluster::new(boards).apply("kube-apiserver-arg: audit-policy-file=/a\nresolv-conf: /b");

    let boards: Vec<_> = preview.input_files.iter().map(|it| it.boards.clone()).collect();
    assert_eq!(boards, [["0", "1"], ["0", "2"]]);
}

#[test]
fn port_through_which_workers_join_changes_only_without_workers() {
    for line in ["https-listen-port: 7443", "supervisor-port: 9345"] {
        let mut cluster = TestCluster::new(vec![main_file("")]);
        assert!(cluster.preview(&request(line, &[])).plan.is_some(), "{line}");

        cluster.state.view.boards.push(RolloutBoard { is_worker: true, ..RolloutBoard::default() });
        assert!(cluster.state.preview_file(&request(line, &[])).is_err(), "{line}");
    }
}

#[test]
fn new_plus_is_a_change_that_restarts_k3s() {
    let before = main_file("kubelet-arg: v=2");
    let mut cluster = TestCluster::new(vec![before.clone()]);

    assert_eq!(cluster.apply("kubelet-arg+: v=2").k3s_restarts.len(), 1);
    assert!(cluster.boards[0].extends_more_lists_than(&before));
    assert!(cluster.apply("kubelet-arg+: v=2").plan.is_none());
}

#[test]
fn address_of_one_board_is_not_spread() {
    for (argument, is_spread) in [
        ("nodeport-addresses=10.0.0.2/32", false),
        ("nodeport-addresses=127.0.0.0/8,10.0.0.1/24", false),
        ("metrics-bind-address=[fd00::1]:10249", false),
        ("nodeport-addresses=10.0.0.0/24", true),
        ("metrics-bind-address=0.0.0.0:10249", true),
    ] {
        let mut cluster = TestCluster::new(vec![main_file("")]);
        let preview = cluster.apply(&format!("kube-proxy-arg: '{argument}'"));
        assert_eq!(preview.plan.is_some(), is_spread, "{argument}");
    }
}

#[test]
fn first_apply_keeps_a_line_that_the_boot_file_or_the_workers_never_had() {
    let server = main_file("cluster-servers: a\ndebug: true\nv: 1");
    let worker = main_file("cluster-servers: a\ndebug: true\nagent: true");
    let boot_file = Some(request("debug: true", &[]).file.outline());

    for (boards, boot_file) in [(vec![server.clone()], boot_file), (vec![server, worker], None)] {
        let mut cluster = TestCluster::new(boards);
        cluster.roll_out(&ApplyRequest { boot_file, ..request("cluster-servers: a", &[]) });
        assert!(cluster.boards[0] == main_file("cluster-servers: a\nv: 1\n"));
    }
}

#[test]
fn edited_copy_of_one_servers_file_spreads_only_the_edit() {
    let copy = "default-runtime: nvidia\ntls-san: a\n";
    let edited = format!("{copy}debug: true");
    let boards = vec![main_file(copy), main_file("tls-san: b")];
    let mut cluster = TestCluster::new(boards.clone());

    cluster.apply(&edited);
    assert!(cluster.boards[1] == main_file("tls-san: b\ndebug: true\n"));
    assert!(cluster.apply(&edited).plan.is_none());

    cluster.roll_out(&request(&edited, &["tls-san"]));
    assert_eq!(cluster.values("tls-san"), ["a", "a"]);

    let mut unedited = TestCluster::new(boards);
    unedited.apply(copy);
    assert_eq!(unedited.values("default-runtime"), ["nvidia", "nvidia"]);
}

#[test]
fn file_that_failed_on_the_first_board_is_not_the_previous_version() {
    let mut cluster = TestCluster::new(vec![main_file("v: 1"), main_file("v: 9")]);
    cluster.apply("v: 1");
    cluster.state.last = cluster.preview(&request("v: 2", &[])).change;
    cluster.state.is_last_reverted = true;

    assert!(cluster.apply("v: 1").plan.is_none());
}

#[test]
fn edit_that_has_reached_only_some_boards_is_resumed() {
    let imported = files(["v: 1", "", "", ""]);
    let mut cluster = TestCluster::new(vec![imported.clone(); 2]);
    cluster.apply("v: 2");
    cluster.boards[1] = imported;
    cluster.state.is_last_partial = true;

    cluster.apply("v: 2");

    assert_eq!(cluster.values("v"), ["2", "2"]);
}

#[test]
fn card_with_the_first_file_catches_up_and_keeps_its_own_items() {
    let first = "v: 1\ndebug: true\ntls-san: a\n";
    let mut cluster = TestCluster::new(vec![main_file(first)]);
    cluster.apply("v: 2\ntls-san: b");
    cluster.apply("v: 3\ntls-san: c");
    let card = main_file(&format!("{first}tls-san+: mine"));
    let last = &cluster.state.last;

    let caught_up = last.catching_up().apply_to(&card).unwrap();

    assert_eq!(["v", "debug", "tls-san"].map(|key| value(&caught_up, key)), ["3", "", "c mine"]);
    assert_eq!(last.missed_keys(&report(&card), false).len(), 3);
    assert!(last.missed_keys(&report(&caught_up), false).is_empty());
}

#[test]
fn server_spreads_its_main_file_but_not_its_dropins() {
    let started = main_file("debug: true");
    let edited = files(["", "v: 1", "tls-san: a", "v: 2"]);
    let at_start = report(&started).entries.unwrap().main_at_start;
    let request =
        ApplyRequest::of_server(&edited.layers(), &edited.merged(), &at_start, None, [].into());
    let mut cluster = TestCluster::new(vec![edited, started]);
    cluster.main_at_start = Some(at_start);

    cluster.roll_out(&request);

    assert_eq!(["v", "debug", "tls-san"].map(|key| value(&cluster.boards[1], key)), ["1", "", ""]);
}

#[test]
fn neither_a_report_nor_a_workers_job_has_a_secret_of_the_servers() {
    let file = "etcd-s3-secret-key: hidden\nkube-apiserver-arg: oidc-client-secret=hidden";
    let mut cluster = TestCluster::new(vec![main_file(file)]);
    cluster.apply(file);

    let job = cluster.apply(file).change.for_step(true, false);

    assert!(!serde_json::to_string(&(job, report(&cluster.boards[0]))).unwrap().contains("hidden"));
}

#[test]
fn file_after_one_of_0_6_0_deletes_its_lines_but_no_own_or_imported_ones() {
    let board = files(["etcd-s3-bucket: b", "v: 2\ndebug: true", "", ""]);
    let mut cluster = TestCluster::new(vec![board]);
    cluster.state.last = settings_of_0_6_0();

    cluster.apply("");

    let values = ["v", "debug", "etcd-s3-bucket"].map(|key| value(&cluster.boards[0], key));
    assert_eq!(values, ["", "true", "b"]);
}

/// The keys of the property test, each with a pattern in which `%` stands for a number.
const PATTERNS: [(&str, &str); 6] = [
    ("default-runtime", "runtime-%"),
    ("etcd-snapshot-retention", "%"),
    ("etcd-s3-secret-key", "secret-%"),
    ("kubelet-arg", "flag-%=1"),
    ("kube-apiserver-arg", "flag-%=1"),
    ("tls-san", "host-%.example"),
];

type Lines = BTreeMap<&'static str, Vec<String>>;

fn is_list(key: &str) -> bool {
    config::keys::find(key).unwrap().is_list()
}

/// Generates files in which no value occurs twice by chance.
struct Generator {
    random: Random,
    counter: u32,
}

impl Generator {
    fn add_value(&mut self, lines: &mut Lines, key: &'static str, pattern: &str) {
        self.counter += 1;
        let values = lines.entry(key).or_default();
        if !is_list(key) {
            values.clear();
        }
        values.push(pattern.replace('%', &self.counter.to_string()));
    }

    fn with_more_values(&mut self, mut lines: Lines, one_in: u64) -> Lines {
        for (key, pattern) in PATTERNS {
            if self.random.below(one_in) == 0 {
                self.add_value(&mut lines, key, pattern);
            }
        }
        lines
    }

    fn text(&mut self, lines: &Lines, plus: &str) -> String {
        let mut text = String::new();
        for (key, values) in lines.iter().filter(|(_, values)| !values.is_empty()) {
            text += &if !is_list(key) {
                format!("{key}: {} # why\n", values[0])
            } else if self.random.below(2) == 0 {
                format!("{key}{plus}: [{}]\n", values.join(", "))
            } else {
                format!("{key}{plus}:\n  # note\n  - {}\n", values.join(" # why\n  - "))
            };
        }
        text
    }

    fn dropin(&mut self) -> String {
        let lines = self.with_more_values(Lines::new(), 4);
        self.text(&lines, "+")
    }

    /// Returns three servers and a worker. The third server has edited its copy of the file, and
    /// the worker's file is no copy of it.
    fn boards(&mut self, file: &Lines) -> Vec<ConfigFiles> {
        let imported = self.dropin();
        let mut boards = Vec::new();

        for index in 0..4 {
            let lines = match index {
                0 | 1 => file.clone(),
                2 => self.with_more_values(file.clone(), 3),
                _ => self.with_more_values(Lines::new(), 2),
            };
            let role = if index == 3 { "agent: true\n" } else { "" };
            let main = self.text(&lines, "") + role;
            boards.push(files([&imported, &main, &self.dropin(), &self.dropin()]));
        }
        boards
    }
}

/// Checks one board after the values of `key` in the cluster's file went from `old` to `new`.
fn check_edit(
    before: &ConfigFiles,
    after: &ConfigFiles,
    key: &str,
    old: &[String],
    new: &[String],
) {
    for (other, _) in PATTERNS.iter().filter(|(other, _)| *other != key) {
        assert_eq!(value(after, other), value(before, other), "{other} changed with {key}");
    }
    assert_eq!(after.layers()[3], before.layers()[3], "the board's drop-in has changed");
    let notes =
        |files| serde_json::to_string::<ConfigFiles>(files).unwrap().matches("# note").count();
    assert_eq!(notes(after), notes(before));

    let is_used = !is_worker(before) || config::keys::find(key).unwrap().agent;
    let is_pinned =
        !is_list(key) && before.layers()[3].assignments.iter().any(|it| it.key.name == key);
    let mut expected: Vec<_> = value(before, key).split_whitespace().map(str::to_owned).collect();
    if is_used && !is_pinned {
        let added: Vec<_> = new.iter().filter(|value| !old.contains(value)).cloned().collect();
        if !is_list(key) && !added.is_empty() {
            expected.clear();
        }
        expected.retain(|value| new.contains(value) || !old.contains(value));
        expected.extend(added);
        expected.sort();
    }
    assert_eq!(value(after, key), expected.join(" "), "{key}");
}

fn run_with_seed(seed: u64) {
    println!("APPLY_SEED={seed}");
    let mut generator = Generator { random: Random::new(seed), counter: 0 };
    let mut file = generator.with_more_values(Lines::new(), 2);
    let mut cluster = TestCluster::new(generator.boards(&file));

    for _ in 0..5 {
        let (key, pattern) = *generator.random.pick(&PATTERNS);
        let old = file.entry(key).or_default().clone();
        if old.is_empty() || generator.random.below(2) == 0 {
            generator.add_value(&mut file, key, pattern);
        } else {
            file.insert(key, old[1..].to_vec());
        }

        let boards_before = cluster.boards.clone();
        let text = generator.text(&file, "");
        cluster.apply(&text);

        for (before, after) in boards_before.iter().zip(&cluster.boards) {
            check_edit(before, after, key, &old, &file[key]);
        }
        assert!(cluster.apply(&text).plan.is_none(), "a second apply has an effect");
    }
}

#[test]
fn editing_one_key_changes_no_other_value_and_a_second_apply_changes_nothing() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());

    match number("APPLY_SEED") {
        Some(seed) => run_with_seed(seed),
        None => (0..number("APPLY_SEEDS").unwrap_or(8)).for_each(run_with_seed),
    }
}

#[test]
fn card_catches_up_on_a_file_of_0_6_0() {
    let mut cluster = TestCluster::new(vec![main_file("v: 2")]);
    cluster.state.last = settings_of_0_6_0();

    for _ in 0..2 {
        let card = cluster.state.last.catching_up().apply_to(&main_file("v: 1")).unwrap();
        assert_eq!(value(&card, "v"), "2");
        cluster.apply("v: 2");
    }
}

#[test]
fn first_apply_keeps_an_item_that_no_worker_has() {
    let file = "cluster-servers: a\nkubelet-arg: [v=1]\n";
    let server = main_file(&file.replace("v=1", "v=1, max-pods=200"));
    let mut cluster = TestCluster::new(vec![server, main_file(&format!("{file}agent: true"))]);

    cluster.apply(&format!("{file}debug: true"));

    assert_eq!(cluster.values("kubelet-arg"), ["max-pods=200 v=1", "v=1"]);
}

#[test]
fn make_equal_has_a_step_for_an_absent_board() {
    let mut cluster = TestCluster::new(vec![main_file("v: 1")]);
    cluster.apply("v: 1");
    cluster.state.view.boards.push(RolloutBoard { is_worker: true, ..RolloutBoard::default() });

    let preview = cluster.state.preview_file(&request("v: 1", &["v"])).unwrap();

    assert!(preview.plan.is_some());
}
