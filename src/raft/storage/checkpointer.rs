//! Makes checkpoints when [`Schedule`] or a caller requests one, and then purges the log that they
//! cover.
//!
//! Only one checkpoint runs at a time. Starting the next one before the previous one is durable
//! writes more bytes, and doubles the slowest tenth of the write latencies.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use super::checkpoint::{self, CheckpointMark, Schedule};
use super::state_machine::Raft;
use crate::Status;
use crate::stats::Counters;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::ByteCount;
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::wal::Wal;

/// A request for an immediate checkpoint, with the channel that receives the result once the
/// checkpoint is durable.
pub(crate) struct CheckpointRequest(pub(crate) oneshot::Sender<Result<(), StoreError>>);

/// The task that makes checkpoints according to a [`Schedule`].
pub(crate) struct Checkpointer {
    pub(crate) schedule: Schedule,
    pub(crate) env: Env,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) raft: Raft,
    pub(crate) wal: Wal,
    pub(crate) store: Store,
    pub(crate) mark: Arc<CheckpointMark>,
    pub(crate) counters: Arc<Counters>,
}

/// Returns the total number of bytes that the log has written, by which a [`Schedule`] measures its
/// growth.
pub(crate) fn bytes_written(wal: &Wal) -> ByteCount {
    ByteCount::new(wal.bytes_written())
}

/// The interval at which to check whether a checkpoint is due.
const TICK: Duration = Duration::from_secs(1);

impl Checkpointer {
    pub(crate) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<CheckpointRequest>) {
        loop {
            tokio::select! {
                biased;
                request = requests.recv() => {
                    let Some(CheckpointRequest(done)) = request else { return };
                    let result = self.checkpoint(true).await;
                    drop(done.send(result));
                }
                () = self.env.clock.sleep(TICK) => {}
            }
            let pending = self.mark.pending(*self.counters.applied.borrow());
            let now = self.env.clock.now();
            let log_bytes = bytes_written(&self.wal);
            if self.schedule.due(now, log_bytes, pending, self.is_in_slot())
                && let Err(error) = self.checkpoint(false).await
            {
                // The store's failure channel stops the node. The log is kept and will be replayed.
                announce!(
                    EventId::CheckpointFailed,
                    { fields::REASON } = %error,
                    "checkpoint failed: {error}"
                );
            }
        }
    }

    fn is_in_slot(&self) -> bool {
        let Status { members, node, .. } = &*self.status.borrow();
        let member_index = members.iter().position(|member| member.id == *node);
        member_index.is_none_or(|member_index| {
            checkpoint::is_in_slot(self.env.clock.wall(), member_index, members.len())
        })
    }

    async fn checkpoint(&mut self, is_awaited: bool) -> Result<(), StoreError> {
        let result = self.make_durable(is_awaited).await;
        if result.is_err() {
            self.counters.checkpoints_failed.fetch_add(1, Relaxed);
        }
        result
    }

    async fn make_durable(&mut self, is_awaited: bool) -> Result<(), StoreError> {
        self.schedule.started(self.env.clock.now(), bytes_written(&self.wal));
        // Sync the log before the store, because applied entries may not be durable locally yet.
        if self.wal.flush().await.is_err() {
            return Err(StoreError::Stopping);
        }
        let start = self.counters.now();
        let checkpoint = self.store.checkpoint()?;
        if is_awaited {
            self.store.hurry();
        }
        let Some(applied) = checkpoint.applied() else { return Ok(()) };
        if is_planted(Mutant::PurgeBeyondCheckpoint) {
            self.mark.raise(applied);
            self.purge().await;
        }
        checkpoint.durable().await?;
        self.counters.checkpointed(start);
        self.mark.raise(applied);
        announce!(
            EventId::Checkpoint,
            { fields::INDEX } = applied.index.get(),
            "checkpoint complete: the state up to entry {applied} is on the card"
        );
        self.purge().await;
        Ok(())
    }

    /// Purges the log up to the last durable checkpoint, but keeps the newest segments for
    /// followers that lag.
    async fn purge(&self) {
        let kept = self.wal.first_index_in_newest(limits::WAL_SEGMENTS_KEPT);
        let (Some(durable), Some(kept)) = (self.mark.durable(), kept) else { return };
        let upto = durable.index.get().min(kept.get().saturating_sub(1));
        let trigger = self.raft.trigger();
        if trigger.snapshot().await.is_ok() {
            // If this fails, the node is stopping and will purge the log after its next start.
            drop(trigger.purge_log(upto).await);
        }
    }
}
