//! Starts the feature process, publishes its results, and starts it again if it ends or hangs.
//!
//! # Invariants
//!
//! - Nothing here waits for the process, and a message from it has a bounded size.
//! - The results of a process that has stopped are withdrawn at once.
//! - The operator is told of a stop until the next process has run for a while, so a process that
//!   keeps failing never passes for healthy.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio_util::codec::{FramedRead, LinesCodec};

use crate::features::{self, FeatureSettings, PROCESS_NAME, RECOVERY_TIME};
use k3s_server_api::etcd::ApiSettings;
use k3s_server_appliance::boards::ReportRegistry;
use k3s_server_appliance::feature_client::{FeatureMessage, Leadership, MESSAGE_BYTES_MAX};
use k3s_server_base::backoff::Backoff;
use k3s_server_base::env::Clock;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::task_health::{self, TaskFailure, TaskFault};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::pki::ClientPaths;
use k3s_server_raft::{Node, Role};
use k3s_server_settings::config::Config;
use k3s_server_undelete::records::recorder::WriteLimit;
use k3s_server_volumes::daemon::monitor::{MonitorSettings, StoppedMonitor};
use k3s_server_volumes::model::secrets::StoreFacts;

pub(super) const TASK: &str = "run the feature process";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a starting server looks whether it can serve the process.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// The variables through which systemd talks to the daemon alone.
const VARIABLES_OF_SYSTEMD: [&str; 6] = [
    "NOTIFY_SOCKET",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "LISTEN_PID",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
];

/// The reason why a feature process no longer runs.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("cannot be started: {0}")]
    NotStarted(#[from] io::Error),
    #[error("has ended ({0})")]
    Ended(ExitStatus),
    #[error("has closed its connection")]
    Disconnected,
    #[error("has stopped responding")]
    Silent,
    #[error("had a stuck task")]
    Stuck,
}

impl Stop {
    /// Returns the time after which the same fault would have been noticed again.
    fn recovery_time(&self) -> Duration {
        let timings = Timings::of_process();
        let detection = match self {
            Self::Silent | Self::Stuck => timings.task_failure_timeout,
            Self::NotStarted(_) | Self::Ended(_) | Self::Disconnected => Duration::ZERO,
        };
        detection + timings.pause(RECOVERY_TIME)
    }
}

/// A child process that is killed when this value is dropped.
struct OwnedChild(Option<Child>);

impl OwnedChild {
    /// Returns the exit status of a process that has closed its connection, if it ends soon.
    async fn status(&mut self, clock: &dyn Clock) -> Option<ExitStatus> {
        for _ in 0..20 {
            if let Some(status) = self.0.as_mut()?.try_wait().ok()? {
                return Some(status);
            }
            clock.sleep(START_INTERVAL).await;
        }
        None
    }
}

impl Drop for OwnedChild {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        drop(child.kill());
        // A process that waits for a stalled card ends only afterwards.
        drop(std::thread::Builder::new().spawn(move || child.wait()));
    }
}

pub(super) struct Supervisor {
    node: Node,
    boards: ReportRegistry,
    config: Config,
    api: ApiSettings,
    /// The failures in the last message of the current process.
    failures: Vec<TaskFailure>,
    /// The failures that describe the last stop, until the next process has recovered.
    last_stop: Vec<TaskFailure>,
    /// The time of the first stop from which no process has recovered yet.
    stopped_since: Option<Instant>,
    /// The time for which the next process must run before the last stop no longer counts.
    recovery_time: Duration,
}

impl Supervisor {
    pub(super) fn new(
        node: Node,
        boards: ReportRegistry,
        config: Config,
        api: ApiSettings,
    ) -> Self {
        Self {
            node,
            boards,
            config,
            api,
            failures: Vec::new(),
            last_stop: Vec::new(),
            stopped_since: None,
            recovery_time: Duration::ZERO,
        }
    }

    /// Keeps a feature process running for as long as the node runs.
    pub(super) async fn run(mut self) {
        self.withdraw_results();
        let Some(program) = features::program() else { return };
        let clock = self.node.env().clock.clone();
        let mut restarts = Backoff::respawning();

        loop {
            let settings = self.wait_for_settings(&*clock).await;
            let Err(stop) = self.run_once(program, &settings, &*clock).await;
            self.note_stop(&stop);

            restarts.count(clock.now());
            let pause = Timings::of_process().pause(restarts.pause(clock.now()));
            tracing::warn!("the feature process {stop}; it starts again in {} s", pause.as_secs());
            task_health::idle(clock.sleep(pause)).await;
        }
    }

    /// Replaces the results of the process by what the other servers must know even without it,
    /// such as that this server is a trial.
    fn withdraw_results(&self) {
        let facts = self.boards.own().unwrap_or_else(|| StoreFacts::of(&self.config));
        let stopped = StoppedMonitor::after(facts, self.boards.own());

        self.boards.withdraw(TASK);
        self.boards.publish(&stopped.facts);
        if let Some(jobs) = &stopped.jobs {
            self.boards.publish(jobs);
        }
    }

