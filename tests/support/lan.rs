//! A network whose links can be cut in each direction separately. Every machine has a network
//! namespace, and one more namespace routes between them.
//!
//! A cut link drops packets silently, as a broken switch does. The network needs root and `ip`. Its
//! namespaces end with the processes that hold them.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::process::{CommandResult, Process, behind};
use super::{load, require};

/// The processes that hold a machine's network namespace and the router's.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub own: u32,
    pub router: u32,
}

/// A routed network with one namespace for each machine.
pub struct Lan {
    router: Process,
    nodes: Vec<Process>,
    cuts: Vec<(usize, usize)>,
    /// The last octet of each machine's address.
    hosts: Vec<u8>,
    _dir: TempDir,
}

/// Starts a process that holds a new network namespace, and waits until the namespace exists.
pub fn hold_network(log: &Path) -> Process {
    let mut command = Command::new("unshare");
    command.args(["--net", "--", "sleep", "infinity"]);
    let mut process = Process::start(&mut command, log);
    let own = fs::read_link("/proc/self/ns/net").unwrap();
    let path = format!("/proc/{}/ns/net", process.pid());
    process.wait_until("has a network namespace", || {
        fs::read_link(&path).is_ok_and(|found| found != own)
    });
    process
}

/// Wraps a command so that it runs in the network namespace that a process holds.
pub fn inside(pid: u32, command: &Command) -> Command {
    behind(&["nsenter", &format!("--net=/proc/{pid}/ns/net"), "--"], command)
}

/// Runs a shell line in the network namespace that a process holds. The line must succeed.
pub fn run(pid: u32, line: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    let ran = CommandResult::of(&mut inside(pid, &command));
    assert_eq!(ran.status, 0, "{line}: {}", ran.err);
}

impl Lan {
    /// Creates a network for `count` machines. Needs root.
    pub fn new(count: usize) -> Self {
        require::root();
        load::reserve(count);
        let dir = tempfile::tempdir().unwrap();
        let hold = || hold_network(&dir.path().join("namespaces"));
        let (router, nodes) = (hold(), (0..count).map(|_| hold()).collect());
        let lan = Self { router, nodes, cuts: Vec::new(), hosts: vec![1; count], _dir: dir };
        lan.lay_out();
        lan
    }

    fn lay_out(&self) {
        let router = self.router.pid();
        run(router, "echo 1 > /proc/sys/net/ipv4/ip_forward && ip link set lo up");
        for (at, node) in self.nodes.iter().enumerate() {
            let node = node.pid();
            let address = self.address(at);
            let [a, b, c, _] = address.octets();
            let gateway = format!("{a}.{b}.{c}.254");
            run(
                router,
                &format!(
                    "ip link add v{at} type veth peer name eth0 netns {node} && \
                     ip addr add {gateway}/24 dev v{at} && ip link set v{at} up"
                ),
            );
            run(
                node,
                &format!(
                    "ip link set lo up && ip addr add {address}/24 dev eth0 && \
                     ip link set eth0 up && ip route add default via {gateway}"
                ),
            );
        }
    }

    /// Returns the IPv4 address of a machine.
    pub fn address(&self, at: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, u8::try_from(at + 1).unwrap(), self.hosts[at])
    }

    /// Gives every machine an IPv6 address in addition to its IPv4 address.
    pub fn add_ipv6(&self) {
        let router = self.router.pid();
        run(router, "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
        for (at, node) in self.nodes.iter().enumerate() {
            let (address, network) = (Self::ipv6(at), at + 1);
            let gateway = format!("fd77:{network}::fe");
            run(router, &format!("ip addr add {gateway}/64 dev v{at} nodad"));
            run(
                node.pid(),
                &format!(
                    "ip addr add {address}/64 dev eth0 nodad && ip -6 route add default via {gateway}"
                ),
            );
        }
    }

    /// Returns the address that [`Self::add_ipv6`] gives a machine.
    pub fn ipv6(at: usize) -> Ipv6Addr {
        Ipv6Addr::new(0xfd77, u16::try_from(at + 1).unwrap(), 0, 0, 0, 0, 0, 1)
    }

    /// Replaces a machine's address, as a DHCP server does after it has lost its leases.
    pub fn readdress(&mut self, at: usize, host: u8) {
        self.hosts[at] = host;
        let (address, network) = (self.address(at), at + 1);
        let line = format!(
            "ip -4 addr flush dev eth0 && ip addr add {address}/24 dev eth0 && \
             ip route replace default via 10.77.{network}.254"
        );
        run(self.nodes[at].pid(), &line);
    }

    /// Removes a machine's address, as if the router had not booted yet. [`Self::readdress`]
    /// assigns a new one.
    pub fn take_address(&self, at: usize) {
        run(self.nodes[at].pid(), "ip -4 addr flush dev eth0");
    }

    /// Returns the namespaces of a machine.
    pub fn place(&self, at: usize) -> Place {
        Place { own: self.nodes[at].pid(), router: self.router.pid() }
    }

    fn rule(&self, verb: &str, from: usize, to: usize) {
        let line = format!("ip rule {verb} iif v{from} to {} blackhole", self.address(to));
        run(self.router.pid(), &line);
    }

    /// Drops all packets from one machine to another.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.rule("add", from, to);
        self.cuts.push((from, to));
    }

    /// Drops all packets between two machines.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Drops all packets to and from a machine.
    pub fn isolate(&mut self, at: usize) {
        for other in 0..self.nodes.len() {
            if other != at {
                self.cut(at, other);
            }
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) {
        for (from, to) in std::mem::take(&mut self.cuts) {
            self.rule("del", from, to);
        }
    }
}
