//! Tests of bootstrapping and joining: in any order, interrupted at any point, and with
//! configurations that must be refused.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use k3s_server::testkit::Random;

use crate::support::cluster::{Cluster, members};
use crate::support::events::{
    Code, EventId, Marker, assert_mentions, assert_numbers, contains_all, entries,
};
use crate::support::fixes::expect_fix;
use crate::support::init::Init;
use crate::support::lan::{self, Lan};
use crate::support::machine::{Machine, until};
use crate::support::seed;

/// Asserts that a data directory holds nothing but its lock file.
pub fn assert_untouched(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    let names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.iter().all(|name| name == "lock"), "{}: {names:?}", dir.display());
}

#[test]
fn server_joins_through_a_follower() {
    let mut cluster = Cluster::of(3, "");
    cluster.serves("three");
    let through = cluster.followers()[0];
    let lines = cluster.machines[through].joining(&cluster.machines[through]);
    let fourth = cluster.add();
    fourth.configure(&lines);
    println!("joined through a follower in {:?}", fourth.up());
    cluster.settled(4);
    cluster.serves("four");
    let list = cluster.any().run(&["member", "list"]);
    // The advice that four voters tolerate no more failures than three.
    assert_numbers(&list, [4, 3]);
    for machine in &mut cluster.machines {
        machine.wait_for_with(EventId::EvenVoters, &["count=4"]);
    }
}

#[test]
fn joiner_is_ready_only_with_its_vote_and_all_data() {
    let mut cluster = Cluster::of(1, "");
    let value = "v".repeat(100_000);
    for number in 0..40 {
        cluster.machines[0].put(&format!("bulk/{number}"), &value);
    }
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    let joiner = cluster.add();
    joiner.configure(&lines);
    let init = Init::start(joiner, &[]);

    let notifications = init.notified("READY=1");

    println!("{notifications:?}");
    let joiner = &cluster.machines[1];
    let count = joiner.ctl(&["get", "bulk/", "--prefix", "--keys-only", "--consistency=s"]);
    assert_eq!(count.lines().filter(|line| !line.is_empty()).count(), 40, "{count}");
    let voters = members(joiner);
    assert!(voters.iter().all(|member| member["isLearner"] != true), "{voters:?}");
    assert_eq!(voters.len(), 2);
}

/// Starts and kills a machine several times. Each kill comes at a random time of up to `usual`.
fn interrupted(machine: &mut Machine, random: &mut Random, times: usize, usual: Duration) {
    let usual = usize::try_from(usual.as_millis()).unwrap() + 1;
    for _ in 0..times {
        machine.start();
        // The sleep picks the crash point. It does not wait for anything.
        thread::sleep(Duration::from_millis(random.index(usual) as u64));
        machine.kill();
    }
}

#[test]
fn interrupted_bootstrap_or_join_is_finished_by_the_next_start() {
    let mut random = Random::new(seed::from_env("CLUSTER_SEED"));
    let mut cluster = Cluster::empty();
    let first = cluster.add();
    first.configure("cluster-init: true\n");
    let usual = Duration::from_millis(1_000);
    interrupted(first, &mut random, 8, usual);
    println!("bootstrapped in {:?} after 8 kills", first.up());
    first.put("founded", "once");
    let lines = first.joining(first);
    for _ in 0..2 {
        let joiner = cluster.add();
        joiner.configure(&lines);
        interrupted(joiner, &mut random, 5, 3 * usual);
        println!("joined in {:?} after 5 kills", joiner.up());
    }
    cluster.settled(3);
    cluster.all_have("founded", "once");
    let ids: Vec<u64> = cluster.machines.iter().map(Machine::id).collect();
    let listed: Vec<u64> =
        members(cluster.any()).iter().map(|m| m["ID"].as_u64().unwrap()).collect();
    assert!(ids.iter().all(|id| listed.contains(id)), "{ids:?} and {listed:?}");
}

