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
    let mut raft = node.failure();
    let store = node.store().failed();
    tokio::pin!(store);
    let mut slow = false;
    loop {
        tokio::select! {
            // Check the store first, because a store failure also stops Raft.
            biased;
            failure = &mut store => {
                if resync::is_recoverable_from_peers(&node, &failure) {
                    return;
                }
                announce_failure(&node, &failure);
                if matches!(failure.fault(), FailureKind::Card) {
                    CardFailure::report(&reports, failure.to_string()).await;
                }
                shutdown.begin(StopReason::Failed(failure.to_string()));
                return;
            }
            reason = async { raft.wait_for(Option::is_some).await.ok()?.clone() } => {
                let reason = match node.wal().failed() {
                    Some(failed) => {
                        announce_barrier(&node, &failed);
                        CardFailure::report(&reports, failed.to_string()).await;
                        failed.to_string()
                    }
                    None => reason.unwrap_or_else(|| "raft stopped".to_owned()),
                };
                shutdown.begin(StopReason::Failed(reason));
                return;
            }
            () = task_health::rest(&*node.env().clock, TICK) => {
                let stalled = node.wal().stats().stalled_for.unwrap_or_default();
                if limits::CARD_HUNG_EXIT <= stalled {
                    let seconds = stalled.as_secs();
                    let reason = format!("an fsync has not completed for {seconds} s");
                    announce_barrier(&node, &reason);
                    CardFailure::report(&reports, reason.clone()).await;
                    shutdown.begin(StopReason::Failed(reason));
                    return;
                }
                if SLOW_BARRIER <= stalled && !slow {
                    let seconds = stalled.as_secs();
                    let millis = u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX);
                    announce!(EventId::SlowBarrier, { fields::MILLIS } = millis, "an fsync has been waiting for {seconds} s");
                }
                slow = SLOW_BARRIER <= stalled;
            }
        }
    }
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
