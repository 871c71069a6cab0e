//! A container with its own disk, address and systemd, which a test can command, reboot and power
//! off.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::support::kv::Kv;
pub use crate::support::machine::{LONG, until};
use crate::support::process::{CommandResult, Process};
use crate::support::status::Status;
use crate::support::{Endpoint, TlsFiles, evidence};
use crate::system::layout::root;

const POLL: Duration = Duration::from_millis(50);
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The unit under test.
pub const UNIT: &str = "k3s-server.service";
/// The exit status of systemd-nspawn when the host has asked for a reboot.
const REBOOTED: i32 = 133;

/// The properties of a host that last across its boots.
#[derive(Clone, Debug)]
pub struct HostProperties {
    pub name: String,
    pub address: String,
    /// The directory with the host's writable layer and its console log.
    pub disk: PathBuf,
    /// The read-only layers, in the syntax of overlayfs' `lowerdir` and relative to `disk`.
    pub lower: String,
    /// The process that holds the host's network namespace.
    pub network: u32,
    /// The unique name of the host's cgroup.
    pub cgroup: String,
    /// Whether the host can run pods. Such a host has an ext4 image that loses unsynced data in a
    /// power cut.
    pub has_kubelet: bool,
}

/// A host, which may be on or off.
#[derive(Debug)]
pub struct Host {
    pub parts: HostProperties,
    /// systemd-nspawn and the process id of the host's init, while the host is on.
    running: Option<(Process, u32)>,
}

impl Host {
    /// Creates the disk of a host that is off.
    pub fn new(parts: HostProperties) -> Self {
        fs::create_dir_all(parts.disk.join("upper/etc")).unwrap();
        fs::write(parts.disk.join("upper/etc/hostname"), format!("{}\n", parts.name)).unwrap();
        // With a machine id, systemd skips its first-boot setup. Each host needs a different one.
        let id = fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap().replace('-', "");
        fs::write(parts.disk.join("upper/etc/machine-id"), id).unwrap();
        Self { parts, running: None }
    }

    pub fn name(&self) -> &str {
        &self.parts.name
    }

    /// Starts the boot. Call this from the test's thread: the host shuts down when the calling
    /// thread ends.
    pub fn switch_on(&mut self) {
        assert!(self.running.is_none(), "{} is on", self.name());
        let HostProperties { disk, lower, network, cgroup, .. } = &self.parts;
        let mut command = Command::new(root().join("tests/servers/system/boot"));
        command.env("PATH", PATH).arg(disk).arg(lower);
        command.arg(format!("/proc/{network}/ns/net")).arg(cgroup);
        command.args(self.parts.has_kubelet.then_some("kubelet"));
        let process = Process::start(&mut command, &disk.join("console"));
        self.running = Some((process, 0));
    }

    /// Waits until commands can run on the host.
    pub fn wait_for_init(&mut self) {
        let (process, leader) = self.running.as_mut().expect("a host that is on");
        let nspawn = process.pid();
        process.wait_until("started", || {
            *leader = first_process(nspawn).unwrap_or(0);
            *leader != 0 && output(&mut inside(*leader, &["systemctl", "show", "-PVersion"])).0 == 0
        });
    }

    /// Waits until systemd has finished the boot.
    pub fn booted(&mut self) {
        let (process, leader) = self.running.as_mut().expect("a host that is on");
        let nspawn = process.pid();
        process.wait_until("booted", || {
            *leader = first_process(nspawn).unwrap_or(0);
            let asked = &["systemctl", "is-system-running"];
            *leader != 0 && {
                let (_, state) = output(&mut inside(*leader, asked));
                matches!(state.trim(), "running" | "degraded")
            }
        });
    }

    #[allow(dead_code, reason = "for tests/k3s")]
    pub fn is_on(&self) -> bool {
        self.running.is_some()
    }

    fn leader(&self) -> u32 {
        self.running.as_ref().unwrap_or_else(|| panic!("{} is off", self.name())).1
    }

    /// Waits until systemd-nspawn has ended, and returns its exit status.
    fn ended(&mut self) -> i32 {
        let (mut process, _) = self.running.take().expect("a host that is on");
        let status = process.ended().code().unwrap_or(-1);
        self.record_processor_time(process.pid());
        status
    }

