//! Feeds systemd's watchdog for as long as the process makes progress, from its start to its end.
//!
//! | there is | then |
//! |---|---|
//! | a node | Raft's loop has to answer |
//! | none: a start that waits or replays, a pause, the end of an instance | the runtime has to turn, or files have to be read or written |
//!
//! Hours may pass without a node while the others are away, and minutes in one step of a start on a
//! slow card. Neither is a hang.

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::server::context::ProcessContext;
use crate::server::host::dbus::DbusState;
use k3s_server_base::systemd::{LoopHeartbeat, Watchdog};
use k3s_server_cluster::client;
use k3s_server_raft::Node;

/// Between two looks.
const TICK: Duration = Duration::from_secs(1);

/// Begins, if systemd has a watchdog for this process.
pub(crate) fn keep(context: &ProcessContext) -> io::Result<()> {
    let Some(watchdog) = Watchdog::from_environment() else { return Ok(()) };
    tracing::debug!(?watchdog, "feeding the watchdog");
    let pulse = LoopHeartbeat::new(Arc::clone(&context.env.clock));
    tokio::spawn(answer(Arc::clone(&context.dbus_state), pulse.clone()));
    let feeding = watchdog.feed(context.notifier, pulse.clone(), context.shutdown.clone());
    let moving = move_on(Arc::clone(&context.dbus_state), pulse);
    let life = async {
        tokio::select! {
            () = feeding => {}
            () = moving => {}
        }
    };
    // On a thread of its own: one that hangs inside a task can keep the whole runtime from seeing
    // its timers, and then nothing would say what hangs. It is never joined: it ends with the
    // process.
    std::thread::Builder::new()
        .name("watchdog".to_owned())
        .spawn(move || client::block_on(life).unwrap_or_default())
        .map(drop)
}

/// Ticks while Raft answers; without a node, while there is a runtime to do it.
async fn answer(dbus_state: Arc<DbusState>, pulse: LoopHeartbeat) {
    loop {
        let is_alive = match dbus_state.node() {
            Some(node) => node.is_alive().await,
            None => true,
        };
        if is_alive {
            pulse.tick();
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Ticks while files are read or written, as long as there is no node: a step of a start may hold
/// every thread of the runtime.
async fn move_on(dbus_state: Arc<DbusState>, pulse: LoopHeartbeat) {
    let mut before = moved_bytes();
    loop {
        tokio::time::sleep(TICK).await;
        let now = moved_bytes();
        if now != before && dbus_state.node().is_none() {
            pulse.tick();
        }
        before = now;
    }
}

/// What the kernel has counted for this process; `None` where it does not say.
fn moved_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/self/io").ok()?;
    moved(&text)
}

fn moved(io: &str) -> Option<u64> {
    // Not `rchar`: this look itself is counted there.
    let count = |name: &str| {
        io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    Some(count("read_bytes:")? + count("write_bytes:")?)
}

/// Set by the test of the watchdog: then SIGUSR2 hangs Raft's loop.
const TEST_HANG: &str = "K3S_SERVER_TEST_HANG";

/// Lets a test see what the watchdog does when Raft hangs. Does nothing unless the environment asks
/// for it.
pub(crate) async fn hang_on_signal(node: Node) {
    if std::env::var_os(TEST_HANG).is_none_or(|value| value != "raft") {
        return;
    }
    let Ok(mut asked) = signal(SignalKind::user_defined2()) else { return };
    asked.recv().await;
    tracing::warn!("hanging the Raft loop, because {TEST_HANG} and SIGUSR2 ask for it");
    node.hang().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_the_card_are_found_among_the_kernels_counts() {
        let text = "rchar: 9\nwchar: 8\nsyscr: 7\nsyscw: 6\nread_bytes: 4096\nwrite_bytes: 512\n\
            cancelled_write_bytes: 5\n";
        assert_eq!(moved(text), Some(4_608));
        assert_eq!(moved(""), None);
        assert!(moved_bytes().is_some(), "this kernel counts");
    }
}
