//! No cluster that serves gives up its data without its owner's word, and what a server sets aside
//! can be brought back.

use super::is_final::{comes_to_have, save, three, with_its_token};
use crate::cluster::conditions::{comes, listed};
use crate::support::cluster::Cluster;
use crate::support::machine::{CONFIGURATION, Machine, until};

fn aside(machine: &Machine) -> Vec<String> {
    let all = machine.cli(&["aside", "list", "-o", "json"]).json();
    all.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

fn cluster_id(machine: &Machine) -> String {
    machine.cli(&["status", "-o", "json"]).json()["disk"]["cluster"].to_string()
}

#[test]
fn spare_board_on_which_a_backup_was_tried_takes_no_cluster_over() {
    let (mut cluster, backup) = three();
    let (lines, joining) =
        (with_its_token(&cluster), cluster.machines[2].joining(&cluster.machines[0]));
    cluster.add().configure(&lines);
    // It has no cable.
    cluster.machines[..3].iter().for_each(Machine::pause);
    let said = cluster.machines[3].run(&["restore", &backup, "--yes"]);
    assert!(said.contains("not reached"), "{said}");
    cluster.machines[..3].iter().for_each(Machine::resume);
    cluster.machines[0].put("after", "acknowledged");

    cluster.machines[3].configure(&joining);
    cluster.machines[3].start();

    for machine in &cluster.machines {
        assert_eq!(comes(machine, "split-cluster", None)["severity"], "critical");
    }
    assert_eq!(cluster.machines[1].value("after"), "acknowledged");
    cluster.machines[3].run(&["yield", "--yes"]);
    comes_to_have(&cluster.machines[3], "after", "acknowledged");
    assert!(cluster.machines[..3].iter().all(|machine| aside(machine).is_empty()));
}

#[test]
fn trial_is_a_cluster_of_its_own_on_a_spare_board() {
    let mut cluster = Cluster::of(2, "");
    cluster.machines[0].put("kept", "then");
    cluster.machines[0].put("/k3s-server/of-the-real-one", "{}");
    let (backup, lines) = (save(&cluster, "tried"), with_its_token(&cluster));
    cluster.machines[0].put("kept", "since");
    let (status, said) = cluster.machines[0].command(&["restore", "--trial", &backup, "--yes"]);
    assert!(status == CONFIGURATION && said.contains("run it on a spare board"), "{said}");

    // As its owner would type it: the long form names the CA that the trial does not have.
    cluster.add().configure(&lines);
    cluster.machines[2].run(&["restore", "--trial", &backup, "--yes"]);
    cluster.machines[2].up();

    let (real, trial) = (&cluster.machines[0], &cluster.machines[2]);
    assert_eq!([real.value("kept"), trial.value("kept")], ["since", "then"]);
    assert_eq!(trial.value("/k3s-server/of-the-real-one"), "");
    assert_ne!(cluster_id(real), cluster_id(trial));
    comes(trial, "restored", None);
    assert_eq!(listed(trial, "server-away", Some("pi-1")), None);
    assert_eq!(listed(real, "split-cluster", None), None);
}

#[test]
fn second_restore_at_the_same_time_is_refused() {
    let (mut cluster, backup) = three();
    cluster.machines[..2].iter_mut().for_each(Machine::stop);
    cluster.machines[0].run(&["restore", &backup, "--yes"]);

    let (status, said) = cluster.machines[1].command(&["restore", &backup, "--yes"]);

    assert!(
        status == 1 && said.contains("begun on pi-1") && said.contains("let that restore finish"),
        "{said}"
    );
    cluster.machines[..2].iter_mut().for_each(Machine::start);
    cluster.machines.iter().for_each(|machine| comes_to_have(machine, "kept", "then"));
    cluster.settled(3);
}

#[test]
fn running_server_follows_when_its_quorum_has_gone_over() {
    let (mut cluster, backup) = three();
    cluster.machines[..2].iter_mut().for_each(Machine::stop);
    cluster.machines[0].run(&["restore", &backup, "--yes"]);
    // pi-2 has agreed to nothing, and knows a leader.
    cluster.machines[1].up();
    cluster.machines[1].put("kept", "on the old side");

    cluster.machines[0].up();

    cluster.machines[1].says("a backup was restored on pi-1, and this server has no quorum");
    cluster.machines.iter().for_each(|machine| comes_to_have(machine, "kept", "then"));
    cluster.settled(3);
    assert_eq!(aside(&cluster.machines[1]).len(), 1);
}

#[test]
fn restore_is_taken_back_from_what_any_server_has_set_aside() {
    let (mut cluster, backup) = three();
    cluster.machines[2].kill();
    let mut restore = |at: usize, what: &str, kept: &str| {
        cluster.machines[at].stop();
        cluster.machines[at].run(&["restore", what, "--yes"]);
        cluster.machines[at].up();
        cluster.machines[..2].iter().for_each(|machine| comes_to_have(machine, "kept", kept));
        cluster.settled(2);
        [aside(&cluster.machines[0]), aside(&cluster.machines[1])]
    };

    let [former, quarantine] = restore(0, &backup, "then");
    assert!(former[0].starts_with("former-") && quarantine[0].starts_with("quarantine-"));
    restore(1, &quarantine[0], "since");
    restore(0, &backup, "then");
    restore(0, &former[0], "since");

    // The server that is off is missed through all of them, until it is given up.
    let machine = &cluster.machines[0];
    let missed = comes(machine, "server-away", Some("pi-3"));
    assert!(missed["remedy"].as_str().unwrap().starts_with("switch pi-3 on, where"), "{missed}");
    assert!(
        comes(machine, "restored", None)["remedy"]
            .as_str()
            .unwrap()
            .starts_with("nothing, if you have")
    );
    machine.run(&["member", "remove", "pi-3", "--yes"]);
    until("it is given up", || listed(machine, "server-away", Some("pi-3")).is_none());

    assert!(machine.command(&["status"]).1.contains(&former[0]));
    let before = aside(machine);
    for wrong in
        [&["aside", "delete", &former[0]][..], &["aside", "delete", &former[0], "wal", "--yes"]]
    {
        assert_eq!((machine.command(wrong).0, &aside(machine)), (1, &before));
    }
    machine.run(&["aside", "delete", &former[0], "--yes"]);
    assert_eq!(aside(machine), before[1..]);
}
