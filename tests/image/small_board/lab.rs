//! A cluster of the emulated board `pi-2` and two servers that run without emulation.
//!
//! An emulated core is too slow for K3s. A service with a similar heap and code takes its place, and
//! the pods are services in the cgroups that the kubelet would make. tests/k3s has the real kubelet.

use std::fmt;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use k3s_server::client::block_on;
use k3s_server::proto::etcdserverpb::kv_client::KvClient;
use k3s_server::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use k3s_server::proto::etcdserverpb::{MoveLeaderRequest, PutRequest};
use nix::sched::{CloneFlags, setns};
use tokio::time::timeout;

use crate::emulated::{Board, Hardware, Home};
use crate::files::must;
use crate::support::client::verified_channel;
use crate::support::kv::Kv;
use crate::support::machine::program;
use crate::support::process::{CommandResult, Process};
use crate::support::status::{Condition, Status};
use crate::support::wait::until;
use crate::support::{Endpoint, TlsFiles, require};

/// The numbers of the servers, in their names and addresses.
pub const BOARD: u8 = 2;
pub const PEERS: [u8; 2] = [1, 3];

const TOKEN: &str = "token: a-long-secret-text\n";
const JOIN: &str = "server: https://10.89.0.1:2380\n";

const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets up zram as on Raspberry Pi OS, the pods' cgroup as the kubelet does for one core, and the
/// service that takes K3s' place.
const SETUP: &str = "install /boot/firmware/load /usr/local/bin/
    modprobe zram; echo 2G >/sys/block/zram0/disksize; mkswap -q /dev/zram0; swapon /dev/zram0
    yes | head -c 100M >/var/k3s.code; yes | head -c 30M >/var/app.code
    sync; echo 1 >/proc/sys/vm/drop_caches
    systemctl start kubepods.slice
    total=$(awk '/MemTotal/ { print $2 }' /proc/meminfo)
    systemctl set-property --runtime kubepods.slice CPUWeight=39 MemoryMax=${total}K
    systemd-run -q -u fake-k3s -p Type=notify -p OOMScoreAdjust=-999 \
        -p StandardOutput=append:/run/pauses load run /var/k3s.code 500
    mkdir -p /run/k3s-server-handover; ln -sf fake /run/k3s-server-handover/k3s.run";

pub struct Lab {
    pub board: Board,
    /// The processes that run without emulation.
    pub processes: Vec<Process>,
    home: Home,
}

/// The outcome of the writes through one server.
pub struct Writes {
    failures: Vec<String>,
    /// The duration of every write, shortest first.
    durations: Vec<Duration>,
    elections: u64,
}

impl Writes {
    /// Prints the outcome, and asserts that no write has failed and no election has started.
    pub fn assert_undisturbed(&self, what: &str) {
        println!("{what}: {self}");
        assert!(self.failures.is_empty() && self.elections == 0, "{:?}", self.failures);
    }
}

impl fmt::Display for Writes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.durations.len();
        write!(
            f,
            "{} of {count} writes failed, median {:.0?}, slowest {:.1?}, {} elections",
            self.failures.len(),
            self.durations[count / 2],
            self.durations[count - 1],
            self.elections
        )
    }
}

impl Lab {
    pub fn start() -> Self {
        let mut home = Home::new(&require::input("K3S_TEST_IMAGE"));
        // Move this thread, and all that it starts, into the network without a way out.
        let network = File::open(format!("/proc/{}/ns/net", home.network())).unwrap();
        setns(network, CloneFlags::CLONE_NEWNET).unwrap();
        home.start_router();
        let mut board = home.flash(BOARD);
        board.hardware = Hardware::SmallBoard;
        board.put_file("k3s-server.yaml", format!("{JOIN}{TOKEN}node-name: pi-{BOARD}\n"));
        board.put_file("authorized_keys", home.public_key());
        board.put_file("load", include_str!("load.py"));
        board.plug();
        board.boot();
        let mut lab = Self { board, processes: Vec::new(), home };
        lab.start_peer(PEERS[0], "cluster-init: true\n");
        lab.start_peer(PEERS[1], JOIN);
        lab.board.shows("Started k3s-server.service");
        lab.board.until("root", "systemctl is-active multi-user.target");
        lab.shell(SETUP);
        lab.start_pod("app", "-p Type=notify load run /var/app.code 100");
        lab.wait_for_three_voters();
        lab
    }

    fn start_peer(&mut self, number: u8, role: &str) {
        let address = format!("10.89.0.{number}");
        let line = format!("ip link set lo up; ip address add {address}/24 dev switch");
        must(Command::new("sh").args(["-ec", &line]));
        let dir = self.dir(number);
        fs::create_dir_all(dir.join("run")).unwrap();
        let config = format!(
            "{role}{TOKEN}node-name: pi-{number}\nnode-ip: {address}\ndb-dir: {0}/db\n\
             data-dir: {0}/k3s\nclient-listen: {address}:2379\npeer-listen: {address}:2380\n\
             metrics-listen: {address}:2381\n",
            dir.display()
        );
        fs::write(dir.join("config.yaml"), config).unwrap();
        let mut command = self.program(number, &["server"]);
        command.env("RUNTIME_DIRECTORY", dir.join("run"));
        self.processes.push(Process::start(&mut command, &dir.join("log")));
    }

