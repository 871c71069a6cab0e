//! Carries out a request to power off on this board, as root in `k3s-server-poweroff.service`.

use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

use super::dpkg_lock::DpkgLock;
use crate::boards::poweroff_files::{COMMAND, MERGED, now, read, write};
use crate::boards::poweroff_request::{DpkgWait, PoweroffRequest, PoweroffStage};
use crate::rollout::board::job_runner::boot;
use k3s_server_base::run_dir::{DAEMON, TURN};
use k3s_server_host::systemctl::{self, K3S, K3S_AGENT, UnitState};
use k3s_server_k3s::pod_stop::{PodGroup, RunningPods};

const POLL: Duration = Duration::from_millis(200);

/// The time that K3s gets to stop before it is killed. It holds no data, and may wait for a
/// datastore that has no quorum.
const K3S_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for the daemon to take over the last stage, and the time that it then gets to send
/// it. The command also prints its result in that time.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);
const SEND_TIME: Duration = Duration::from_secs(1);

struct Runner {
    boot: String,
    request: RefCell<PoweroffRequest>,
}

fn received() -> impl Iterator<Item = PoweroffRequest> {
    [read(TURN, COMMAND), read(DAEMON, MERGED)].into_iter().flatten()
}

/// Returns the request that this board has accepted, even after its deadline.
pub fn pending() -> Option<PoweroffRequest> {
    read(TURN, MERGED)
}

/// Stops the pods of the K3s in `data_dir`, and starts the shutdown of the operating system.
/// Returns whether it did; a request that is not valid for this boot is discarded.
pub async fn run(data_dir: &Path) -> io::Result<bool> {
    let boot = boot();
    let Some(request) = PoweroffRequest::merged(read(TURN, MERGED), received(), &boot, now())
    else {
        tracing::warn!("ignoring a request to power off that has expired or names another boot");
        for (directory, name) in [(TURN, COMMAND), (TURN, MERGED), (DAEMON, MERGED)] {
            write::<()>(directory, name, None)?;
        }
        return Ok(false);
    };
    let origins: Vec<_> =
        request.boards.iter().filter(|it| it.1.is_origin).map(|it| &**it.0).collect();
    tracing::info!("powering the cluster off, as requested on {}", origins.join(" and "));
    let runner = Runner { boot, request: RefCell::new(request) };
    runner.reach(PoweroffStage::StoppingApps);
    tokio::select! {
        () = runner.stop_everything(data_dir) => {}
        never = runner.follow() => match never {},
    }
    // Unlike `systemctl poweroff`, this needs no logind, and no inhibitor lock can refuse it.
    systemctl::run(&["start", "--no-block", "--job-mode=replace-irreversibly", "poweroff.target"])?;
    Ok(true)
}

impl Runner {
    /// Keeps merging the progress of the other boards, and the deadline of a second command.
    async fn follow(&self) -> Infallible {
        loop {
            let known = Some(self.request.borrow().clone());
            let merged = PoweroffRequest::merged(known.clone(), received(), &self.boot, now());
            if let Some(changed) = merged.filter(|merged| Some(merged) != known.as_ref()) {
                self.request.replace(changed);
                self.publish();
            }
            sleep(POLL).await;
        }
    }

    fn reach(&self, stage: PoweroffStage) {
        self.request.borrow_mut().advance(&self.boot, stage);
        self.publish();
    }

    fn publish(&self) {
        if let Err(error) = write(TURN, MERGED, Some(&*self.request.borrow())) {
            tracing::warn!("cannot report the progress to the other boards: {error}");
        }
    }

