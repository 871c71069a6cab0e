//! The last startup step, which reports to systemd and the journal that the server is ready.

use k3s_server_base::announce;
use k3s_server_base::events::EventId;
use k3s_server_base::systemd::{Notifier, Phases, Readiness, StartupPhase};
use k3s_server_raft::Node;

/// Sends `READY=1` once every component is ready and the cluster has a leader.
pub(crate) async fn announce_ready(
    readiness: Readiness,
    notifier: Notifier,
    phases: Phases,
    node: Node,
    addresses: String,
) {
    readiness.ready().await;
    let mut status = node.watch_status();
    if status.wait_for(|status| status.leader.is_some()).await.is_err() {
        return;
    }
    notifier.ready();
    phases.set(StartupPhase::Ready, format!("serving etcd clients on {addresses}"));
    announce!(EventId::Ready, "ready, serving etcd clients on {addresses}");
}
