//! Compacts the history in small steps, so that writes can be applied between them.
//!
//! A compaction reads every page from which it removes a revision, and no other entry is applied
//! meanwhile. For a few thousand old revisions on an SD card, that takes a second. This server
//! therefore reads ahead for a short time, proposes a compaction up to the revision that it has
//! reached, and repeats. After each step, every server reads ahead for the next one.
//!
//! # Invariants
//!
//! - Nothing above the requested revision is compacted, and nothing at all if the request is
//!   refused.
//! - A compaction continues if the caller stops waiting.

use std::time::Duration;

use tokio::sync::oneshot;
use tonic::Status;

use super::api::{Api, wrong_reply};
use super::error::{EtcdError, store_failed};
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::Revision;
use k3s_server_store::apply::{Refusal, Reply};
use k3s_server_store::command::{Class, Command};

/// The time that a server reads ahead for one compaction step.
pub const COMPACTION_STEP: Duration = Duration::from_millis(1);

/// The read-ahead time for one step while no other client writes.
const STEP_ALONE: Duration = Duration::from_millis(10);

/// The time after which the client gets its response, provided that the first step has committed
/// and the request does not set `physical`. etcdctl times out after 5 s.
const EARLY_REPLY_AFTER: Duration = Duration::from_secs(4);

/// A read-ahead that covers fewer revisions than this must have read its pages from the card. The
/// compaction then pauses to leave the card to other work, because the kernel reads more than was
/// requested and fsyncs have to wait for it.
const REVISIONS_IN_MEMORY: i64 = 256;
const STEP_DELAY: Duration = Duration::from_millis(50);

impl Api {
    /// Compacts the history up to the requested revision. As with etcd, the response may be sent
    /// before the compaction is complete, unless the request sets `physical`.
    pub(super) async fn compact(
        &self,
        request: pb::CompactionRequest,
        wait_limit: Option<Duration>,
    ) -> Result<pb::CompactionResponse, Status> {
        // The pauses between the steps are intentional, so keep them out of the latency metrics.
        k3s_server_base::metrics::grpc::mark_batched();
        let api = self.clone();
        let (begun, begins) = oneshot::channel();
        let compacting = tokio::spawn(async move { api.compact_in_steps(request, begun).await });

        let clock = &self.parts().env.clock;
        let long_enough = async {
            let ((), begins) = tokio::join!(clock.sleep(EARLY_REPLY_AFTER), begins);
            if request.physical || begins.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let done = tokio::select! {
            done = compacting => done.map_err(|_ended| EtcdError::Stopped)??,
            () = long_enough => self.revision()?,
            () = clock.sleep(wait_limit.unwrap_or(Duration::MAX)) => {
                return Err(EtcdError::TimedOut.into());
            }
        };
        Ok(pb::CompactionResponse { header: self.header_at(done) })
    }

    /// Runs all steps of a compaction, and returns the store's newest revision. Signals `begun`
    /// after the first step, from which point the request can no longer be refused.
    pub(super) async fn compact_in_steps(
        &self,
        request: pb::CompactionRequest,
        begun: oneshot::Sender<()>,
    ) -> Result<Revision, Status> {
        let reply_at = self.now() + EARLY_REPLY_AFTER;
        let _one_at_a_time = self.compacting().lock().await;

        let to = Revision::new(request.revision);
        let freshness = self.barrier(self.own_deadline()).await?;
        let (mut reached, mut newest) = {
            let view = self.view(&freshness)?;
            (view.compacted(), view.revision())
        };
        // An invalid request is proposed as a single step, so that it is refused as a whole.
        let has_steps = reached < to && to <= newest;

        let mut begun = Some(begun);
        let mut others_write = false;
        let mut step_time = COMPACTION_STEP;
        loop {
            let from = reached;
            reached = if has_steps {
                self.prefetch_for_compaction(from, to, step_time).await?
            } else {
                to
            };
            let step = pb::CompactionRequest { revision: reached.get(), ..request };

            // Once the client has had its response, a step may wait to share the fsync of another
            // write. Before that, each such wait would add to the client's latency.
            let may_wait = others_write && reached < to && reply_at <= self.now();
            let class = if may_wait { Class::Lease } else { Class::Urgent };
            let deadline = self.own_deadline();
            let outcome =
                self.parts().node.propose_as(Command::Compact(step), class, deadline).await;
            let outcome = outcome.map_err(|error| {
                tracing::warn!(
                    %error,
                    revision = from.get(),
                    wanted = to.get(),
                    "a compaction step failed, so the history is only partly compacted"
                );
                EtcdError::from(error)
            })?;

            match outcome.reply {
                Ok(Reply::Compact(_)) => {
                    if let Some(begun) = begun.take() {
                        // The caller may have been cancelled.
                        begun.send(()).ok();
                    }
                }
                Ok(other) => return Err(wrong_reply(&other)),
                // Another call has compacted further meanwhile.
                Err(Refusal::Compacted) if begun.is_none() || reached < to => {}
                Err(refusal) => return Err(EtcdError::from(refusal).into()),
            }
            if reached == to {
                return Ok(outcome.revision);
            }

            // A step blocks other writes, so the steps are shorter while there are any.
            others_write = outcome.revision > newest;
            newest = outcome.revision;
            step_time = if others_write { COMPACTION_STEP } else { STEP_ALONE };
            if others_write && reached.get() - from.get() < REVISIONS_IN_MEMORY {
                self.parts().env.clock.sleep(STEP_DELAY).await;
            }
        }
    }

    async fn prefetch_for_compaction(
        &self,
        from: Revision,
        to: Revision,
        time: Duration,
    ) -> Result<Revision, Status> {
        let node = self.parts().node.clone();
        let looking = tokio::task::spawn_blocking(move || {
            node.store().read()?.prefetch_for_compaction(from, to, time, &*node.env().clock)
        });
        let looked = looking.await.map_err(|_ended| EtcdError::Stopped)?;
        looked.map_err(|error| store_failed(&error))
    }
}
