//! Gives a node a new id, under which it comes back once its instance has ended.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::OnceCell;

use super::instance_end::HealError;
use super::instance_end::Next;
use super::quarantine;
use crate::data_dir::DataDir;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join;
use k3s_server_raft::Leaving;
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// Gives a node a new id, under which it comes back.
#[derive(Clone)]
pub struct Rejoin {
    pub(super) env: Env,
    pub(super) path: PathBuf,
    identity: Identity,
    store: Store,
    wal: Wal,
    written: Arc<OnceCell<()>>,
}

impl Rejoin {
    /// Of the node in this data directory.
    pub fn of(env: &Env, dir: &DataDir) -> Self {
        let (store, wal) = (dir.store.clone(), dir.wal.clone());
        let (path, written) = (dir.path.clone(), Arc::clone(&dir.rejoining));
        Self { env: env.clone(), path, identity: dir.identity, store, wal, written }
    }

    /// The caller closes everything and starts over; the data is set aside then.
    pub async fn begin(&self) -> Result<Next, HealError> {
        self.write_down(false).await
    }

    /// As [`Rejoin::begin`], for a node whose own membership is of the past: the others are found
    /// by theirs.
    pub async fn begin_among(&self, others: StoredMembership) -> Result<Next, HealError> {
        let Self { env, path, identity, .. } = self;
        // A joiner that has got nothing yet leaves no quarantine.
        let is_empty = self.store.read().is_ok_and(|view| stored::end(&view, &self.wal).is_none());
        let write = async {
            if is_empty {
                quarantine::begin_given_up(env, path, *identity, &others).await.map(drop)
            } else {
                quarantine::begin(env, path, *identity, &others).await.map(drop)
            }
        };
        self.written.get_or_try_init(|| write).await?;
        Ok(Next::BeginAnew)
    }

    /// The others have retired this node. One that may come back does; no other node can tell it
    /// to.
    pub async fn retired(&self, reason: String) -> Result<Next, HealError> {
        if !Leaving::may_join_again(&reason) {
            return Err(HealError::Retired(reason));
        }
        self.write_down(reason == Leaving::GivenUp.words()).await
    }

    /// Once only: the resync and the watch for a removal both learn of the same removal, and two
    /// writers of the same files would fail each other.
    async fn write_down(&self, given_up: bool) -> Result<Next, HealError> {
        self.written.get_or_try_init(|| self.write(given_up)).await?;
        Ok(Next::BeginAnew)
    }

    async fn write(&self, given_up: bool) -> Result<(), HealError> {
        let Self { env, path, identity, .. } = self;
        let membership = match self.membership() {
            Some(membership) => membership,
            // What was written down for this.
            None => join::contacts(env, path)?.unwrap_or_default(),
        };
        if given_up {
            quarantine::begin_given_up(env, path, *identity, &membership).await?;
        } else {
            quarantine::begin(env, path, *identity, &membership).await?;
        }
        Ok(())
    }

    /// Of the log, or of the state if the log is damaged: that is as good for finding the others.
    fn membership(&self) -> Option<StoredMembership> {
        let view = self.store.read().ok()?;
        let tail = stored::tail(&view, &self.wal).map(|tail| tail.membership);
        tail.or_else(|_| stored::membership(&view)).ok()
    }
}
