//! Starts a newly installed K3s with its datastore, and waits for it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use k3s_server_base::env::Clock;

use crate::service::effective::EffectiveConfig;
use crate::service::kubectl::Kubectl;
use crate::service::{program, units};
use crate::{K3sPaths, worker};
use k3s_server_base::run_dir;
use k3s_server_host::systemctl::{self, DATASTORE, HANDOVER, K3S, K3S_AGENT};
use k3s_server_settings::config::Config;

const POLL: Duration = Duration::from_secs(1);

/// The result of waiting for a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// K3s is ready in this unit.
    Runs(&'static str),
    /// K3s is still starting. A server may be waiting for other servers.
    Pending,
    /// This unit has failed.
    Failed(&'static str),
}

/// Starts the units that are not running, without waiting. With `restart`, a running K3s is stopped
/// first.
pub fn begin(restart: bool) -> io::Result<()> {
    let mut start = vec!["--no-block", "start", DATASTORE, HANDOVER];
    for unit in [K3S, K3S_AGENT].into_iter().filter(|unit| restart && units::runs(unit)) {
        systemctl::run(&["stop", unit])?;
        // The handover does not start a K3s that the operator configures.
        start.push(unit);
    }
    // An earlier failure must not be mistaken for a failure of this start.
    for unit in [DATASTORE, HANDOVER] {
        if is(unit, "failed")? {
            systemctl::run(&["reset-failed", unit])?;
        }
    }
    fs::create_dir_all(run_dir::HANDOVER)?;
    units::start_next(Path::new(run_dir::HANDOVER))?;
    systemctl::run(&start)
}

/// Returns whether this board has joined its cluster, even though K3s may still be starting.
pub fn has_joined(config: &Config) -> io::Result<bool> {
    if worker::is_worker(config) {
        Ok(Kubectl::of_kubelet(config).is_some())
    } else {
        is(DATASTORE, "active")
    }
}

/// Returns whether the Node of this worker is ready. K3s may notify systemd minutes later, because
/// its network policy controller waits for the Node's next status update.
fn is_ready_worker(config: &Config) -> bool {
    let node = || program::own_node(config, &EffectiveConfig::of(config, &K3sPaths::default()));
    worker::is_worker(config)
        && units::runs(K3S_AGENT)
        && Kubectl::of_kubelet(config)
            .is_some_and(|kubectl| matches!(kubectl.is_ready(&node()), Ok(true)))
}

/// Waits for the start that [`begin`] has requested. `config` is `None` if it cannot be loaded.
pub fn wait(
    clock: &dyn Clock,
    config: Option<&Config>,
    timeout: Duration,
) -> io::Result<StartOutcome> {
    let end = clock.now() + timeout;
    loop {
        for unit in [DATASTORE, HANDOVER] {
            if is(unit, "failed")? {
                return Ok(StartOutcome::Failed(unit));
            }
        }
        for unit in [K3S, K3S_AGENT] {
            if is(unit, "active")? {
                return Ok(StartOutcome::Runs(unit));
            }
        }
        if config.is_some_and(is_ready_worker) {
            return Ok(StartOutcome::Runs(K3S_AGENT));
        }
        if end <= clock.now() {
            return Ok(StartOutcome::Pending);
        }
        std::thread::sleep(POLL);
    }
}

fn is(unit: &str, state: &str) -> io::Result<bool> {
    Ok(systemctl::property("ActiveState", unit)? == state)
}
