//! Tests of links that pass heartbeats but not writes. The leader resigns, and the log and `status`
//! report the link. The simulator checks how soon the leader resigns.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::events::{EventId, assert_mentions, contains_all};
use crate::support::fixes::expect_fix;
use crate::support::lan::{self, Lan, inside};
use crate::support::machine::{Machine, until};
use crate::support::process::CommandResult;

/// Runs a command in the machine's network namespace.
fn on(machine: &Machine, command: &Command) -> CommandResult {
    CommandResult::of(&mut inside(machine.place.unwrap().own, command))
}

/// Drops a machine's incoming packets that match an nftables rule.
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

/// Returns the broken links that `status` lists and whose description or fix has all of `data`.
fn broken_links(machine: &Machine, data: &[&str]) -> Vec<String> {
    let status = on(machine, &machine.program(&["status", "-o", "json"])).json();
    let links = status["server"]["broken_links"].as_array().into_iter().flatten();
    links.map(ToString::to_string).filter(|link| contains_all(link, data)).collect()
}

/// Waits until the log and `status` both report a link. A server that changes its role probes its
/// links again, so `status` may lag behind the log for some seconds.
fn wait_for_report(machine: &mut Machine, data: &[&str]) {
    machine.wait_for_with(EventId::LinkBroken, data);
    machine.wait_until("lists the link", |machine| !broken_links(machine, data).is_empty());
}

fn write_large_value(machine: &Machine) {
    let value = "v".repeat(20_000);
    until("a large write", || {
        machine.etcdctl(&["put", "large", &value, "--command-timeout=3s"]).0 == 0
    });
}

/// Drops the leader's packets above a size, and waits until another server leads. Returns the
/// previous leader and its followers.
fn lose_packets_above(bytes: u32, lan: &Lan, cluster: &Cluster) -> (usize, Vec<usize>) {
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let rule = format!("ip saddr {} meta length > {bytes}", lan.address(leader));
    followers.iter().for_each(|at| drop_incoming(&cluster.machines[*at], &rule));
    write_large_value(&cluster.machines[followers[0]]);
    until("another server leads", || cluster.leader() != leader);
    (leader, followers)
}

/// A report does not fit into such a packet, so it blocks the connection of the heartbeats too.
#[test]
fn as_root_leader_whose_full_packets_are_lost_is_replaced() {
    let lan = Lan::new(3);
    lose_packets_above(1400, &lan, &Cluster::of_places(&lan, 3));
}

#[test]
fn as_root_leader_whose_jumbo_frames_are_lost_resigns() {
    let lan = Lan::new(3);
    for at in 0..3 {
        lan::run(lan.place(at).router, &format!("ip link set v{at} mtu 9000"));
        lan::run(lan.place(at).own, "ip link set eth0 mtu 9000");
    }
    let mut cluster = Cluster::of_places(&lan, 3);

    let (leader, followers) = lose_packets_above(6000, &lan, &cluster);

    let [from, to] = [leader, followers[1]].map(|at| cluster.machines[at].name.clone());
    let address = format!("{}:2380", lan.address(followers[1]));
    wait_for_report(&mut cluster.machines[leader], &[&from, &to, &address, "ping"]);
}

#[test]
fn as_root_leader_behind_a_firewall_resigns() {
    let lan = Lan::new(3);
    let mut cluster = Cluster::of_places(&lan, 3);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    drop_incoming(&cluster.machines[leader], "tcp dport 2380");

    write_large_value(&cluster.machines[followers[0]]);

    let (name, address) = (cluster.machines[leader].name.clone(), lan.address(leader));
    let address = format!("{address}:2380");
    for at in [leader, cluster.leader()] {
        wait_for_report(&mut cluster.machines[at], &[&name, &address, "firewall"]);
    }
    drop_nothing(&cluster.machines[leader]);
    for machine in &cluster.machines {
        until("the link is no longer listed", || broken_links(machine, &[&address]).is_empty());
        write_large_value(machine);
    }
}

#[test]
fn as_root_server_uses_a_late_address_of_flannel_iface() {
    let lan = Lan::new(3);
    let mut cluster = Cluster::empty();
    let machine = cluster.add();
    (machine.place, machine.finds_address) = (Some(lan.place(0)), true);
    machine.configure("cluster-init: true\nflannel-iface: tunnel\n");
    machine.up();
    machine.wait_for_with(EventId::ConfigurationWarning, &["flannel-iface"]);

    for line in [
        "link add tunnel type veth peer name far-end",
        "address add 10.8.0.1/24 dev tunnel",
        "link set tunnel up",
    ] {
        on(machine, Command::new("/sbin/ip").args(line.split(' '))).done();
    }

    machine.wait_for_with(EventId::MembersChanged, &["https://10.8.0.1:2380"]);
    assert!(!machine.printed().contains(&lan.address(0).to_string()), "{}", machine.printed());
}

#[test]
fn as_root_closed_client_port_is_named_and_is_no_loss_of_the_quorum() {
    let lan = Lan::new(2);
    let cluster = Cluster::of_places(&lan, 2);
    let [first, second] = &cluster.machines[..] else { unreachable!() };
    let member_list = || on(first, &first.program(&["member", "list"])).done();
    drop_incoming(second, &format!("ip saddr {} tcp dport 2379", lan.address(0)));

    let list = until("the port is named", || Some(member_list()).filter(|it| it.contains("2379")));

    assert_mentions(&list, &["2 online", "from pi-2"]);
    assert!(!list.contains("blocked"), "{list}");
    expect_fix(&list, &["ufw allow 2379,2380,2382/tcp"]);

    drop_nothing(second);
    until("the port is open", || !member_list().contains("2379"));
}
