//! A server replaces its data only on an order that it has received itself, and a restore can be
//! undone from the data that it has quarantined.

use std::fs;

use super::other_servers::{save, three, wait_for_value, with_its_token};
use crate::cluster::conditions::{listed, wait_for_condition};
use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::{expect_fix, quoted};
use crate::support::machine::{CONFIGURATION, Machine, copy_dir, until};

pub(super) fn quarantined(machine: &Machine) -> Vec<String> {
    let all = machine.cli(&["quarantine", "list", "-o", "json"]).json();
    all.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

fn cluster_id(machine: &Machine) -> String {
    machine.cli(&["status", "-o", "json"]).json()["disk"]["cluster"].to_string()
}

/// Waits for the critical condition `split-cluster`, and returns the command that it names.
pub(super) fn split_command(machine: &Machine) -> String {
    let condition = wait_for_condition(machine, "split-cluster", None);
    assert_eq!(condition["severity"], "critical");
    quoted(condition["remedy"].as_str().unwrap(), "k3s-server ").to_owned()
}

/// Waits for a critical condition on a server that has not started serving. Such a server has no
/// client port, and reports its conditions on the metrics port.
fn wait_for_critical(machine: &Machine, id: &str) {
    let labels = [format!("id=\"{id}\""), "severity=\"critical\"".to_owned()];
    until(&format!("{} reports {id}", machine.name), || {
        machine.get("/metrics").lines().any(|line| labels.iter().all(|label| line.contains(label)))
    });
}

/// Waits until a server that has received an order responds to commands again. It restarts its node
/// first, and a command that finds the peer port closed treats the server as offline.
pub(super) fn wait_for_restart_with_order(machine: &mut Machine) {
    machine.wait_until("has restarted", |own| own.get("/readyz").contains("meeting"));
}

pub(super) fn run_confirmed(machine: &Machine, command: &str) {
    machine.run(&command.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>());
}

#[test]
fn offline_server_keeps_its_data_until_the_command_in_the_condition_is_run() {
    let (mut cluster, backup) = three();
    cluster.machines[2].kill();
    cluster.machines[0].stop();
    let output = cluster.machines[0].run(&["restore", &backup, "--yes"]);
    assert_mentions(&output, &["pi-2", "pi-3", "resolve-split --keep-local", "quarantine list"]);
    cluster.machines[0].up();
    wait_for_value(&cluster.machines[1], "kept", "then");

    cluster.machines[2].start();

    let command = split_command(&cluster.machines[0]);
    wait_for_critical(&cluster.machines[2], "split-cluster");
    expect_fix(&cluster.machines[2].wait_for(EventId::SplitCluster), &[&command]);
    assert_eq!(quarantined(&cluster.machines[2]), [""; 0]);
    let (status, output) = cluster.machines[2].command(&["resolve-split", "--keep-local", "--yes"]);
    assert_eq!(status, 1, "a side without a quorum cannot be kept: {output}");
    let (status, output) = cluster.machines[0].command(&["resolve-split", "--keep-local"]);
    assert_eq!(status, 1, "{output}");
    assert_mentions(&output, &["pi-3", "quarantine list", "--yes"]);

    run_confirmed(&cluster.machines[0], &command);
    wait_for_value(&cluster.machines[2], "kept", "then");
    cluster.settled(3);
    until("the split is over", || listed(&cluster.machines[0], "split-cluster", None).is_none());
    assert_eq!(quarantined(&cluster.machines[2]).len(), 1);
    assert_eq!(cluster.machines[0].command(&["resolve-split", "--keep-local", "--yes"]).0, 1);
}

#[test]
fn servers_that_boot_one_by_one_beside_a_restored_spare_board_keep_their_data() {
    let (mut cluster, backup) = three();
    let lines = with_its_token(&cluster);
    cluster.machines.iter_mut().for_each(Machine::kill);
    cluster.add().configure(&lines);
    cluster.machines[3].run(&["restore", &backup, "--yes"]);
    cluster.machines[3].up();

    // The first server meets the spare board while it has no quorum.
    cluster.machines[0].start();
    cluster.machines[0].wait_for(EventId::SplitCluster);
    cluster.machines[1..3].iter_mut().for_each(Machine::start);

    cluster.machines[..3].iter().for_each(|machine| wait_for_value(machine, "kept", "since"));
    until("the three servers have a quorum", || cluster.machines[0].cli_status().serves);
    split_command(&cluster.machines[3]);
    cluster.machines[3].run(&["resolve-split", "--yes"]);
    wait_for_value(&cluster.machines[3], "kept", "since");
    assert!(cluster.machines[..3].iter().all(|machine| quarantined(machine).is_empty()));
}

#[test]
fn restore_that_was_rehearsed_on_copies_of_the_cards_does_not_affect_the_originals() {
    let (mut cluster, backup) = three();
    let (dir, joining) =
        (cluster.dir().to_owned(), cluster.machines[1].joining(&cluster.machines[0]));
    let original = |at: usize| dir.join(format!("original-{at}"));
    for (at, machine) in cluster.machines.iter_mut().enumerate() {
        machine.kill();
        copy_dir(machine.db_dir(), &original(at));
    }
    cluster.machines[1..].iter_mut().for_each(Machine::start);
    wait_for_value(&cluster.machines[1], "kept", "since");
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    cluster.machines[0].up();
    cluster.machines.iter().for_each(|machine| wait_for_value(machine, "kept", "then"));
    cluster.settled(3);

    cluster.machines.iter_mut().for_each(Machine::kill);
    for at in 0..3 {
        cluster.add().configure(&joining);
        cluster.machines[3 + at].set(&format!("node-name: {}\n", cluster.machines[at].name));
        let (board, spare) = (cluster.machines[at].db_dir(), cluster.machines[3 + at].db_dir());
        fs::rename(board, spare).unwrap();
        fs::rename(original(at), board).unwrap();
    }
    cluster.machines.iter_mut().for_each(Machine::start);

    for machine in &mut cluster.machines[..3] {
        machine.wait_for(EventId::SplitCluster);
        wait_for_value(machine, "kept", "since");
        assert_eq!(quarantined(machine), [""; 0]);
    }
}

#[test]
fn ordered_server_waits_with_its_data_across_a_power_cut_and_the_order_can_be_cancelled() {
    let (mut cluster, backup) = three();
    cluster.machines[0].stop();
    let (status, output) = cluster.machines[0].command(&["restore", &backup]);
    assert_eq!(status, 1, "{output}");
    cluster.machines[1].put("declined", "still serving");

    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    for machine in &mut cluster.machines[1..] {
        machine.wait_for(EventId::OrderReceived);
        machine.kill();
        machine.start();
    }

    // These two would have a quorum without their orders.
    wait_for_critical(&cluster.machines[1], "no-quorum");
    for machine in &mut cluster.machines[1..] {
        machine.kill();
        fs::remove_file(machine.db_dir().join("order")).unwrap();
    }
    cluster.machines[1..].iter_mut().for_each(Machine::start);
    wait_for_value(&cluster.machines[1], "declined", "still serving");
}

#[test]
fn order_expires_when_its_server_has_served_since() {
    let (mut cluster, backup) = three();
    cluster.machines[0].stop();
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    let rename = |machine: &mut Machine, from: &str, to: &str| {
        machine.kill();
        fs::rename(machine.db_dir().join(from), machine.db_dir().join(to)).unwrap();
        machine.start();
    };
    // With the file hidden, the servers behave like a release that ignores it.
    cluster.machines[1..].iter_mut().for_each(|machine| rename(machine, "order", "hidden"));
    cluster.machines[1..].iter_mut().for_each(|machine| _ = machine.ready());
    cluster.machines[1].put("after", "acknowledged");
    wait_for_value(&cluster.machines[2], "after", "acknowledged");

    cluster.machines[0].up();
    cluster.machines[1..].iter_mut().for_each(|machine| rename(machine, "hidden", "order"));

    for machine in &cluster.machines[1..] {
        wait_for_value(machine, "after", "acknowledged");
        assert!(quarantined(machine).is_empty() && !machine.db_dir().join("order").exists());
    }
    split_command(&cluster.machines[0]);
}

#[test]
fn servers_that_wait_with_an_order_are_reported_with_the_way_to_cancel_it() {
    let (mut cluster, backup) = three();
    let image = cluster.dir().join("image");
    let first = &mut cluster.machines[0];
    first.stop();
    copy_dir(first.db_dir(), &image);
    first.run(&["restore", &backup, "--yes"]);
    fs::remove_dir_all(first.db_dir()).unwrap();
    fs::rename(image, first.db_dir()).unwrap();

    first.start();

    for (id, board) in
        [("no-quorum", None), ("server-away", Some("pi-2")), ("server-away", Some("pi-3"))]
    {
        until(&format!("the fix of {id} names the file"), || {
            let condition = listed(first, id, board).unwrap_or_default();
            condition["remedy"].as_str().is_some_and(|fix| fix.contains("`order`"))
        });
    }
    for machine in &mut cluster.machines[1..] {
        fs::remove_file(machine.db_dir().join("order")).unwrap();
        machine.stop();
        machine.start();
    }
    cluster.machines.iter().for_each(|machine| wait_for_value(machine, "kept", "since"));
}

#[test]
fn trial_is_a_separate_cluster_and_replaces_data_only_with_a_flag() {
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].put("kept", "then");
    cluster.machines[0].put("/k3s-server/of-the-real-one", "{}");
    let (backup, lines) = (save(&cluster, "tried"), with_its_token(&cluster));
    cluster.machines[0].put("kept", "since");
    let trial = ["restore", "--trial", &backup, "--yes"];
    let forced = [&trial[..], &["--replace-data"]].concat();
    let (status, output) = cluster.machines[0].command(&forced);
    assert_eq!(status, CONFIGURATION, "a member of a cluster is no spare board: {output}");

    // The token has its long form, which names a CA that the trial does not have.
    cluster.add().configure(&lines);
    cluster.machines[2].run(&trial);
    let (status, output) = cluster.machines[2].command(&trial);
    assert_eq!(status, CONFIGURATION, "{output}");
    expect_fix(&output, &["--replace-data"]);
    assert_mentions(&cluster.machines[2].run(&forced), &["pi-3", "quarantine list"]);
    cluster.machines[2].up();

    let (real, trial) = (&cluster.machines[0], &cluster.machines[2]);
    assert_eq!([real.value("kept"), trial.value("kept")], ["since", "then"]);
    assert_eq!(trial.value("/k3s-server/of-the-real-one"), "");
    assert_ne!(cluster_id(real), cluster_id(trial));
    wait_for_condition(trial, "restored", None);
    assert_eq!(listed(trial, "server-away", Some("pi-1")), None);
    assert_eq!(listed(real, "split-cluster", None), None);
}