#[test]
fn joins_survive_crashes_of_the_first_server() {
    let mut random = Random::new(seed::from_env("CLUSTER_SEED"));
    let mut cluster = Cluster::of(1, "");
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    for _ in 0..2 {
        let joiner = cluster.add();
        joiner.configure(&lines);
        joiner.start();
    }
    for _ in 0..4 {
        thread::sleep(Duration::from_millis(200 + random.index(900) as u64));
        cluster.machines[0].kill();
        cluster.machines[0].start();
    }
    let ready: Vec<_> = cluster.machines.iter_mut().map(Machine::ready).collect();
    println!("ready {ready:?} after the first server's last start");
    cluster.settled(3);
    cluster.serves("after");
}

#[test]
fn join_accepts_a_late_token_file_or_a_bare_password() {
    let mut cluster = Cluster::of(1, "token: correct-horse-battery\n");
    let (url, token) = (cluster.machines[0].url(), cluster.machines[0].token());
    assert!(token.starts_with("K10") && token.ends_with("::server:correct-horse-battery"));
    assert!(!cluster.machines[0].printed().contains("correct-horse-battery"));
    let later = cluster.dir().join("token-that-comes-later");
    let waiting = cluster.add();
    waiting.configure(&format!("server: {url}\ntoken-file: {}\n", later.display()));
    waiting.start();
    waiting.wait_until("names the file", |it| it.printed().contains(later.to_str().unwrap()));
    assert_untouched(waiting.db_dir());
    fs::write(&later, format!("{token}\n")).unwrap();
    let bare = cluster.add();
    bare.configure(&format!("server: {url}\ntoken: correct-horse-battery\n"));
    bare.up();
    let warned = bare.printed();
    // The warning gives the CA hash that the token lacks.
    let warns =
        |log: &str| entries(log).iter().any(|it| contains_all(it, &["WARN", &token[3..67]]));
    assert!(warns(&warned), "{warned}");
    assert!(!warned.contains("correct-horse"), "{warned}");
    assert_eq!(bare.token(), token, "the full token is kept");
    cluster.machines[1].ready();
    cluster.settled(3);
    let printed = cluster.machines[1].printed();
    assert!(!warns(&printed) && !printed.contains("correct-horse"));
}

#[test]
fn invalid_join_is_refused_and_leaves_no_data() {
    let mut cluster = Cluster::of(1, "");
    let (url, token) = (cluster.machines[0].url(), cluster.machines[0].token());
    let (_, password) = token.rsplit_once(':').unwrap();
    let hash = &token[3..67];
    let other_hash = format!("{}{}", if hash.starts_with('0') { '1' } else { '0' }, &hash[1..]);
    let joiner = cluster.add();
    let own = joiner.url();
    let wrong_ca = Code("join-ca-mismatch").text_field();
    let wrong_password = Code("join-wrong-password").text_field();
    let table = [
        (format!("token: K10{other_hash}::server:{password}\n"), &*wrong_ca),
        (format!("token: K10{hash}::server:not-the-password-at-all\n"), &wrong_password),
        ("token: not-the-password-at-all\n".to_owned(), &wrong_password),
        (format!("token: K10{hash}::node:{password}\n"), "`node`"),
        ("token: abcdef.0123456789abcdef\n".to_owned(), "<id>.<secret>"),
        ("token: short\n".to_owned(), " 12"),
        ("token: \"\"\n".to_owned(), "token-file"),
        (String::new(), "token-file"),
        (format!("token: K10{}::server:{password}\n", &hash[1..]), " 63 "),
        ("token: correct-horse-battery\ncluster-init: true\n".to_owned(), "cluster-init"),
    ];
    for (lines, expected) in table {
        joiner.configure(&format!("server: {url}\n{lines}"));
        let output = joiner.refused();
        assert!(output.contains(expected), "{lines}\n{output}");
        assert!(!output.contains(password) && !output.contains("not-the-password"), "{output}");
        assert_untouched(joiner.db_dir());
    }
    joiner.configure(&format!("server: {own}\ntoken: correct-horse-battery\n"));
    let output = joiner.refused();
    assert_mentions(&output, &["config.yaml:7:9: ", "cluster-init"]);
    assert_untouched(joiner.db_dir());
    joiner.configure("datastore-endpoint: https://127.0.0.1:1\n");
    let output = joiner.refused();
    assert_mentions(&output, &["config.yaml:7:", "datastore-endpoint"]);
    joiner.configure(&format!("cluster-init: true\ntoken: {token}\n"));
    let output = joiner.refused();
    assert_mentions(&output, &["config.yaml:8:8: ", hash, "cluster-init"]);
    assert_untouched(joiner.db_dir());
    assert_eq!(members(&cluster.machines[0]).len(), 1);
    let printed = cluster.machines[0].printed();
    assert!(!printed.contains(password) && !printed.contains("not-the-password"));
    let lines = cluster.machines[0].joining(&cluster.machines[0]);
    cluster.machines[1].configure(&lines);
    println!("after all refusals joined in {:?}", cluster.machines[1].up());
}

