//! What follows when a board says nothing, by how long that has lasted. A server reports every
//! second, a worker every five.

use std::time::Duration;

/// Up to here a server counts as heard. Then its host is asked whether it is there at all.
pub const HEARD: Duration = Duration::from_secs(2);

/// No other board gets a turn in a rollout, and `status` no longer says that all is well.
pub const UNANSWERED: Duration = Duration::from_secs(3);

/// It is away, and the owner is told.
pub const AWAY: Duration = Duration::from_secs(5);

/// If its host has answered nothing meanwhile, its board is off.
pub const OFF: Duration = Duration::from_secs(8);

/// As [`UNANSWERED`], for a worker.
pub const WORKER_UNANSWERED: Duration = Duration::from_secs(15);

const _: () = {
    let order = [HEARD, UNANSWERED, AWAY, OFF, WORKER_UNANSWERED];
    let mut at = 1;
    while at < order.len() {
        assert!(order[at - 1].as_millis() < order[at].as_millis());
        at += 1;
    }
};
