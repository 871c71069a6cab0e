//! Resyncs a server whose data is found to be damaged at its start.
//!
//! The server quarantines its data and rejoins empty under a new id. A server without other voters
//! stops instead, because the damaged data may be the only copy.

use std::path::Path;

use futures_util::FutureExt as _;

use super::instance_end::AfterInstance;
use super::instance_end::RecoveryError;
use super::quarantine;
use crate::data_dir::DataDirError;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::is_card_error;
use k3s_server_base::events::EventId;
use k3s_server_base::layout::{STATE, log_dir};
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::{join, start_check};
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::backend::StateOpenError;
use k3s_server_store::mvcc::{self, DrainOn, FailureKind, Store, StoreError};
use k3s_server_store::wal;

/// Begins a resync if the error is caused by damage and there are other voters.
pub async fn resync(
    env: &Env,
    path: &Path,
    identity: Identity,
    error: DataDirError,
) -> Result<AfterInstance, RecoveryError> {
    let known = if is_damage(&error) { members(env, path).await } else { None };
    let votes_elsewhere = |known: &StoredMembership| {
        start_check::members(known).iter().any(|one| one.id != identity.node && !one.learner)
    };
    let Some(membership) = known.filter(votes_elsewhere) else { return Err(error.into()) };
    announce!(EventId::Quarantined, "{error}; this server resyncs from the other servers");
    quarantine::begin(env, path, identity, &membership).await?;
    Ok(AfterInstance::RestartWithNewId)
}

/// Like [`resync`], for damage that a read found later in the start. `error` is the resulting
/// failure.
pub async fn resync_after_error<E: From<RecoveryError>>(
    env: &Env,
    path: &Path,
    identity: Identity,
    store: Store,
    error: E,
) -> Result<AfterInstance, E> {
    let failure = store.failed().now_or_never();
    let Some(failure) = failure.filter(|failure| failure.fault() == FailureKind::Damaged) else {
        return Err(error);
    };
    // The store is opened again to read the members.
    drop(store.close().await);
    Ok(resync(env, path, identity, StoreError::from(failure).into()).await?)
}

/// Returns whether the error means that data is lost, not just temporarily inaccessible.
pub fn is_damage(error: &DataDirError) -> bool {
    match error {
        DataDirError::Damaged { .. } => true,
        DataDirError::Store(
            StoreError::Io(error) | StoreError::Open(StateOpenError::Io(error)),
        ) => is_card_error(error),
        DataDirError::Store(error) => error.is_damage(),
        DataDirError::Wal(wal::WalOpenError::Io { source, .. }) => is_card_error(source),
        DataDirError::Mismatch { mismatch, .. } => mismatch.is_loss(),
        DataDirError::Wal(_)
        | DataDirError::Directory { .. }
        | DataDirError::InUse { .. }
        | DataDirError::Replaced { .. }
        | DataDirError::Gone { .. }
        | DataDirError::Foreign { .. }
        | DataDirError::Identity(_)
        | DataDirError::NotADirectory { .. }
        | DataDirError::Newer { .. }
        | DataDirError::Orphan { .. } => false,
    }
}

/// Returns the membership from the first readable source: the state, the log, or the contacts file.
async fn members(env: &Env, path: &Path) -> Option<StoredMembership> {
    let is_known = |known: &StoredMembership| known.membership.is_some();
    let in_state = stored(env, path).await.filter(is_known);
    let in_log = || stored::membership_in_log(&*env.disk, &log_dir(path));
    in_state.or_else(in_log).or_else(|| join::contacts(env, path).ok().flatten())
}

async fn stored(env: &Env, path: &Path) -> Option<StoredMembership> {
    let options = mvcc::StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };
    let store = Store::open(env, &path.join(STATE), &options).ok()?;
    let stored = store.read().ok().and_then(|view| stored::membership(&view).ok());
    // The state is quarantined even if it does not close cleanly.
    drop(store.close().await);
    stored
}
