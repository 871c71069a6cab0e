//! A cluster with an address, and a client on its switch that records which host responds there.
//!
//! The client uses the switch's own network stack. It connects to port 6443, and identifies a host by
//! the MAC address in its ARP table, which nothing flushes.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use crate::system::fake;
use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;

pub const ADDRESS: &str = "10.88.0.50";

/// A command that sends a signal to the unit that holds the cluster address.
pub const SIGNAL_UNIT: &str = "systemctl kill 'k3s-server-cluster-address@*' --signal";

/// Arguments for `tc qdisc add dev NAME` that drop all outgoing packets.
pub const DROP_ALL: &str = "root pfifo limit 0";

/// Starts three servers with the fake K3s. Only the first one's file has the address; the others
/// join through it.
pub fn cluster() -> Lab {
    let lab = Lab::boot(3);
    for (at, host) in lab.hosts.iter().enumerate() {
        fake::install(host, fake::script());
        let start = match at {
            0 => format!("cluster-init: true\ncluster-address: {ADDRESS}"),
            _ => format!("server: https://{ADDRESS}:6443"),
        };
        host.write("/etc/k3s/config.yaml", format!("{start}\ntoken: a-long-secret-text\n"));
        host.run(&["systemctl", "enable", "--now", "--no-block", "--quiet", UNIT]);
    }
    lab.hosts.iter().for_each(serves);
    lab
}

/// Waits until the server and its K3s are ready.
pub fn serves(host: &Host) {
    host.ready();
    until("K3s is ready", || host.command(&["systemctl", "is-active", "k3s"]).0 == 0);
}

/// Returns whether the host has this address on an interface.
pub fn has(host: &Host, address: &str) -> bool {
    host.run(&["ip", "-4", "-o", "address"]).contains(&format!(" {address}/"))
}

/// One accepted connection.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedConnection {
    pub at: Instant,
    pub host: usize,
}

/// A client that connects to the cluster address repeatedly and records the results.
pub struct Client {
    accepted_connections: Arc<Mutex<Vec<AcceptedConnection>>>,
    ends: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    /// Starts connecting. `interval` is both the period and the timeout.
    pub fn start(lab: &Lab, interval: Duration) -> Self {
        let mac = |host: &Host| host.shell("ip -br link show eth0 | awk '{ printf $3 }'");
        let macs: Vec<String> = lab.hosts.iter().map(mac).collect();
        let network = File::open(format!("/proc/{}/ns/net", lab.switch())).unwrap();
        let (accepted_connections, ends) =
            (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (record, has_ended) = (Arc::clone(&accepted_connections), Arc::clone(&ends));
        let thread = thread::spawn(move || {
            setns(network, CloneFlags::CLONE_NEWNET).unwrap();
            while !has_ended.load(Ordering::Relaxed) {
                let began = Instant::now();
                let answer = find_responder(&macs, interval)
                    .map(|host| AcceptedConnection { at: began, host });
                record.lock().unwrap().extend(answer);
                thread::sleep(interval.saturating_sub(began.elapsed()));
            }
        });
        Self { accepted_connections, ends, thread: Some(thread) }
    }

    /// Returns the accepted connections that began after `moment`.
    pub fn since(&self, moment: Instant) -> Vec<AcceptedConnection> {
        self.accepted_connections
            .lock()
            .unwrap()
            .iter()
            .filter(|one| moment < one.at)
            .copied()
            .collect()
    }

    /// Waits until a host that satisfies `is_wanted` accepts a connection, and returns its index.
    pub fn wait_for_responder(&self, what: &str, is_wanted: impl Fn(usize) -> bool) -> usize {
        let (began, mut found) = (Instant::now(), None);
        until(what, || {
            found = self.since(began).last().map(|one| one.host).filter(|host| is_wanted(*host));
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until one host responds and no other host has the address. All hosts must be on.
    pub fn settled(&self, lab: &Lab) -> usize {
        let is_only = |holder: usize| {
            lab.hosts.iter().enumerate().all(|(at, host)| has(host, ADDRESS) == (at == holder))
        };
        self.wait_for_responder("one holder that answers", is_only)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn find_responder(macs: &[String], timeout: Duration) -> Option<usize> {
    let known = || {
        let table = fs::read_to_string("/proc/thread-self/net/arp").unwrap();
        let line = table.lines().find(|line| line.split(' ').next() == Some(ADDRESS))?;
        macs.iter().position(|mac| line.contains(mac))
    };
    let before = known();
    let to: SocketAddr = format!("{ADDRESS}:6443").parse().unwrap();
    TcpStream::connect_timeout(&to, timeout).ok()?;
    before.filter(|_| before == known())
}
