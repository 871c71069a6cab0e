//! Shuts the process down when the log, the state, the disk or Raft has failed.

use std::fmt::Display;
use std::time::Duration;

use k3s_server_appliance::boards::ReportRegistry;
use k3s_server_appliance::boards::card_failure::CardFailure;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::systemd::{Shutdown, StopReason};
use k3s_server_base::task_health;
use k3s_server_data::recovery::resync;
use k3s_server_raft::Node;
use k3s_server_store::mvcc::{BackendFailure, FailureKind};

/// The interval at which the log is checked for a stalled fsync.
const TICK: Duration = Duration::from_secs(1);

/// The fsync duration above which a warning is logged.
const SLOW_BARRIER: Duration = Duration::from_secs(3);

/// Waits for a fatal failure of the node, logs it, and begins the shutdown.
pub(crate) async fn watch_failures(node: Node, reports: ReportRegistry, shutdown: Shutdown) {
    let reason = tokio::select! {
        // Check the store first, because a store failure also stops Raft.
        biased;
        failure = node.store().failed() => {
            if resync::is_recoverable_from_peers(&node, &failure) {
                return;
            }

            announce_failure(&node, &failure);
            if matches!(failure.fault(), FailureKind::Card) {
                CardFailure::report(&reports, failure.to_string()).await;
            }
            failure.to_string()
        }
        reason = raft_failure(&node) => match node.wal().failed() {
            Some(failure) => report_fsync_failure(&node, &reports, failure.to_string()).await,
            None => reason.unwrap_or_else(|| "raft stopped".to_owned()),
        },
        stalled = hung_fsync(&node) => {
            let reason = format!("an fsync has not completed for {} s", stalled.as_secs());
            report_fsync_failure(&node, &reports, reason).await
        }
    };

    shutdown.begin(StopReason::Failed(reason));
}

/// Waits until Raft has stopped, and returns the reason if it gave one.
async fn raft_failure(node: &Node) -> Option<String> {
    node.failure().wait_for(Option::is_some).await.ok()?.clone()
}

/// Waits until an fsync has taken so long that the card counts as hung, and returns that time.
/// Meanwhile, it logs each slow fsync once.
async fn hung_fsync(node: &Node) -> Duration {
    let mut was_slow = false;

    loop {
        task_health::rest(&*node.env().clock, TICK).await;
        let stalled = node.wal().stats().stalled_for.unwrap_or_default();
        if stalled >= limits::CARD_HUNG_EXIT {
            return stalled;
        }

        let is_slow = stalled >= SLOW_BARRIER;
        if is_slow && !was_slow {
            let seconds = stalled.as_secs();
            let millis = u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX);
            announce!(
                EventId::SlowBarrier,
                { fields::MILLIS } = millis,
                "an fsync has been waiting for {seconds} s"
            );
        }
        was_slow = is_slow;
    }
}

/// Logs `reason`, reports it to the other servers, and returns it.
async fn report_fsync_failure(node: &Node, reports: &ReportRegistry, reason: String) -> String {
    announce_barrier(node, &reason);
    CardFailure::report(reports, reason.clone()).await;
    reason
}

fn announce_barrier(node: &Node, reason: &impl Display) {
    announce!(
        EventId::BarrierFailed,
        { fields::PATH } = %node.wal().dir().display(),
        { fields::REASON } = %reason,
        "{reason}"
    );
}

fn announce_failure(node: &Node, failure: &BackendFailure) {
    let path = node.store().path().display();
    match failure.fault() {
        FailureKind::Full => announce!(EventId::DiskFull, { fields::PATH } = %path, "{failure}"),
        FailureKind::Damaged => announce!(
            EventId::StateDamaged,
            { fields::PATH } = %path,
            { fields::REASON } = %failure,
            "{failure}"
        ),
        FailureKind::Card => announce!(
            EventId::BarrierFailed,
            { fields::PATH } = %path,
            { fields::REASON } = %failure,
            "{failure}"
        ),
    }
}
