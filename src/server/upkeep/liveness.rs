//! Notifies systemd's watchdog for as long as the process makes progress.
//!
//! | state | sign of progress |
//! |---|---|
//! | a node is running | the Raft loop responds |
//! | no node is running (startup, log replay, backoff, shutdown) | the runtime runs tasks, or the process reads or writes files |
//!
//! A server may have no node for hours while its peers are down, and one startup step may take
//! minutes on a slow card. Neither counts as a hang.

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::server::context::ProcessContext;
use crate::server::host::dbus::DbusState;
use k3s_server_base::systemd::{LoopHeartbeat, Watchdog};
use k3s_server_cluster::client;

/// The interval between progress checks.
const TICK: Duration = Duration::from_secs(1);

/// Starts notifying the watchdog, if systemd has enabled one for this process.
pub(crate) fn keep(context: &ProcessContext) -> io::Result<()> {
    let Some(watchdog) = Watchdog::from_environment() else { return Ok(()) };
    tracing::debug!(?watchdog, "notifying the systemd watchdog");
    let heartbeat = LoopHeartbeat::new(Arc::clone(&context.env.clock));
    tokio::spawn(record_raft_progress(Arc::clone(&context.dbus_state), heartbeat.clone()));
    let feeding = watchdog.feed(context.notifier, heartbeat.clone(), context.shutdown.clone());
    let moving = record_disk_progress(Arc::clone(&context.dbus_state), heartbeat);
    let life = async {
        tokio::select! {
            () = feeding => {}
            () = moving => {}
        }
    };
    // Use a dedicated thread, because one blocked task can stop the whole runtime's timers, and the
    // hang would then go unreported. The thread is never joined and ends with the process.
    std::thread::Builder::new()
        .name("watchdog".to_owned())
        .spawn(move || client::block_on(life).unwrap_or_default())
        .map(drop)
}

/// Records progress while the Raft loop responds or, without a node, while the runtime runs this
/// task.
async fn record_raft_progress(dbus_state: Arc<DbusState>, heartbeat: LoopHeartbeat) {
    loop {
        let is_alive = match dbus_state.node() {
            Some(node) => node.is_alive().await,
            None => true,
        };
        if is_alive {
            heartbeat.tick();
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Records progress while no node is running and the process does disk I/O, because a startup step
/// may block every thread of the runtime.
async fn record_disk_progress(dbus_state: Arc<DbusState>, heartbeat: LoopHeartbeat) {
    let mut before = moved_bytes();
    loop {
        tokio::time::sleep(TICK).await;
        let now = moved_bytes();
        if now != before && dbus_state.node().is_none() {
            heartbeat.tick();
        }
        before = now;
    }
}

/// Returns the bytes that this process has read from and written to storage, if the kernel reports
/// them.
fn moved_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/self/io").ok()?;
    moved(&text)
}

fn moved(io: &str) -> Option<u64> {
    // Do not use `rchar`, which also counts the read of this file.
    let count = |name: &str| {
        io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    Some(count("read_bytes:")? + count("write_bytes:")?)
}

/// The environment variable with which the watchdog test makes SIGUSR2 hang the Raft loop.
#[cfg(feature = "testkit")]
const TEST_HANG: &str = "K3S_SERVER_TEST_HANG";

/// Hangs the Raft loop on SIGUSR2, for testing the watchdog. Does nothing unless [`TEST_HANG`] is
/// set.
#[cfg(feature = "testkit")]
pub(crate) async fn hang_on_signal(node: k3s_server_raft::Node) {
    use tokio::signal::unix::{SignalKind, signal};

    if std::env::var_os(TEST_HANG).is_none_or(|value| value != "raft") {
        return;
    }
    let Ok(mut signals) = signal(SignalKind::user_defined2()) else { return };
    signals.recv().await;
    tracing::warn!("hanging the Raft loop, as requested by {TEST_HANG} and SIGUSR2");
    node.hang().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_bytes_are_parsed_from_proc_io() {
        let text = "rchar: 9\nwchar: 8\nsyscr: 7\nsyscw: 6\nread_bytes: 4096\nwrite_bytes: 512\n\
            cancelled_write_bytes: 5\n";
        assert_eq!(moved(text), Some(4_608));
        assert_eq!(moved(""), None);
        assert!(moved_bytes().is_some(), "this kernel counts");
    }
}