    /// Records the processor time of this boot, from the cgroup that the script `boot` has chosen.
    /// A machine with systemd has already removed the scope of a host that has shut itself down.
    fn record_processor_time(&self, nspawn: u32) {
        let name = &self.parts.cgroup;
        for hierarchy in ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"] {
            for cgroup in [name.clone(), format!("system.slice/{name}-{nspawn}.scope")] {
                if let Some(used) = processor_time(&Path::new(hierarchy).join(cgroup)) {
                    evidence::record_container_time(used);
                }
            }
        }
    }

    /// Runs `systemctl reboot`, and waits until the host has booted again.
    pub fn reboot(&mut self) {
        // The command can fail although the host reboots: the shutdown may cut off logind's reply.
        let (status, output) = self.command(&["systemctl", "--no-block", "reboot"]);
        println!("{}: `systemctl reboot` exited with {status}: {output}", self.name());
        self.wait_for_shutdown();
        self.switch_on();
        self.booted();
    }

    /// Waits until the host has shut down for a reboot, and leaves it off.
    pub fn wait_for_shutdown(&mut self) {
        assert_eq!(self.ended(), REBOOTED, "{} did not reboot", self.name());
    }

    /// Waits until the host has powered itself off.
    pub fn wait_for_poweroff(&mut self) {
        assert_eq!(self.ended(), 0, "{} did not power off", self.name());
    }

    /// Kills all processes of the host at once.
    pub fn power_cut(&mut self) {
        let (mut process, leader) = self.running.take().expect("a host that is on");
        if self.parts.has_kubelet {
            // EXT4_IOC_SHUTDOWN, without a flush of the journal.
            let ioctl = "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587d, b'\\2\\0\\0\\0')";
            let card = format!("/proc/{}/root{}/card", process.pid(), self.parts.disk.display());
            output(Command::new("python3").args(["-c", ioctl, &card]));
        }
        self.record_processor_time(process.pid());
        kill(leader);
        process.kill();
        until("the host is gone", || !Path::new(&format!("/proc/{leader}")).exists());
    }

    /// Runs a command on the host, and returns its exit status and output.
    pub fn command(&self, arguments: &[&str]) -> (i32, String) {
        output(&mut inside(self.leader(), arguments))
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run(&self, arguments: &[&str]) -> String {
        let (status, output) = self.command(arguments);
        assert_eq!(status, 0, "{}: {arguments:?}: {output}", self.name());
        output
    }

    /// Runs a shell line that must succeed, and returns its output.
    pub fn shell(&self, line: &str) -> String {
        self.run(&["sh", "-ec", line])
    }

    /// Writes a file as root, and creates its directory if necessary.
    pub fn write(&self, path: &str, text: impl AsRef<[u8]>) {
        let line = format!("mkdir -p \"$(dirname {path})\" && cat >{path}");
        let mut command = inside(self.leader(), &["sh", "-ec", &line]);
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(text.as_ref()).unwrap();
        assert!(child.wait().unwrap().success(), "{}: {path}", self.name());
    }

    /// Returns a property of k3s-server's unit.
    pub fn property(&self, name: &str) -> String {
        let output = self.run(&["systemctl", "show", UNIT, "--value", "--property", name]);
        output.trim().to_owned()
    }

    /// Returns the messages of k3s-server's unit since the boot.
    pub fn journal(&self) -> String {
        self.shell(&format!("journalctl --sync; journalctl --no-pager -b -o cat -u {UNIT}"))
    }

    /// Returns whether the unit is active, which for this unit means that the server is ready.
    pub fn is_active(&self) -> bool {
        self.property("ActiveState") == "active"
    }

    /// Waits until the unit is ready.
    pub fn ready(&self) {
        let name = self.name();
        until(&format!("{name} is ready"), || {
            let state = self.property("ActiveState");
            let done = state == "failed";
            assert!(!done, "{name} failed:\n{}", self.journal());
            state == "active"
        });
    }

    /// Runs `etcdctl` on the host with the server's client certificate.
    pub fn etcdctl(&self, arguments: &[&str]) -> (i32, String) {
        let tls = "/var/lib/k3s-server/tls";
        let files = [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")];
        let files = files.map(|(flag, file)| format!("--{flag}={tls}/{file}"));
        let mut all = vec!["env", "ETCDCTL_API=3", "etcdctl", "--command-timeout=15s"];
        all.push("--endpoints=https://127.0.0.1:2379");
        all.extend(files.iter().map(String::as_str));
        all.extend(arguments);
        self.command(&all)
    }

    /// Runs an `etcdctl` command that must succeed, and returns its output.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        let (status, output) = self.etcdctl(arguments);
        assert_eq!(status, 0, "{}: etcdctl {arguments:?}: {output}", self.name());
        output
    }

    /// Returns the parsed output of `k3s-server status`.
    pub fn status(&self) -> Status {
        let mut command = inside(self.leader(), &["k3s-server", "status", "-o", "json"]);
        Status::parse(&CommandResult::of(command.stdin(Stdio::null())).out)
    }

    /// Returns an in-process client that connects on the host's loopback interface.
    pub fn kv(&self) -> Kv {
        let tls = PathBuf::from(format!("/proc/{}/root/var/lib/k3s-server/tls", self.leader()));
        let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(|it| tls.join(it));
        let endpoint = Endpoint {
            address: "127.0.0.1:2379".to_owned(),
            metrics_address: "127.0.0.1:2381".to_owned(),
            tls: Some(TlsFiles { ca, certificate, key }),
        };
        Kv { endpoint, network: Some(self.parts.network) }
    }

    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        let result = self.kv().put(key, value);
        assert_eq!(result, Ok(()), "{} cannot write {key}", self.name());
    }

    /// Reads a key linearizably through this host.
    #[track_caller]
    pub fn value(&self, key: &str) -> String {
        match self.kv().value(key) {
            Ok(value) => value,
            Err(error) => panic!("{} cannot read {key}: {error}", self.name()),
        }
    }

    /// Returns the daemon's process id in the test's PID namespace.
    pub fn outer_pid(&self) -> i32 {
        let inner = self.main_pid();
        let space = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let own = space(&self.leader().to_string());
        let here = |pid: &String| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
            ids.is_some_and(|ids| ids.split_whitespace().last() == Some(&inner))
                && space(pid) == own
        };
        let all = fs::read_dir("/proc").unwrap();
        let mut all = all.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        all.find(here).expect("the daemon's process").parse().unwrap()
    }

    /// Returns the daemon's process id in the host's PID namespace.
    pub fn main_pid(&self) -> String {
        self.property("MainPID")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if thread::panicking() && self.running.is_some() {
            let line =
                "journalctl --sync; journalctl --no-pager -n 80 -u 'k3s*'; systemctl list-jobs";
            let (_, output) = self.command(&["sh", "-c", line]);
            eprintln!("--- journal of {}\n{output}", self.name());
        }
        if self.running.is_some() {
            self.power_cut();
        }
        if thread::panicking() {
            self.keep_journal();
        }
        self.remove_cgroups();
    }
}

