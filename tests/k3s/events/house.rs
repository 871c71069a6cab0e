//! Failures of several boards at once.

use std::time::{Duration, Instant};

use crate::api::{is_ready, items};
use crate::home::{self, BOARDS, WORKER, until};
use crate::scene::Scene;

pub fn switch_off(scene: &mut Scene<'_>) {
    (0..BOARDS.len()).for_each(|at| scene.lab.unplug(at));
    scene.wait_until(60);
    scene.conditions();
    for at in 0..BOARDS.len() {
        scene.lab.plug(at);
        // The ports of a switch do not come back at the same moment.
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// The boards are also in a guest Wi-Fi, in which they cannot reach each other. As with DHCP, a cable
/// loses its address with its carrier.
pub fn second_network(scene: &mut Scene<'_>) {
    for (at, host) in scene.lab.hosts.iter().enumerate() {
        host.shell(&format!(
            "ip link add wlan0 type veth peer name air; ip link set air up; ip link set wlan0 up
             ip address add 10.89.0.{}/24 dev wlan0; ip route add default via 10.89.0.254 metric 600",
            at + 1
        ));
    }

    for at in 0..BOARDS.len() {
        scene.lab.unplug(at);
        scene.host(at).shell("ip -4 address flush dev eth0");
    }
    scene.wait_until(30);
    for at in 0..BOARDS.len() {
        scene.lab.plug(at);
        scene.lab.give_address(at);
    }

    for (at, board) in BOARDS.iter().enumerate() {
        until("the Node is ready at the address of its cable", || {
            let node = scene.api.get(&format!("/api/v1/nodes/{board}"));
            let mut addresses = items(&node["status"]["addresses"]).iter();
            is_ready(&node) && addresses.any(|it| it["address"] == scene.host(at).parts.address)
        });
    }
    scene.wait_until_well();
    scene.note_duration();
    assert!(!scene.run(&["member", "list"]).contains("10.89.0."));
    scene.lab.hosts.iter().for_each(|host| drop(host.shell("ip link delete wlan0")));
}

pub(super) fn cut_all(scene: &mut Scene<'_>) {
    (0..BOARDS.len()).for_each(|at| scene.lab.unplug(at));
    (0..BOARDS.len()).for_each(|at| scene.cut_power(at));
    scene.began = Instant::now();
}

/// The last server and the worker boot late, so no running server has had a report from them.
pub fn power_cut(scene: &mut Scene<'_>) {
    cut_all(scene);
    scene.power_on(0);
    scene.wait_until(30);
    scene.power_on(1);
    let is_late = |node: &String| BOARDS[2..].contains(&node.as_str());
    scene
        .time("only living pods in the Service", |all| !all.is_empty() && !all.iter().any(is_late));
    scene.wait_until(120);
    scene.conditions();
    scene.power_on(2);
    scene.power_on(WORKER);
}

pub fn new_addresses(scene: &mut Scene<'_>) {
    cut_all(scene);
    for at in 0..BOARDS.len() {
        let address = &mut scene.lab.hosts[at].parts.address;
        let last: u8 = address.rsplit('.').next().unwrap().parse().unwrap();
        *address = format!("10.88.0.{}", last + 10);
        scene.power_on(at);
    }
    for (at, board) in BOARDS.iter().enumerate() {
        until("the Node has the new address", || {
            let node = scene.api.get(&format!("/api/v1/nodes/{board}"));
            let mut addresses = items(&node["status"]["addresses"]).iter();
            addresses.any(|one| one["address"] == scene.host(at).parts.address)
        });
    }
    let seconds = scene.began.elapsed().as_secs();
    scene.note(format!("the Nodes have them after {seconds} s"));
    for host in &scene.lab.hosts {
        // This error is K3s' own: it has started with the previous address.
        let error = "failed to find interface with specified node ip";
        let journal = host.shell("journalctl -b -o cat -u k3s -u k3s-agent");
        assert!(!journal.contains(error), "{}: {error}", host.name());
    }
}

/// Two servers join, two of the five fail at once and return, and the new ones are removed again.
pub fn five_servers(scene: &mut Scene<'_>) {
    let added = ["pi-5", "pi-6"];
    for name in added {
        let file = scene.run(&["config", "new-board", name]);
        let at = scene.add_board(name);
        home::configure(scene.host(at), at, false, &file);
        until("the new Node is ready", || {
            is_ready(&scene.api.get(&format!("/api/v1/nodes/{name}")))
        });
    }
    scene.began = Instant::now();
    for at in [1, 2] {
        scene.cut_power(at);
        scene.may_delete(&["web"], at);
    }
    let is_off = |node: &String| BOARDS[1..=2].contains(&node.as_str());
    scene.time("both replaced", |all| all.len() == BOARDS.len() && !all.iter().any(is_off));
    scene.conditions();
    for at in [1, 2] {
        scene.power_on(at);
    }
    scene.wait_until_well();
    for name in added.into_iter().rev() {
        scene.run(&["member", "remove", "--yes", name]);
        until("the Node is deleted", || scene.api.get(&format!("/api/v1/nodes/{name}")).is_null());
        scene.lab.hosts.pop();
    }
}
