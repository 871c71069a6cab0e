//! The feature process, which runs the tasks that read Kubernetes' objects in bulk.
//!
//! Every server gives these tasks the same bytes, so a fault in one of them would hit all servers
//! together, and neither a failed allocation nor an endless loop can be contained within a process.
//! They therefore run in a child of the daemon, as an ordinary client of etcd's API.
//! `server::feature_process` starts it, and starts it again.
//!
//! # Invariants
//!
//! - No task of this process names the store or Raft, which `tests/tidy` checks.
//! - The process listens on no port, has a limit on its memory, and ends with its standard input.
//! - Each task has its own thread, so a slow one delays no other, and its panic ends no other.

mod settings;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use tokio::runtime::Handle;

use k3s_server_appliance::conditions;
use k3s_server_appliance::feature_client::{FeatureClient, FeatureMessage};
use k3s_server_base::backoff::Backoff;
use k3s_server_base::env::{Clock, host, threads};
use k3s_server_base::panics;
use k3s_server_base::task_health::{TaskFailure, TaskFault, TaskHealth};
use k3s_server_base::timings::Timings;
use k3s_server_host::telemetry::logging::{self, LogOptions};
use k3s_server_undelete::records::recorder;
use k3s_server_volumes::daemon::{monitor, postponement};

pub(crate) use settings::FeatureSettings;

/// The name under which the daemon starts this program as its feature process.
pub(crate) const PROCESS_NAME: &str = "k3s-server-features";

/// The limit on the heap and the stacks. An allocation above it ends the process.
const MEMORY_BYTES_MAX: u64 = 128 << 20;

/// The interval at which the daemon learns that this process runs.
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// The time for which a task or a process must run before its previous stop no longer counts.
pub(crate) const RECOVERY_TIME: Duration = Duration::from_mins(1);

static PROGRAM: OnceLock<&'static Path> = OnceLock::new();

/// Runs the feature process and returns its exit status, if the daemon has started this program as
/// that. Otherwise it notes that the daemon can do so. `main` calls this first.
pub fn run_if_requested() -> Option<ExitCode> {
    if std::env::args_os().next().is_none_or(|name| name != PROCESS_NAME) {
        // This path names the running program even after an upgrade has replaced its file.
        PROGRAM.get_or_init(|| Path::new("/proc/self/exe"));
        return None;
    }

    match run() {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            drop(writeln!(io::stderr(), "cannot start the feature process: {error}"));
            Some(ExitCode::FAILURE)
        }
    }
}

/// Returns the program of the feature process. A test that runs a daemon within itself has none.
pub(crate) fn program() -> Option<&'static Path> {
    // A test that counts a server's requests or connections can turn the process off.
    if cfg!(feature = "testkit") && std::env::var_os("K3S_SERVER_TEST_NO_FEATURES").is_some() {
        return None;
    }
    PROGRAM.get().copied()
}

fn run() -> io::Result<()> {
    setrlimit(Resource::RLIMIT_DATA, MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)?;
    prctl::set_name(c"k3s-features")?;
    // If the unit reaches its own limit, the kernel must choose this process and not the daemon.
    // That is so anyway where the daemon has no protection and this write is refused.
    drop(std::fs::write("/proc/self/oom_score_adj", "0"));

    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let settings: FeatureSettings = serde_json::from_str(&line)?;
    let options =
        LogOptions { debug: settings.debug, filter: std::env::var("K3S_SERVER_LOG").ok() };
    let _logs = logging::init(&options).map_err(io::Error::other)?;

    let runtime = threads::runtime()?;
    let process = FeatureProcess {
        client: FeatureClient::new(settings.target(), Box::new(io::stdout())),
        health: TaskHealth::default(),
        panicked: Arc::default(),
        clock: host::env().clock,
        runtime: runtime.handle().clone(),
    };
    process.client.set_leadership(settings.leadership);
    process.start(settings)?;

    process.follow_daemon();
    // The tasks still run, and would panic without their runtime.
    std::mem::forget(runtime);
    Ok(())
}

