//! The cluster address, as a client on the switch sees it. benches/address.rs measures the times.

use std::process::Command;
use std::time::Duration;

use crate::support::events::{EventId, Marker as _, assert_mentions};
use crate::support::lan::inside;
use crate::system::client::{ADDRESS, Client, DROP_ALL, SIGNAL_UNIT, cluster, has, serves};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{self, K3S, TOKEN, handed_over};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const INTERVAL: Duration = Duration::from_millis(250);

fn is_in_certificates(host: &Host, address: &str) -> bool {
    let ours = "openssl x509 -noout -ext subjectAltName -in /var/lib/k3s-server/tls/server.crt";
    let read_tls_sans = "grep ^tls-san /etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";
    host.shell(ours).contains(address) && host.shell(read_tls_sans).contains(address)
}

/// Returns the state of the host's K3s as its own daemon sees it, or `None` if the daemon does not
/// respond.
fn k3s_state(host: &Host) -> Option<String> {
    let status = host.status().json;
    let own =
        status["cluster"]["boards"].as_array()?.iter().find(|it| it["name"] == host.name())?;
    own["k3s"].as_str().map(str::to_owned)
}

fn k3s_is_ready(host: &Host) -> bool {
    k3s_state(host).is_some_and(|state| state == "ready")
}

/// Returns the holder of [`ADDRESS`] as the host's own daemon sees it.
fn known_holder(host: &Host) -> Option<String> {
    let address = &host.status().json["cluster"]["address"];
    address["holder"].as_str().filter(|_| address["address"] == ADDRESS).map(str::to_owned)
}

/// Lists k3s-server's files with their sizes and times, and the journal entries about the address.
fn written(host: &Host) -> String {
    host.shell(&format!(
        "find /var/lib/k3s-server /etc/rancher -type f -printf '%p %s %T@\\n' | sort; \
         journalctl --sync; journalctl -qb -u 'k3s-server-cluster-address@*'; \
         journalctl -qb -u k3s-server | grep -F {ADDRESS} || true"
    ))
}

/// Waits until the writes of the start have ended, and then measures once.
fn holding_writes_nothing(lab: &Lab) {
    let writes_within = |seconds| {
        let all = || lab.hosts.iter().map(written).collect::<Vec<_>>();
        let before = all();
        std::thread::sleep(Duration::from_secs(seconds));
        (before, all())
    };
    until("the writes of the start have ended", || {
        let (before, after) = writes_within(3);
        before == after
    });
    // The window is longer than the interval between two probes of the holder.
    let (before, after) = writes_within(6);
    assert_eq!(before, after);
    assert!(lab.hosts.iter().any(|host| has(host, ADDRESS)));
}

/// Applies a fault to the holder, waits until another host responds at the address, repairs the
/// fault, and waits until there is exactly one holder.
fn moves(lab: &Lab, client: &Client, what: &str, apply: impl Fn(usize), repair: impl Fn(usize)) {
    let holder = client.settled(lab);
    apply(holder);
    client.wait_for_responder(&format!("another host answers after {what}"), |host| host != holder);
    repair(holder);
    client.settled(lab);
}

