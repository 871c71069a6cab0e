//! Passes applied entries on to the watch hub, the lease clocks, and the read-ahead.

use std::sync::Arc;

use k3s_server_api::etcd::{COMPACTION_STEP, Leases};
use k3s_server_base::env::Clock;
use k3s_server_base::types::Revision;
use k3s_server_raft::{AppliedBatch, Follow};
use k3s_server_store::mvcc::Store;
use k3s_server_store::watch::Hub;

/// Feeds watchers.
pub(crate) struct Watchers(pub(crate) Hub);

impl Follow for Watchers {
    fn applied(&self, batch: &AppliedBatch) {
        self.0.publish(&batch.events, batch.revision);
    }

    fn restored(&self, revision: Revision) {
        self.0.restored(revision);
    }
}

/// Feeds the lease clocks.
pub(crate) struct LeaseClocks {
    pub(crate) leases: Arc<Leases>,
    pub(crate) store: Store,
}

impl Follow for LeaseClocks {
    fn applied(&self, batch: &AppliedBatch) {
        self.leases.applied(&batch.leases);
    }

    fn restored(&self, _revision: Revision) {
        // A store that cannot be read stops the node by its own channel; until then old leases
        // stay, which is late and never early.
        if let Err(error) = self.leases.restored(&self.store) {
            tracing::error!(%error, "leases could not be read from the new state");
        }
    }
}

/// Reads what the next step of a compaction will need, because no entry is applied while a step
/// reads. There is always another one as far as it knows.
pub(crate) struct NextStep {
    pub(crate) store: Store,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Follow for NextStep {
    fn applied(&self, batch: &AppliedBatch) {
        if !batch.compacted {
            return;
        }
        let (store, clock) = (self.store.clone(), Arc::clone(&self.clock));
        tokio::task::spawn_blocking(move || {
            let view = store.read()?;
            view.look_ahead(view.compacted(), view.revision(), COMPACTION_STEP, &*clock)
        });
    }

    fn restored(&self, _revision: Revision) {}
}
