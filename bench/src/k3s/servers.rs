//! K3s servers without kubelets, each with its own network namespace, host name and card.
//!
//! # Invariants
//!
//! - Only the datastore is on the card, so that all columns are comparable.
//! - On k3s-server, K3s gets the same settings as from the handover on a board.
//! - Dropping [`Servers`] stops their processes, and then removes their cards.

use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::api::Api;
use crate::rig::{self, Medium, run, text};
use crate::subject::Subject;
use crate::sys;

/// A flag that Ctrl-C sets. Every wait then fails.
pub static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The restart delay of K3s' unit.
const RESTART_PAUSE: Duration = Duration::from_secs(5);

const START_MAX: Duration = Duration::from_secs(300);

/// The number of exits during startup after which the run is abandoned.
const EXITS_MAX: u32 = 4;

const SETTINGS: &str = "\
token: a-long-random-text
disable-agent: true
disable-cloud-controller: true
egress-selector-mode: disabled
disable: [coredns, servicelb, traefik, local-storage, metrics-server]
";

/// The lease and Node timeouts that the handover gives K3s.
const OUR_TIMEOUTS: &str = "\
kube-controller-manager-arg: [node-monitor-grace-period=50s, leader-elect-lease-duration=45s, leader-elect-renew-deadline=35s]
kube-scheduler-arg: [leader-elect-lease-duration=45s, leader-elect-renew-deadline=35s]
";
const OUR_VARIABLE: (&str, &str) = ("CATTLE_ELECTION_RENEW_DEADLINE", "35s");

/// The datastore of K3s, which is a column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Datastore {
    Etcd,
    /// Embedded etcd with [`OUR_TIMEOUTS`], which matter only when writes stall.
    EtcdWithOurLeases,
    Ours,
}

impl Datastore {
    pub const ALL: [Self; 3] = [Self::Etcd, Self::EtcdWithOurLeases, Self::Ours];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::EtcdWithOurLeases => "etcd-leases",
            Self::Ours => "k3s-server",
        }
    }
}

/// The programs under test.
pub struct Programs {
    pub k3s: PathBuf,
    pub ours: Subject,
}

/// A child process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// The namespaces of one server, and its files outside the card.
struct Host {
    holder: Process,
    dir: PathBuf,
}

impl Host {
    fn new(number: usize, dir: PathBuf) -> Result<Self, Box<dyn Error>> {
        for name in ["upper", "work", "k3s/server/db", "run/k3s-server", "run/k3s-server-handover"]
        {
            fs::create_dir_all(dir.join(name))?;
        }
        let mut holder = Command::new("unshare");
        holder.args(["--net", "--mount", "--uts", "sleep", "infinity"]);
        let host = Self { holder: Process(holder.spawn()?), dir };
        let pid = host.holder.0.id();
        let name = || fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        if !sys::wait_while(Duration::from_secs(20), || name() != "sleep\n") {
            return Err("unshare did not create the namespaces of a server in time".into());
        }
        let cable = format!("v{pid}");
        let plug = format!(
            "ip link add {cable} type veth peer name eth0 netns {pid}; \
             ip link set {cable} master br0 up"
        );
        run("sh", &["-ec", &plug])?;
        // K3s writes below /etc/rancher, and would read what this machine has there.
        let (dir, address) = (text(&host.dir), address(number));
        host.shell(&format!(
            "hostname pi-{number}; ip link set lo up; ip address add {address}/24 dev eth0
            ip link set eth0 up; ip route add default via 10.77.0.254
            mount -t overlay etc -o lowerdir=/etc,upperdir={dir}/upper,workdir={dir}/work /etc
            mkdir -p /etc/rancher; mount -t tmpfs rancher /etc/rancher; mkdir /etc/rancher/k3s"
        ))?;
        Ok(host)
    }

