//! Compacts in steps, so that writes between them do not wait.
//!
//! A compaction reads every page from which it takes something, and no entry is applied meanwhile.
//! For a few thousand old revisions on a card that is a second. So this server reads ahead for a
//! moment, proposes a compaction to the revision that it came to, and goes on from there. After
//! each step every server reads ahead for the next one.
//!
//! # Invariants
//!
//! - Nothing above the asked revision is compacted, and nothing at all if the request is refused.
//! - It goes on when the caller stops waiting.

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

/// A client that does not ask for the end waits no longer, if there is a beginning. etcd's tool
/// gives up after 5 s.
const ANSWER: Duration = Duration::from_secs(4);

/// A look ahead that comes less far finds its pages on the card. Then the card is left to others
/// for a while: the kernel reads more than it is asked for, and fsyncs wait for that.
const REVISIONS_IN_MEMORY: i64 = 256;
const REST: Duration = Duration::from_millis(50);

impl Api {
    /// Compacts. A client that wants to know when all of it is done says so, as with etcd.
    pub(super) async fn compact(
        &self,
        request: pb::CompactionRequest,
        patience: Option<Duration>,
    ) -> Result<pb::CompactionResponse, Status> {
        // The pauses between the steps are planned.
        k3s_server_base::metrics::grpc::mark_batched();
        let (api, (begun, begins)) = (self.clone(), oneshot::channel());
        let compacting = tokio::spawn(async move { api.compact_in_steps(request, begun).await });
        let clock = &self.parts().env.clock;
        let long_enough = async {
            let ((), begins) = tokio::join!(clock.sleep(ANSWER), begins);
            if request.physical || begins.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let done = tokio::select! {
            done = compacting => done.map_err(|_ended| EtcdError::Stopped)??,
            () = long_enough => self.revision()?,
            () = clock.sleep(patience.unwrap_or(Duration::MAX)) => return Err(EtcdError::TimedOut.into()),
        };
        Ok(pb::CompactionResponse { header: self.header_at(done) })
    }

    /// Returns the newest revision. Says when the first step is done: from then on it goes on to
    /// the end.
    pub(super) async fn compact_in_steps(
        &self,
        request: pb::CompactionRequest,
        begun: oneshot::Sender<()>,
    ) -> Result<Revision, Status> {
        let answered = self.now() + ANSWER;
        let _one_at_a_time = self.compacting().lock().await;
        let to = Revision::new(request.revision);
        let freshness = self.barrier(self.own_deadline()).await?;
        let (mut reached, mut newest) = {
            let view = self.view(&freshness)?;
            (view.compacted(), view.revision())
        };
        // What is refused is refused whole.
        let has_steps = reached < to && to <= newest;
        let (mut begun, mut others_write, mut time) = (Some(begun), false, COMPACTION_STEP);
        loop {
            let from = reached;
            reached = if has_steps { self.look_ahead(from, to, time).await? } else { to };
            let step = pb::CompactionRequest { revision: reached.get(), ..request };
            // Once the client has had its response, a step may wait to share the fsync of another
            // write. Before that, each such wait would add to the client's latency.
            let may_wait = others_write && reached < to && answered <= self.now();
            let class = if may_wait { Class::Lease } else { Class::Urgent };
            let deadline = self.own_deadline();
            let outcome =
                self.parts().node.propose_as(Command::Compact(step), class, deadline).await;
            let outcome = outcome.map_err(|error| {
                tracing::warn!(%error, revision = from.get(), wanted = to.get(), "history is compacted only in part");
                EtcdError::from(error)
            })?;
            match outcome.reply {
                Ok(Reply::Compact(_)) => {
                    // The caller may be gone.
                    begun.take().map(|begun| begun.send(()).ok());
                }
                Ok(other) => return Err(wrong_reply(&other)),
                // Another call has compacted further meanwhile.
                Err(Refusal::Compacted) if begun.is_none() || reached < to => {}
                Err(refusal) => return Err(EtcdError::from(refusal).into()),
            }
            if reached == to {
                return Ok(outcome.revision);
            }
            others_write = newest < outcome.revision;
            newest = outcome.revision;
            time = if others_write { COMPACTION_STEP } else { STEP_ALONE };
            if others_write && reached.get() - from.get() < REVISIONS_IN_MEMORY {
                self.parts().env.clock.sleep(REST).await;
            }
        }
    }

    async fn look_ahead(
        &self,
        from: Revision,
        to: Revision,
        time: Duration,
    ) -> Result<Revision, Status> {
        let node = self.parts().node.clone();
        let looking = tokio::task::spawn_blocking(move || {
            node.store().read()?.look_ahead(from, to, time, &*node.env().clock)
        });
        let looked = looking.await.map_err(|_ended| EtcdError::Stopped)?;
        looked.map_err(|error| store_failed(&error))
    }
}
