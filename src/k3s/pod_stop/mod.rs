//! Stops the containers of a board that shuts down, each with its `preStop` hook, its stop signal
//! and its grace period. Runs as root, after K3s has stopped.
//!
//! The kubelet's own graceful node shutdown is not used, because it sets every pod to `Failed`. A
//! pod without a controller would never run again, and the others would leave failed pods behind.
//!
//! # Structure
//!
//! K3s' containerd ends with K3s, so `containerd` starts it again without the kubelet, which would
//! restart each container. `cri` makes the calls that the kubelet would make, and `plan` reads
//! their parameters from the containers.
//!
//! # Invariants
//!
//! - Neither the API server nor the datastore is needed, and no Kubernetes object is changed.
//! - After the boot, the kubelet finds the containers in the same state as after any other reboot.

mod containerd;
mod cri;
mod plan;

use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use self::containerd::Containerd;
use self::cri::Cri;
pub use self::plan::PodGroup;
use self::plan::{ContainerStop, GRACE_MIN, Hook, HttpHook};
use k3s_server_host::http_client::{self, TrustedCertificates};

const POLL: Duration = Duration::from_millis(100);

/// The timeout for containerd to start and to list the containers.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// The timeout for a container to end after SIGKILL. A process that waits for a lost NFS server
/// never does.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for writing the apps' cached data to their volumes.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// A function that returns the time until a deadline, which may move closer between two calls.
pub type TimeLeft<'a> = &'a dyn Fn() -> Duration;

/// The running containers of this board, and the containerd through which they are stopped.
pub struct RunningPods {
    cri: Cri,
    containers: Vec<ContainerStop>,
    _containerd: Containerd,
}

/// Waits until no time is left.
async fn expired(time_left: TimeLeft<'_>) {
    while !time_left().is_zero() {
        sleep(POLL).await;
    }
}

impl RunningPods {
    /// Lists the containers of the K3s in `data_dir`, which must have stopped. Returns `None` if
    /// K3s' containerd has none.
    pub async fn find(data_dir: &Path) -> io::Result<Option<Self>> {
        if !containerd::has_containers() {
            return Ok(None);
        }
        let mut containerd = Containerd::start(data_dir)?;
        let listing = async {
            loop {
                containerd.check_running()?;
                // The calls fail until containerd has reconnected to all containers.
                if let Ok(cri) = Cri::connect(containerd::SOCKET).await
                    && let Ok(containers) = cri.running_containers().await
                {
                    return io::Result::Ok((cri, containers));
                }
                sleep(POLL).await;
            }
        };
        let (cri, containers) = timeout(START_TIMEOUT, listing).await??;
        let containers: Vec<_> = containers.into_iter().map(ContainerStop::of).collect();
        for ContainerStop { id, name, .. } in &containers {
            if let Err(error) = containerd.discard_exit_status(id) {
                tracing::warn!("Kubernetes will see the exit status of {name}: {error}");
            }
        }
        Ok(Some(Self { cri, containers, _containerd: containerd }))
    }

    /// Stops all containers of a group at the same time, and kills those that outlast `time_left`.
    pub async fn stop(&self, group: PodGroup, time_left: TimeLeft<'_>) {
        let containers = self.containers.iter().filter(|container| container.group == group);
        join_all(containers.map(|container| self.stop_container(container, time_left))).await;
        if group == PodGroup::Apps {
            // A volume of Longhorn or Ceph cannot be written once the system pods have stopped.
            tokio::select! {
                biased;
                () = sync() => {}
                () = sleep(SYNC_TIMEOUT) => {}
                () = expired(time_left) => {}
            }
        }
    }

    async fn stop_container(&self, container: &ContainerStop, time_left: TimeLeft<'_>) {
        let ContainerStop { id, name, grace, .. } = container;
        let began = Instant::now();

        if let Some(hook) = &container.hook {
            let limit = container.hook_timeout(time_left());
            let ended = tokio::select! {
                ended = self.run_hook(container, hook, limit) => ended,
                () = sleep(limit) => Err(io::ErrorKind::TimedOut.into()),
                () = expired(time_left) => Err(io::ErrorKind::TimedOut.into()),
            };
            if let Err(error) = ended {
                tracing::warn!("the preStop hook of {name} failed: {error}");
            }
        }

        let stopped =
            self.signal_and_wait(id, grace.saturating_sub(began.elapsed()), time_left).await;
        let seconds = began.elapsed().as_secs_f32();
        let Err(why) = stopped else {
            tracing::info!("{name} stopped after {seconds:.1} s");
            return;
        };

        let grace = grace.as_secs();
        tracing::warn!("killing {name} after {seconds:.0} s of a grace period of {grace} s: {why}");
        let killed = timeout(KILL_TIMEOUT, self.cri.stop(id, Duration::ZERO)).await;
        if !matches!(killed, Ok(Ok(()))) {
            tracing::warn!("{name} is still running");
        }
    }

    /// Sends the stop signal, and waits for the exit until `grace` or `time_left` is over. Every
    /// container gets at least [`GRACE_MIN`].
    async fn signal_and_wait(
        &self,
        id: &str,
        grace: Duration,
        time_left: TimeLeft<'_>,
    ) -> io::Result<()> {
        let signalled = Instant::now();
        let allowed = || {
            let waited = signalled.elapsed();
            grace.saturating_sub(waited).min(time_left()).max(GRACE_MIN.saturating_sub(waited))
        };

        // The kill is a separate call, so that the log can tell it from an exit.
        tokio::select! {
            stopped = self.cri.stop(id, grace + GRACE_MIN + KILL_TIMEOUT) => stopped,
            () = expired(&allowed) => Err(io::Error::other("it has not exited in time")),
        }
    }

    async fn run_hook(
        &self,
        container: &ContainerStop,
        hook: &Hook,
        limit: Duration,
    ) -> io::Result<()> {
        match hook {
            Hook::Sleep(time) => {
                sleep(*time).await;
                Ok(())
            }
            Hook::Exec(command) => match self.cri.execute(&container.id, command).await? {
                0 => Ok(()),
                status => Err(io::Error::other(format!("it exited with {status}"))),
            },
            Hook::Http(hook) => {
                let hook = hook.clone();
                let address = self.cri.address(&container.sandbox).await?;
                // The runtime would wait for a task of its blocking pool, even after the deadline.
                k3s_server_base::env::threads::apart("hook", move || get(&hook, &address, limit))
                    .await?
            }
        }
    }
}

/// Sends the request of a hook. Like the kubelet, it accepts any certificate and any status.
fn get(hook: &HttpHook, pod_address: &str, limit: Duration) -> io::Result<()> {
    let url = hook.url(if pod_address.is_empty() { "127.0.0.1" } else { pod_address });
    let settings = http_client::settings(&url).proxy(None).timeout_global(Some(limit));
    let settings = settings.http_status_as_error(false).max_redirects(0);
    let request = http_client::client(settings, TrustedCertificates::Any).get(&url);
    let request = hook.headers.iter().fold(request, |it, (name, value)| it.header(name, value));
    request.call().map(drop).map_err(io::Error::other)
}

/// Writes all cached data to the disks. A child process does it, because the call may never return.
async fn sync() {
    let Ok(mut child) = Command::new("sync").spawn() else { return };
    while matches!(child.try_wait(), Ok(None)) {
        sleep(POLL).await;
    }
}
