//! Gives a node a new id, under which it rejoins after its instance has ended.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::OnceCell;

use super::instance_end::AfterInstance;
use super::instance_end::RecoveryError;
use super::quarantine;
use crate::data_dir::DataDir;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join;
use k3s_server_raft::RetirementReason;
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::Store;
use k3s_server_store::wal::Wal;

/// A handle that gives a node a new id.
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
    /// Returns the handle for the node in this data directory.
    pub fn of(env: &Env, dir: &DataDir) -> Self {
        let store = dir.store.clone();
        let wal = dir.wal.clone();
        let path = dir.path.clone();
        let written = Arc::clone(&dir.rejoining);
        Self { env: env.clone(), path, identity: dir.identity, store, wal, written }
    }

    /// Writes the new id. The caller then ends the instance, and the next one quarantines the data.
    pub async fn begin(&self) -> Result<AfterInstance, RecoveryError> {
        self.write_once(false).await
    }

    /// Like [`Rejoin::begin`], for a node whose own membership is outdated. The node rejoins
    /// through `others`.
    pub async fn begin_with_members(
        &self,
        others: StoredMembership,
    ) -> Result<AfterInstance, RecoveryError> {
        let Self { env, path, identity, .. } = self;
        // A joining node that has received nothing leaves no quarantine directory.
        let is_empty = self.store.read().is_ok_and(|view| stored::end(&view, &self.wal).is_none());
        let write = async {
            if is_empty {
                quarantine::begin_for_abandoned_learner(env, path, *identity, &others)
                    .await
                    .map(drop)
            } else {
                quarantine::begin(env, path, *identity, &others).await.map(drop)
            }
        };
        self.written.get_or_try_init(|| write).await?;
        Ok(AfterInstance::RestartWithNewId)
    }

    /// Handles this node's removal: rejoins if the reason allows it, and fails otherwise.
    pub async fn retired(&self, reason: String) -> Result<AfterInstance, RecoveryError> {
        if !RetirementReason::may_join_again(&reason) {
            return Err(RecoveryError::Retired(reason));
        }
        self.write_once(reason == RetirementReason::GivenUp.as_str()).await
    }

    /// Writes the new id only once. The resync and the removal watch both learn of the same
    /// removal, and concurrent writes of the same files would fail.
    async fn write_once(&self, given_up: bool) -> Result<AfterInstance, RecoveryError> {
        self.written.get_or_try_init(|| self.write(given_up)).await?;
        Ok(AfterInstance::RestartWithNewId)
    }

    async fn write(&self, given_up: bool) -> Result<(), RecoveryError> {
        let Self { env, path, identity, .. } = self;
        let membership = match self.membership() {
            Some(membership) => membership,
            // The contacts file exists for this case.
            None => join::contacts(env, path)?.unwrap_or_default(),
        };
        if given_up {
            quarantine::begin_for_abandoned_learner(env, path, *identity, &membership).await?;
        } else {
            quarantine::begin(env, path, *identity, &membership).await?;
        }
        Ok(())
    }

    /// Returns the membership from the log, or from the state if the log is damaged. Either is good
    /// enough to find the peers.
    fn membership(&self) -> Option<StoredMembership> {
        let view = self.store.read().ok()?;
        let tail = stored::tail(&view, &self.wal).map(|tail| tail.membership);
        tail.or_else(|_| stored::membership(&view)).ok()
    }
}
