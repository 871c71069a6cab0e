//! Enforces `quota-backend-bytes`, and compacts the history while writes are stopped.
//!
//! The quota counts the bytes in use. etcd also counts the free pages of its file, so its writes
//! stay stopped until an operator defragments it and clears the alarm. Here new writes reuse those
//! pages.
//!
//! # Invariants
//!
//! - A request never changes the NOSPACE alarm itself, because its client may cancel it at any
//!   await. The server's `upkeep::space` raises and clears the alarm.
//! - No revision is compacted that Kubernetes would have kept.

use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tonic::Status;

use super::api::{Api, Freshness};
use super::error::{EtcdError, store_failed};
use super::validate::Cost;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{NodeId, Revision};
use k3s_server_raft::Role;

/// The interval at which the alarms are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The key that Kubernetes writes before each compaction. While writes are stopped, that write
/// fails and Kubernetes skips the compaction.
const KUBERNETES_COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The time for which Kubernetes keeps the history (`--etcd-compaction-interval`).
const KUBERNETES_RETENTION: Duration = Duration::from_mins(5);

impl Api {
    /// Rejects a request that would exceed the quota or the free space. Exceeding the quota also
    /// raises the NOSPACE alarm, unless it is already active.
    pub(super) async fn check_quota(&self, request: &impl Cost) -> Result<(), Status> {
        let cost = request.cost();
        // The alarm has the same effect, but only after it has been replicated. Until then, puts
        // would wait for a card that cannot store them.
        if 0 < cost && self.parts().node.is_short_of_space() {
            return Err(EtcdError::NoSpace.into());
        }
        let Some(quota) = self.settings().quota_bytes.filter(|_| 0 < cost) else { return Ok(()) };
        if self.bytes_in_use()?.saturating_add(cost) < quota {
            return Ok(());
        }
        if !self.has_own_space_alarm()? {
            self.quota_alarm_wanted().send_replace(true);
            // As in etcd, the response follows the alarm, and is the same if that cannot be raised.
            let mut wanted = self.quota_alarm_wanted().subscribe();
            tokio::select! {
                _ = wanted.wait_for(|wanted| !wanted) => {}
                () = self.parts().env.clock.sleep(self.settings().request_timeout()) => {}
            }
        }
        Err(EtcdError::NoSpace.into())
    }

    fn bytes_in_use(&self) -> Result<u64, Status> {
        Ok(self.parts().node.store().size().map_err(|error| store_failed(&error))?.in_use)
    }

    /// Returns the members that have raised the NOSPACE alarm.
    fn space_alarms(&self) -> Result<Vec<NodeId>, Status> {
        let alarms = self.view(&Freshness::Serializable)?.alarms();
        let alarms = alarms.map_err(|error| store_failed(&error))?.into_iter();
        let no_space = i32::from(pb::AlarmType::Nospace);
        Ok(alarms.filter(|(_, kind)| *kind == no_space).map(|(member, _)| member).collect())
    }

    fn has_own_space_alarm(&self) -> Result<bool, Status> {
        let own = self.status().node;
        Ok(self.space_alarms()?.contains(&own))
    }

    /// Compacts in place of Kubernetes while writes are stopped. `seen` is an earlier revision,
    /// with the time at which it was the newest.
    async fn compact_while_stopped(
        &self,
        seen: &mut Option<(Instant, Revision)>,
    ) -> Result<(), Status> {
        if self.status().role != Role::Leader || self.space_alarms()?.is_empty() {
            *seen = None;
            return Ok(());
        }
        let view = self.view(&Freshness::Serializable)?;
        let key =
            view.get(KUBERNETES_COMPACTION_KEY, None).map_err(|error| store_failed(&error))?;
        let now = self.now();
        let newest = view.revision();
        let compacted = view.compacted();
        drop(view);

        let (since, revision) = *seen.get_or_insert((now, newest));
        if now < since + Timings::of_process().pause(KUBERNETES_RETENTION) {
            return Ok(());
        }
        *seen = Some((now, newest));
        if key.is_some() && compacted < revision {
            tracing::info!(%revision, "compacting, because Kubernetes cannot while writes are stopped");
            task_health::allow(Duration::from_hours(1));
            let request = pb::CompactionRequest { revision: revision.get(), physical: false };
            self.compact_in_steps(request, oneshot::channel().0).await?;
        }
        Ok(())
    }
}

/// Frees old history while writes are stopped, so that they can resume, for as long as the node
/// runs.
pub async fn resume_writes(api: Api) {
    let mut seen = None;
    loop {
        let interval = Timings::of_process().pause(POLL_INTERVAL);
        task_health::rest(&*api.parts().env.clock, interval).await;
        if let Err(status) = api.compact_while_stopped(&mut seen).await {
            tracing::warn!(reason = status.message(), "cannot compact the history; retrying");
        }
    }
}
