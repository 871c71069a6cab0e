//! Kubernetes Nodes follow their boards and members through a new address, a new SD card and a
//! removal.

use prost::encoding::bytes::encode;

use crate::support::events::contains_all;
use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, TOKEN, boot_with, handed_over, journal, property, ready};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

/// A script that starts a container process below a containerd shim. The process takes a second to
/// stop.
const CONTAINER: &str = "cp -n /bin/dash /usr/local/bin/app
    cp -n /bin/dash /usr/local/bin/containerd-shim-runc-v2
    echo \"trap 'sleep 1; touch /run/ended-in-order; exit' TERM; while sleep 0.2; do :; done\" >/run/app
    systemd-run --quiet containerd-shim-runc-v2 -c 'app /run/app; sleep 600' \
        -address /run/k3s/containerd/containerd.sock";

/// Servers whose K3s is the fake with Nodes, and after them hosts without a configuration.
pub fn cluster(servers: usize, others: usize, lines: &str) -> Lab {
    let lab = boot_with(servers + others, fake::script_with_nodes().as_bytes());
    for (at, host) in lab.hosts[..servers].iter().enumerate() {
        let start = if at == 0 { "cluster-init: true" } else { "server: https://10.88.0.1:6443" };
        host.write(CONFIG, format!("{start}\n{TOKEN}{lines}"));
        host.run(&["systemctl", "enable", "--quiet", "--now", UNIT]);
        ready(host, K3S);
    }
    lab
}

/// Returns the commands that the fake K3s ran on any host, in order.
pub fn done(host: &Host) -> Vec<String> {
    let all = host.ctl(&["get", "--prefix", "--print-value-only", "/fake-k3s/done/"]);
    all.lines().map(str::to_owned).collect()
}

