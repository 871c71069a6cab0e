//! Panics, oversized proposals, endless allocation and endless loops in the features of all servers.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{
    feature_process, is_feature_process, record_secret, reserve_processor, task_faults,
    while_clients_write,
};
use crate::cluster::faults::{alarms, is_feature, prepare, tasks};
use crate::support::cluster::Cluster;
use crate::support::events::assert_mentions;
use crate::support::machine::{Machine, until};

const SUPERVISOR: &str = "run the feature process";
const RECORDER: &str = "record deleted objects";
const IN_THE_PROCESS: [&str; 4] = [
    RECORDER,
    "monitor volume backups",
    "keep deleted volumes for a last copy",
    "check pods and apps",
];

fn cluster(servers: usize, task_timeout: &'static str) -> Cluster {
    reserve_processor();
    Cluster::with(servers, "", |machine| prepare(machine, task_timeout))
}

/// Plants a fault in some tasks of every server, and removes all others.
fn plant(cluster: &Cluster, fault: &str, tasks: &[&str]) {
    let lines: String = tasks.iter().map(|task| format!("{fault} {task}\n")).collect();
    for machine in &cluster.machines {
        fs::write(machine.dir.join("fault"), &lines).unwrap();
    }
}

fn wait_for_fault(machine: &Machine, text: &str) -> String {
    until(text, || Some(task_faults(machine)).filter(|faults| faults.contains(text)))
}

#[test]
fn oversized_proposals_and_panics_in_every_feature_of_the_daemon_fail_no_write() {
    let mut cluster = cluster(3, "120");
    let all = tasks(&cluster);
    let of_daemon = all.iter().map(String::as_str).filter(|task| !IN_THE_PROCESS.contains(task));
    let features: Vec<_> = of_daemon.filter(|task| is_feature(task)).collect();
    assert!(features.len() > 20, "{features:?}");

    while_clients_write(&mut cluster, |cluster| {
        plant(cluster, "oversize", &features);
        for machine in &cluster.machines {
            until("a proposal is refused", || machine.log().contains("got Some(TooLarge"));
        }

        plant(cluster, "panic", &features);
        for machine in &cluster.machines {
            for task in &features {
                until(task, || machine.log().contains(&format!("\"{task}\" has stopped")));
            }
            wait_for_fault(machine, "has stopped");
        }
    });
}

#[test]
fn faults_of_the_feature_process_are_reported_and_fail_no_write_and_lose_no_record() {
    let mut cluster = cluster(3, "120");
    while_clients_write(&mut cluster, |cluster| {
        let before: Vec<_> = cluster.machines.iter().map(feature_process).collect();
        plant(cluster, "panic", &IN_THE_PROCESS[1..]);
        for machine in &cluster.machines {
            for task in &IN_THE_PROCESS[1..] {
                wait_for_fault(machine, &format!("\"{task}\" has stopped"));
            }
        }
        record_secret(cluster.any(), "beside-the-panics");

        plant(cluster, "panic", &[RECORDER]);
        for machine in &cluster.machines {
            wait_for_fault(machine, &format!("\"{RECORDER}\" has stopped"));
        }
        assert_eq!(Vec::from_iter(cluster.machines.iter().map(feature_process)), before);

        plant(cluster, "allocate", &[RECORDER]);
        for machine in &cluster.machines {
            let faults = wait_for_fault(machine, "SIGABRT");
            assert_mentions(&faults, &[SUPERVISOR, "volume backups", "deleted objects"]);
            assert_mentions(&machine.log(), &["memory allocation of"]);
        }
    });
}

#[test]
fn oversized_writes_of_the_feature_process_are_errors_for_it_alone() {
    let mut cluster = cluster(3, "120");
    while_clients_write(&mut cluster, |cluster| {
        plant(cluster, "oversize", &IN_THE_PROCESS);
        let machine = cluster.any();
        machine.put("/registry/secrets/shop/db", "k8s:enc:aescbc:v1:key:text");
        machine.kv().delete("/registry/secrets/shop/db").unwrap();
        // The journal names the object when its value is dropped, and again when its record is.
        until("a recorder gives the write up", || {
            cluster.machines.iter().any(|it| it.log().matches("secrets/shop/db").count() > 1)
        });

        plant(cluster, "oversize", &[]);
        record_secret(machine, "later");
    });
}

#[test]
fn looping_process_is_replaced_and_records_what_it_has_missed() {
    let mut cluster = cluster(3, "10");
    while_clients_write(&mut cluster, |cluster| {
        let before: Vec<_> = cluster.machines.iter().map(feature_process).collect();
        plant(cluster, "loop", &[RECORDER]);
        for machine in &cluster.machines {
            wait_for_fault(machine, &format!("\"{RECORDER}\" is stuck"));
        }
        until("the processes have ended", || !before.iter().copied().any(is_feature_process));

        let machine = &cluster.machines[0];
        let next = feature_process(machine);
        until("the next process has hung too", || {
            assert_mentions(&task_faults(machine), &[SUPERVISOR]);
            !is_feature_process(next)
        });

        plant(cluster, "loop", &[]);
        record_secret(cluster.any(), "later");
        until("all is well", || alarms(cluster.any()).is_empty());
    });
}

#[test]
fn frozen_process_is_replaced_and_no_process_outlives_its_daemon_or_listens() {
    let mut cluster = cluster(1, "10");
    let machine = &mut cluster.machines[0];
    let frozen = feature_process(machine);
    kill(Pid::from_raw(frozen.cast_signed()), Signal::SIGSTOP).unwrap();

    until("the process has ended", || !is_feature_process(frozen));
    record_secret(machine, "later");

    let next = feature_process(machine);
    assert_eq!(listening_sockets(next), [""; 0]);
    assert_ne!(listening_sockets(machine.pid()), [""; 0]);
    machine.kill();
    until("the process has ended with its daemon", || !is_feature_process(next));
}

/// Returns the local addresses at which a process accepts TCP connections.
fn listening_sockets(pid: u32) -> Vec<String> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let targets: Vec<_> = files.filter_map(|it| fs::read_link(it.ok()?.path()).ok()).collect();

    let mut addresses = Vec::new();
    for table in ["tcp", "tcp6"] {
        let rows = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for row in rows.lines() {
            let columns: Vec<_> = row.split_whitespace().collect();
            let is_listening = columns[3] == "0A";
            if is_listening && targets.contains(&format!("socket:[{}]", columns[9]).into()) {
                addresses.push(columns[1].to_owned());
            }
        }
    }
    addresses
}
