//! The thresholds for how long a node has sent no report. A server reports every second, and a
//! worker every five seconds.

use std::time::Duration;

/// The silence up to which a server counts as reachable. After it, the server's host is probed.
pub const REACHABLE: Duration = Duration::from_secs(2);

/// The silence after which a rollout starts no step on another node, and `status` no longer shows
/// "All is well".
pub const UNRESPONSIVE: Duration = Duration::from_secs(3);

/// The silence after which a server counts as unreachable and the `server-away` condition starts.
pub const UNREACHABLE: Duration = Duration::from_secs(5);

/// The silence after which a server is confirmed down, provided that its host has responded to no
/// probe.
pub const OFF: Duration = Duration::from_secs(8);

/// The equivalent of [`UNRESPONSIVE`] for a worker.
pub const WORKER_UNRESPONSIVE: Duration = Duration::from_secs(15);

const _: () = {
    let order = [REACHABLE, UNRESPONSIVE, UNREACHABLE, OFF, WORKER_UNRESPONSIVE];
    let mut at = 1;
    while at < order.len() {
        assert!(order[at - 1].as_millis() < order[at].as_millis());
        at += 1;
    }
};