fn nodes(host: &Host) -> String {
    let keys = host.etcdctl(&["get", "--prefix", "--keys-only", "/fake-k3s/nodes/"]).1;
    keys.replace("/fake-k3s/nodes/", "").split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Encodes a protobuf field whose content is these parts.
fn field(number: u32, parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(number, &parts.concat(), &mut bytes);
    bytes
}

fn text(number: u32, text: &str) -> Vec<u8> {
    field(number, &[text.as_bytes()])
}

/// Stores an object as the API server does.
fn store(host: &Host, key: &str, fields: &[&[u8]]) {
    host.write("/run/object", [b"k8s\0".to_vec(), field(2, fields)].concat());
    host.shell(&format!(
        "cd /var/lib/k3s-server/tls; ETCDCTL_API=3 etcdctl --command-timeout=15s --cacert=ca.crt \
         --cert=client.crt --key=client.key --endpoints=https://127.0.0.1:2379 put {key} </run/object"
    ));
}

/// Stores a local volume for the claim `apps/db`.
pub fn store_volume(host: &Host, node: &str, path: &str) {
    let rule = field(1, &[&text(1, "kubernetes.io/hostname"), &text(2, "In"), &text(3, node)]);
    let spec = [
        field(1, &[&text(1, "storage"), &field(2, &[&text(1, "2Gi")])]),
        field(2, &[&field(20, &[&text(1, path)])]),
        field(4, &[&text(2, "apps"), &text(3, "db")]),
        field(9, &[&field(1, &[&field(1, &[&rule])])]),
    ];
    let volume = [field(1, &[&text(1, "pv-1")]), field(2, &[&spec.concat()])].concat();
    store(host, "/registry/persistentvolumes/pv-1", &[&volume]);
}

fn register(host: &Host, address: &str) {
    let role = field(11, &[&text(1, "node-role.kubernetes.io/control-plane"), &text(2, "true")]);
    let hint = field(12, &[&text(1, "k3s.io/internal-ip"), &text(2, address)]);
    let status = field(3, &[&field(5, &[&text(1, "InternalIP"), &text(2, address)])]);
    let metadata = field(1, &[&text(1, host.name()), &role, &hint]);
    store(host, &format!("/registry/minions/{}", host.name()), &[&metadata, &status]);
}

/// Stores the Node of a worker through the datastore of `server`.
pub fn register_worker(server: &Host, name: &str, address: &str) {
    let hint = field(12, &[&text(1, "k3s.io/internal-ip"), &text(2, address)]);
    let status = field(3, &[&field(5, &[&text(1, "InternalIP"), &text(2, address)])]);
    let metadata = field(1, &[&text(1, name), &hint]);
    store(server, &format!("/registry/minions/{name}"), &[&metadata, &field(2, &[]), &status]);
}

/// Renews the lease of a Node's kubelet.
pub fn renew_lease(server: &Host, node: &str) {
    let spec = field(2, &[&text(1, node)]);
    store(server, &format!("/registry/leases/kube-node-lease/{node}"), &[&spec]);
}

fn move_to(host: &Host, address: &str) {
    host.shell(&format!(
        "ip -4 address flush eth0; ip address add {address}/24 dev eth0; ip route add default via 10.88.0.254"
    ));
}

fn runs_at(host: &Host, unit: &str, address: &str) {
    let line = format!("grep -q ^{address}/ /run/k3s-address");
    until("K3s starts at the new address", || host.command(&["sh", "-c", &line]).0 == 0);
    ready(host, unit);
    let output = journal(host, unit);
    assert!(!output.contains("failed to find interface"), "{output}");
}

#[test]
fn k3s_follows_its_board_to_a_new_address() {
    let mut lab = cluster(1, 1, "");
    let [server, worker] = &mut lab.hosts[..] else { unreachable!("two hosts") };
    worker.write(CONFIG, server.run(&["k3s-server", "config", "new-board", "--worker"]));
    worker.run(&["systemctl", "start", UNIT]);
    runs_at(worker, "k3s-agent.service", "10.88.0.2");
    register(server, "10.88.0.1");

    move_to(server, "10.88.0.11");
    move_to(worker, "10.88.0.12");
    runs_at(server, K3S, "10.88.0.11");
    runs_at(worker, "k3s-agent.service", "10.88.0.12");
    assert!(server.value("/registry/minions/pi-1").contains("control-plane"));

    register(server, "10.88.0.11");
    server.shell("systemctl stop k3s-server; sync");
    move_to(server, "10.88.0.21");
    server.power_cut();
    server.switch_on();
    server.booted();
    runs_at(server, K3S, "10.88.0.21");

    // A Node that has the right address is not changed.
    register(server, "10.88.0.21");
    server.run(&["systemctl", "restart", K3S]);
    handed_over(server);
    assert!(server.value("/registry/minions/pi-1").contains("10.88.0.21"));
}

#[test]
fn worker_returns_from_a_second_cable_although_its_route_is_now_worse() {
    const AGENT: &str = "k3s-agent.service";
    let lab = cluster(1, 1, "");
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    let output_has = |line: &str, text: &str| worker.command(&["sh", "-c", line]).1.contains(text);
    let uses = |address| {
        until(address, || output_has("cat /run/k3s-server-handover/own-address", address));
        ready(worker, AGENT);
    };
    worker.write(CONFIG, server.run(&["k3s-server", "config", "new-board", "--worker"]));
    worker.run(&["systemctl", "start", UNIT]);
    until("the subnet is recorded", || {
        output_has("cat /var/lib/k3s-server/interfaces.json", "10.88.0.2")
    });

    worker.shell(
        "ip link add eth1 type veth peer name devices; ip link set devices up; ip link set eth1 up
         ip address add 10.89.0.2/24 dev eth1; ip route add default via 10.89.0.254 metric 101
         ip -4 address flush eth0",
    );
    uses("10.89.0.2");
    // The daemon must have had the time to record the second network.
    std::thread::sleep(std::time::Duration::from_secs(7));
    worker.shell(
        "ip address add 10.88.0.2/24 dev eth0; ip route add default via 10.88.0.254 metric 102",
    );

    uses("10.88.0.2");
}

/// The firewall rule stands for the datastore's own restart at the new address, and makes it
/// coincide with the handover.
#[test]
fn k3s_follows_a_new_address_while_the_datastore_refuses_connections() {
    const RULE: &str = "OUTPUT -p tcp --dport 2379 -j REJECT --reject-with tcp-reset";
    let lab = cluster(1, 0, "");
    let server = &lab.hosts[0];
    register(server, "10.88.0.1");
    server.write(
        "/etc/systemd/system/k3s.service.d/order.conf",
        format!(
            "[Service]\nExecStopPost=iptables -A {RULE}\n\
             ExecStopPost=systemd-run sh -c 'sleep 3; iptables -D {RULE} && touch /run/refused'\n"
        ),
    );
    server.run(&["systemctl", "daemon-reload"]);

    move_to(server, "10.88.0.11");

    runs_at(server, K3S, "10.88.0.11");
    assert_eq!(property(server, K3S, "NRestarts"), "0", "{}", journal(server, K3S));
    until("the rule is removed", || server.command(&["test", "-e", "/run/refused"]).0 == 0);
}

#[test]
fn node_follows_the_replacement_and_removal_of_its_member() {
    let lab = cluster(3, 0, "disable: [traefik]\ncluster-domain: k8s.local\n");
    let [first, second, third] = &lab.hosts[..] else { unreachable!("three hosts") };
    until("all Nodes have their label", || nodes(first) == "pi-1 pi-2 pi-3");
    let password =
        |host: &Host| format!("/registry/secrets/kube-system/{}.node-password.k3s", host.name());
    for host in [second, third] {
        register(host, &host.parts.address);
        first.put(&password(host), "of the first card");
    }

    let label = first.value("/fake-k3s/nodes/pi-3");
    third.shell(
        "systemctl stop k3s-server; rm -r /var/lib/k3s-server/* /var/lib/rancher /etc/rancher /etc/k3s/config.yaml",
    );
    third.write(CONFIG, first.run(&["k3s-server", "config", "new-board", "pi-3"]));
    third.run(&["systemctl", "start", UNIT]);
    second.run(&["systemctl", "restart", K3S]);
    until("the Node has the new card's id", || first.value("/fake-k3s/nodes/pi-3") != label);
    assert_eq!(first.value(&password(third)), "");
    assert_eq!(first.value(&password(second)), "of the first card");
    assert_eq!(nodes(first), "pi-1 pi-2 pi-3");

    store_volume(first, "pi-3", "/storage/db");
    lab.hosts.iter().for_each(|host| drop(host.shell(CONTAINER)));
    let has_pod =
        |host: &Host| host.command(&["pgrep", "-f", "^([^ ]*containerd-shim|app )"]).0 == 0;

    // Without a terminal, the confirmation prompt counts as declined.
    let (status, output) = first.command(&["k3s-server", "member", "remove", "pi-3"]);
    assert!(status == 1 && contains_all(&output, &["apps/db", "2Gi", "/storage/db"]), "{output}");
    assert_eq!(done(first), [""; 0]);

    // The command runs on the leaving board, whose K3s can no longer delete the Node.
    third.run(&["k3s-server", "member", "remove", "pi-3", "--yes"]);
    until("its Node is deleted", || nodes(first) == "pi-1 pi-2");
    assert_eq!(done(first), ["cordon pi-3"]);
    until("its containers end", || !has_pod(third));
    third.shell("test -e /run/ended-in-order");
    assert_ne!(property(third, K3S, "ActiveState"), "active");

    // The server joins again, and `etcdctl` removes it while it is stopped.
    third.shell("systemctl stop k3s-server; mv /var/lib/k3s-server /var/lib/k3s-server.old");
    until("the containers' unit ends", || {
        property(third, "k3s-server-removed.service", "ActiveState") == "inactive"
    });
    third.run(&["systemctl", "start", UNIT]);
    until("its Node is back", || nodes(first) == "pi-1 pi-2 pi-3");
    third.shell(CONTAINER);
    third.run(&["systemctl", "stop", UNIT]);
    let id = first.value("/fake-k3s/nodes/pi-3");
    until("it is removed", || {
        first.etcdctl(&["member", "remove", &id]);
        nodes(first) == "pi-1 pi-2"
    });
    assert!(has_pod(third));
    third.command(&["systemctl", "start", UNIT]);
    until("its containers end", || !has_pod(third));
    assert!(has_pod(first) && has_pod(second));
}
