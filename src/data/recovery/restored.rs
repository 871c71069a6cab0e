//! Carries out an order to take another side's data, and restarts K3s on restored data.
//!
//! K3s keeps copies of the cluster's keys and passwords in files, and exits if they are newer than
//! the datastore's. Its controllers also cache the replaced data. The handover deals with both when
//! the files of `known_resets` have changed since its last run. The handover runs as root, so the
//! daemon requests it.

use std::path::Path;
use std::time::Duration;

use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::Reset;
use k3s_server_base::run_dir;
use k3s_server_cluster::known_resets;
use k3s_server_cluster::start_check::Restored;
use k3s_server_k3s::generated_config::lease_policy;
use k3s_server_k3s::service::runs;
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

use super::instance_end::{AfterInstance, RecoveryError};
use super::rejoin::Rejoin;
use k3s_server_host::root_requests::RootRequest;

const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The longest time for which a handover that does not run keeps this server out of the cluster.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
const STOP_POLL: Duration = Duration::from_millis(200);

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

    if notify_k3s(env, dir, &resets).await
        && let Some(handover_dir) = run_dir::of_handover()
        && !wait_for_k3s_to_stop(env, &handover_dir).await
    {
        tracing::warn!(
            "K3s has not stopped within {} s, so it gets the new data before its restart; \
             `journalctl -u k3s-server-handover` shows why",
            STOP_TIMEOUT.as_secs()
        );
    }
    Ok(AfterInstance::Restart)
}

/// Waits until the handover has stopped K3s, and returns `false` after [`STOP_TIMEOUT`].
///
/// A K3s that kept running would write to the new data with the keys of the old data. It would also
/// hand the restored pods to kubelets that still have the old subnets.
async fn wait_for_k3s_to_stop(env: &Env, handover_dir: &Path) -> bool {
    let current_run = || runs::current(handover_dir).unwrap_or_default();
    let old_run = current_run();
    // The handover publishes no policy for a K3s that it leaves alone.
    if old_run.is_empty() || lease_policy::read(handover_dir).is_none() {
        return true;
    }

    let deadline = env.clock.now() + STOP_TIMEOUT;
    while current_run() == old_run {
        if deadline <= env.clock.now() {
            return false;
        }
        env.clock.sleep(STOP_POLL).await;
    }
    true
}

/// Records the restores in the node's data for K3s. Called before the node reports that it is
/// ready. Returns whether that is done.
pub async fn note(env: &Env, dir: &Path, store: &Store) -> bool {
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