    /// Waits until this server has the cluster's data and serves watches, which a learner does not.
    async fn wait_for_settings(&self, clock: &dyn Clock) -> FeatureSettings {
        let cluster_id = loop {
            if self.node.status().role != Role::Learner
                && let Some(id) = blocking(|| self.node.store().read().ok()?.cluster_id())
            {
                break id;
            }
            task_health::idle(clock.sleep(START_INTERVAL)).await;
        };

        let ClientTarget { endpoints, files } = ClientTarget::of(&self.config);
        let ClientPaths { authority, certificate, key } = files;
        FeatureSettings {
            debug: self.config.debug,
            endpoints,
            tls_files: [authority, certificate, key],
            leadership: self.leadership(),
            stopped_for: self.stopped_since.map_or_default(|since| clock.now() - since),
            quota_bytes: self.api.quota_bytes,
            write_limit: WriteLimit {
                bytes: self.api.request_bytes_max,
                requests: self.api.txn_ops_max,
            },
            monitor: MonitorSettings::new(&self.config, cluster_id.to_string()),
        }
    }

    fn leadership(&self) -> Leadership {
        let status = self.node.status();
        match status.leader {
            None => Leadership::NoLeader,
            Some(_) if status.role == Role::Leader => Leadership::ThisServer,
            Some(_) => Leadership::OtherServer,
        }
    }

    /// Starts a process, and serves it until it has to be replaced.
    async fn run_once(
        &mut self,
        program: &Path,
        settings: &FeatureSettings,
        clock: &dyn Clock,
    ) -> Result<std::convert::Infallible, Stop> {
        let (mut child, connection) = blocking(|| spawn(program))?;
        let (from_child, mut to_child) = connection.into_split();
        let mut lines =
            FramedRead::new(from_child, LinesCodec::new_with_max_length(MESSAGE_BYTES_MAX));
        to_child.write_all(&line_of(settings)?).await?;

        let started_at = clock.now();
        let mut heard_at = started_at;
        let mut sent_leadership = settings.leadership;
        loop {
            let pause = Timings::of_process().pause(CHECK_INTERVAL);
            tokio::select! {
                biased;
                line = task_health::idle(lines.next()) => {
                    let Some(Ok(line)) = line else {
                        return Err(child.status(clock).await.map_or(Stop::Disconnected, Stop::Ended));
                    };
                    heard_at = clock.now();
                    self.receive(&line, started_at, heard_at)?;
                }
                () = clock.sleep(task_health::align_to_tick(pause)) => {}
            }

            if clock.now() >= heard_at + Timings::of_process().task_failure_timeout {
                return Err(Stop::Silent);
            }
            // A process that does not read has no use for the message, and must not delay this
            // task.
            let leadership = self.leadership();
            if leadership != sent_leadership && to_child.try_write(&line_of(&leadership)?).is_ok() {
                sent_leadership = leadership;
            }
        }
    }

    fn receive(&mut self, line: &str, started_at: Instant, now: Instant) -> Result<(), Stop> {
        match serde_json::from_str(line).map_err(|_| Stop::Disconnected)? {
            FeatureMessage::Section { name, json } => self.boards.publish_encoded(name, json),
            FeatureMessage::Health(failures) => {
                self.failures = failures;
                if self.failures.iter().any(|failure| failure.fault == TaskFault::Stuck) {
                    return Err(Stop::Stuck);
                }
                if now >= started_at + self.recovery_time {
                    self.last_stop.clear();
                    self.stopped_since = None;
                }
                task_health::report([&self.last_stop[..], &self.failures].concat());
            }
        }
        Ok(())
    }

    fn note_stop(&mut self, stop: &Stop) {
        self.withdraw_results();
        self.stopped_since.get_or_insert(self.node.env().clock.now());
        self.recovery_time = stop.recovery_time();

        let why = format!(
            "the process {stop}, which interrupts this server's volume backups, last copies, \
             records of deleted objects and checks of pods"
        );
        self.last_stop =
            vec![TaskFailure { name: TASK.to_owned(), fault: TaskFault::Stopped(why) }];
        let causes = self.failures.drain(..);
        self.last_stop.extend(
            causes.filter(|it| matches!(it.fault, TaskFault::Stuck | TaskFault::Stopped(_))),
        );
        task_health::report(self.last_stop.clone());
    }
}

/// Starts the process, with the other end of the returned socket as its input and output. Blocks.
fn spawn(program: &Path) -> io::Result<(OwnedChild, UnixStream)> {
    let (own_end, other_end) = std::os::unix::net::UnixStream::pair()?;
    own_end.set_nonblocking(true)?;

    let mut command = Command::new(program);
    // Its own group keeps a terminal's Ctrl-C from it, which the daemon would take for a failure.
    command.arg0(PROCESS_NAME).process_group(0);
    command.stdin(OwnedFd::from(other_end.try_clone()?)).stdout(OwnedFd::from(other_end));
    for variable in VARIABLES_OF_SYSTEMD {
        command.env_remove(variable);
    }

    let child = OwnedChild(Some(command.spawn()?));
    Ok((child, UnixStream::from_std(own_end)?))
}

fn line_of(message: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