    pub fn wait_for_three_voters(&self) {
        until("three voters", || self.status().cluster.is_some_and(|it| it.boards_may_fail == 1));
    }

    /// Returns the directory of a server that runs without emulation.
    pub fn dir(&self, number: u8) -> PathBuf {
        self.home.dir().join(format!("pi-{number}"))
    }

    /// Returns a command of `k3s-server` on a server that runs without emulation.
    pub fn program(&self, number: u8, arguments: &[&str]) -> Command {
        let mut command = program();
        command.args(arguments).arg("--config").arg(self.dir(number).join("config.yaml"));
        command
    }

    /// Returns the status as another server than the board shows it.
    pub fn status(&self) -> Status {
        Status::parse(
            &CommandResult::of(&mut self.program(PEERS[0], &["status", "-o", "json"])).out,
        )
    }

    /// Waits for a condition of the board whose sentence contains `text`.
    pub fn wait_for_condition(&self, id: &str, text: &str) -> Condition {
        let condition = until(id, || {
            let status = self.status();
            let found = status.condition(id).filter(|it| it.sentence.contains(text));
            found.cloned().ok_or_else(|| status.conditions().to_vec())
        });
        println!("{}\n  fix: {}", condition.sentence, condition.remedy);
        assert_eq!(condition.board, Some(format!("pi-{BOARD}")));
        condition
    }

    /// Runs a script that must succeed on the board, and returns its output.
    pub fn shell(&self, script: &str) -> String {
        self.board.run("root", &format!("set -e; {script}"))
    }

    /// Starts the pod `home/NAME` without limits, as the unit `NAME`. The name is also its UID.
    pub fn start_pod(&self, name: &str, arguments: &str) {
        self.shell(&format!(
            "mkdir -p /var/log/pods/home_{name}_{name}
             systemd-run -q --collect -u {name} --slice=kubepods-besteffort-pod{name} \
                 -p MemorySwapMax=0 -p OOMScoreAdjust=1000 {arguments}"
        ));
    }

    pub fn assert_running(&self, units: &str) {
        self.shell(&format!("for unit in {units}; do systemctl is-active $unit; done"));
    }

    pub fn kv(&self, number: u8) -> Kv {
        let tls = self.dir(PEERS[0]).join("db/tls");
        let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(|it| tls.join(it));
        let endpoint = Endpoint {
            address: format!("10.89.0.{number}:2379"),
            metrics_address: format!("10.89.0.{number}:2381"),
            tls: Some(TlsFiles { ca, certificate, key }),
        };
        Kv { endpoint, network: None }
    }

    pub fn put(&self, key: &str, value: Vec<u8>) {
        let request =
            PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
        let put = async {
            let channel = verified_channel(&self.kv(PEERS[0]).endpoint).await.unwrap();
            KvClient::new(channel).put(request).await
        };
        block_on(put).unwrap().unwrap();
    }

    pub fn make_leader(&self, number: u8) {
        let target_id = until("its status", || self.kv(number).status()).header.unwrap().member_id;
        until("the leadership moves", || {
            let leader = (1..=3).map(|it| self.kv(it)).find(Kv::leads)?;
            let transfer = async {
                let channel = verified_channel(&leader.endpoint).await.ok()?;
                MaintenanceClient::new(channel)
                    .move_leader(MoveLeaderRequest { target_id })
                    .await
                    .ok()
            };
            block_on(transfer).unwrap()
        });
    }

    /// Writes through a server for as long as `work` runs. The writes share one connection, as
    /// those of K3s do, because a handshake for each would take half of the emulated core.
    pub fn write_during(&self, number: u8, work: impl FnOnce()) -> Writes {
        let term = || self.kv(PEERS[0]).status().unwrap().raft_term;
        let term_before = term();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let channel = runtime.block_on(verified_channel(&self.kv(number).endpoint)).unwrap();
        let mut client = KvClient::new(channel);
        let mut put = move || {
            let request = PutRequest { key: "key".into(), ..Default::default() };
            let response =
                runtime.block_on(async { timeout(WRITE_TIMEOUT, client.put(request)).await });
            response.map_err(|it| it.to_string())?.map_err(|it| it.to_string())
        };
        let (running, ended) = mpsc::channel::<()>();
        let writer = thread::spawn(move || {
            let mut writes = Writes { failures: Vec::new(), durations: Vec::new(), elections: 0 };
            loop {
                let began = Instant::now();
                writes.failures.extend(put().err());
                writes.durations.push(began.elapsed());
                if ended.recv_timeout(WRITE_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    writes.durations.sort();
                    return writes;
                }
            }
        });
        work();
        drop(running);
        let writes = writer.join().unwrap();
        Writes { elections: term() - term_before, ..writes }
    }
}
