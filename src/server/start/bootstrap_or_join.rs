//! Establishes a node's identity: loads the stored one, or creates one by bootstrapping a cluster
//! or by joining one with the token.
//!
//! An interrupted restore, join, import or quarantine is finished or undone here. A joining server
//! compares its critical flags with the cluster's before it stores its identity.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::{bootstrap_checks, early_flags_check};
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use crate::server::host::address::AddressWatcher;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::dial::NetworkDialer;
use k3s_server_cluster::join::{self, Enrolment, JoinError, StartPlan, enrol, start_plan};
use k3s_server_cluster::token;
use k3s_server_data::data_dir::LockedDataDir;
use k3s_server_data::recovery::instance_end::AfterInstance;
use k3s_server_data::recovery::{leave_cluster, quarantine};
use k3s_server_settings::config::{Config, ServerUrl, StartMode};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

/// Loads or creates this node's identity, and increments its start counter.
pub(super) async fn identify(
    config: &Config,
    context: &ProcessContext,
    follower: &AddressWatcher,
    locked: &LockedDataDir,
    flags: &CriticalFlags,
) -> Result<ControlFlow<AfterInstance, Identity>, RunError> {
    let (ProcessContext { env, phases, .. }, path) = (context, &locked.path);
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
    let found = locked.identity(env)?;
    let plan = start_plan(found.as_ref(), config)?;
    if let Some(note) = plan.note() {
        tracing::info!("{note}");
    }
    if matches!(plan, StartPlan::Continue { .. }) {
        early_flags_check::refuse_differing_flags(config, env, flags).await?;
    }
    let identity = match (found, plan) {
        (Some(identity), _) => identity,
        (None, StartPlan::Join(server)) => {
            phases.set(StartupPhase::Joining, format!("requesting to join through {server}"));
            let joined = enrol_and_adopt(config, context, follower, locked, flags, server).await?;
            let ControlFlow::Continue(identity) = joined else { return Ok(joined) };
            phases.set(StartupPhase::Opening, "opening the log and the state");
            identity
        }
        (None, _) => {
            bootstrap_checks::permit(config, env, path).await?;
            let identity = Identity::random(env);
            identity.store(env, path).await?;
            identity
        }
    };
    let identity = identity.next_epoch(env, path).await?;
    let (identity, quarantine_dir) = quarantine::finish(env, path, identity).await?;
    if let Some(quarantine_dir) = quarantine_dir {
        announce!(EventId::SetAside, "the old data is in {}", quarantine_dir.display());
    }
    Ok(ControlFlow::Continue(identity))
}

/// Quarantines the old data after `k3s-server join` or on a copied card. Fails if the configuration
/// names no server to join.
async fn leave(config: &Config, env: &Env, path: &Path) -> Result<(), RunError> {
    if !matches!(start_plan(None, config)?, StartPlan::Join(_)) {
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

async fn enrol_and_adopt(
    config: &Config,
    ProcessContext { env, phases, .. }: &ProcessContext,
    follower: &AddressWatcher,
    locked: &LockedDataDir,
    flags: &CriticalFlags,
    server: ServerUrl,
) -> Result<ControlFlow<AfterInstance, Identity>, RunError> {
    let Some(source) = &config.token else { unreachable!("a plan to join always has a token") };
    let token = token::obtain(env, source).await?;
    announce!(EventId::Joining, "joining through {server}");
    let listens = config.peer_listen.addresses(&config.node_ips);
    let local = config.node_ips.clone();
    let enrolment = Enrolment {
        env: env.clone(),
        dial: Arc::new(NetworkDialer),
        server,
        token,
        is_own: Box::new(move |address| enrol::is_own(address, &listens, &local)),
        discovery: None,
    };
    let waits =
        |error: &JoinError| phases.set(StartupPhase::Joining, format!("waiting, because {error}"));
    let enrolled = match follower.unless_moved(enrolment.run(waits)).await {
        ControlFlow::Continue(enrolled) => enrolled?,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };
    let matched = matching::against(flags, &enrolled.flags).inspect_err(FlagsError::announce)?;
    Ok(ControlFlow::Continue(join::adopt(env, &locked.path, &enrolled, matched).await?))
}
