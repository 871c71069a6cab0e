//! Establishes a node's identity: loads the stored one, or creates one by bootstrapping a cluster
//! or by joining one with the token.
//!
//! An interrupted restore, join, import or quarantine is finished or undone here. A joining server
//! compares its critical flags with the cluster's before it stores its identity.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::{bootstrap_checks, early_flags_check, listed_servers};
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use crate::server::host::address::AddressWatcher;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::dial::NetworkDialer;
use k3s_server_cluster::join::server_list::waiting;
use k3s_server_cluster::join::{self, Enrolled, Enrolment, JoinError, StartPlan, start_plan};
use k3s_server_cluster::listen::Listeners;
use k3s_server_cluster::token;
use k3s_server_data::conversion::stage;
use k3s_server_data::data_dir::LockedDataDir;
use k3s_server_data::essential_files;
use k3s_server_data::recovery::instance_end::AfterInstance;
use k3s_server_data::recovery::{leave_cluster, quarantine};
use k3s_server_settings::config::{Config, StartMode};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

/// Loads or creates this node's identity, and increments its start counter.
pub(super) async fn identify(
    config: &Config,
    context: &ProcessContext,
    follower: &AddressWatcher,
    locked: &LockedDataDir,
    flags: &CriticalFlags,
    peer_port: &Listeners,
) -> Result<ControlFlow<AfterInstance, Identity>, RunError> {
    let ProcessContext { env, phases, .. } = context;
    let path = &locked.path;
    essential_files::identity::rebuild(env, path).await?;
    finish_pending_operations(config, env, path).await?;

    let stored_identity = locked.identity(env)?;
    let plan = start_plan(stored_identity.as_ref(), config)?;
    if let Some(note) = plan.note() {
        tracing::info!("{note}");
    }
    if let Some(identity) = stored_identity {
        essential_files::credentials::rebuild(config, env, identity).await?;
    }
    if matches!(plan, StartPlan::Continue { .. }) {
        early_flags_check::refuse_differing_flags(config, env, flags).await?;
    }

    let identity = match stored_identity {
        Some(identity) => identity,
        None => {
            let search = find_cluster(config, context, path, peer_port, plan);
            let enrolled = match follower.unless_moved(search).await {
                ControlFlow::Continue(enrolled) => enrolled?,
                ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
            };
            phases.set(StartupPhase::Opening, "opening the log and the state");
            create_identity(config, env, path, flags, enrolled).await?
        }
    };

    waiting::remove_vote(env, path)?;
    let identity = identity.next_epoch(env, path).await?;
    let (identity, quarantine_dir) = quarantine::finish(env, path, identity).await?;
    if let Some(quarantine_dir) = quarantine_dir {
        announce!(EventId::SetAside, "the old data is in {}", quarantine_dir.display());
    }
    Ok(ControlFlow::Continue(identity))
}

/// Completes or undoes what a command or an interrupted start has left in the data directory.
async fn finish_pending_operations(
    config: &Config,
    env: &Env,
    path: &Path,
) -> Result<(), RunError> {
    if matches!(config.start, StartMode::Reset { .. }) {
        k3s_server_data::recovery::reset_flag::check(env, path)?;
    } else {
        k3s_server_data::recovery::reset_flag::forget(env, path)?;
    }

    if let Some(quarantine_dir) = k3s_server_data::restore::replace_files::finish(env, path).await?
    {
        announce!(
            EventId::SetAside,
            "finished an interrupted restore; the old data is in {}",
            quarantine_dir.display()
        );
    }

    if join::undo_unfinished(env, path).await? {
        tracing::info!("rolled back an interrupted join");
    }
    if leave_cluster::is_requested(env, path)? {
        leave(config, env, path).await?;
    }

    bootstrap_checks::install_staged_import(config, env, path).await?;
    Ok(())
}

/// Quarantines the old data after `k3s-server join` or on a copied card. Fails if the configuration
/// names no server to join.
async fn leave(config: &Config, env: &Env, path: &Path) -> Result<(), RunError> {
    if !matches!(start_plan(None, config)?, StartPlan::Join(_) | StartPlan::Listed { .. }) {
        return Err(RunError::NowhereToJoin(path.join(leave_cluster::REQUEST)));
    }
    let quarantine_dir =
        leave_cluster::leave(env, path, leave_cluster::ReplacementSource::Cluster).await?;
    announce!(
        EventId::SetAside,
        "the data of the previous cluster is in {}",
        quarantine_dir.display()
    );
    Ok(())
}

/// Returns the credentials of the cluster that this server joins, or `None` if it bootstraps one.
async fn find_cluster(
    config: &Config,
    context: &ProcessContext,
    path: &Path,
    peer_port: &Listeners,
    plan: StartPlan,
) -> Result<Option<Enrolled>, RunError> {
    let ProcessContext { env, phases, .. } = context;
    let token = || match &config.token {
        Some(source) => token::obtain(env, source),
        None => unreachable!("a plan to join always has a token"),
    };

    match plan {
        StartPlan::Join(server) => {
            phases.set(StartupPhase::Joining, format!("requesting to join through {server}"));
            let token = token().await?;
            announce!(EventId::Joining, "joining through {server}");
            let enrolment = Enrolment::of(env, config, Arc::new(NetworkDialer), server, token);
            let waits = |error: &JoinError| {
                phases.set(StartupPhase::Joining, format!("waiting, because {error}"));
            };
            Ok(Some(enrolment.run(waits).await?))
        }
        StartPlan::Listed { .. } => {
            listed_servers::wait(config, context, path, peer_port, token().await?).await
        }
        // The card may replace the first server of a cluster, whose members then look for it.
        StartPlan::Bootstrap
            if bootstrap_checks::is_card_with_published_token(config, env).await? =>
        {
            listed_servers::wait(config, context, path, peer_port, token().await?).await
        }
        StartPlan::Bootstrap | StartPlan::Continue { .. } | StartPlan::Reset { .. } => Ok(None),
    }
}

/// Stores the identity of a joining server, or without `enrolled` that of a first server.
async fn create_identity(
    config: &Config,
    env: &Env,
    path: &Path,
    flags: &CriticalFlags,
    enrolled: Option<Enrolled>,
) -> Result<Identity, RunError> {
    let Some(enrolled) = enrolled else {
        if let Some(imported) = bootstrap_checks::install_agreed_import(config, env, path).await? {
            return Ok(imported);
        }
        bootstrap_checks::permit(config, env, path).await?;
        let identity = Identity::random(env);
        identity.store(env, path).await?;
        return Ok(identity);
    };
    let matched = matching::against(flags, &enrolled.flags).inspect_err(FlagsError::announce)?;
    // A joining server takes the cluster's data, not this board's.
    if stage::load(env, path)?.is_some() {
        stage::abandon(env, path)?;
    }
    Ok(join::adopt(env, path, &enrolled, matched).await?)
}
