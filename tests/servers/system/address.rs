//! The cluster address, as a client on the switch sees it. The times: benches/address.rs.

use std::process::Command;
use std::time::Duration;

use crate::support::lan::inside;
use crate::system::client::{ADDRESS, Client, DROP_ALL, SIGNAL_UNIT, cluster, has, serves};
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{self, K3S, TOKEN, handed_over};
use crate::system::lab::Lab;
use crate::system::story::CONFIG;

const INTERVAL: Duration = Duration::from_millis(250);

fn is_in_certificates(host: &Host, address: &str) -> bool {
    let ours = "openssl x509 -noout -ext subjectAltName -in /var/lib/k3s-server/tls/server.crt";
    let told = "grep ^tls-san /etc/rancher/k3s/config.yaml.d/99-k3s-server.yaml";
    host.shell(ours).contains(address) && host.shell(told).contains(address)
}

/// Returns the state of the host's K3s as its own daemon sees it; `None` if the daemon is silent.
fn k3s_state(host: &Host) -> Option<String> {
    let status = host.status().json;
    let own =
        status["cluster"]["boards"].as_array()?.iter().find(|it| it["name"] == host.name())?;
    own["k3s"].as_str().map(str::to_owned)
}

fn k3s_is_ready(host: &Host) -> bool {
    k3s_state(host).is_some_and(|state| state == "ready")
}

/// The files of k3s-server with their times, and the number of its lines in the journal.
fn written(host: &Host) -> String {
    host.shell(
        "find /var/lib/k3s-server /etc/rancher -type f -printf '%p %s %T@\\n' | sort; \
         journalctl --sync; journalctl -qb -u k3s-server -u 'k3s-server-cluster-address@*' | wc -l",
    )
}

/// The holder suffers something, another host answers, and after the repair there is one holder.
fn moves(lab: &Lab, client: &Client, what: &str, suffer: impl Fn(usize), repair: impl Fn(usize)) {
    let holder = client.settled(lab);
    suffer(holder);
    client.answered_by(&format!("another host answers after {what}"), |host| host != holder);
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
    let deaf = |at, verb| lab.on_switch(&format!("tc qdisc {verb} dev v{at} {DROP_ALL}"));
    moves(&lab, &client, "a link that only sends", |at| deaf(at, "add"), |at| deaf(at, "del"));
    let mute = |at, verb| on(at, &format!("tc qdisc {verb} dev eth0 {DROP_ALL}"));
    moves(&lab, &client, "a link that only receives", |at| mute(at, "add"), |at| mute(at, "del"));

    // Only a ready K3s takes the address from one that hangs.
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
        let shown = || host.command(&["k3s-server", "address"]).1;
        until("every server knows the holder", || shown().starts_with("10.88.0.50, held by pi-"));
    }
    until("holding it writes nothing", || {
        let all = || lab.hosts.iter().map(written).collect::<Vec<_>>();
        let before = all();
        // Longer than the holder rests between two probes.
        std::thread::sleep(Duration::from_secs(6));
        before == all() && lab.hosts.iter().any(|host| has(host, ADDRESS))
    });
    // What K3s' unit runs before it stops moves the address while that K3s still serves.
    let holder = &lab.hosts[client.settled(&lab)];
    assert!(k3s::property(holder, K3S, "ExecStop").contains("k3s-server address hand-over"));
    until("the address is handed over", || {
        holder.run(&["k3s-server", "address", "hand-over"]);
        !has(holder, ADDRESS)
    });

    let last = (client.settled(&lab) + 1) % 3;
    for at in (0..3).filter(|at| *at != last) {
        lab.unplug(at);
        lab.hosts[at].power_cut();
    }
    client.answered_by("the last server answers", |host| host == last);
    lab.hosts[last].shell("systemctl kill -s KILL k3s");
    until("the daemon has noticed", || k3s_state(&lab.hosts[last]).is_some_and(|it| it != "ready"));
    until("it holds the address without K3s and quorum", || has(&lab.hosts[last], ADDRESS));

    lab.hosts[last].power_cut();
    (0..3).for_each(|at| lab.plug(at));
    lab.boot_all();
    lab.hosts.iter().for_each(serves);
    client.settled(&lab);

    until("it is removed", || lab.hosts[1].command(&["k3s-server", "address", "remove"]).0 == 0);
    until("no host has it", || !lab.hosts.iter().any(|host| has(host, ADDRESS)));
    until("a kubeconfig with every server", || {
        let file = lab.hosts[1].run(&["k3s-server", "kubeconfig"]);
        (1..=3).all(|n| file.contains(&format!("https://10.88.0.{n}:6443\n  name: pi-{n}")))
    });
}