#[test]
fn address_leaves_a_holder_that_stops_hangs_or_is_cut_off() {
    let lab = cluster();
    let client = Client::start(&lab, INTERVAL);
    let on = |at: usize, line: &str| drop(lab.hosts[at].shell(line));
    for host in &lab.hosts {
        until("the address is in the certificates", || is_in_certificates(host, ADDRESS));
    }
    let kubeconfig = || lab.hosts[2].run(&["k3s-server", "kubeconfig"]);
    until("a kubeconfig with it", || kubeconfig().contains("//10.88.0.50:6443"));

    moves(&lab, &client, "a cable", |at| lab.unplug(at), |at| lab.plug(at));
    let daemon =
        |at, signal| on(at, &format!("systemctl kill --kill-whom=main -s {signal} {UNIT}"));
    let both_hang = |at| {
        on(at, &format!("{SIGNAL_UNIT} STOP"));
        daemon(at, "STOP");
    };
    let both_wake = |at: usize| {
        until("its kernel has dropped the address", || !has(&lab.hosts[at], ADDRESS));
        on(at, &format!("{SIGNAL_UNIT} CONT || true"));
        daemon(at, "CONT");
    };
    moves(&lab, &client, "a hang of daemon and unit", both_hang, both_wake);

    let firewall = |at: usize, verb: &str| {
        for other in (1..=3).filter(|last| *last != at + 1) {
            on(at, &format!("ip route {verb} blackhole 10.88.0.{other}"));
        }
    };
    let opened = |at: usize| {
        until("the minority gives it up", || !has(&lab.hosts[at], ADDRESS));
        firewall(at, "del");
    };
    moves(&lab, &client, "a firewall between servers", |at| firewall(at, "add"), opened);
    let drop_in = |at, verb| lab.on_switch(&format!("tc qdisc {verb} dev v{at} {DROP_ALL}"));
    moves(
        &lab,
        &client,
        "a link that only sends",
        |at| drop_in(at, "add"),
        |at| drop_in(at, "del"),
    );
    let drop_out = |at, verb| on(at, &format!("tc qdisc {verb} dev eth0 {DROP_ALL}"));
    moves(
        &lab,
        &client,
        "a link that only receives",
        |at| drop_out(at, "add"),
        |at| drop_out(at, "del"),
    );

    // A server takes the address from one whose K3s hangs only if its own K3s is ready.
    for host in &lab.hosts {
        until(&format!("K3s of {} is ready after the faults", host.name()), || k3s_is_ready(host));
    }
    let k3s_is_down = |at| on(at, "systemctl kill -s STOP k3s");
    moves(&lab, &client, "a hang of K3s", k3s_is_down, |at| on(at, "systemctl kill -s CONT k3s"));
}

#[test]
fn address_is_handed_over_outlasts_the_quorum_and_comes_back_with_the_power() {
    let mut lab = cluster();
    let client = Client::start(&lab, INTERVAL);

    for host in &lab.hosts {
        until("every server knows the holder", || known_holder(host));
        until("the address is in the certificates", || is_in_certificates(host, ADDRESS));
        until("K3s is ready", || k3s_is_ready(host));
        handed_over(host);
    }
    holding_writes_nothing(&lab);

    // Before K3s stops, its unit runs this command to move the address while K3s still serves.
    let holder = &lab.hosts[client.settled(&lab)];
    assert!(k3s::property(holder, K3S, "ExecStop").contains("k3s-server address hand-over"));
    holder.run(&["k3s-server", "address", "hand-over"]);
    until("the address is handed over", || !has(holder, ADDRESS));

    let last = (client.settled(&lab) + 1) % 3;
    for at in (0..3).filter(|at| *at != last) {
        lab.unplug(at);
        lab.hosts[at].power_cut();
    }
    client.wait_for_responder("the last server answers", |host| host == last);
    lab.hosts[last].shell("systemctl kill -s KILL k3s");
    until("the daemon has noticed", || k3s_state(&lab.hosts[last]).is_some_and(|it| it != "ready"));
    until("it holds the address without K3s and quorum", || has(&lab.hosts[last], ADDRESS));

    lab.hosts[last].power_cut();
    (0..3).for_each(|at| lab.plug(at));
    lab.boot_all();
    lab.hosts.iter().for_each(serves);
    client.settled(&lab);

    lab.hosts[1].run(&["k3s-server", "address", "remove"]);
    until("no host has it", || !lab.hosts.iter().any(|host| has(host, ADDRESS)));
    until("a kubeconfig with every server", || {
        let file = lab.hosts[1].run(&["k3s-server", "kubeconfig"]);
        (1..=3).all(|n| file.contains(&format!("https://10.88.0.{n}:6443\n  name: pi-{n}")))
    });
}

/// Returns the messages of all journal entries of this event.
fn logged(host: &Host, event: EventId) -> String {
    host.shell(&format!("journalctl --sync; journalctl -qb -o cat {}", event.journal_field()))
}

