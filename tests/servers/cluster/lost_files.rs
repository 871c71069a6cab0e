//! Tests of servers whose cards lose their identity or their credentials.

use std::fs;

use crate::support::cluster::Cluster;
use crate::support::machine::Machine;

fn zero(machine: &Machine, name: &str) {
    fs::write(machine.db_dir().join(name), [0; 200]).unwrap();
}

#[test]
fn two_damaged_servers_keep_the_write_that_only_they_have() {
    let mut cluster = Cluster::of(3, "");
    let ids: Vec<_> = cluster.machines.iter().map(Machine::id).collect();
    cluster.machines[0].stop();
    cluster.machines[1].put("kept", "yes");

    for machine in &mut cluster.machines[1..] {
        machine.kill();
        for name in ["node.json", "contacts", "tls/peer.key"] {
            zero(machine, name);
        }
    }
    cluster.machines.iter_mut().for_each(Machine::start);

    for (machine, id) in cluster.machines.iter_mut().zip(ids) {
        machine.ready();
        assert_eq!(machine.value("kept"), "yes");
        assert_eq!(machine.id(), id);
    }
}

#[test]
fn removed_server_gets_neither_its_membership_nor_the_ca_back() {
    let mut cluster = Cluster::of(3, "");
    cluster.machines[2].stop();
    cluster.machines[0].run(&["member", "remove", "pi-3", "--yes"]);
    cluster.machines[1].put("applied", "yes");
    let removed = &cluster.machines[2];

    zero(removed, "node.json");
    assert!(removed.try_start(&[]).output().contains("member-removed"));

    zero(removed, "tls/ca.key");
    assert_ne!(removed.try_start(&[]).status, 0);
    assert_eq!(fs::read(removed.tls_dir().join("ca.key")).unwrap(), [0; 200]);
}

#[test]
fn rotated_token_comes_back_instead_of_the_configured_one() {
    let mut cluster = Cluster::of(1, "token: the-token-that-leaked\n");
    let file = cluster.dir().join("new-token");
    fs::write(&file, "the-token-of-today").unwrap();
    let machine = &mut cluster.machines[0];
    machine.run(&["token", "rotate", "--new-token-file", file.to_str().unwrap()]);
    machine.kill();
    machine.configure("token: the-token-that-leaked\n");
    zero(machine, "token");
    zero(machine, "token.former");

    machine.up();

    assert!(machine.token().ends_with("the-token-of-today"));
}

#[test]
fn running_server_backs_up_the_intact_key_and_writes_it_back() {
    let mut machine = Machine::configured("pi-1", "").started();
    let path = machine.tls_dir().join("ca.key");
    let key = fs::read(&path).unwrap();

    zero(&machine, "tls/ca.key");
    machine.run(&["etcd-snapshot", "save"]);
    machine.wait_until("has written the key back", |_| fs::read(&path).unwrap() == key);
    machine.wait_until("reports its card", |it| it.cli_status().has("card-damaged"));

    // Now only the backup has the key.
    machine.stop();
    zero(&machine, "tls/ca.key");
    machine.up();
    assert_eq!(fs::read(&path).unwrap(), key);
}

#[test]
fn server_with_a_damaged_identity_joins_another_cluster_on_command() {
    let mut cluster = Cluster::of(1, "");
    cluster.machines[0].put("kept", "yes");
    cluster.add().configure("");
    let lines = cluster.machines[1].joining(&cluster.machines[0]);
    let lone = &mut cluster.machines[1];
    lone.up();
    lone.stop();
    lone.configure(&lines);
    zero(lone, "node.json");

    lone.run(&["join", "--yes"]);
    lone.up();

    cluster.settled(2);
    cluster.all_have("kept", "yes");
}
