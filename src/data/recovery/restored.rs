//! Carries out an order to take another side's data, and restarts K3s on restored data.
//!
//! K3s keeps copies of the cluster's keys and passwords in files, and exits if they are newer than
//! the datastore's. Its controllers also cache the replaced data. The handover deals with both when
//! the files of `known_resets` have changed since its last run. The handover runs as root, so the
//! daemon requests it.

use std::path::Path;
use std::time::Duration;

use k3s_server_base::announce;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::Reset;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::start_check::Restored;
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

use super::instance_end::{AfterInstance, RecoveryError};
use super::rejoin::Rejoin;
use k3s_server_host::root_requests::RootRequest;

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Gives this node a new id, under which it joins the side that it was ordered to join.
pub async fn follow(rejoin: &Rejoin, restored: Restored) -> Result<AfterInstance, RecoveryError> {
    let Restored { who, membership, resets } = restored;
    announce!(
        EventId::RestoreFollowed,
        { fields::PEER } = %who,
        "node {who} serves the data that this server was ordered to take; this server quarantines its own data and resyncs"
    );
    let env = &rejoin.env;
    let dir = &rejoin.path;
    let noted = known_resets::record_data_replaced(env, dir).await;
    noted.map_err(|error| RecoveryError::Failed(format!("{}: {error}", dir.display())))?;
    rejoin.begin_with_members(membership).await?;
    // K3s must have stopped before this server responds with different data.
    notify_k3s(env, dir, &resets).await;
    Ok(AfterInstance::Restart)
}

/// Records the restores in the node's data for K3s. Called before the node reports that it is
/// ready. Returns whether that is done.
pub async fn note(env: &Env, dir: &Path, store: &Store) -> bool {
    // After a downgrade, an earlier release would take this file as proof that it has not served.
    drop(small_file::remove(&*env.disk, &dir.join("served")));
    // The store reports a read error, and stops the node.
    let Ok(resets) = store.read().and_then(|view| apply::resets(&view)) else { return false };
    notify_k3s(env, dir, &resets).await
}

/// Repeats a failed [`note`] until it succeeds.
pub async fn retry_note(env: &Env, dir: &Path, store: &Store) {
    loop {
        env.clock.sleep(RETRY_INTERVAL).await;
        if note(env, dir, store).await {
            return;
        }
    }
}

async fn notify_k3s(env: &Env, dir: &Path, resets: &[Reset]) -> bool {
    let mut notified = known_resets::keep(env, dir, resets).await;
    let has_yielded = env.disk.exists(&dir.join(known_resets::YIELDED)).unwrap_or(false);
    if has_yielded || resets.iter().any(|one| one.restored) {
        notified = notified.and_then(|()| RootRequest::Handover.make());
    }
    if let Err(error) = &notified {
        tracing::warn!(%error, "cannot record the restore for K3s; this is retried");
    }
    notified.is_ok()
}
