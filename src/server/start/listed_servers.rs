//! Waits at a first start with `cluster-servers` until this server can join or bootstrap, and
//! reports what it waits for. `join::server_list` has the rules.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::bootstrap_checks;
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::proto::node::BootstrapObstacle;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::join::server_list::decision::Wait;
use k3s_server_cluster::join::server_list::survey::Survey;
use k3s_server_cluster::join::server_list::waiting::{ListedServer, SurveyResult};
use k3s_server_cluster::join::{Enrolled, NetworkDialer};
use k3s_server_cluster::listen::Listeners;
use k3s_server_cluster::token::Token;
use k3s_server_data::recovery::former_cluster;
use k3s_server_settings::config::Config;

/// The interval between two surveys. A server admits one attempt with a wrong token in this time.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns the credentials of the cluster to join, or `None` if this server bootstraps it.
pub(super) async fn wait(
    config: &Config,
    context: &ProcessContext,
    path: &Path,
    peer_port: &Listeners,
    token: Token,
) -> Result<Option<Enrolled>, RunError> {
    let env = &context.env;
    context.phases.set(StartupPhase::Joining, "querying the servers in cluster-servers");

    let survey = Survey { env, config, dial: Arc::new(NetworkDialer), token };
    let server = ListedServer::new(survey, path, bootstrap_obstacle(config, context, path).await);
    let has_import = bootstrap_checks::has_import(env, path)?;
    if has_import {
        server.announce_import();
    }

    let metrics = context.metrics_server.metrics.connections.clone();
    let (mut serving, port) = server.serve(peer_port, metrics)?;
    let result = tokio::select! {
        result = survey_until_decided(&server, config, context, path, has_import) => result,
        Err(error) = &mut serving => Err(error.into()),
    };

    port.close().await;
    context.notifier.status("starting");
    result
}

/// Queries the listed servers until one has a cluster, or until this server may bootstrap (`None`).
async fn survey_until_decided(
    server: &ListedServer<'_>,
    config: &Config,
    context: &ProcessContext,
    path: &Path,
    has_import: bool,
) -> Result<Option<Enrolled>, RunError> {
    let clock = &context.env.clock;
    // A member that is not listed needs this time to find the new card of a lost member.
    let earliest_bootstrap = clock.now() + context.timings.pause(former_cluster::LISTEN);
    let mut reported_wait = None;

    loop {
        match server.survey().await? {
            SurveyResult::Join(through, enrolled) => {
                announce!(EventId::Joining, "joining through {through}");
                return Ok(Some(*enrolled));
            }
            SurveyResult::Bootstrap if clock.now() >= earliest_bootstrap => {
                tracing::info!(
                    "no server in cluster-servers has a cluster, and all have responded"
                );
                return Ok(None);
            }
            SurveyResult::Wait(wait) if reported_wait.as_ref() != Some(&wait) => {
                report(context, &wait);
                reported_wait = Some(wait);
            }
            SurveyResult::Bootstrap | SurveyResult::Wait(_) => {}
        }

        clock.sleep(context.timings.pause(INTERVAL)).await;
        if !has_import {
            server.set_obstacle(bootstrap_obstacle(config, context, path).await);
        }
    }
}

/// Returns the reason why this server could not bootstrap a cluster now, if there is one.
async fn bootstrap_obstacle(
    config: &Config,
    context: &ProcessContext,
    path: &Path,
) -> Option<BootstrapObstacle> {
    let error = bootstrap_checks::permit(config, &context.env, path).await.err()?;
    let fix = error.fix().unwrap_or_else(|| "correct the configuration".to_owned());
    Some(BootstrapObstacle { why: error.to_string(), fix })
}

fn report(context: &ProcessContext, Wait { why, fix }: &Wait) {
    let text = format!("waiting, because {why}");
    tracing::info!({ fields::CODE } = "waiting-to-join", "{text}\n  fix: {fix}");
    context.notifier.status(&text);
    context.phases.set(StartupPhase::Joining, format!("{text}; fix: {fix}"));
}