fn refused(host: &Host, address: &str) -> String {
    let (status, said) = host.command(&["k3s-server", "address", "set", address]);
    assert_eq!(status, 1, "{said}");
    said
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

    let elsewhere = "with a free address in the network that the servers share";
    for (address, why, fix) in [
        ("10.99.0.50", "is outside the board's networks (10.88.0.0/24)", elsewhere),
        ("10.88.0.255", "broadcast address", elsewhere),
        ("10.88.0.1", "own address", elsewhere),
        ("fd00::50", "is an IPv6 address", elsewhere),
        ("10.88.0.254", "is the board's router", elsewhere),
        ("10.88.0.9", "the device 02:00:00:00:00:fe has", "give that device another address"),
    ] {
        let said = refused(host, address);
        assert!(said.contains(why) && said.contains(fix), "{said}");
    }
    let socket = "systemctl start k3s-server-cluster-address.socket";
    host.shell(&socket.replace("start", "stop"));
    assert!(refused(host, ADDRESS).contains(socket));
    host.shell(socket);
    assert_eq!(host.ctl(&["get", "--prefix", "/k3s-server/cluster-address"]), "");

    // K3s is restarted for its certificate, but not by the same command again.
    let set = |address| host.run(&["k3s-server", "address", "set", address]);
    let k3s = || {
        serves(host);
        handed_over(host);
        k3s::property(host, K3S, "MainPID")
    };
    let before = k3s();
    assert_eq!(set("10.88.0.49"), "10.88.0.49, held by pi-1\n");
    let restarted = k3s();
    assert_ne!(restarted, before);
    set("10.88.0.49");
    assert_eq!(k3s(), restarted);
    set(ADDRESS);
    until("only the new one", || has(host, ADDRESS) && !has(host, "10.88.0.49"));
    until("the address is in the certificates", || is_in_certificates(host, ADDRESS));

    // The router gives it to a device, and then another one.
    lab.on_switch("ip address add 10.88.0.50/32 dev br0");
    let told = "the device 02:00:00:00:00:fe answers for the cluster address 10.88.0.50";
    until("it gives way", || host.journal().contains(told) && !has(host, ADDRESS));
    lab.on_switch("ip address del 10.88.0.50/32 dev br0");
    until("it is taken again", || has(host, ADDRESS));

    // A renewed lease does not make it the board's own, and `arp_ignore` does not hide it.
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

    // A line in the file does not undo a removal, and is not passed over in silence.
    host.run(&["k3s-server", "address", "remove"]);
    until("nothing is left", || host.command(&["ip", "link", "show", "k3s-address"]).0 != 0);
    host.write(CONFIG, format!("cluster-init: true\ncluster-address: {ADDRESS}\n{TOKEN}"));
    host.run(&["systemctl", "restart", UNIT]);
    let fix = "remove `cluster-address` from the file, or run";
    until("a warning", || host.shell("journalctl -b -o verbose -u k3s-server").contains(fix));
    assert_eq!(host.run(&["k3s-server", "address"]), "the cluster has no address\n");
    assert!(set(ADDRESS).ends_with("10.88.0.50, held by pi-1\n"));
}
