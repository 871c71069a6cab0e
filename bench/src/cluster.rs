//! A cluster of servers of one subject, each with its data on its own medium.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, MemberAddOptions, TlsOptions};
use tokio::io::AsyncWriteExt;

use crate::card::Counters;
use crate::load::updates;
use crate::rig::{self, Medium};
use crate::share::Share;
use crate::subject::{ClientFiles, Kind, Subject};
use crate::sys;

/// The timeout for a server's start, on the slowest card.
const START_LIMIT: Duration = Duration::from_secs(120);
/// A duration that is longer than the join of a server while clients write.
pub const JOIN_LIMIT: Duration = Duration::from_secs(300);

/// A running cluster. Dropping it stops the servers and removes the cards.
pub struct Cluster {
    pub subject: Subject,
    addresses: Vec<String>,
    /// The number of initial members. The others join later.
    initial_members: usize,
    files: ClientFiles,
    shared: PathBuf,
    processes: Vec<Option<Child>>,
    /// The CPU seconds of each server's previous processes.
    spent: Vec<f64>,
    pub media: Vec<Medium>,
    /// The CPU quota of each server, if it is limited.
    shares: Vec<Share>,
}

/// The resource usage of one server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Process {
    /// The CPU seconds used since the start of the cluster.
    pub cpu_s: f64,
    /// The resident memory in MiB.
    pub rss_mib: f64,
    /// The part of it that no file backs, which the kernel cannot reclaim.
    pub anonymous_mib: f64,
}

impl Process {
    /// Reads the usage of a running process since its start.
    pub fn of(pid: u32) -> Result<Self, Box<dyn Error>> {
        let dir = Path::new("/proc").join(pid.to_string());
        let stat = fs::read_to_string(dir.join("stat"))?;
        let fields: Vec<&str> = stat
            .rsplit_once(')')
            .ok_or("cannot parse /proc/PID/stat")?
            .1
            .split_whitespace()
            .collect();
        let ticks = fields[11].parse::<u64>()? + fields[12].parse::<u64>()?;
        let status = fs::read_to_string(dir.join("status"))?;
        let mib = |field: &str| -> Result<f64, Box<dyn Error>> {
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            let kib = line.and_then(|rest| rest.split_whitespace().next());
            Ok(kib.ok_or("the server has exited")?.parse::<f64>()? / 1024.0)
        };
        Ok(Self {
            cpu_s: ticks as f64 / sys::ticks_per_second(),
            rss_mib: mib("VmRSS:")?,
            anonymous_mib: mib("RssAnon:")?,
        })
    }
}

/// A sample of all counters.
#[derive(Clone, Debug)]
pub struct Sample {
    pub at: Instant,
    pub cards: Vec<Counters>,
    pub processes: Vec<Process>,
    pub term: u64,
    pub leader: usize,
}

impl Cluster {
    /// Starts one server on each medium except the last `later` ones, and waits until they serve.
    /// `network` separates clusters.
    pub async fn start(
        subject: &Subject,
        media: Vec<Medium>,
        later: usize,
        network: u8,
    ) -> Result<Self, Box<dyn Error>> {
        let addresses: Vec<String> =
            (1..=media.len()).map(|number| subject.address(network, number)).collect();
        let shared = rig::scratch().join(format!("cluster-{}-{network}", subject.name));
        fs::create_dir_all(&shared)?;
        let files = subject.prepare(&shared, &addresses, &media[0].path())?;
        let processes = media.iter().map(|_| None).collect();
        let mut cluster = Self {
            subject: subject.clone(),
            addresses,
            initial_members: media.len() - later,
            files,
            shared,
            processes,
            spent: vec![0.0; media.len()],
            media,
            shares: Vec::new(),
        };
        for index in 0..cluster.initial_members {
            cluster.launch(index)?;
            if index == 0 && cluster.subject.kind == Kind::Ours {
                // The others join the first; etcd's members wait for each other instead.
                cluster.wait_until_serves(0).await?;
            }
        }
        for index in 0..cluster.initial_members {
            cluster.wait_until_serves(index).await?;
        }
        Ok(cluster)
    }