#[test]
fn existing_datastore_overrides_the_bootstrap_settings() {
    let mut cluster = Cluster::of(1, "");
    let machine = &mut cluster.machines[0];
    machine.put("kept", "yes");
    let id = machine.id();
    machine.stop();
    machine.configure(
        "cluster-init: true\nserver: https://127.0.0.1:6443\ntoken-file: /nowhere/token\n\
         datastore-endpoint: https://127.0.0.1:1\n",
    );
    machine.up();
    let report = machine.cli(&["check", "-o", "json"]).json();
    let note = report["start"]["note"].as_str().unwrap();
    assert_mentions(note, &["cluster-init", "server", "datastore-endpoint"]);
    assert_mentions(&machine.printed(), &[note]);
    assert_eq!((machine.value("kept").as_str(), machine.id()), ("yes", id));
}

#[test]
fn joiner_waits_for_a_server_that_is_not_there_yet() {
    let mut cluster = Cluster::empty();
    let password = "token: correct-horse-battery\n";
    let first = cluster.add();
    let url = first.url();
    first.configure(&format!("cluster-init: true\n{password}"));
    let joiner = cluster.add();
    joiner.configure(&format!("server: {url}\n{password}"));
    joiner.start();
    joiner.wait_for(Code("waiting-to-join"));
    assert_untouched(joiner.db_dir());
    cluster.machines[0].up();
    println!("joined {:?} after the first server was ready", cluster.machines[1].ready());
    until("two voters", || members(&cluster.machines[0]).len() == 2);
}

/// Forwards connections like a load balancer, until the test binary exits.
fn balance(listener: TcpListener, to: SocketAddr) {
    fn pump(mut from: TcpStream, mut to: TcpStream) {
        thread::spawn(move || {
            // The copy ends when either side closes the connection, with or without an error.
            io::copy(&mut from, &mut to).ok();
            to.shutdown(Shutdown::Write).ok();
        });
    }
    thread::spawn(move || {
        while let Ok((caller, _)) = listener.accept() {
            let server = TcpStream::connect(to).unwrap();
            pump(caller.try_clone().unwrap(), server.try_clone().unwrap());
            pump(server, caller);
        }
    });
}

/// K3s calls this a fixed registration address. Its documentation forwards only port 6443.
#[test]
fn server_joins_through_a_load_balancer_that_forwards_port_2380() {
    let mut cluster = Cluster::of(1, "");
    let first = cluster.machines[0].address;
    let [a, b, c, _] = first.octets();
    let balancer = Ipv4Addr::new(a, b, c, 99);
    let token = cluster.machines[0].token_file().display().to_string();
    let joiner = cluster.add();
    joiner.configure(&format!("server: https://{balancer}:6443\ntoken-file: {token}\n"));
    let (_, output) = joiner.command(&["check"]);
    expect_fix(&output, &["2380", "6443"]);
    balance(TcpListener::bind((balancer, 2380)).unwrap(), (first, 2380).into());
    joiner.up();
    until("two voters", || members(&cluster.machines[0]).len() == 2);
}