    /// Returns a command that runs in these namespaces. It gets its own session, because Linux
    /// divides the processor among sessions, and the clients would otherwise delay the servers.
    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holder.0.id().to_string(), "--net", "--mount", "--uts"]);
        command.arg("setsid").arg(program).stdin(Stdio::null()).env_clear();
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/dev/null");
        command
    }

    fn shell(&self, lines: &str) -> Result<String, Box<dyn Error>> {
        output(self.command(Path::new("sh")).args(["-ec", lines]))
    }

    fn start(&self, command: &mut Command, log: &str) -> Result<Process, Box<dyn Error>> {
        let log = File::options().create(true).append(true).open(self.dir.join(log))?;
        Ok(Process(command.stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    /// Fetches an HTTP page from the datastore. Both datastores use the same port.
    fn page(&self, path: &str) -> Option<String> {
        self.shell(&format!("curl -fsS -m 5 http://127.0.0.1:2381/{path}")).ok()
    }

    fn log_tail(&self) -> String {
        let log = |name| fs::read_to_string(self.dir.join(name)).unwrap_or_default();
        let (store, k3s) = (log("store.log"), log("k3s.log"));
        let last = [&store, &k3s].map(|log| log.lines().rev().take(5).collect::<Vec<_>>());
        last.iter().flat_map(|lines| lines.iter().rev()).map(|line| format!("\n{line}")).collect()
    }
}

impl Drop for Host {
    /// Deletes the veth. Closing sockets keep the namespace alive for minutes, and it would respond
    /// to ARP for the address of the next cluster's server.
    fn drop(&mut self) {
        drop(run("ip", &["link", "delete", &format!("v{}", self.holder.0.id())]));
    }
}

fn output(command: &mut Command) -> Result<String, Box<dyn Error>> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// One server. The fields are dropped in this order.
struct Server {
    k3s: Process,
    /// The command that restarts K3s.
    command: Command,
    ended_at: Option<Instant>,
    store: Option<Process>,
    host: Host,
}

/// The resource usage so far, as a mean over the servers.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub card_bytes: f64,
    pub cpu_s: f64,
    pub rss_mib: f64,
}

/// A cluster of K3s servers, and their cards.
pub struct Servers {
    servers: Vec<Server>,
    pub cards: Vec<Medium>,
    /// The number of times that a K3s has exited by itself.
    pub exits: u32,
    ours: PathBuf,
}

/// Returns the address of a server, counted from 1.
pub fn address(number: usize) -> String {
    format!("10.77.0.{number}")
}

/// Creates the bridge that connects the servers, in the network namespace of this process.
pub fn make_switch() -> Result<(), Box<dyn Error>> {
    let lines = "ip link set lo up; ip link add br0 type bridge
        ip address add 10.77.0.254/24 dev br0; ip link set br0 up";
    run("sh", &["-ec", lines]).map(drop)
}

/// Sleeps until `due`. Returns an error if Ctrl-C was pressed.
pub fn sleep_until(due: Instant) -> Result<(), Box<dyn Error>> {
    while !INTERRUPTED.load(Ordering::Relaxed) {
        if due <= Instant::now() {
            return Ok(());
        }
        sys::sleep_until(due.min(Instant::now() + Duration::from_millis(250)));
    }
    Err("interrupted".into())
}

fn hosts_directory() -> PathBuf {
    rig::scratch().join("hosts")
}

impl Servers {
    /// Starts a cluster, and waits until it is ready and idle. Its cards have no latency until
    /// then.
    pub fn start(
        programs: &Programs,
        datastore: Datastore,
        profile: &str,
        count: usize,
    ) -> Result<Self, Box<dyn Error>> {
        // The switch still has the MAC addresses of the previous cluster.
        run("ip", &["neighbour", "flush", "dev", "br0"])?;
        let ours = programs.ours.program.clone();
        let mut all = Self { servers: Vec::new(), cards: Vec::new(), exits: 0, ours };
        for number in 1..=count {
            let card = Medium::shared(&format!("k3s-{number}"), profile, number as u64)?;
            card.slow(false)?;
            fs::create_dir(card.path().join("db"))?;
            all.cards.push(card);
        }
        for number in 1..=count {
            let host = Host::new(number, hosts_directory().join(number.to_string()))?;
            let db = all.cards[number - 1].path().join("db");
            all.servers.push(start_server(programs, datastore, host, number, &db)?);
            all.until_ready()?;
        }
        // A new datastore preallocates its files.
        let mut before = f64::NEG_INFINITY;
        while 1e6 < all.usage()?.card_bytes - before {
            before = all.usage()?.card_bytes;
            sleep_until(Instant::now() + Duration::from_secs(6))?;
        }
        all.cards.iter().try_for_each(|card| card.slow(true))?;
        Ok(all)
    }

    /// Applies or reverts the settings of the board package. An embedded etcd cannot have the
    /// realtime class, because it is part of K3s and containerd would inherit it.
    pub fn board_settings(&mut self, are_on: bool) -> Result<(), Box<dyn Error>> {
        let verb = if are_on { "apply" } else { "revert" };
        self.cards.iter_mut().try_for_each(|card| card.board_settings(verb, &self.ours))?;
        // The server would have to be restarted to choose the class itself. Of its threads, only
        // those of the log matter here, because all reads are served from the page cache.
        let stores = self.servers.iter().filter_map(|server| server.store.as_ref());
        for store in stores {
            for thread in fs::read_dir(format!("/proc/{}/task", store.0.id()))? {
                let thread = thread?;
                let name = fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
                if name.starts_with("wal-") {
                    rig::set_realtime(thread.file_name().to_string_lossy().parse()?, are_on)?;
                }
            }
        }
        Ok(())
    }

    /// Returns an API client for the cluster administrator.
    pub fn api(&self) -> Result<Api, Box<dyn Error>> {
        Api::new(&self.servers[0].host.dir.join("k3s/server/tls"))
    }

    /// Counts each K3s that has exited, and restarts it as systemd would.
    pub fn supervise(&mut self) -> Result<(), Box<dyn Error>> {
        for server in &mut self.servers {
            if let Some(store) = &mut server.store
                && store.0.try_wait()?.is_some()
            {
                return Err(format!("k3s-server has exited:{}", server.host.log_tail()).into());
            }
            match server.ended_at {
                None if server.k3s.0.try_wait()?.is_some() => {
                    server.ended_at = Some(Instant::now());
                    self.exits += 1;
                }
                Some(at) if RESTART_PAUSE <= at.elapsed() => {
                    server.k3s = server.host.start(&mut server.command, "k3s.log")?;
                    server.ended_at = None;
                }
                None | Some(_) => {}
            }
        }
        Ok(())
    }

    /// Waits until every API server is ready.
    pub fn until_ready(&mut self) -> Result<(), Box<dyn Error>> {
        let (began, exits) = (Instant::now(), self.exits);
        loop {
            self.supervise()?;
            let api = self.api();
            let is_ready =
                |at: &usize| api.as_ref().is_ok_and(|api| api.is_ready(&address(at + 1)));
            let Some(late) = (0..self.servers.len()).find(|at| !is_ready(at)) else {
                return Ok(());
            };
            if START_MAX < began.elapsed() || exits + EXITS_MAX < self.exits {
                let output = self.servers[late].host.log_tail();
                return Err(format!("K3s on pi-{} is not ready:{output}", late + 1).into());
            }
            sleep_until(Instant::now() + Duration::from_millis(500))?;
        }
    }

    /// Returns the index of the datastore's leader.
    pub fn leader(&self) -> Result<usize, Box<dyn Error>> {
        let leads = |server: &Server| {
            server
                .host
                .page("metrics")
                .is_some_and(|page| page.contains("\netcd_server_is_leader 1"))
        };
        Ok(self.servers.iter().position(leads).ok_or("the datastore has no leader")?)
    }

    /// Returns the usage of K3s and the datastore together.
    pub fn usage(&self) -> Result<Usage, Box<dyn Error>> {
        let count = self.servers.len() as f64;
        let mut usage = Usage { card_bytes: 0.0, cpu_s: 0.0, rss_mib: 0.0 };
        for card in &self.cards {
            usage.card_bytes += card.counters()?.bytes as f64 / count;
        }
        for process in self.servers.iter().flat_map(|one| one.store.iter().chain([&one.k3s])) {
            // A K3s that has just exited counts as using nothing.
            let used = crate::cluster::Process::of(process.0.id()).unwrap_or_default();
            usage.cpu_s += used.cpu_s / count;
            usage.rss_mib += used.rss_mib / count;
        }
        Ok(usage)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // A process that is waiting for its card cannot exit.
        self.cards.iter().for_each(|card| drop(card.slow(false)));
        self.servers.clear();
        drop(fs::remove_dir_all(hosts_directory()));
    }
}

fn start_server(
    programs: &Programs,
    datastore: Datastore,
    host: Host,
    number: usize,
    db: &Path,
) -> Result<Server, Box<dyn Error>> {
    let first = format!("server: https://{}:6443", address(1));
    let first = if number == 1 { "cluster-init: true" } else { &first };
    let (dir, file) = (text(&host.dir), host.dir.join("config.yaml"));
    let settings =
        format!("{SETTINGS}{first}\ndata-dir: {dir}/k3s\netcd-disable-snapshots: true\n");
    let mut command = host.command(&programs.k3s);
    command.arg("server");
    let mut store = None;
    if datastore == Datastore::Ours {
        fs::write(&file, format!("{settings}db-dir: {}\nstorage-medium: sd\n", text(db)))?;
        store = Some(start_store(&programs.ours, &host, &file)?);
        let variables = fs::read_to_string(host.dir.join("run/k3s-server-handover/k3s-lease.env"));
        // The quotes are for systemd.
        let variables = variables.unwrap_or_default().replace('"', "");
        command.envs(variables.lines().filter_map(|line| line.split_once('=')));
    } else {
        let has_our_leases = datastore == Datastore::EtcdWithOurLeases;
        fs::write(&file, settings + if has_our_leases { OUR_TIMEOUTS } else { "" })?;
        command.envs(has_our_leases.then_some(OUR_VARIABLE));
        host.shell(&format!("mount --bind {} {dir}/k3s/server/db", text(db)))?;
        command.arg("--config").arg(&file);
    }
    let k3s = host.start(&mut command, "k3s.log")?;
    Ok(Server { k3s, command, ended_at: None, store, host })
}

/// Starts the datastore and runs the handover, as their units would.
fn start_store(ours: &Subject, host: &Host, file: &Path) -> Result<Process, Box<dyn Error>> {
    let command = |arguments: &[&str], unit: &str| {
        let mut command = host.command(&ours.program);
        command.args(arguments).arg("--config").arg(file).envs(ours.environment.iter().cloned());
        command.env("RUNTIME_DIRECTORY", host.dir.join("run").join(unit));
        command
    };
    let store = host.start(&mut command(&["server"], "k3s-server"), "store.log")?;
    let began = Instant::now();
    while host.page("readyz").is_none() {
        if START_MAX < began.elapsed() {
            return Err(format!("k3s-server is not ready:{}", host.log_tail()).into());
        }
        sleep_until(Instant::now() + Duration::from_millis(250))?;
    }
    output(&mut command(&["k3s", "prepare"], "k3s-server-handover"))?;
    Ok(store)
}
