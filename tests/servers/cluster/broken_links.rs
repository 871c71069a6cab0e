//! Links that let heartbeats through and writes not: the leader resigns, and journal and `status`
//! name the link. How soon it resigns is the simulator's to check.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::lan::{Lan, inside};
use crate::support::machine::{Machine, until};
use crate::support::process::Ran;

/// Runs a command in the machine's own network.
fn on(machine: &Machine, command: &Command) -> Ran {
    Ran::of(&mut inside(machine.place.unwrap().own, command))
}

/// Drops the packets that come in to a machine and match the rule.
fn drop_incoming(machine: &Machine, rule: &str) {
    let mut nft = Command::new("/usr/sbin/nft");
    nft.arg(format!(
        "add table inet test; add chain inet test input {{ type filter hook input priority 0; }}; \
         add rule inet test input iifname eth0 {rule} drop"
    ));
    on(machine, &nft).done();
}

fn drop_nothing(machine: &Machine) {
    on(machine, Command::new("/usr/sbin/nft").arg("flush ruleset")).done();
}

/// On one line.
fn status(machine: &Machine) -> String {
    let said = on(machine, &machine.program(&["status"])).said();
    said.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A server that changes its role observes its links anew, so `status` may lack for some seconds
/// what the journal has.
fn names(machine: &mut Machine, link: &str, remedy: &str) {
    machine.says(link);
    machine.wait_until("shows the link", |machine| {
        let said = status(machine);
        said.contains(link) && said.contains(remedy)
    });
}

fn write_large_value(machine: &Machine) {
    let value = "v".repeat(3_000);
    until("a large write", || {
        machine.etcdctl(&["put", "large", &value, "--command-timeout=3s"]).0 == 0
    });
}

fn network() -> Option<Lan> {
    Lan::new(3).inspect_err(|why| println!("skipped: there are no networks to be had: {why}")).ok()
}

#[test]
fn leader_whose_large_packets_are_lost_resigns_and_names_the_link() {
    let Some(lan) = network() else { return };
    let mut cluster = Cluster::of_places(&lan, 3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let rule = format!("ip saddr {} meta length > 1400", lan.address(leader));
    followers.iter().for_each(|at| drop_incoming(&cluster.machines[*at], &rule));

    write_large_value(&cluster.machines[followers[0]]);

    assert_ne!(cluster.leader(), leader);
    let (from, to) = (&cluster.machines[leader].name, &cluster.machines[followers[1]].name);
    let link =
        format!("entries from {from} do not reach {to} ({}:2380)", lan.address(followers[1]));
    names(&mut cluster.machines[leader], &link, "MTU");
}

#[test]
fn leader_behind_a_firewall_resigns_and_each_server_names_the_link_until_it_works() {
    let Some(lan) = network() else { return };
    let mut cluster = Cluster::of_places(&lan, 3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    drop_incoming(&cluster.machines[leader], "tcp dport 2380");

    write_large_value(&cluster.machines[followers[0]]);

    let link =
        format!("does not reach {} ({}:2380)", cluster.machines[leader].name, lan.address(leader));
    for at in [leader, cluster.leader()] {
        names(&mut cluster.machines[at], &link, "firewall");
    }
    drop_nothing(&cluster.machines[leader]);
    for machine in &cluster.machines {
        until("the link is forgotten", || !status(machine).contains(&link));
        write_large_value(machine);
    }
}

#[test]
fn server_has_the_address_of_flannel_iface_also_if_that_comes_late() {
    let Some(lan) = network() else { return };
    let mut cluster = Cluster::empty();
    let machine = cluster.add();
    (machine.place, machine.finds_address) = (Some(lan.place(0)), true);
    machine.configure("cluster-init: true\nflannel-iface: tunnel\n");
    machine.up();
    machine.says("flannel-iface has no address yet");

    for line in [
        "link add tunnel type veth peer name far-end",
        "address add 10.8.0.1/24 dev tunnel",
        "link set tunnel up",
    ] {
        on(machine, Command::new("/sbin/ip").args(line.split(' '))).done();
    }

    machine.says("the cluster knows this node at https://10.8.0.1:2380");
    assert!(!machine.printed().contains(&lan.address(0).to_string()), "{}", machine.printed());
}