#[test]
fn trial_turns_off_pods_and_messages_until_a_real_restore() {
    let cluster = Cluster::of(1, "");
    let backup = save(&cluster, "tried");
    // Nothing listens at these URLs, and the spare's server is never started.
    let receivers =
        "notify-url: http://127.0.0.1:1/phone\nheartbeat-url: http://127.0.0.1:1/ping\n";
    let spare = Machine::configured("spare", &(with_its_token(&cluster) + receivers));
    let dropin = spare.dir.join("config.yaml.d/zz-trial.yaml");
    let trial = ["restore", "--trial", "--replace-data", &backup, "--yes"];
    let has_kubelet = || !spare.run(&["config", "show"]).contains("disable-agent: true");

    let (status, output) = spare.command(&[&trial[..], &["--disable-agent=false"]].concat());
    assert!(status != 0 && output.contains("disable-agent"), "{output}");
    assert!(!dropin.exists() && !spare.db_dir().exists());

    for _ in 0..2 {
        assert_mentions(&spare.run(&trial), &[dropin.to_str().unwrap()]);
        assert!(!has_kubelet());
        let (status, output) = spare.command(&["notify", "test"]);
        assert_eq!(status, CONFIGURATION, "no URL is set: {output}");
    }

    spare.run(&["restore", &backup, "--yes"]);
    assert!(!dropin.exists() && has_kubelet());
}