/// Returns the peer URL of a cluster's only member.
fn listed_address(machine: &Machine) -> String {
    members(machine)[0]["peerURLs"][0].as_str().unwrap().to_owned()
}

#[test]
fn as_root_server_keeps_its_address_when_others_come_before_it() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let (machine, own) = (&mut cluster.machines[0], lan.address(0));
    machine.wait_until("has saved its address", |it| it.db_dir().join("contacts").exists());
    machine.stop();
    // The first address is that of kube-vip, and the second one is a permanent alias.
    let addresses = format!("10.77.1.200/32 10.77.1.7/24 {own}/24");
    let line = format!(
        "ip -4 addr flush dev eth0; for it in {addresses}; do ip addr add $it dev eth0; done; \
         ip route replace default via 10.77.1.254"
    );
    lan::run(lan.place(0).own, &line);

    machine.up();

    assert_eq!(listed_address(machine), format!("https://{own}:2380"));
}

/// The address of a server in a second network, in which it reaches no other server.
const SECOND_ADDRESS: &str = "192.168.77.1";

/// Connects the first machine to the second network, with a default route of this metric.
fn add_second_network(lan: &Lan, interface: &str, metric: u32) {
    let line = format!(
        "ip link add {interface} type veth peer name air; ip link set air up
         ip link set {interface} up; ip addr add {SECOND_ADDRESS}/24 dev {interface}
         ip route add default via 192.168.77.254 metric {metric}"
    );
    lan::run(lan.place(0).own, &line);
}

/// Gives the first machine its usual address on this interface, with a default route of the metric
/// 100.
fn lease_address(lan: &Lan, interface: &str) {
    let line = format!(
        "ip addr add {}/24 dev {interface}; ip route add default via 10.77.1.254 metric 100
         ip route add 10.77.0.0/16 via 10.77.1.254",
        lan.address(0)
    );
    lan::run(lan.place(0).own, &line);
}

