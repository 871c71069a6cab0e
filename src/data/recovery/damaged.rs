//! Has a server resynchronised by the others when what is on its card cannot be used.
//!
//! What is damaged here the others have. The server sets its data aside and joins again, empty, in
//! its own place. Alone it stops: then the damaged data may be all there is.

use std::io;
use std::path::Path;

use futures_util::FutureExt as _;
use nix::errno::Errno;

use super::instance_end::HealError;
use super::instance_end::Next;
use super::quarantine;
use crate::data_dir::DataDirError;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::layout::{STATE, log_dir};
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::{join, start_check};
use k3s_server_raft::storage::stored;
use k3s_server_store::mvcc::backend::StateOpenError;
use k3s_server_store::mvcc::{self, DrainOn, FailureKind, Store, StoreError};
use k3s_server_store::wal;

/// Begins a resync, if this error is about damage and others vote beside this node.
pub async fn refill(
    env: &Env,
    path: &Path,
    identity: Identity,
    error: DataDirError,
) -> Result<Next, HealError> {
    let known = if is_damage(&error) { members(env, path).await } else { None };
    let votes_elsewhere = |known: &StoredMembership| {
        start_check::members(known).iter().any(|one| one.id != identity.node && !one.learner)
    };
    let Some(membership) = known.filter(votes_elsewhere) else { return Err(error.into()) };
    announce!(EventId::Quarantined, "{error}; the other servers have what is missing");
    quarantine::begin(env, path, identity, &membership).await?;
    Ok(Next::BeginAnew)
}

/// The same for a start that got further, until a read met the damage. `error` is what came of it.
pub async fn refill_after<E: From<HealError>>(
    env: &Env,
    path: &Path,
    identity: Identity,
    store: Store,
    error: E,
) -> Result<Next, E> {
    let failure = store.failed().now_or_never();
    let Some(failure) = failure.filter(|failure| failure.fault() == FailureKind::Damaged) else {
        return Err(error);
    };
    // It is read once more, for the members.
    drop(store.close().await);
    Ok(refill(env, path, identity, StoreError::from(failure).into()).await?)
}

/// Whether bytes are lost on this card, and not only out of reach for a while.
pub fn is_damage(error: &DataDirError) -> bool {
    match error {
        DataDirError::Damaged { .. } => true,
        DataDirError::Store(
            StoreError::Io(error) | StoreError::Open(StateOpenError::Io(error)),
        ) => is_unreadable(error),
        DataDirError::Store(error) => error.is_damage(),
        DataDirError::Wal(wal::WalOpenError::Io { source, .. }) => is_unreadable(source),
        DataDirError::Mismatch { mismatch, .. } => mismatch.is_loss(),
        DataDirError::Wal(_)
        | DataDirError::Directory { .. }
        | DataDirError::InUse { .. }
        | DataDirError::Foreign { .. }
        | DataDirError::Identity(_)
        | DataDirError::NotADirectory { .. }
        | DataDirError::Newer { .. }
        | DataDirError::Orphan { .. } => false,
    }
}

/// The card does not give back what was written there.
fn is_unreadable(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EIO | Errno::EUCLEAN))
}

/// The members, from whatever can still be read: the state, the log, or what was written down for
/// this.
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
    // What is not closed cleanly is set aside all the same.
    drop(store.close().await);
    stored
}