fn refused(host: &Host, address: &str) -> String {
    let (status, output) = host.command(&["k3s-server", "address", "set", address]);
    assert_eq!(status, 1, "{output}");
    output
}

#[test]
fn one_command_sets_changes_and_removes_the_address_but_takes_no_other_devices() {
    let lab = k3s::boot(1);
    let host = &lab.hosts[0];
    lab.on_switch("ip link set br0 address 02:00:00:00:00:fe; ip address add 10.88.0.9/32 dev br0");
    host.write(CONFIG, format!("cluster-init: true\n{TOKEN}"));
    host.run(&["systemctl", "start", UNIT]);
    serves(host);
    handed_over(host);

    for (address, named) in [
        ("10.99.0.50", "10.88.0.0/24"),
        ("10.88.0.255", "10.88.0.0/24"),
        ("10.88.0.1", "10.88.0.1"),
        ("fd00::50", "IPv6"),
        ("10.88.0.254", "router"),
        ("10.88.0.9", "02:00:00:00:00:fe"),
    ] {
        assert_mentions(&refused(host, address), &[address, named, "fix: "]);
    }
    let socket = "systemctl start k3s-server-cluster-address.socket";
    host.shell(&socket.replace("start", "stop"));
    assert!(refused(host, ADDRESS).contains(socket));
    host.shell(socket);
    assert_eq!(host.ctl(&["get", "--prefix", "/k3s-server/cluster-address"]), "");

    // The command restarts K3s to renew its certificate. Repeating the command does not.
    let set = |address| host.run(&["k3s-server", "address", "set", address]);
    let k3s = || {
        serves(host);
        handed_over(host);
        k3s::property(host, K3S, "MainPID")
    };
    let before = k3s();
    assert_mentions(&set("10.88.0.49"), &["10.88.0.49", "pi-1"]);
    let restarted = k3s();
    assert_ne!(restarted, before);
    set("10.88.0.49");
    assert_eq!(k3s(), restarted);
    set(ADDRESS);
    until("only the new one", || has(host, ADDRESS) && !has(host, "10.88.0.49"));
    until("the address is in the certificates", || is_in_certificates(host, ADDRESS));

    // The router assigns the address to another device, and later takes it back.
    lab.on_switch("ip address add 10.88.0.50/32 dev br0");
    until("the server gives the address up", || {
        logged(host, EventId::ClusterAddressConflict).contains("02:00:00:00:00:fe")
            && !has(host, ADDRESS)
    });
    lab.on_switch("ip address del 10.88.0.50/32 dev br0");
    until("it is taken again", || has(host, ADDRESS));

    // After a DHCP renewal, the cluster address must not become the board's source address, and
    // `arp_ignore` must not hide it.
    host.shell(
        "ip address flush dev eth0 && ip address add 10.88.0.1/24 dev eth0 && \
         ip route add default via 10.88.0.254",
    );
    let mut strict = Command::new("sh");
    strict.args(["-c", "echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore"]);
    assert!(inside(host.parts.network, &strict).status().unwrap().success());
    Client::start(&lab, INTERVAL).settled(&lab);
    assert!(host.shell("ip route get 10.88.0.254").contains("src 10.88.0.1 "));
    assert!(!host.run(&["k3s-server", "member", "list", "-o", "json"]).contains(ADDRESS));

    // Calico skips the interface by its name.
    assert_mentions(&host.shell("ip -brief address show dummy-k3s"), &[ADDRESS]);

    // A line in the configuration file does not undo a removal, and causes a warning.
    host.run(&["k3s-server", "address", "remove"]);
    until("nothing is left", || host.command(&["ip", "link", "show", "dummy-k3s"]).0 != 0);
    host.write(CONFIG, format!("cluster-init: true\ncluster-address: {ADDRESS}\n{TOKEN}"));
    host.run(&["systemctl", "restart", UNIT]);
    until("a warning", || logged(host, EventId::ConfigurationWarning).contains("cluster-address"));
    assert!(!host.run(&["k3s-server", "address"]).contains("10.88.0."));
    assert_mentions(&set(ADDRESS), &[ADDRESS, "pi-1"]);
}
