//! Starts a K3s that was just installed, with its datastore, and waits for it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use k3s_server_base::env::Clock;

use crate::units;
use k3s_server_base::run_dir;
use k3s_server_host::systemctl::{self, DATASTORE, HANDOVER, K3S, K3S_AGENT};

const POLL: Duration = Duration::from_secs(1);

/// How a start has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// K3s is ready, in this unit.
    Runs(&'static str),
    /// Not yet: a server may wait for others.
    Pending,
    /// This unit has given up.
    Failed(&'static str),
}

/// Starts whatever does not run; does not wait. With `restart`, a K3s that runs is stopped first.
pub fn begin(restart: bool) -> io::Result<()> {
    let mut start = vec!["--no-block", "start", DATASTORE, HANDOVER];
    for unit in [K3S, K3S_AGENT].into_iter().filter(|unit| restart && units::runs(unit)) {
        systemctl::run(&["stop", unit])?;
        // The handover does not start a K3s that has its owner's configuration.
        start.push(unit);
    }
    // An earlier failure must not pass for that of this start.
    for unit in [DATASTORE, HANDOVER] {
        if is(unit, "failed")? {
            systemctl::run(&["reset-failed", unit])?;
        }
    }
    fs::create_dir_all(run_dir::HANDOVER)?;
    units::start_next(Path::new(run_dir::HANDOVER))?;
    systemctl::run(&start)
}

/// Waits for what [`begin`] has begun.
pub fn wait(clock: &dyn Clock, patience: Duration) -> io::Result<StartOutcome> {
    let end = clock.now() + patience;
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
        if end <= clock.now() {
            return Ok(StartOutcome::Pending);
        }
        std::thread::sleep(POLL);
    }
}

fn is(unit: &str, state: &str) -> io::Result<bool> {
    Ok(systemctl::property("ActiveState", unit)? == state)
}