#[derive(Clone)]
struct FeatureProcess {
    client: FeatureClient,
    health: TaskHealth,
    /// The time at which each task that has panicked counts as recovered.
    panicked: Arc<Mutex<BTreeMap<&'static str, Instant>>>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
}

impl FeatureProcess {
    fn start(&self, settings: FeatureSettings) -> io::Result<()> {
        let FeatureSettings { monitor, quota_bytes, write_limit, stopped_for, .. } = settings;

        let record = async move |client, task_stopped_for: Duration| {
            let stopped_for = stopped_for.max(task_stopped_for);
            recorder::run(client, quota_bytes, write_limit, stopped_for).await;
        };
        self.spawn("record deleted objects", record, |_| ())?;

        let monitor_volumes = async move |client, _| monitor::run(client, monitor.clone()).await;
        self.spawn("monitor volume backups", monitor_volumes, monitor::withdraw)?;

        let postpone = async |client, _| postponement::task::run(client).await;
        self.spawn("keep deleted volumes for a last copy", postpone, |_| ())?;

        let check = async |client, _| conditions::check_workloads(client).await;
        self.spawn("check pods and apps", check, conditions::withdraw_workloads)?;

        self.runtime.spawn(self.clone().send_health());
        Ok(())
    }

    /// Starts a task on its own thread. The task gets the time for which it has not worked.
    fn spawn(
        &self,
        name: &'static str,
        task: impl AsyncFn(FeatureClient, Duration) + Send + 'static,
        withdraw: fn(&FeatureClient),
    ) -> io::Result<()> {
        let process = self.clone();
        let thread = std::thread::Builder::new().name(name.to_owned());
        let run = move || process.runtime.block_on(process.repeat(name, task, withdraw));
        thread.spawn(run).map(drop)
    }

    /// Runs a task, and starts it again after each panic. The other tasks go on meanwhile.
    async fn repeat(
        &self,
        name: &'static str,
        task: impl AsyncFn(FeatureClient, Duration),
        withdraw: fn(&FeatureClient),
    ) {
        let timings = Timings::of_process();
        let mut restarts = Backoff::respawning();
        let mut stopped_since = None;

        loop {
            let started_at = self.clock.now();
            let stopped_for = stopped_since.map_or_default(|since| started_at - since);
            let work = Box::pin(task(self.client.clone(), stopped_for));
            #[cfg(feature = "testkit")]
            let work = k3s_server_base::task_health::planted::in_task(name, work);
            panics::contain(self.health.watch(name, &self.clock, work)).await;
            withdraw(&self.client);

            let now = self.clock.now();
            if now >= started_at + timings.pause(RECOVERY_TIME) {
                stopped_since = None;
            }
            stopped_since.get_or_insert(now);
            restarts.count(now);
            let pause = timings.pause(restarts.pause(now));

            let recovered_at = now + pause + timings.pause(RECOVERY_TIME);
            self.panicked.lock().unwrap_or_else(PoisonError::into_inner).insert(name, recovered_at);
            self.clock.sleep(pause).await;
        }
    }

    /// Returns the tasks that do not do all of their work, or have not recovered from a panic yet.
    fn failures(&self) -> Vec<TaskFailure> {
        let mut panicked = self.panicked.lock().unwrap_or_else(PoisonError::into_inner);
        panicked.retain(|_, recovered_at| self.clock.now() < *recovered_at);

        let mut failures = self.health.failing_tasks();
        failures.extend(self.client.failures());
        for name in panicked.keys() {
            let fault = TaskFault::Stopped(panics::DESCRIPTION.to_owned());
            failures.push(TaskFailure { name: (*name).to_owned(), fault });
        }
        failures
    }

    async fn send_health(self) {
        loop {
            self.client.send(&FeatureMessage::Health(self.failures()));
            self.clock.sleep(Timings::of_process().pause(HEALTH_INTERVAL)).await;
        }
    }

    /// Reads the daemon's messages until it has closed its end or died.
    fn follow_daemon(&self) {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if let Ok(leadership) = serde_json::from_str(&line) {
                self.client.set_leadership(leadership);
            }
        }
    }
}
