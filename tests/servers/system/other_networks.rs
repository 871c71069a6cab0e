//! Boards at another site, or behind a VPN. The VPN is `tailscale0`, a second
//! interface on the lab's switch with an address of 100.64.0.0/24.

use crate::support::events::assert_mentions;
use crate::support::fixes::quoted;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot, ready};
use crate::system::lab::Lab;
use crate::system::nodes::{register_worker, renew_lease, store_volume};
use crate::system::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";
const THROUGH_VPN: &str = "server: https://100.64.0.1:6443\n";

/// Boots two hosts with the VPN, and starts the first as a server.
fn server_and_another_host() -> Lab {
    let lab = boot(2);
    for (number, host) in (1..).zip(&lab.hosts) {
        host.shell(&format!(
            "ip link add tailscale0 link eth0 type macvlan; ip link set tailscale0 up
             ip address add 100.64.0.{number}/24 dev tailscale0"
        ));
    }

    start(&lab.hosts[0], "cluster-init: true\n");
    ready(&lab.hosts[0], K3S);
    lab
}

fn start(host: &Host, lines: &str) {
    host.write(CONFIG, format!("{TOKEN}{lines}"));
    host.run(&["systemctl", "start", "--no-block", UNIT]);
}

/// Leaves a host only the VPN as its way to the first one.
fn move_to_another_site(host: &Host) {
    host.shell("ip route add unreachable 10.88.0.1");
}

/// Applies a fix that asks for the server's VPN address as its `node-ip`.
fn apply_node_ip(server: &Host, fix: &str) {
    assert_mentions(fix, &["`node-ip`", CONFIG]);
    server.shell(&format!("echo 'node-ip: 100.64.0.1' >>{CONFIG}"));
    server.shell(quoted(fix, "systemctl restart"));
}

#[test]
fn node_whose_address_never_resolves_is_tainted_only_if_its_kubelet_has_never_renewed_its_lease() {
    let lab = boot(1);
    let server = &lab.hosts[0];
    let is_tainted = |node: &str| {
        server.value(&format!("/registry/minions/{node}")).contains("board.k3s-server.io/off")
    };
    start(server, "cluster-init: true\n");
    ready(server, K3S);
    // A single server concludes nothing unless another Node responds. This address is the switch's.
    register_worker(server, "near", "10.88.0.254");

    register_worker(server, "distant", "10.88.0.77");
    register_worker(server, "dead", "10.88.0.78");
    until("the Node without renewals is tainted", || {
        renew_lease(server, "distant");
        is_tainted("dead")
    });

    // The confirmation of another dead Node takes longer than a kubelet's pause between renewals.
    register_worker(server, "dead-too", "10.88.0.79");
    until("the second one is tainted", || is_tainted("dead-too"));
    assert!(!is_tainted("distant"), "{}", server.journal());
}

#[test]
fn worker_that_reaches_no_volume_store_is_reported_until_the_server_has_its_vpn_address() {
    const FAILED: &str = "volume-backup-failed";
    let lab = server_and_another_host();
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    move_to_another_site(worker);
    start(worker, &format!("agent: true\n{THROUGH_VPN}"));
    ready(worker, AGENT);

    register_worker(server, "pi-2", "100.64.0.2");
    store_volume(server, "pi-2", "/var/lib/rancher/k3s/storage/pv-1");
    server.run(&["k3s-server", "volume", "enable"]);

    until("the failure is reported", || server.status().has(FAILED));
    let status = server.status();
    let condition = status.condition(FAILED).unwrap();
    assert_eq!((condition.board.as_deref(), &*condition.severity), (Some("pi-2"), "warning"));
    assert_mentions(&condition.sentence, &["10.88.0.1:2382"]);

    apply_node_ip(server, &condition.remedy);
    // The agent would otherwise spend a minute on the previous address.
    until("the worker has the new address", || {
        worker.command(&["grep", "-q", "100.64.0.1:2380", "/run/k3s-server/volume-jobs"]).0 == 0
    });
    worker.run(&["systemctl", "restart", "k3s-server-volume-agent"]);
    until("the agent reaches the store", || {
        worker.command(&["test", "-e", "/run/k3s-server-turn/unreachable-stores"]).0 != 0
    });
    until("the condition ends", || {
        let status = server.status();
        status.serves && status.condition(FAILED).is_none_or(|it| !it.remedy.contains("node-ip"))
    });
}

#[test]
fn new_server_that_cannot_reach_the_own_address_of_another_says_so_on_both() {
    const REFUSED: &str = "server-refused";
    let lab = server_and_another_host();
    let [first, second] = &lab.hosts[..] else { unreachable!("two hosts") };
    move_to_another_site(second);
    start(second, &format!("node-ip: 100.64.0.2\n{THROUGH_VPN}"));

    until("the first server reports the second", || first.status().has(REFUSED));
    let status = first.status();
    let condition = status.condition(REFUSED).unwrap();
    assert_mentions(&condition.sentence, &["pi-2", "10.88.0.1:2380"]);
    assert_mentions(&second.command(&["k3s-server", "status"]).1, &["10.88.0.1:2380", "node-ip"]);

    apply_node_ip(first, &condition.remedy);
    second.shell(quoted(&condition.remedy, "systemctl restart"));
    second.ready();
}

#[test]
fn node_loses_the_missing_address_of_a_worker_only_once_its_k3s_has_stopped() {
    let lab = server_and_another_host();
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let has_address = || server.value("/registry/minions/pi-2").contains("100.64.0.2");
    start(worker, "agent: true\nserver: https://10.88.0.1:6443\nnode-ip: 100.64.0.2\n");
    ready(worker, AGENT);
    until("the worker reports", || {
        worker.command(&["cat", "/run/k3s-server/server-link"]).1.trim() == "null"
    });
    register_worker(server, "pi-2", "100.64.0.2");

    worker.shell("ip address flush dev tailscale0");
    // The worker reports several times meanwhile.
    std::thread::sleep(std::time::Duration::from_secs(4));
    assert!(has_address());

    worker.run(&["systemctl", "stop", AGENT]);
    until("the address is removed", || !has_address());
}
