//! Makes checkpoints when [`Schedule`] says so or a caller asks, and lets the log forget what they
//! cover.
//!
//! One checkpoint at a time: beginning the next before the last is on the card writes more bytes,
//! and doubles the longest tenth of the waits.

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

/// A caller wants a checkpoint now, and to be told when it is durable.
pub(crate) struct CheckpointRequest(pub(crate) oneshot::Sender<Result<(), StoreError>>);

/// Carries out what [`Schedule`] decides.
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

/// The clock of a [`Schedule`], beside time.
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
            let (now, log_bytes) = (self.env.clock.now(), bytes_written(&self.wal));
            if self.schedule.due(now, log_bytes, pending, self.has_turn())
                && let Err(error) = self.checkpoint(false).await
            {
                // The store's own failure channel stops the node; the log stays and replays.
                announce!(
                    EventId::CheckpointFailed,
                    { fields::REASON } = %error,
                    "checkpoint failed: {error}"
                );
            }
        }
    }

    fn has_turn(&self) -> bool {
        let Status { members, node, .. } = &*self.status.borrow();
        let place = members.iter().position(|member| member.id == *node);
        place.is_none_or(|place| checkpoint::has_turn(self.env.clock.wall(), place, members.len()))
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
        // Applied may be ahead of locally durable: the log first, then the store.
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
            "the state up to entry {applied} is on the card"
        );
        self.purge().await;
        Ok(())
    }

    /// Lets the log forget what the checkpoint covers, but keeps some for followers that lag.
    async fn purge(&self) {
        let kept = self.wal.first_index_in_newest(limits::WAL_SEGMENTS_KEPT);
        let (Some(durable), Some(kept)) = (self.mark.durable(), kept) else { return };
        let upto = durable.index.get().min(kept.get().saturating_sub(1));
        let trigger = self.raft.trigger();
        if trigger.snapshot().await.is_ok() {
            // A stopping node purges after its next start.
            drop(trigger.purge_log(upto).await);
        }
    }
}
