//! Finishes a token rotation whose command has timed out or was interrupted.

use std::error::Error;

use serde::{Deserialize, Serialize};

use super::plans;
use crate::boards::record::{self, ClusterRecord, RecordError};
use crate::rollout::record::settled::Subject;
use crate::rollout::{Rollout, RolloutCoordinator, RolloutError, command};
use k3s_server_base::env::Env;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::{Password, rotation};
use k3s_server_k3s::credentials;
use k3s_server_k3s::token::bootstrap;
use k3s_server_k3s::token::store::TokenStore as _;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;
use k3s_server_store::mvcc::StoreError;

/// The record that asks for a rollout as soon as the cluster's token is newer than the record.
#[derive(Serialize, Deserialize)]
pub(super) struct RolloutRequest {}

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

fn is_rotation(rollout: &Rollout) -> bool {
    !rollout.is_automatic() && rollout.subjects().contains(&Subject::Token)
}

/// Starts the requested rollout, or returns the one that the leader has already started.
pub async fn begin_rollout(connection: &ClientTarget, env: &Env) -> Result<Rollout, RolloutError> {
    let rollout = match command::begin(connection, env, plans::of_token()).await {
        Err(busy @ RolloutError::Busy(_)) => {
            let running = record::get_through::<Rollout>(connection).await?.value;
            running.filter(is_rotation).ok_or(busy)?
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
    adopt_announced_token(node, config).await?;

    let request = record::get::<RolloutRequest>(node)?;
    if request.value.is_none() {
        return Ok(());
    }
    let token = read_key(node, rotation::KEY)?;
    let has_rotated = token.is_some_and(|token| token.mod_revision >= request.revision);
    if !has_rotated {
        return Ok(());
    }

    let last = record::get::<Rollout>(node)?.value;
    if !last.is_some_and(|it| it.is_active() && is_rotation(&it)) {
        match rollouts.begin(plans::of_token()).await {
            Err(RolloutError::Busy(_)) => return Ok(()),
            begun => drop(begun?),
        }
    }
    record::swap::<RolloutRequest>(node, request.revision, None).await?;
    Ok(())
}

/// Makes the announced token the cluster's, once K3s has moved its bootstrap data to that token.
async fn adopt_announced_token(
    node: &Node,
    config: &Config,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let Some(announced) = read_key(node, rotation::NEXT)? else { return Ok(()) };
    let current = blocking(|| credentials::read(&config.db_dir))?;
    let Some(next) = rotation::open(&current.key, current.hash, &announced.value) else {
        return Ok(());
    };

    if has_bootstrap_data(node, &next)? && !has_bootstrap_data(node, &current.password)? {
        ClientTarget::of(config).settle(announced.value.to_vec()).await?;
        tracing::info!("K3s has taken the announced token, which is now the cluster's");
    }
    Ok(())
}

fn has_bootstrap_data(node: &Node, password: &Password) -> Result<bool, StoreError> {
    let stored = read_key(node, bootstrap::name(&password.text()).as_bytes())?;
    Ok(stored.is_some_and(|data| !data.value.is_empty()))
}

fn read_key(node: &Node, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
    blocking(|| node.store().read()?.get(key, None))
}
