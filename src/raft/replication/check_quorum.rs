//! Suspends the heartbeats of a leader that gets no response from a quorum. A quorum whose members
//! can reach each other then elects a new leader, even if the old leader still reaches some of
//! them.
//!
//! openraft has the same mechanism, but it starts when the leader's lease expires, after 1.7 s. A
//! network switch that restarts within two seconds would then always cause an election, because the
//! leader would be silent when the network returns. This check starts only when the followers would
//! have timed out too.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftDataMetrics;
use openraft::type_config::alias::{InstantOf, WatchReceiverOf};

use crate::storage::state_machine::Raft;
use crate::types::TypeConfig;

type Now = InstantOf<TypeConfig>;

/// Tracks when a quorum last responded to this node. Clones share their state.
#[derive(Clone)]
pub(crate) struct CheckQuorum {
    raft: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>>>,
    /// The time without leader contact after which followers start an election.
    silent_max: Duration,
}

impl CheckQuorum {
    pub(crate) fn new(silent_max: Duration) -> Self {
        Self { raft: Arc::default(), silent_max }
    }

    /// Connects the check to a running Raft instance.
    pub(crate) fn follow(&self, raft: &Raft) {
        let _first = self.raft.set(raft.data_metrics());
    }

    /// Returns whether this node, which has been the leader since `since`, may send heartbeats.
    pub(crate) fn may_send_heartbeats(&self, since: Now) -> bool {
        let acknowledged = self.raft.get().and_then(|raft| raft.borrow_watched().last_quorum_acked);
        let acknowledged = acknowledged.map_or(since, |acknowledged| since.max(*acknowledged));
        sends_heartbeats(acknowledged.elapsed(), self.silent_max)
    }
}

/// Returns whether to send heartbeats after this long without a response from a quorum. Periods
/// without and with heartbeats alternate, so that followers that become reachable again can keep
/// this leader if they have not elected another one.
fn sends_heartbeats(unacknowledged: Duration, silent_max: Duration) -> bool {
    let period = (silent_max * 3 / 2).as_millis().max(1);
    match unacknowledged.checked_sub(silent_max) {
        None => true,
        Some(more) => (more.as_millis() / period) % 2 == 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_without_a_quorum_suspends_heartbeats_and_resumes_later() {
        let silent_max = Duration::from_millis(3_400);
        for (unacknowledged, expected) in [
            (0, true),
            (3_399, true),
            (3_400, false),
            (8_499, false),
            (8_500, true),
            (13_600, false),
        ] {
            let unacknowledged = Duration::from_millis(unacknowledged);
            assert_eq!(
                sends_heartbeats(unacknowledged, silent_max),
                expected,
                "{unacknowledged:?}"
            );
        }
    }
}