fn wait_for_record(machine: &mut Machine, interface: &str) {
    machine.wait_until(&format!("has recorded {interface}"), |it| {
        let record = fs::read_to_string(it.db_dir().join("interfaces.json")).unwrap_or_default();
        record.contains(&format!(r#""interface":"{interface}""#))
    });
}

fn wait_for_move(machine: &mut Machine, address: &str) {
    machine.wait_until(&format!("moves to {address}"), |it| {
        let changes = it.logged(EventId::MembersChanged);
        changes.iter().any(|entry| entry.contains(&format!("to {address};")))
    });
}

fn wait_for_listing(machine: &mut Machine, address: &str) {
    machine.wait_until(&format!("is listed at {address}"), |it| {
        let changes = it.logged(EventId::MembersChanged);
        changes.iter().any(|entry| entry.contains(&format!("https://{address}:2380")))
    });
}

#[test]
fn as_root_single_server_returns_from_a_second_cable_although_its_route_is_now_worse() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let machine = &mut cluster.machines[0];
    wait_for_record(machine, "eth0");
    add_second_network(&lan, "eth1", 50);

    lan.take_address(0);
    wait_for_listing(machine, SECOND_ADDRESS);
    // The server must have had the time to record the second network.
    thread::sleep(Duration::from_secs(5));
    lease_address(&lan, "eth0");

    wait_for_listing(machine, &lan.address(0).to_string());
}

#[test]
fn as_root_server_on_wifi_stays_beside_a_cable_into_another_network() {
    let lan = Lan::new(2);
    let line = "ip link set eth0 down; ip link set eth0 name wlan0; ip link set wlan0 up
                ip route add default via 10.77.1.254 metric 600
                ip route add 10.77.0.0/16 via 10.77.1.254";
    lan::run(lan.place(0).own, line);
    let mut cluster = Cluster::that_finds_addresses(&lan, 2);
    let machine = &mut cluster.machines[0];
    wait_for_record(machine, "wlan0");

    add_second_network(&lan, "usb0", 100);
    machine.stop();
    machine.up();

    machine.put("beside", "the adapter");
    let url = format!("https://{}:2379", lan.address(0));
    assert!(machine.logged(EventId::Ready).last().unwrap().contains(&url));
}

#[test]
fn as_root_server_with_an_earlier_record_keeps_its_address_beside_a_better_route() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let machine = &mut cluster.machines[0];
    lan.take_address(0);
    lease_address(&lan, "eth0");
    wait_for_record(machine, "eth0");
    add_second_network(&lan, "eth1", 50);

    let own = lan.address(0);
    let subnets = format!(r#""subnets":{{"eth0":{{"address":"{own}","prefix":24}}}}"#);
    for fields in [format!(r#","current":"eth0",{subnets}"#), String::new()] {
        machine.stop();
        let record = format!(r#"{{"used":["eth1","eth0"],"awaited":[]{fields}}}"#);
        fs::write(machine.db_dir().join("interfaces.json"), record).unwrap();
        machine.up();

        wait_for_record(machine, "eth0");
        assert_eq!(listed_address(machine), format!("https://{own}:2380"));
    }
}

#[test]
fn as_root_server_returns_from_a_second_network_to_its_cable_in_a_bridge() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let machine = &mut cluster.machines[0];
    wait_for_record(machine, "eth0");
    add_second_network(&lan, "wlan0", 600);

    lan.take_address(0);
    wait_for_listing(machine, SECOND_ADDRESS);
    let bridge = "ip link add br0 type bridge; ip link set eth0 master br0; ip link set br0 up";
    lan::run(lan.place(0).own, bridge);
    lease_address(&lan, "br0");

    wait_for_record(machine, "br0");
    assert_eq!(listed_address(machine), format!("https://{}:2380", lan.address(0)));
}

#[test]
fn as_root_server_returns_from_a_cable_with_a_better_route_on_which_it_has_no_cluster() {
    let lan = Lan::new(2);
    let mut cluster = Cluster::that_finds_addresses(&lan, 2);
    let machine = &mut cluster.machines[0];
    wait_for_record(machine, "eth0");
    add_second_network(&lan, "eth1", 50);

    lan.take_address(0);
    wait_for_move(machine, SECOND_ADDRESS);
    lease_address(&lan, "eth0");

    wait_for_move(machine, &lan.address(0).to_string());
    machine.put("after", "the return");
}

#[test]
fn as_root_server_with_node_ip_starts_on_wifi_beside_a_better_cable() {
    let lan = Lan::new(1);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let machine = &mut cluster.machines[0];
    wait_for_record(machine, "eth0");
    add_second_network(&lan, "wlan0", 600);

    machine.stop();
    machine.set(&format!("node-ip: {SECOND_ADDRESS}\n"));
    machine.up();

    let url = format!("https://{SECOND_ADDRESS}:2379");
    assert!(machine.logged(EventId::Ready).last().unwrap().contains(&url));
}

#[test]
fn as_root_server_joins_at_the_ethernet_port_of_the_clusters_router() {
    let lan = Lan::new(2);
    let mut cluster = Cluster::that_finds_addresses(&lan, 1);
    let place = lan.place(0);
    lan::run(
        place.own,
        "ip link add wlan0 type veth peer name air; ip link set air up; ip link set wlan0 up; \
         ip addr add 192.168.77.1/24 dev wlan0; ip route replace default via 192.168.77.254; \
         ip route add 10.77.0.0/16 via 10.77.1.254",
    );
    lan::run(place.router, &format!("ip route add 192.168.77.1 via {}", lan.address(0)));
    let (router, ethernet) = (&mut cluster.machines[0], lan.address(0));
    router.stop();
    router.up();
    let token = router.token();

    let joiner = cluster.add();
    (joiner.address, joiner.place) = (lan.address(1), Some(lan.place(1)));
    joiner.configure(&format!("server: https://{ethernet}:6443\ntoken: {token}\n"));
    joiner.up();

    let listed = members(joiner);
    assert!(listed.iter().any(|it| it["peerURLs"][0] == "https://192.168.77.1:2380"), "{listed:?}");
}
