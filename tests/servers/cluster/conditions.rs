//! `status`, the status page and the metrics report the same conditions, on every server.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use k3s_server::env::host;
use k3s_server::types::unix_seconds;
use serde_json::{Value, json};

use crate::security::worker_client;
use crate::support::cluster::Cluster;
use crate::support::etcd::http_get;
use crate::support::events::assert_mentions;
use crate::support::k3s_port::K3sPort;
use crate::support::machine::{Machine, until};

/// Returns a condition as `status` lists it. The test machine may cause others, such as a full
/// disk.
pub(super) fn listed(machine: &Machine, id: &str, board: Option<&str>) -> Option<Value> {
    let status = machine.cli(&["status", "-o", "json"]).json();
    let all = status["cluster"]["conditions"].as_array()?;
    all.iter().find(|one| one["id"] == id && one["board"].as_str() == board).cloned()
}

/// Waits for the condition, and returns it.
pub(super) fn wait_for_condition(machine: &Machine, id: &str, board: Option<&str>) -> Value {
    let mut found = None;
    until(&format!("{} lists {id}", machine.name), || {
        found = listed(machine, id, board);
        found.is_some()
    });
    found.unwrap()
}

/// Waits until a page on port 2381 contains all these texts, with or without its tags, and returns
/// the page.
pub(super) fn shows(machine: &Machine, path: &str, texts: &[&str]) -> String {
    let mut page = String::new();
    until(&format!("{path} of {} has {texts:?}", machine.name), || {
        page = machine.get(path);
        let plain = without_tags(&page);
        texts.iter().all(|text| page.contains(text) || plain.contains(text))
    });
    page
}