    /// Stops K3s and the apps, waits until this board may power off, stops the system's pods, and
    /// waits for dpkg.
    async fn stop_everything(&self, data_dir: &Path) {
        // This comes first, so that no installation begins while the pods stop.
        let dpkg_lock = DpkgLock::request();
        stop_k3s(K3S_TIMEOUT.min(self.time_for_apps() / 3)).await;

        let pods = self.find_pods(data_dir).await;
        if let Some(pods) = &pods {
            pods.stop(PodGroup::Apps, &|| self.time_for_apps()).await;
        }
        self.reach(PoweroffStage::AppsStopped);

        while !self.request.borrow().may_power_off(&self.boot, now()) {
            sleep(POLL).await;
        }
        if let Some(pods) = pods {
            pods.stop(PodGroup::System, &|| self.time_for_system_pods()).await;
            // Otherwise that unit would start containerd again during the shutdown.
            drop(systemctl::run(&["stop", "k3s-server-pods.service"]));
        }
        self.wait_for_dpkg(&dpkg_lock).await;

        tracing::info!("powering this board off");
        self.reach(PoweroffStage::PoweringOff);

        let unreached = self.request.borrow().unreached().join(", ");
        if !unreached.is_empty() {
            tracing::warn!("these boards have not confirmed the request to power off: {unreached}");
        }

        holds_within(RELAY_TIMEOUT, || self.relayed_stage() == Some(PoweroffStage::PoweringOff))
            .await;
        sleep(SEND_TIME).await;
    }

    /// Waits until apt and dpkg have ended, as far as the deadline allows. A board may not boot
    /// again if its power is cut while dpkg installs a kernel.
    async fn wait_for_dpkg(&self, lock: &DpkgLock) {
        if !lock.is_awaited() {
            return;
        }
        tracing::info!("waiting for dpkg to finish");
        self.note_dpkg_wait(DpkgWait::Begun);

        while lock.is_awaited() {
            if self.time_for_system_pods().is_zero() {
                tracing::warn!("dpkg has not finished in time, and is interrupted");
                return self.note_dpkg_wait(DpkgWait::TimedOut);
            }
            sleep(POLL).await;
        }
    }

    fn note_dpkg_wait(&self, wait: DpkgWait) {
        self.request.borrow_mut().note_dpkg_wait(&self.boot, wait);
        self.publish();
    }

    fn time_for_apps(&self) -> Duration {
        self.request.borrow().time_for_apps(now())
    }

    fn time_for_system_pods(&self) -> Duration {
        self.request.borrow().time_for_system_pods(&self.boot, now())
    }

    async fn find_pods(&self, data_dir: &Path) -> Option<RunningPods> {
        // If containerd hangs, the containers need the other half for the SIGTERM of the shutdown.
        let error =
            match timeout(self.time_for_system_pods() / 2, RunningPods::find(data_dir)).await {
                Ok(Ok(pods)) => return pods,
                Ok(Err(error)) => error,
                Err(elapsed) => elapsed.into(),
            };

        tracing::warn!(
            "the pods stop with the operating system, because containerd failed: {error}"
        );
        None
    }

    /// Returns the stage of this board that the daemon is sending to the other boards.
    fn relayed_stage(&self) -> Option<PoweroffStage> {
        let request: PoweroffRequest = read(DAEMON, MERGED)?;
        Some(request.board(&self.boot)?.stage)
    }
}

async fn holds_within(limit: Duration, holds: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !holds() {
            sleep(POLL).await;
        }
    };
    timeout(limit, waiting).await.is_ok()
}

/// Stops K3s, whose kubelet would restart the containers. K3s' unit does not start again while the
/// root unit's file exists.
async fn stop_k3s(limit: Duration) {
    let running = |unit: &str| UnitState::of(unit).filter(UnitState::is_running);
    for unit in [K3S, K3S_AGENT].into_iter().filter(|unit| running(unit).is_some()) {
        drop(systemctl::run(&["stop", "--no-block", unit]));
        if holds_within(limit, || running(unit).is_none()).await {
            continue;
        }
        tracing::info!("killing {unit}, which has not stopped in {} s", limit.as_secs());
        let pid = running(unit).and_then(|state| i32::try_from(state.pid).ok());
        if let Some(pid) = pid.filter(|pid| *pid != 0)
            && kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok()
        {
            holds_within(limit, || running(unit).is_none_or(|state| state.pid == 0)).await;
        }
    }
}
