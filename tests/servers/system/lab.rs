//! Three hosts on a switch, and whether this machine can have them at all.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use k3s_server::timings::SMALL;
use tempfile::TempDir;

use crate::support::machine::until;
use crate::support::process::Process;
use crate::support::skip;
use crate::system::host::{Host, Parts, UNIT};
use crate::system::layout::{lay_out, root};

/// Hosts on a switch.
pub struct Lab {
    pub hosts: Vec<Host>,
    switch: Process,
    /// Each holds the network of one host.
    networks: BTreeMap<usize, Process>,
    dir: TempDir,
}

/// Why hosts cannot boot here, if that is so. What `.ci/setup` could have brought must not be missing where it ran.
fn obstacle() -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("hosts with systemd need root".to_owned());
    }
    let tried = Command::new("unshare").args(["--mount", "--net", "true"]).output();
    if !tried.is_ok_and(|output| output.status.success()) {
        return Some("hosts with systemd need mount and network namespaces".to_owned());
    }
    if !Path::new("/run/systemd/system").is_dir() && !cgroups_can_be_made() {
        return Some("hosts with systemd need a cgroup hierarchy that can be written".to_owned());
    }
    None
}

/// Whether every hierarchy that systemd would use takes a new cgroup.
fn cgroups_can_be_made() -> bool {
    let probe = format!("k3s-system-probe-{}", std::process::id());
    let hierarchies = ["", "unified", "systemd"].map(|name| Path::new("/sys/fs/cgroup").join(name));
    let mut there = hierarchies.iter().filter(|path| path.join("cgroup.procs").exists()).peekable();
    there.peek().is_some()
        && there.all(|path| {
            let made = fs::create_dir(path.join(&probe)).is_ok();
            let _ = fs::remove_dir(path.join(&probe));
            made
        })
}

/// Whether a host's disk can lie above the tree: not on every file system, and not in every container.
fn try_overlay(tree: &Path) -> Result<(), String> {
    fs::create_dir_all(root().join("target/system")).map_err(|error| error.to_string())?;
    let dir = TempDir::with_prefix_in("probe-", root().join("target/system"));
    let dir = dir.map_err(|error| error.to_string())?;
    let line = "mkdir upper work root && \
                mount -t overlay probe -o \"lowerdir=$1,upperdir=upper,workdir=work\" root && touch root/probe";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", line, "sh"]).arg(tree).current_dir(dir.path());
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
}

/// The tree the hosts boot from; `None` with a line that says why.
fn tree() -> Option<&'static str> {
    static TREE: OnceLock<Option<String>> = OnceLock::new();
    let tree = TREE.get_or_init(|| {
        if let Some(obstacle) = obstacle() {
            eprintln!("skipped: {obstacle}");
            return None;
        }
        let tree = root().join("target/trees/host");
        if !tree.with_extension("complete").exists() {
            skip("no tree for hosts with systemd; .ci/setup makes it");
            return None;
        }
        if let Err(error) = try_overlay(&tree) {
            eprintln!("skipped: hosts with systemd need overlays on this file system: {error}");
            return None;
        }
        Some(tree.display().to_string())
    });
    tree.as_deref()
}

/// The package's files, to lie above the tree. Laying them out anew takes them from the hosts of
/// another run, so a lab that does not use them leaves them alone.
fn package() -> &'static str {
    static PACKAGE: OnceLock<String> = OnceLock::new();
    PACKAGE.get_or_init(|| {
        let package = root().join("target/system/package");
        let _ = fs::remove_dir_all(&package);
        lay_out(&package);
        shorten_waits(&package);
        package.display().to_string()
    })
}

/// Hosts that install the real package ([`Lab::boot_bare`]) keep the times and sizes of a release.
fn shorten_waits(package: &Path) {
    let dropins = package.join(format!("usr/lib/systemd/system/{UNIT}.d"));
    fs::create_dir_all(&dropins).unwrap();
    let text = format!("[Service]\nEnvironment={SMALL}=1\nRestartSec=1\n");
    fs::write(dropins.join("00-small.conf"), text).unwrap();
    let dropins = package.join("usr/lib/systemd/system/k3s-server-turn.service.d");
    fs::create_dir_all(&dropins).unwrap();
    let text = format!("[Service]\nEnvironment={SMALL}=1 STEADY_SECONDS=1\n");
    fs::write(dropins.join("00-small.conf"), text).unwrap();
}

