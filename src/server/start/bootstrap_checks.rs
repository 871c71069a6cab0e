//! The checks before a bootstrap: the token, and a K3s that may have data on this board.

use std::path::Path;

use crate::server::error::RunError;
use k3s_server_base::env::Env;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::{StartPlan, start_plan};
use k3s_server_cluster::token;
use k3s_server_data::import::bootstrap_guard;
use k3s_server_data::import::stage::{self, Converted, ImportStage};
use k3s_server_settings::config::Config;

/// Refuses to bootstrap a cluster with a token that cannot, or an empty one beside a datastore of
/// K3s.
pub(super) async fn permit(config: &Config, env: &Env, path: &Path) -> Result<(), RunError> {
    check_token(config, env).await?;
    Ok(bootstrap_guard::may_bootstrap(config, env, path)?)
}

/// Refuses a first start for as long as K3s has the datastore open that this cluster begins with.
pub(super) fn wait_for_k3s(config: &Config, env: &Env) -> Result<(), RunError> {
    let path = &config.db_dir;
    // What cannot be read is reported when the directory is opened.
    let begins = matches!(Identity::load(env, path), Ok(None))
        && matches!(start_plan(None, config), Ok(StartPlan::Found))
        && !config.boolean(bootstrap_guard::EMPTY);
    if !begins {
        return Ok(());
    }
    match stage::load(env, path) {
        Ok(Some(ImportStage::Refused(refusal) | ImportStage::Copied(_, Some(refusal))))
            if refusal.again =>
        {
            Err(refusal.into())
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn check_token(config: &Config, env: &Env) -> Result<(), RunError> {
    if let Some(source) = &config.token {
        token::obtain(env, source).await?.check_founding(None)?;
    }
    Ok(())
}

/// Makes this node of what an import has left in the data directory, or lets that go. The first
/// thing a start does there, after it has undone an unfinished join.
pub(super) async fn take_up_import(
    config: &Config,
    env: &Env,
    path: &Path,
) -> Result<(), RunError> {
    if stage::load(env, path)?.is_none() {
        return Ok(stage::install(env, path).await.map(drop)?);
    }
    if Identity::load(env, path)?.is_none() {
        match start_plan(None, config)? {
            // The owner wants none of it.
            StartPlan::Found if config.boolean(bootstrap_guard::EMPTY) => {
                return Ok(stage::abandon(env, path)?);
            }
            StartPlan::Found => check_token(config, env).await?,
            // The cluster's data counts, not that of this board.
            StartPlan::Join(_) => return Ok(stage::abandon(env, path)?),
            StartPlan::Continue { .. } | StartPlan::Reset { .. } => return Ok(()),
        }
    }
    if let Some(imported) = stage::install(env, path).await? {
        tell(&imported);
    }
    Ok(())
}

fn tell(imported: &Converted) {
    let summary = &imported.summary;
    tracing::info!(
        "going on with the data of K3s: {} keys and {} leases from the {} in {}, at revision {}",
        summary.keys,
        summary.leases,
        imported.offer.kind.words(),
        imported.offer.origin.display(),
        summary.revision
    );
}