/// Returns the text of an HTML fragment, with single spaces.
fn without_tags(html: &str) -> String {
    let text: String =
        html.split('<').map(|part| part.split_once('>').map_or(part, |it| it.1)).collect();
    one_line(&text)
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits until the status page has the headline of `status`, and this many servers may fail.
fn shows_headline(machine: &Machine, may_fail: u64) {
    until(&format!("the headline of {}", machine.name), || {
        let cluster = &machine.cli(&["status", "-o", "json"]).json()["cluster"];
        let page = machine.get("/");
        let headline = page.split_once("<h1>").and_then(|(_, rest)| rest.split_once("</h1>"));
        headline.is_some_and(|(headline, _)| cluster["headline"] == without_tags(headline))
            && cluster["boards_may_fail"] == may_fail
    });
}

/// Returns the recent events on the status page, without their times.
fn recent_events(machine: &Machine) -> BTreeSet<String> {
    let page = machine.get("/");
    let list = page.split_once("events\">").and_then(|(_, rest)| rest.split_once("</ol>"));
    let items = list.unwrap_or_default().0.split("<li").skip(1);
    items.map(|item| without_tags(item.rsplit_once("<span>").unwrap().1)).collect()
}

#[test]
fn paused_server_reports_its_own_pause_and_blames_no_other_server() {
    let cluster = Cluster::of(3, "");
    let paused = &cluster.machines[cluster.followers()[0]];
    let leader = &cluster.machines[cluster.leader()];
    shows_headline(paused, 1);
    let before = recent_events(paused);

    paused.pause();
    wait_for_condition(leader, "server-away", Some(&paused.name));
    // The pause must exceed the time after which a silent server is unreachable.
    std::thread::sleep(Duration::from_secs(5));
    paused.resume();

    let status = paused.cli(&["status", "-o", "json"]).json();
    assert_eq!(status["cluster"]["boards_may_fail"], 1, "{status}");
    shows_headline(paused, 1);
    let own_pause = format!("{} was away for", paused.name);
    let new = until("the event of the pause", || {
        let new = &recent_events(paused) - &before;
        new.iter().any(|event| event.starts_with(&own_pause)).then_some(new)
    });
    assert!(!new.iter().any(|it| it.contains("quorum") || it.contains("responding")), "{new:?}");
}

#[test]
fn every_server_reports_lost_servers_and_a_lost_quorum() {
    let mut cluster = Cluster::of(3, "");
    let [first, second, third] = &mut cluster.machines[..] else { unreachable!() };
    let k3s = K3sPort::open(second.address);
    for machine in [&*first, second, third] {
        shows_headline(machine, 1);
        shows(machine, "/", &["<dd>ready"]);
        let ready = "k3s_server_board_k3s_ready{board=\"pi-2\"} 1";
        shows(machine, "/metrics", &["k3s_server_boards_may_fail 1", ready]);
    }

    // Only pi-2 can see its K3s stop, but every server must report it.
    drop(k3s);
    third.kill();
    assert!(
        listed(first, "server-away", Some("pi-3")).is_some(),
        "the condition appears together with the member table"
    );
    wait_for_condition(first, "k3s-not-ready", Some("pi-2"));
    let away = wait_for_condition(second, "server-away", Some("pi-3"));
    assert_eq!(away["severity"], "warning");
    assert_mentions(away["remedy"].as_str().unwrap(), &["k3s-server member remove pi-3"]);
    until("both report the same condition", || {
        let [here, there] = [&*first, second].map(|one| listed(one, "server-away", Some("pi-3")));
        here.is_some() && here == there
    });
    let sentence = away["sentence"].as_str().unwrap();
    shows_headline(first, 0);
    shows(first, "/", &[sentence, "k3s-server member remove pi-3"]);
    let gauge = r#"k3s_server_condition{id="server-away",board="pi-3",severity="warning"} 1"#;
    shows(first, "/metrics", &[gauge, "k3s_server_board_up{board=\"pi-3\"} 0"]);
    until("status succeeds with a warning", || {
        let (status, output) = first.command(&["status"]);
        status == 0 && one_line(&output).contains(sentence)
    });

    // Without a quorum, both before and after a restart that cannot complete.
    second.kill();
    assert_eq!(wait_for_condition(first, "no-quorum", None)["severity"], "critical");
    for is_restarted in [false, true] {
        if is_restarted {
            first.kill();
            first.start();
        }
        shows(first, "/", &["<header class=\"answer critical\"", sentence]);
        let gauge = r#"k3s_server_condition{id="no-quorum",board="",severity="critical"} 1"#;
        shows(first, "/metrics", &[gauge, "k3s_server_boards_may_fail 0"]);
    }

    let before = recent_events(first);
    second.start();
    third.start();
    shows_headline(first, 1);
    until("events for the return of pi-3 and of the quorum", || {
        let new = &recent_events(first) - &before;
        new.iter().any(|event| event.contains("pi-3"))
            && new.iter().any(|event| event.contains("quorum"))
    });
    until("the condition has ended", || !first.get("/metrics").contains("server-away"));
}

#[test]
fn status_page_escapes_error_text_and_causes_no_writes() {
    let mut server = Machine::configured("pi-1", "status-page: true\n");
    // A second loopback address is the configured socket, and the node's address represents the
    // LAN.
    let [a, b, c, _] = server.address.octets();
    let (inner, obstacle) = (Ipv4Addr::new(a, b, c, 99), server.dir.join("<script>x&"));
    fs::write(&obstacle, "no directory").unwrap();
    let backups = obstacle.join("backups");
    server
        .set(&format!("metrics-listen: {inner}:2381\netcd-snapshot-dir: {}\n", backups.display()));
    server.up();
    assert!(http_get(&format!("{inner}:2381"), "/").unwrap().contains("<h1>"));

    assert_ne!(server.command(&["etcd-snapshot", "save"]).0, 0);
    let failed = wait_for_condition(&server, "backup-failed", Some("pi-1"));
    assert!(failed["sentence"].as_str().unwrap().contains("<script>x&"), "{failed}");
    let page = shows(&server, "/", &["&lt;script&gt;x&amp;", "<figure>"]);
    assert!(page.matches("<script").count() == 1 && !page.contains(&server.token()), "{page}");
    assert!(page.contains("content-security-policy: default-src 'none'"), "{page}");

    let written = || {
        let metrics = server.get("/metrics");
        let line = metrics.lines().find(|line| line.starts_with("k3s_server_written_bytes"));
        line.expect("the metric").to_owned()
    };
    let settled = until("the writes of the start have ended", || {
        let before = written();
        std::thread::sleep(std::time::Duration::from_secs(5));
        (before == written()).then_some(before)
    });
    (0..100).for_each(|_| drop(server.get("/")));
    assert_eq!(written(), settled);

    assert_mentions(failed["remedy"].as_str().unwrap(), &["k3s-server etcd-snapshot save"]);
    let before = recent_events(&server);
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir_all(&backups).unwrap();
    server.run(&["etcd-snapshot", "save"]);
    shows(&server, "/", &["on-demand-pi-1-"]);
    until("an event for the end of the condition", || {
        (&recent_events(&server) - &before).iter().any(|event| event.contains("&lt;script&gt;"))
    });
    assert_eq!(listed(&server, "backup-failed", Some("pi-1")), None);
}

#[test]
fn invalid_setting_is_a_condition_until_corrected() {
    let mut server = Machine::configured("pi-1", "auto-upgrade: Sonntag\n").started();
    let wrong = wait_for_condition(&server, "configuration-wrong", Some("pi-1"));
    assert_mentions(wrong["remedy"].as_str().unwrap(), &["k3s-server check"]);
    assert!(server.command(&["check"]).1.contains("auto-upgrade"));

    server.unset("auto-upgrade");
    server.stop();
    server.up();

    until("the server has checked itself", || listed(&server, "unknown", Some("pi-1")).is_none());
    assert_eq!(listed(&server, "configuration-wrong", Some("pi-1")), None);
}

#[test]
fn datastore_near_its_quota_is_reported_with_the_largest_kinds_before_a_write_fails() {
    let quota = "cluster-init: true\netcd-arg: [quota-backend-bytes=16777216]\n";
    let server = Machine::configured("pi-1", quota).started();
    let (kv, value) = (server.kv(), "x".repeat(1 << 20));
    for (prefix, count) in [("secrets/default", 10), ("longhorn.io/volumes/default", 4)] {
        (0..count).for_each(|it| kv.put(&format!("/registry/{prefix}/{it}"), &value).unwrap());
    }

    until("the condition names both kinds", || {
        let found = listed(&server, "datastore-nearly-full", None).unwrap_or_default();
        let sentence = found["sentence"].as_str().unwrap_or_default();
        sentence.contains("secrets (10.0 MiB), volumes.longhorn.io (4.0 MiB)")
    });
}

#[test]
fn cluster_with_the_token_of_a_former_example_serves_and_warns() {
    let lines = "cluster-init: true\ntoken: a-long-random-text\n";
    let machine = Machine::configured("pi-1", lines).started();

    let condition = wait_for_condition(&machine, "token-published", None);

    assert_eq!(condition["severity"], "warning");
    assert_mentions(condition["remedy"].as_str().unwrap(), &["token rotate"]);
}

#[test]
fn clock_of_a_worker_is_compared_only_if_its_report_has_the_time() {
    let server = Machine::configured("pi-1", "cluster-init: true\n").started();
    let key = worker_client::register(&server, "w-1");
    let report_until = |clock: Value, id: &str, is_listed: bool| {
        until(&format!("{id} is listed: {is_listed}"), || {
            let mut report = json!({ "name": "w-1", "key": key, "state": { "k3s": "ready" } });
            if !clock.is_null() {
                report["clock"] = clock.clone();
            }
            worker_client::send_blocking(&server, None, &report).unwrap();
            listed(&server, id, Some("w-1")).is_some() == is_listed
        });
    };

    report_until(Value::Null, "worker-away", false);
    assert_eq!(listed(&server, "clock-wrong", Some("w-1")), None);

    let three_days_ago = unix_seconds(host::env().clock.wall()) - 3 * 86_400;
    report_until(json!({ "at": three_days_ago, "synced": false }), "clock-wrong", true);
    report_until(Value::Null, "clock-wrong", false);
}

#[test]
fn status_begins_with_the_headline_and_leaves_raft_to_the_details() {
    let server = Machine::configured("pi-1", "cluster-init: true\n").started();
    let key = worker_client::register(&server, "w-1");
    let report = json!({ "name": "w-1", "key": key, "state": { "k3s": "ready" } });
    server.run(&["etcd-snapshot", "save"]);

    let text = until("the row of the worker", || {
        worker_client::send_blocking(&server, None, &report).unwrap();
        let text = server.run(&["status"]);
        if one_line(&text).contains("w-1 worker yes ready") { Ok(text) } else { Err(text) }
    });

    assert!(text.lines().next().unwrap().contains("No redundancy"), "{text}");
    assert_mentions(&one_line(&text), &["pi-1 server yes", "old, on pi-1", "volumes:", "apps:"]);
    let details = server.run(&["status", "--details"]);
    for word in [" term ", "fsyncs", "voter", "LAG"] {
        assert!(details.contains(word) && !text.contains(word), "{word}:\n{text}\n{details}");
    }
}
