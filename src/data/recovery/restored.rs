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
use k3s_server_cluster::known_resets;
use k3s_server_cluster::start_check::Restored;
use k3s_server_store::apply;
use k3s_server_store::mvcc::Store;

use super::instance_end::{HealError, Next};
use super::rejoin::Rejoin;
use k3s_server_cluster::start_check::sides::Cause;
use k3s_server_host::root_requests::RootRequest;

/// Gives this node a new id, under which it joins the other side.
pub async fn follow(rejoin: &Rejoin, restored: Restored) -> Result<Next, HealError> {
    let Restored { cause, who, membership, resets } = restored;
    let why = match &cause {
        Cause::Agreed(on) => format!("a backup was restored on {on}, with this server's agreement"),
        Cause::Called(on) => {
            format!("a backup was restored on {on}, and this server has no quorum")
        }
        Cause::Yielded => "the owner has told this side of a split to yield".to_owned(),
    };
    announce!(
        EventId::RestoreFollowed,
        { fields::PEER } = %who,
        "{why}. This server sets its data aside and is resynchronised by the side of node {who}"
    );
    let (env, dir) = (&rejoin.env, &rejoin.path);
    if cause == Cause::Yielded {
        let noted = known_resets::note_yield(env, dir).await;
        noted.map_err(|error| HealError::Failed(format!("{}: {error}", dir.display())))?;
    }
    let next = rejoin.begin_among(membership).await?;
    // Now, so that K3s has stopped before this server answers with other data.
    tell_k3s(env, dir, &resets).await;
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
    let has_yielded = env.disk.exists(&dir.join(known_resets::YIELDED)).unwrap_or(false);
    if has_yielded || resets.iter().any(|one| one.restored) {
        told = told.and_then(|()| RootRequest::Handover.make());
    }
    if let Err(error) = told {
        tracing::warn!(%error, "the restore was not noted for K3s; the next start tries again");
    }
}