impl Host {
    /// Saves the journal of all boots from the disk of a host that is off.
    fn keep_journal(&self) {
        let mut command = Command::new("journalctl");
        command.args(["--no-pager", "--output=short-precise", "--directory"]);
        if let Ok(output) = command.arg(self.parts.disk.join("upper/var/log/journal")).output() {
            let name = format!("{}-journal", self.name());
            evidence::keep(&name, &String::from_utf8_lossy(&output.stdout));
        }
    }

    fn remove_cgroups(&self) {
        let top = PathBuf::from("/sys/fs/cgroup");
        let below = fs::read_dir(&top).into_iter().flatten().flatten().map(|entry| entry.path());
        for hierarchy in below.chain([top]) {
            let path = hierarchy.join(&self.parts.cgroup);
            // The last process of a host leaves its cgroup a moment after it has ended.
            for _ in 0..40 {
                remove_cgroup(&path);
                if !path.exists() {
                    break;
                }
                thread::sleep(POLL);
            }
        }
    }
}

/// Returns the processor time that a cgroup v2 and its children have used.
fn processor_time(cgroup: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    let microseconds = statistics.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
    Some(Duration::from_micros(microseconds.parse().ok()?))
}

/// Removes a cgroup and its children, deepest first. A cgroup with processes stays.
fn remove_cgroup(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup(&entry.path());
        }
    }
    let _ = fs::remove_dir(path);
}

fn kill(pid: u32) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap());
    // The process may have ended already.
    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
}

/// Returns the host's init, which is the child of systemd-nspawn that is in another PID namespace.
fn first_process(nspawn: u32) -> Option<u32> {
    let namespace = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let children = fs::read_to_string(format!("/proc/{nspawn}/task/{nspawn}/children")).ok()?;
    let mut children = children.split_whitespace().filter_map(|pid| pid.parse().ok());
    let own = namespace(std::process::id())?;
    children.find(|pid| namespace(*pid).is_some_and(|found| found != own))
}

/// Returns a command that runs in all namespaces of a host.
fn inside(leader: u32, arguments: &[&str]) -> Command {
    // With a name that needs a search in `PATH`, Rust would fork this whole process.
    let mut command = Command::new("/usr/bin/nsenter");
    command.args(["-t", &leader.to_string(), "-m", "-u", "-i", "-n", "-p", "-C", "--"]);
    command.args(arguments).env_clear();
    command.envs([("PATH", PATH), ("HOME", "/root"), ("TERM", "dumb"), ("LC_ALL", "C.UTF-8")]);
    command
}

fn output(command: &mut Command) -> (i32, String) {
    let ran = CommandResult::of(command.stdin(Stdio::null()));
    (ran.status, ran.output())
}
