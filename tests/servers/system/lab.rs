//! Hosts that are connected by a switch, and the checks that this machine can run them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use k3s_server::timings::SMALL;
use tempfile::TempDir;

use crate::support::lan::{hold_network, run as network};
use crate::support::process::{CommandResult, Process};
use crate::support::{load, require};
use crate::system::fake;
use crate::system::host::{Host, HostProperties, UNIT};
use crate::system::layout::{install, lay_out, root};

/// Hosts on one switch, in network namespaces that have no route to the outside.
pub struct Lab {
    pub hosts: Vec<Host>,
    switch: Process,
    /// The processes that hold the hosts' network namespaces.
    networks: BTreeMap<usize, Process>,
    dir: TempDir,
}

/// Returns whether a cgroup can be created in every hierarchy that systemd uses.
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

/// Mounts an overlay on the tree, which some file systems and containers do not allow.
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

/// Returns the root file system that the hosts boot from. Fails if this machine cannot boot hosts.
fn tree() -> &'static Path {
    static TREE: OnceLock<PathBuf> = OnceLock::new();
    require::root();
    TREE.get_or_init(|| {
        let unshared =
            CommandResult::of(Command::new("unshare").args(["--mount", "--net", "true"]));
        assert_eq!(unshared.status, 0, "hosts need mount and network namespaces: {}", unshared.err);
        let has_cgroups = Path::new("/run/systemd/system").is_dir() || cgroups_can_be_made();
        assert!(has_cgroups, "hosts need a writable cgroup hierarchy under /sys/fs/cgroup");
        let tree = root().join("target/trees/host");
        let is_complete = tree.with_extension("complete").exists();
        assert!(is_complete, "{} is missing: run .ci/setup as root", tree.display());
        if let Err(error) = try_overlay(&tree) {
            panic!("hosts need overlay mounts on the file system of target/: {error}");
        }
        tree
    })
}

/// The software that the hosts of a lab have at their first boot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    WithPackage,
    Bare,
    ForKubelets,
}

/// Adds drop-ins that select the short waits of `timings`. Hosts that install the real package
/// ([`Lab::boot_bare`]) keep the values of a release.
fn shorten_waits(package: &Path) {
    let dropins = package.join(format!("usr/lib/systemd/system/{UNIT}.d"));
    fs::create_dir_all(&dropins).unwrap();
    let text = format!("[Service]\nEnvironment={SMALL}=1\nRestartSec=1\n");
    fs::write(dropins.join("00-small.conf"), text).unwrap();
    let dropins = package.join("usr/lib/systemd/system/k3s-server-turn.service.d");
    fs::create_dir_all(&dropins).unwrap();
    let text = format!("[Service]\nEnvironment={SMALL}=1 STEADY_SECONDS=1\n");
    fs::write(dropins.join("00-small.conf"), text).unwrap();
    let dropins = package.join("usr/lib/systemd/system/k3s-server-probe.service.d");
    fs::create_dir_all(&dropins).unwrap();
    fs::write(dropins.join("00-small.conf"), format!("[Service]\nEnvironment={SMALL}=1\n"))
        .unwrap();
}

impl Lab {
    /// Boots hosts `pi-1`, `pi-2`, … that have the package's files and no configuration.
    pub fn boot(count: usize) -> Self {
        Self::boot_as(count, Kind::WithPackage)
    }

    /// Boots hosts without the package.
    pub fn boot_bare(count: usize) -> Self {
        Self::boot_as(count, Kind::Bare)
    }

    /// Boots hosts without the package that can run pods.
    #[allow(dead_code, reason = "for tests/k3s")]
    pub fn boot_for_kubelets(count: usize) -> Self {
        Self::boot_as(count, Kind::ForKubelets)
    }

    fn boot_as(count: usize, kind: Kind) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let tree = tree();
        load::reserve_hosts(count);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = TempDir::with_prefix_in("lab-", root().join("target/system")).unwrap();
        let layer = dir.path().join("layer");
        let binary = layer.join(fake::BINARY.trim_start_matches('/'));
        install(Path::new(env!("CARGO_BIN_EXE_fake-k3s")), &binary, 0o755);
        if kind == Kind::WithPackage {
            lay_out(&layer);
            shorten_waits(&layer);
        }
        std::os::unix::fs::symlink(tree, dir.path().join("tree")).unwrap();
        let lower = "../layer:../tree".to_owned();
        let has_kubelet = kind == Kind::ForKubelets;
        let switch = hold_network(&dir.path().join("switch"));
        network(
            switch.pid(),
            "ip link add br0 address 02:88:00:00:00:fe type bridge && ip addr add 10.88.0.254/24 dev br0 && ip link set br0 up",
        );
        let mut lab = Self { hosts: Vec::new(), switch, networks: BTreeMap::new(), dir };
        for at in 0..count {
            let (name, address) = (format!("pi-{}", at + 1), format!("10.88.0.{}", at + 1));
            let cgroup = format!("k3s-system-{}-{number}-{name}", std::process::id());
            let (disk, lower) = (lab.dir.path().join(&name), lower.clone());
            let parts =
                HostProperties { name, address, disk, lower, network: 0, cgroup, has_kubelet };
            lab.hosts.push(Host::new(parts));
            lab.new_network(at);
            lab.give_address(at);
        }
        lab.boot_all();
        lab
    }

    /// Boots all hosts at the same time, and waits for them.
    pub fn boot_all(&mut self) {
        self.hosts.iter_mut().for_each(Host::switch_on);
        self.hosts.iter_mut().for_each(Host::booted);
    }

    /// Gives a host that is off a new network namespace, which has a link to the switch and no
    /// address.
    pub fn new_network(&mut self, at: usize) {
        let own = hold_network(&self.dir.path().join(format!("network-{}", self.hosts[at].name())));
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

    /// Gives a host its address and default route, as DHCP would.
    pub fn give_address(&self, at: usize) {
        let HostProperties { address, network: pid, .. } = &self.hosts[at].parts;
        network(
            *pid,
            &format!("ip addr add {address}/24 dev eth0; ip route add default via 10.88.0.254"),
        );
    }

    /// Returns the process that holds the switch's network namespace.
    pub fn switch(&self) -> u32 {
        self.switch.pid()
    }

    /// Runs a shell line on the switch. The ports of its bridge `br0` are `v0`, `v1`, and so on.
    pub fn on_switch(&self, line: &str) {
        network(self.switch.pid(), line);
    }

    /// Disconnects a host's cable.
    pub fn unplug(&self, at: usize) {
        network(self.switch.pid(), &format!("ip link set v{at} down"));
    }

    /// Reconnects a host's cable.
    pub fn plug(&self, at: usize) {
        network(self.switch.pid(), &format!("ip link set v{at} up"));
    }
}
