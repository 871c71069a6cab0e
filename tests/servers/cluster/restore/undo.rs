//! The commands and files that describe quarantined data know every write in it, and lead to the
//! newest data of any server.

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::orders::{quarantined, run_confirmed, split_command};
use super::other_servers::{three, wait_for_value};
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::{expect_fix, quoted};
use crate::support::machine::{Machine, until};

fn first_listed(machine: &Machine) -> Value {
    machine.cli(&["quarantine", "list", "-o", "json"]).json()[0].clone()
}

fn revision(machine: &Machine) -> i64 {
    machine.json(&["get", "kept"])["header"]["revision"].as_i64().unwrap()
}

/// Returns what `quarantine delete` prints before its question, which is declined.
fn before_deletion(machine: &Machine, name: &str) -> String {
    let declined = machine.cli(&["quarantine", "delete", name]);
    assert_eq!(declined.status, 1, "{declined:?}");
    declined.out
}

#[test]
fn undo_is_refused_with_the_command_that_restores_the_newest_data_of_any_server() {
    let (mut cluster, backup) = three();
    cluster.machines[0].stop();
    until("the others accept a write", || {
        cluster.machines[1].etcdctl(&["put", "late", "yes"]).0 == 0
    });
    let last =
        cluster.machines[1].json(&["get", "late"])["kvs"][0]["mod_revision"].as_i64().unwrap();
    cluster.machines[2].kill();
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    let former = quarantined(&cluster.machines[0]).remove(0);
    let undo = ["restore", &former, "--yes"];

    // pi-2 is restarting with its order, and has not quarantined its data.
    let (status, output) = cluster.machines[0].command(&undo);
    assert_eq!(status, 1, "{output}");
    expect_fix(&output, &["pi-2", "--allow-older"]);
    cluster.machines[0].up();
    wait_for_value(&cluster.machines[1], "kept", "then");
    cluster.settled(2);
    let newest = first_listed(&cluster.machines[1]);
    let name = newest["name"].as_str().unwrap();
    assert!(last <= newest["revision"].as_i64().unwrap(), "{newest}");
    assert!(first_listed(&cluster.machines[0])["revision"].as_i64().unwrap() < last);

    assert_mentions(&before_deletion(&cluster.machines[1], name), &["WARNING", name, "pi-3"]);
    let output = before_deletion(&cluster.machines[0], &former);
    assert!(output.contains(name) && !output.contains("WARNING"), "{output}");
    let (status, output) = cluster.machines[0].command(&["restore", &former, "--allow-older"]);
    assert!(status == 1 && output.contains("WARNING"), "the question is reached: {output}");
    let (status, output) = cluster.machines[0].command(&undo);
    assert_eq!(status, 1, "{output}");
    let fix = expect_fix(&output, &["pi-2", name]);
    cluster.machines[1].stop();
    run_confirmed(&cluster.machines[1], quoted(&fix, "k3s-server restore"));
    cluster.machines[1].up();

    wait_for_value(&cluster.machines[0], "late", "yes");
    let report = cluster.machines[1].db_dir().join(name).join("only-here.txt");
    until("the report no longer lists the write", || {
        !fs::read_to_string(&report).unwrap().contains(" late\n")
    });
}

#[test]
fn writes_that_only_the_log_has_after_a_power_cut_are_listed_with_their_time() {
    let (mut cluster, backup) = three();
    for key in ["logged-1", "logged-2"] {
        cluster.machines[2].put(key, "yes");
    }
    wait_for_value(&cluster.machines[2], "logged-2", "yes");
    let last = revision(&cluster.machines[2]);
    cluster.machines[2].kill();
    let cut = 1_700_000_000;
    for file in fs::read_dir(cluster.machines[2].db_dir().join("wal")).unwrap() {
        let file = fs::File::open(file.unwrap().path()).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(cut)).unwrap();
    }
    cluster.machines[0].stop();
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines[0].up();
    wait_for_value(&cluster.machines[1], "kept", "then");

    cluster.machines[2].start();
    split_command(&cluster.machines[0]);
    let output = cluster.machines[0].run(&["resolve-split", "--keep-local", "--yes"]);

    assert_mentions(&output, &["2023-11-14 22:13"]);
    cluster.machines[2].wait_for_with(EventId::SetAside, &["only-here.txt"]);
    let listed = first_listed(&cluster.machines[2]);
    assert!(
        last <= listed["revision"].as_i64().unwrap() && listed["last_write"] == cut,
        "{listed}"
    );
    let report = cluster.machines[2].db_dir().join(listed["name"].as_str().unwrap());
    let report = fs::read_to_string(report.join("only-here.txt")).unwrap();
    assert_mentions(&report, &[" kept\n", " logged-1\n", " logged-2\n"]);
}