fn hold(log: &Path) -> Process {
    let mut command = Command::new("unshare");
    command.args(["--net", "--", "sleep", "infinity"]);
    let process = Process::start(&mut command, log);
    let own = fs::read_link("/proc/self/ns/net").unwrap();
    let path = format!("/proc/{}/ns/net", process.pid());
    until("a network of its own", || fs::read_link(&path).is_ok_and(|found| found != own));
    process
}

/// A line for the shell in a network.
fn network(pid: u32, line: &str) {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/proc/{pid}/ns/net")).args(["sh", "-ec", line]);
    let output = command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Lab {
    /// Boots hosts `pi-1`, `pi-2`, … that have the package and no configuration. `None` where that cannot be.
    pub fn boot(count: usize) -> Option<Self> {
        let tree = tree()?;
        Some(Self::boot_from(count, &format!("{}:{tree}", package()), false))
    }

    /// The same without the package.
    pub fn boot_bare(count: usize) -> Option<Self> {
        Some(Self::boot_from(count, tree()?, false))
    }

    /// The same with hosts that can run pods.
    #[allow(dead_code, reason = "for tests/k3s")]
    pub fn boot_for_kubelets(count: usize) -> Option<Self> {
        Some(Self::boot_from(count, tree()?, true))
    }

    fn boot_from(count: usize, lower: &str, has_kubelet: bool) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = TempDir::with_prefix_in("lab-", root().join("target/system")).unwrap();
        let switch = hold(&dir.path().join("switch"));
        network(
            switch.pid(),
            "ip link add br0 address 02:88:00:00:00:fe type bridge && ip addr add 10.88.0.254/24 dev br0 && ip link set br0 up",
        );
        let mut lab = Self { hosts: Vec::new(), switch, networks: BTreeMap::new(), dir };
        for at in 0..count {
            let (name, address) = (format!("pi-{}", at + 1), format!("10.88.0.{}", at + 1));
            let cgroup = format!("k3s-system-{}-{number}-{name}", std::process::id());
            let (disk, lower) = (lab.dir.path().join(&name), lower.to_owned());
            let parts = Parts { name, address, disk, lower, network: 0, cgroup, has_kubelet };
            lab.hosts.push(Host::new(parts));
            lab.new_network(at);
            lab.give_address(at);
        }
        lab.boot_all();
        lab
    }

    /// Switches all hosts on at once.
    pub fn boot_all(&mut self) {
        self.hosts.iter_mut().for_each(Host::switch_on);
        self.hosts.iter_mut().for_each(Host::booted);
    }

    /// Gives a host that is off the network of a kernel that has just booted: a cable to the
    /// switch, and nothing else.
    pub fn new_network(&mut self, at: usize) {
        let own = hold(&self.dir.path().join(format!("network-{}", self.hosts[at].name())));
        let pid = own.pid();
        self.on_switch(&format!(
            "ip link delete v{at} 2>/dev/null || true; \
             ip link add v{at} type veth peer name eth0 address 02:88:00:00:00:0{at:x} netns {pid}; \
             ip link set v{at} master br0 up"
        ));
        network(pid, "ip link set lo up; ip link set eth0 up");
        self.hosts[at].parts.network = pid;
        self.networks.insert(at, own);
    }

    /// As DHCP does.
    pub fn give_address(&self, at: usize) {
        let Parts { address, network: pid, .. } = &self.hosts[at].parts;
        network(
            *pid,
            &format!("ip addr add {address}/24 dev eth0; ip route add default via 10.88.0.254"),
        );
    }

    /// The process that holds the switch's network.
    pub fn switch(&self) -> u32 {
        self.switch.pid()
    }

    /// A line for the shell on the switch, whose ports are `v0`, `v1`, … of `br0`.
    pub fn on_switch(&self, line: &str) {
        network(self.switch.pid(), line);
    }

    /// Pulls a host's cable.
    pub fn unplug(&self, at: usize) {
        network(self.switch.pid(), &format!("ip link set v{at} down"));
    }

    /// Puts it back.
    pub fn plug(&self, at: usize) {
        network(self.switch.pid(), &format!("ip link set v{at} up"));
    }
}
