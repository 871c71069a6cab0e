//! Tests of a worker that knows its server by a name in the home's DNS.

use std::fs::File;
use std::net::UdpSocket;
use std::thread;

use nix::sched::{CloneFlags, setns};

use super::host::{Host, LONG, UNIT, until};
use super::k3s::{TOKEN, boot, handed_over, journal, property, ready};
use super::rollouts::{cluster, wait_until_healthy};
use super::scenario::CONFIG;

const AGENT: &str = "k3s-agent.service";

fn start_worker(host: &Host) {
    host.write(CONFIG, format!("agent: true\ncluster-servers: [pi-1.lan]\n{TOKEN}"));
    host.run(&["systemctl", "restart", UNIT]);
}

#[test]
fn k3s_gets_the_ipv4_address_of_its_server_unless_only_another_one_responds() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    let joins = |address: &str| {
        let line = format!("joining https://{address}:6443 ");
        until(&line, || journal(host, AGENT).contains(&line));
        ready(host, AGENT);
        handed_over(host);
    };
    host.shell("ip address add 2001:db8::9/64 dev eth0 nodad; ip address add 10.88.0.9/32 dev lo");
    host.write("/etc/host.conf", "multi on\n");
    host.write("/etc/hosts", "2001:db8::9 pi-1.lan\n10.88.0.9 pi-1.lan\n");

    start_worker(host);
    joins("10.88.0.9");
    assert!(!journal(host, AGENT).contains("2001:db8::9"));

    host.shell("systemd-run --quiet busybox httpd -f -p [2001:db8::9]:6443");
    joins("[2001:db8::9]");

    let before = property(host, AGENT, "MainPID");
    host.shell(&format!("systemctl restart {UNIT}; systemctl start k3s-server-handover"));
    assert_eq!(property(host, AGENT, "MainPID"), before, "an address that works stays");
}

/// Runs a name server on the first host, which gives that host's IPv4 address for every name.
fn serve_dns(host: &Host) {
    /// The end of a query for an IPv4 address: its type and class.
    const IPV4: [u8; 4] = [0, 1, 0, 1];
    /// A pointer to the query's name, the type, the class, the lifetime and the address.
    const ANSWER: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 10, 88, 0, 1];

    let network = File::open(format!("/proc/{}/ns/net", host.parts.network)).unwrap();
    thread::spawn(move || {
        setns(network, CloneFlags::CLONE_NEWNET).unwrap();
        let socket = UdpSocket::bind("10.88.0.1:53").unwrap();
        socket.set_read_timeout(Some(LONG)).unwrap();

        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let mut response = query[..length].to_vec();
            // The flags of a response from a recursive server.
            response[2..4].copy_from_slice(&[0x81, 0x80]);
            if response.ends_with(&IPV4) {
                response[7] = 1;
                response.extend(ANSWER);
            }
            drop(socket.send_to(&response, client));
        }
    });
}

#[test]
fn new_worker_reports_while_the_first_name_server_is_down() {
    let lab = cluster(1, 1);
    let [server, worker] = &lab.hosts[..] else { unreachable!("two hosts") };
    serve_dns(server);
    server.shell("ip address add 10.88.0.53/32 dev lo; iptables -A INPUT -d 10.88.0.53 -j DROP");
    worker.shell("rm -f /etc/resolv.conf");
    worker.write("/etc/resolv.conf", "nameserver 10.88.0.53\nnameserver 10.88.0.1\n");
    worker.shell(&format!("systemctl stop {UNIT}; rm -f /run/k3s-server/server-link"));

    // With another list of servers, the worker forgets the addresses that it has known.
    start_worker(worker);

    until("the worker reports", || {
        worker.command(&["cat", "/run/k3s-server/server-link"]).1.trim() == "null"
    });
    wait_until_healthy(server, lab.hosts.len());
}
