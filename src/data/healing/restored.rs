//! Follows a restore that `k3s-server restore` has made on another server, and has K3s on this
//! board start over on restored data.
//!
//! K3s keeps copies of the cluster's keys and passwords in files, and ends if those are newer than
//! the datastore's. Its controllers have caches of the data that was replaced. The hand-over deals
//! with both when the file of `known_resets` names another restore than at its last run. It runs as
//! root, so the daemon asks for it.

use std::path::Path;

use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::proto::node::Reset;
use k3s_server_cluster::recovery::known_resets;
use k3s_server_cluster::start_check::Restored;
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

use super::ending::{HealError, Next};
use super::rejoin::Rejoin;
use k3s_server_platform::requests::Request;

/// Gives this node a new id, under which it joins the restored server.
pub async fn follow(rejoin: &Rejoin, restored: Restored) -> Result<Next, HealError> {
    let Restored { on, who, membership, resets } = restored;
    announce!(
        EventId::RestoreFollowed,
        { fields::PEER } = %who,
        "a backup was restored on {on}, as node {who} shows. This server sets its data aside and is resynchronised"
    );
    let next = rejoin.begin_among(membership).await?;
    // Now, so that K3s has stopped before this server answers with other data.
    tell_k3s(&rejoin.env, &rejoin.path, &resets).await;
    Ok(next)
}

/// For a node that has the cluster's data, before it reports that it is ready.
pub async fn note(env: &Env, dir: &Path, store: &Store) {
    // A store that cannot be read stops the node by its own channel.
    let resets = store.read().and_then(|view| apply::resets(&view)).unwrap_or_default();
    tell_k3s(env, dir, &resets).await;
}

async fn tell_k3s(env: &Env, dir: &Path, resets: &[Reset]) {
    let mut told = known_resets::keep(env, dir, resets).await;
    if resets.iter().any(|one| one.restored) {
        told = told.and_then(|()| Request::Handover.make());
    }
    if let Err(error) = told {
        tracing::warn!(%error, "the restore was not noted for K3s; the next start tries again");
    }
}
