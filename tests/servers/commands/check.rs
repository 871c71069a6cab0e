//! Tests of `check`, which validates a configuration without changing anything.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::support::events::assert_mentions;
use crate::support::fixes::{expect_fix, quoted};
use crate::support::machine::Machine;
use crate::support::require;

#[test]
fn check_of_an_empty_disk_writes_nothing() {
    let server = Machine::configured("pi-1", "cluster-init: true\n");
    let report = passed_check(&server, &[]);
    assert_eq!(report["start"]["does"], "found", "{report}");
    assert!(report["flags"]["equal"].is_null(), "{report}");
    assert!(!server.db_dir().exists());
}

#[test]
fn check_compares_flags_with_a_stopped_servers_disk_without_writing() {
    let mut server = Machine::configured("pi-1", "cluster-init: true\n").started();
    server.put("/registry/namespaces/default", "stored by K3s");
    server.stop();
    let before = server.contents();
    let good = passed_check(&server, &[]);
    assert_eq!(good["start"]["does"], "continue", "{good}");
    assert_mentions(&good["start"]["note"].to_string(), &["cluster-init"]);
    assert_eq!(good["flags"]["equal"], true, "{good}");
    assert_mentions(&good["flags"]["with"].to_string(), &[server.db_dir().to_str().unwrap()]);
    server.configure("service-cidr: 10.99.0.0/16\n");
    let differs = server.cli(&["check", "-o", "json"]);

    assert_eq!(differs.status, 78, "{differs:?}");
    let flags = &differs.json()["flags"];
    let names: Vec<_> = flags["mismatches"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["flag"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["service-cidr"]);
    assert_eq!(flags["mismatches"][0]["origin"]["line"], 7);
    assert_eq!(server.contents(), before);
}

#[test]
fn check_compares_flags_with_the_cluster_to_join() {
    let first = Machine::configured("pi-1", "cluster-init: true\ndisable: [traefik]\n").started();
    let token = first.cli(&["token", "--show"]).done();
    let join = format!("server: {}\ntoken: \"{}\"\n", first.url(), token.trim());
    let joiner = Machine::configured("pi-2", &join);

    let differs = joiner.cli(&["check"]);
    assert_eq!(differs.status, 78, "{differs:?}");
    assert_mentions(&differs.out, &[&first.url(), "disable: [traefik]"]);
    let good = passed_check(&joiner, &["--disable=traefik"]);
    assert!(good["start"]["does"] == "join" && good["flags"]["equal"] == true, "{good}");

    let wrong = format!("{}x", token.trim());
    let wrong = joiner.cli(&["check", "--disable=traefik", "--token", &wrong]);
    assert_eq!(wrong.status, 78, "{wrong:?}");
    expect_fix(&wrong.output(), &["token"]);
    let absent = joiner.cli(&["check", "--server=https://127.0.0.3:2"]);
    assert_eq!(absent.status, 1, "{absent:?}");
    assert_mentions(&absent.out, &["127.0.0.3"]);
    for ran in [&differs, &wrong, &absent] {
        let password = token.trim().rsplit(':').next().unwrap();
        assert!(!ran.out.contains(password) && !ran.err.contains(password), "{ran:?}");
    }
    assert!(!joiner.db_dir().exists(), "nothing was written");
    assert_eq!(fs::read_dir(joiner.config().parent().unwrap()).unwrap().count(), 1);
}

/// Returns the JSON report of a `check` that must pass.
pub(super) fn passed_check(server: &Machine, arguments: &[&str]) -> serde_json::Value {
    let ran = server.cli(&[&["check", "-o", "json"], arguments].concat());
    assert_eq!(ran.status, 0, "{ran:?}");
    ran.json()
}

fn shell(line: &str) {
    let ran = Command::new("sh").args(["-c", line]).output().unwrap();
    assert!(ran.status.success(), "{line}: {ran:?}");
}

/// Root runs `check` while another account owns the data. The test runs each printed fix.
#[test]
fn as_root_check_finds_files_that_the_service_account_cannot_read() {
    require::root();
    let server = Machine::configured("pi-1", "cluster-init: true\n");
    let place = server.dir.clone();
    fs::set_permissions(&place, fs::Permissions::from_mode(0o755)).unwrap();
    let token = place.join("token");
    fs::write(&token, "correct-horse-battery\n").unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    server.configure(&format!("cluster-init: true\ntoken-file: {}\n", token.display()));
    fs::create_dir(server.db_dir()).unwrap();
    shell(&format!("chown nobody: {}", server.db_dir().display()));
    // `chgrp {group} {path} && chmod {mode} {path}`
    for file in [token, server.config()] {
        let refused = server.cli(&["check"]);
        assert_eq!(refused.status, 78, "{refused:?}");
        let fix = expect_fix(&refused.out, &[file.to_str().unwrap()]);
        shell(quoted(&fix, "chgrp"));
    }
    server.cli(&["check"]).done();

    // Files that a command run as root has left behind.
    let left = server.db_dir().join("wal");
    fs::create_dir(&left).unwrap();
    fs::write(left.join("log"), "").unwrap();
    fs::set_permissions(left.join("log"), fs::Permissions::from_mode(0o600)).unwrap();
    let refused = server.cli(&["check"]);
    assert_eq!(refused.status, 78, "{refused:?}");
    shell(quoted(&expect_fix(&refused.out, &["nobody"]), "chown"));
    server.cli(&["check"]).done();
}

#[test]
fn check_refuses_a_finished_reset_that_is_still_configured() {
    let mut server = Machine::configured("pi-1", "cluster-init: true\n").started();
    server.stop();
    server.configure("cluster-reset: true\n");
    server.cli(&["check"]).done();
    assert_eq!(server.try_start(&[]).status, 0, "the reset failed");
    let checked = server.cli(&["check"]);
    assert_eq!((checked.status, server.try_start(&[]).status), (78, 78), "{checked:?}");
    expect_fix(&checked.out, &["cluster-reset"]);
    server.configure("");
    server.cli(&["check"]).done();
    server.up();
}

#[test]
fn worker_refuses_the_commands_of_a_server_with_one_message() {
    let lines = "agent: true\nserver: https://127.0.0.1:6443\ntoken: a-long-secret-text\n";
    let worker = Machine::configured("pi-4", lines);
    for command in [
        "member list",
        "restart pi-4",
        "rollout resume",
        "etcd-snapshot save",
        "volume list",
        "token --show",
        "kubeconfig",
        "address",
        "config apply",
        "config new-board",
    ] {
        let (status, output) = worker.command(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(status, 1, "{command}: {output}");
        assert_mentions(&output, &["worker"]);
        expect_fix(&output, &["server"]);
    }
}
