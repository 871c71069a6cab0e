//! Finishes a token rotation whose command has timed out or was interrupted.

use std::error::Error;

use serde::{Deserialize, Serialize};

use super::plans;
use crate::boards::record::{self, ClusterRecord, RecordError};
use crate::rollout::{Rollout, RolloutCoordinator, RolloutError, command};
use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{Password, rotation};
use k3s_server_k3s::credentials;
use k3s_server_k3s::token::bootstrap;
use k3s_server_k3s::token::store::TokenStore as _;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;

/// The record that asks for a rollout as soon as the cluster's token is newer than the record.
#[derive(Serialize, Deserialize)]
struct RolloutRequest {}

impl ClusterRecord for RolloutRequest {
    const NAME: &'static str = "token-rollout";
}

async fn store(
    connection: &ClientTarget,
    request: Option<&RolloutRequest>,
) -> Result<(), RecordError> {
    let revision = record::get_through::<RolloutRequest>(connection).await?.revision;
    record::swap_through(connection, revision, request).await.map(drop)
}

/// Asks the servers to write the next token into the boards' files. Call it before the rotation.
pub async fn request_rollout(connection: &ClientTarget) -> Result<(), RecordError> {
    store(connection, Some(&RolloutRequest {})).await
}

/// Starts the requested rollout, or returns the one that the leader has already started.
pub async fn begin_rollout(connection: &ClientTarget, env: &Env) -> Result<Rollout, RolloutError> {
    let rollout = match command::begin(connection, env, plans::of_token()).await {
        Err(busy @ RolloutError::Busy(_)) => {
            let running = record::get_through::<Rollout>(connection).await?.value;
            running.filter(|it| it.name == plans::of_token().name).ok_or(busy)?
        }
        begun => begun?,
    };
    // The leader deletes the request if this fails.
    drop(store(connection, None).await);
    Ok(rollout)
}

/// Takes the next step of an unfinished rotation, on the leader.
pub(super) async fn finish(
    node: &Node,
    config: &Config,
    rollouts: &RolloutCoordinator,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let get = |key: &[u8]| blocking(|| node.store().read()?.get(key, None));
    if let Some(announced) = get(rotation::NEXT)? {
        let taken = blocking(|| credentials::read(&config.db_dir))?;
        let k3s_has = |it: &Password| {
            get(bootstrap::name(&it.text()).as_bytes())
                .map(|found| found.is_some_and(|it| !it.value.is_empty()))
        };
        if let Some(next) = rotation::open(&taken.key, taken.hash, &announced.value)
            && k3s_has(&next)?
            && !k3s_has(&taken.password)?
        {
            ClientTarget::of(config).settle(announced.value.to_vec()).await?;
            tracing::info!("K3s has taken the announced token, which is now the cluster's");
        }
    }
    let request = record::get::<RolloutRequest>(node)?;
    if request.value.is_none()
        || get(rotation::KEY)?.is_none_or(|it| it.mod_revision < request.revision)
    {
        return Ok(());
    }
    match record::get::<Rollout>(node)?.value.filter(|it| !it.has_ended()) {
        Some(other) if other.name != plans::of_token().name => return Ok(()),
        Some(_) => {}
        None => drop(rollouts.begin(plans::of_token()).await?),
    }
    Ok(record::swap::<RolloutRequest>(node, request.revision, None).await.map(drop)?)
}
