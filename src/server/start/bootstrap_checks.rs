//! The checks before a bootstrap: the token and the networks must be usable, and existing K3s data
//! must not be ignored.

use std::path::Path;
use std::time::Duration;

use crate::server::error::RunError;
use crate::server::host::address;
use k3s_server_base::env::Env;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::{StartPlan, plan, start_plan};
use k3s_server_cluster::token;
use k3s_server_data::conversion::stage::{self, ConvertedState, ImportStage};
use k3s_server_data::import::bootstrap_guard;
use k3s_server_k3s::boot_file;
use k3s_server_settings::config::{Config, HostFacts, Problems, is_global, is_published_token};

/// The time to wait for the IPv6 address that the cluster's networks need.
const IPV6_TIMEOUT: Duration = Duration::from_secs(15);
const IPV6_POLL: Duration = Duration::from_millis(250);

/// Fails if the token or the networks cannot bootstrap a cluster, or if the new cluster would be
/// empty although K3s has a datastore on this host.
pub(super) async fn permit(config: &Config, env: &Env, path: &Path) -> Result<(), RunError> {
    check_token(config, env).await?;
    if is_card_with_published_token(config, env).await? {
        return Err(RunError::PublishedToken);
    }
    bootstrap_guard::may_bootstrap(config, env, path)?;
    Ok(plan::check_networks(&network_errors(config, env).await)?)
}

/// Returns whether the token is an example, and comes from the boot partition. Scripts with such a
/// token keep working, and get a warning.
pub(super) async fn is_card_with_published_token(
    config: &Config,
    env: &Env,
) -> Result<bool, RunError> {
    let Some(source) = config.token.as_ref().filter(|_| boot_file::is_adopted(config)) else {
        return Ok(false);
    };
    Ok(is_published_token(&token::obtain(env, source).await?.password.text()))
}

/// Returns the reasons why the networks cannot work. A host that detects its address may have had
/// none when the configuration was loaded, and may get its IPv6 address after its IPv4 address.
async fn network_errors(config: &Config, env: &Env) -> Problems {
    if !address::is_found(config) {
        return config.network_errors().clone();
    }
    let needs_ipv6 = config.network.cluster_cidrs.iter().any(|it| it.address().is_ipv6());
    let deadline = env.clock.now() + Timings::of_process().pause(IPV6_TIMEOUT);
    loop {
        let address = config.node_ips.first().copied();
        let interfaces = address::of_interfaces();
        let has_ipv6 = interfaces.values().flatten().any(|it| it.is_ipv6() && is_global(it));
        if !needs_ipv6 || has_ipv6 || deadline <= env.clock.now() {
            let host = HostFacts { address, interfaces, ..HostFacts::default() };
            return config.network_errors_on(&host);
        }
        env.clock.sleep(IPV6_POLL).await;
    }
}

/// Fails a first start while K3s still has the datastore open that is to be imported.
pub(super) fn wait_for_k3s(config: &Config, env: &Env) -> Result<(), RunError> {
    let path = &config.db_dir;
    // An unreadable file is reported when the data directory is opened.
    let begins = matches!(Identity::load(env, path), Ok(None))
        && matches!(
            start_plan(None, config),
            Ok(StartPlan::Bootstrap | StartPlan::Listed { imports: true })
        )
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
        token::obtain(env, source).await?.check_for_bootstrap(None)?;
    }
    Ok(())
}

/// Installs or discards the data that an import has staged in the data directory. A start does this
/// first, right after undoing an unfinished join.
pub(super) async fn install_staged_import(
    config: &Config,
    env: &Env,
    path: &Path,
) -> Result<(), RunError> {
    if stage::load(env, path)?.is_none() {
        return Ok(stage::install(env, path).await.map(drop)?);
    }
    if Identity::load(env, path)?.is_none() {
        match start_plan(None, config)? {
            // The operator requested an empty cluster.
            StartPlan::Bootstrap | StartPlan::Listed { .. }
                if config.boolean(bootstrap_guard::EMPTY) =>
            {
                return Ok(stage::abandon(env, path)?);
            }
            StartPlan::Bootstrap => check_token(config, env).await?,
            // A joining server takes the cluster's data, not this board's.
            StartPlan::Join(_) => return Ok(stage::abandon(env, path)?),
            // The import waits until the other listed servers have responded.
            StartPlan::Listed { .. } | StartPlan::Continue { .. } | StartPlan::Reset { .. } => {
                return Ok(());
            }
        }
    }
    stage::install(env, path).await?.iter().for_each(log_import);
    Ok(())
}

/// Returns whether an import has staged K3s' data completely.
pub(super) fn has_import(env: &Env, path: &Path) -> Result<bool, RunError> {
    Ok(matches!(stage::load(env, path)?, Some(ImportStage::Converted(_))))
}

/// Installs the import of a listed server that may bootstrap, and returns the identity in it.
pub(super) async fn install_agreed_import(
    config: &Config,
    env: &Env,
    path: &Path,
) -> Result<Option<Identity>, RunError> {
    if !has_import(env, path)? {
        return Ok(None);
    }
    check_token(config, env).await?;
    stage::install(env, path).await?.iter().for_each(log_import);
    Ok(Identity::load(env, path)?)
}

fn log_import(imported: &ConvertedState) {
    let summary = &imported.summary;
    tracing::info!(
        "continuing with the data imported from K3s: {} keys and {} leases from the {} in {}, \
         at revision {}",
        summary.keys,
        summary.leases,
        imported.offer.kind.words(),
        imported.offer.origin.display(),
        summary.revision
    );
}