    /// Starts server `index`, for the first time or again.
    pub fn launch(&mut self, index: usize) -> Result<(), Box<dyn Error>> {
        let data = self.media[index].path();
        let first = self.media[0].path();
        let mut command = self.subject.command(
            index + 1,
            &self.addresses,
            self.initial_members,
            &data,
            &self.shared,
            &first,
        )?;
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log(index))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes[index] = Some(command.spawn()?);
        Ok(())
    }

    /// Adds server `index` to the running cluster, and waits until it has caught up.
    pub async fn join(&mut self, index: usize) -> Result<(), Box<dyn Error>> {
        let mut client = self.connect(self.term_and_leader().await?.1, START_LIMIT).await?;
        let there = client.status().await?.raft_index();
        if self.subject.kind == Kind::Etcd {
            // K3s also adds a member as a learner.
            let url = format!("https://{}:2380", self.addresses[index]);
            client.member_add([url], Some(MemberAddOptions::new().with_is_learner())).await?;
        }
        self.catch_up(index, there).await
    }

    /// Starts server `index`, and waits until it has applied the log up to the index `there`.
    pub async fn catch_up(&mut self, index: usize, there: u64) -> Result<(), Box<dyn Error>> {
        self.launch(index)?;
        let begin = Instant::now();
        let mut connection = None;
        while self.applied(index, &mut connection).await.unwrap_or(0) < there {
            if begin.elapsed() > JOIN_LIMIT {
                return Err(format!(
                    "server {} did not catch up in time\n{}",
                    index + 1,
                    self.tail(index)
                )
                .into());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Returns the applied index of a server. `connection` is reused, because a handshake for
    /// every call would count as the server's processor time.
    async fn applied(
        &self,
        index: usize,
        connection: &mut Option<Client>,
    ) -> Result<u64, Box<dyn Error>> {
        // A starting etcd listens without accepting, and the client's timeouts omit the handshake.
        let limit = Duration::from_secs(1);
        let status = async {
            let client = match connection {
                Some(client) => client,
                None => connection.insert(self.connect(index, limit).await?),
            };
            Ok(client.status().await?)
        };
        let status: Result<_, Box<dyn Error>> = tokio::time::timeout(2 * limit, status).await?;
        Ok(status?.raft_applied_index())
    }

    /// Makes a backup on the card of server `index`, as K3s or k3s-server does it, and removes it.
    pub async fn back_up(&self, index: usize) -> Result<(), Box<dyn Error>> {
        let data = self.media[index].path();
        let Some(mut command) = self.subject.backup_command(&data) else {
            let file = data.join("backup");
            let mut client = self.connect(index, START_LIMIT).await?;
            let mut stream = client.snapshot().await?;
            let mut out = tokio::fs::File::create(&file).await?;
            while let Some(piece) = stream.message().await? {
                out.write_all(piece.blob()).await?;
            }
            out.sync_all().await?;
            return Ok(fs::remove_file(file)?);
        };
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
        }
        Ok(fs::remove_dir_all(data.join("db/backups"))?)
    }

    /// Limits each server to this share of one core.
    pub fn share(&mut self, cores: f64) -> Result<(), Box<dyn Error>> {
        for (index, process) in self.processes.iter().enumerate() {
            if let Some(process) = process {
                let name = format!("{}-{}", self.subject.name, index + 1);
                self.shares.push(Share::new(&name, cores, process.id())?);
            }
        }
        Ok(())
    }

    /// Turns the cards' latency on, or off for a preparation.
    pub fn slow(&self, slow: bool) -> Result<(), Box<dyn Error>> {
        self.media.iter().try_for_each(|medium| medium.slow(slow))
    }

    fn log(&self, index: usize) -> PathBuf {
        self.shared.join(format!("{}.log", index + 1))
    }

    /// Stops server `index` with a signal.
    pub fn end(&mut self, index: usize, signal: i32) {
        self.spent[index] = self.process(index).map_or(0.0, |process| process.cpu_s);
        if let Some(mut process) = self.processes[index].take() {
            sys::signal(process.id(), signal);
            let gone =
                sys::wait_while(Duration::from_secs(30), || matches!(process.try_wait(), Ok(None)));
            if !gone {
                drop(process.kill());
                drop(process.wait());
            }
        }
    }

    /// Restarts the servers gracefully, one after the other, as an upgrade does.
    pub async fn restart_all(&mut self) -> Result<(), Box<dyn Error>> {
        for index in 0..self.len() {
            self.end(index, sys::SIGTERM);
            self.launch(index)?;
            self.wait_until_serves(index).await?;
        }
        Ok(())
    }

    /// Waits until a write through server `index` succeeds, and returns how long that took.
    pub async fn wait_until_serves(&mut self, index: usize) -> Result<Duration, Box<dyn Error>> {
        let begin = Instant::now();
        loop {
            if let Some(process) = &mut self.processes[index]
                && let Some(status) = process.try_wait()?
            {
                return Err(format!(
                    "{} exited: {status}\n{}",
                    self.subject.name,
                    self.tail(index)
                )
                .into());
            }
            if self.files.ca.exists() && self.files.certificate.exists() {
                let one = self.try_put(index).await;
                match one {
                    Ok(()) => return Ok(begin.elapsed()),
                    Err(error) if begin.elapsed() > START_LIMIT => {
                        let log = self.tail(index);
                        return Err(format!(
                            "{} does not accept writes: {error}\n{log}",
                            self.subject.name
                        )
                        .into());
                    }
                    Err(_) => {}
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn try_put(&self, index: usize) -> Result<(), Box<dyn Error>> {
        let limit = Duration::from_secs(5);
        tokio::time::timeout(limit, async {
            let client = self.connect(index, limit).await?;
            // The update may be refused if the key exists; any response shows that the server can
            // write.
            let _revision =
                updates::replace(&mut client.kv_client(), "/registry/started", b"yes".to_vec(), 0)
                    .await?;
            Ok(())
        })
        .await?
    }

    fn tail(&self, index: usize) -> String {
        let log = fs::read_to_string(self.log(index)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }

    /// Returns the number of servers.
    pub fn len(&self) -> usize {
        self.media.len()
    }

    /// Connects to server `index` only.
    pub async fn connect(&self, index: usize, timeout: Duration) -> Result<Client, Box<dyn Error>> {
        let tls = TlsOptions::new()
            .ca_certificate(Certificate::from_pem(fs::read(&self.files.ca)?))
            .identity(Identity::from_pem(
                fs::read(&self.files.certificate)?,
                fs::read(&self.files.key)?,
            ));
        let options = ConnectOptions::new()
            .with_tls(tls)
            .with_connect_timeout(Duration::from_secs(5))
            .with_timeout(timeout);
        let url = format!("https://{}:2379", self.addresses[index]);
        Ok(Client::connect([url], Some(options)).await?)
    }

    /// Opens `count` connections, spread over the running servers.
    pub async fn connections(
        &self,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<Client>, Box<dyn Error>> {
        let running: Vec<usize> =
            (0..self.len()).filter(|index| self.processes[*index].is_some()).collect();
        let mut clients = Vec::new();
        for index in 0..count {
            clients.push(self.connect(running[index % running.len()], timeout).await?);
        }
        Ok(clients)
    }

    /// Waits until the cards are idle. After a start, servers preallocate files for a while.
    pub async fn wait_until_quiet(&self) -> Result<(), Box<dyn Error>> {
        const QUIET_BYTES: u64 = 64 << 10;
        let end = Instant::now() + START_LIMIT;
        let mut quiet = 0;
        let mut last = 0;
        while quiet < 3 && Instant::now() < end {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut bytes = 0;
            for medium in &self.media {
                sys::sync_file_system(&medium.path())?;
                bytes += medium.counters()?.bytes;
            }
            quiet = if bytes - last < QUIET_BYTES { quiet + 1 } else { 0 };
            last = bytes;
        }
        Ok(())
    }

    /// Returns the highest term that any server knows, and the index of the leader.
    pub async fn term_and_leader(&self) -> Result<(u64, usize), Box<dyn Error>> {
        let (mut term, mut leader) = (0, 0);
        for index in 0..self.len() {
            if self.processes[index].is_none() {
                continue;
            }
            let mut client = self.connect(index, Duration::from_secs(10)).await?;
            let status = client.status().await?;
            let own = status.header().map_or(0, etcd_client::ResponseHeader::member_id);
            term = term.max(status.raft_term());
            if own == status.leader() {
                leader = index;
            }
        }
        Ok((term, leader))
    }

    /// Syncs the file systems, and samples all counters.
    pub async fn sample(&self) -> Result<Sample, Box<dyn Error>> {
        for medium in &self.media {
            sys::sync_file_system(&medium.path())?;
        }
        let (term, leader) = self.term_and_leader().await?;
        let cards = self.media.iter().map(Medium::counters).collect::<Result<_, _>>()?;
        let processes =
            (0..self.len()).map(|index| self.process(index)).collect::<Result<_, _>>()?;
        Ok(Sample { at: Instant::now(), cards, processes, term, leader })
    }

    /// Returns the resource usage of server `index`. A stopped server has no memory.
    pub fn process(&self, index: usize) -> Result<Process, Box<dyn Error>> {
        let spent = self.spent[index];
        let Some(process) = &self.processes[index] else {
            return Ok(Process { cpu_s: spent, ..Process::default() });
        };
        let now = Process::of(process.id())?;
        Ok(Process { cpu_s: spent + now.cpu_s, ..now })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes.iter().flatten() {
            sys::signal(process.id(), sys::SIGTERM);
        }
        for index in 0..self.processes.len() {
            self.end(index, sys::SIGTERM);
        }
        self.shares.clear();
        drop(fs::remove_dir_all(&self.shared));
    }
}
