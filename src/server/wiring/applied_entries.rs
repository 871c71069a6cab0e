//! Passes applied entries to the watch hub, the lease timers, and the compaction read-ahead.

use std::sync::Arc;

use k3s_server_api::etcd::{COMPACTION_STEP, Leases};
use k3s_server_base::env::Clock;
use k3s_server_base::types::Revision;
use k3s_server_raft::{AppliedBatch, StoreObserver};
use k3s_server_store::mvcc::Store;
use k3s_server_store::watch::Hub;

/// Publishes applied changes to the watch hub.
pub(crate) struct WatchPublisher(pub(crate) Hub);

impl StoreObserver for WatchPublisher {
    fn applied(&self, batch: &AppliedBatch) {
        self.0.publish(&batch.events, batch.revision);
    }

    fn restored(&self, revision: Revision) {
        self.0.restored(revision);
    }
}

/// Updates the lease timers from applied changes.
pub(crate) struct LeaseClocks {
    pub(crate) leases: Arc<Leases>,
    pub(crate) store: Store,
}

impl StoreObserver for LeaseClocks {
    fn applied(&self, batch: &AppliedBatch) {
        self.leases.applied(&batch.leases);
    }

    fn restored(&self, _revision: Revision) {
        // A store read failure stops the node through the store's own failure channel. Until then
        // the old leases remain, so a lease may expire late but never early.
        if let Err(error) = self.leases.restored(&self.store) {
            tracing::error!(%error, "cannot read the leases from the restored state");
        }
    }
}

/// Prefetches the data for the next compaction step, because no entry can be applied while a step
/// is reading. It assumes that another step always follows.
pub(crate) struct NextStep {
    pub(crate) store: Store,
    pub(crate) clock: Arc<dyn Clock>,
}

impl StoreObserver for NextStep {
    fn applied(&self, batch: &AppliedBatch) {
        if !batch.compacted {
            return;
        }
        let store = self.store.clone();
        let clock = Arc::clone(&self.clock);
        tokio::task::spawn_blocking(move || {
            let view = store.read()?;
            view.prefetch_for_compaction(
                view.compacted(),
                view.revision(),
                COMPACTION_STEP,
                &*clock,
            )
        });
    }

    fn restored(&self, _revision: Revision) {}
}