#[test]
fn second_restore_at_the_same_time_is_refused() {
    let (mut cluster, backup) = three();
    cluster.machines[..2].iter_mut().for_each(Machine::stop);
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    wait_for_restart_with_order(&mut cluster.machines[2]);

    let (status, output) = cluster.machines[1].command(&["restore", &backup, "--yes"]);

    assert!(status == 1 && output.contains("pi-1"), "{output}");
    assert_eq!(quarantined(&cluster.machines[1]), [""; 0]);
    cluster.machines[0].up();
    wait_for_value(&cluster.machines[2], "kept", "then");
}

#[test]
fn restore_is_undone_from_the_data_that_any_server_has_quarantined() {
    let (mut cluster, backup) = three();
    cluster.machines[2].kill();
    let mut restore = |at: usize, what: &str, kept: &str| {
        cluster.machines[at].stop();
        cluster.machines[at].run(&["restore", what, "--yes"]);
        cluster.machines[at].up();
        cluster.machines[..2].iter().for_each(|machine| wait_for_value(machine, "kept", kept));
        cluster.settled(2);
        [quarantined(&cluster.machines[0]), quarantined(&cluster.machines[1])]
    };

    let [former, quarantine] = restore(0, &backup, "then");
    assert!(former[0].starts_with("former-") && quarantine[0].starts_with("quarantine-"));
    restore(1, &quarantine[0], "since");
    restore(0, &backup, "then");
    restore(0, &former[0], "since");

    // The offline server is reported through all of these restores, until it is removed.
    let machine = &cluster.machines[0];
    let missing = wait_for_condition(machine, "server-away", Some("pi-3"));
    wait_for_condition(machine, "restored", None);
    run_confirmed(machine, quoted(missing["remedy"].as_str().unwrap(), "k3s-server member remove"));
    until("pi-3 is no longer reported", || listed(machine, "server-away", Some("pi-3")).is_none());

    assert!(machine.command(&["status", "--details"]).1.contains(&former[0]));
    let before = quarantined(machine);
    let delete = ["quarantine", "delete", &former[0]];
    for refused in [&delete[..], &[&delete[..], &["wal", "--yes"]].concat()] {
        assert_eq!((machine.command(refused).0, &quarantined(machine)), (1, &before));
    }
    machine.run(&["quarantine", "delete", &former[0], "--yes"]);
    assert_eq!(quarantined(machine), before[1..]);
}
