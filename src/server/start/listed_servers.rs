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
    let obstacle = async || {
        let error = bootstrap_checks::permit(config, env, path).await.err()?;
        let fix = error.remedy().unwrap_or_else(|| "correct the configuration".to_owned());
        Some(BootstrapObstacle { why: error.to_string(), fix })
    };
    let survey = Survey { env, config, dial: Arc::new(NetworkDialer), token };
    let server = ListedServer::new(survey, path, obstacle().await);
    let has_import = bootstrap_checks::has_import(env, path)?;
    if has_import {
        server.announce_import();
    }
    let metrics = context.metrics_server.metrics.connections.clone();
    let (mut serving, port) = server.serve(peer_port, metrics)?;
    let surveys = async {
        let timings = context.timings;
        // A member that is not listed needs this time to find the new card of a lost member.
        let earliest_bootstrap = env.clock.now() + timings.pause(former_cluster::LISTEN);
        let mut reported = None;
        loop {
            match server.survey().await? {
                SurveyResult::Join(through, enrolled) => {
                    announce!(EventId::Joining, "joining through {through}");
                    return Ok(Some(*enrolled));
                }
                SurveyResult::Bootstrap if earliest_bootstrap <= env.clock.now() => {
                    tracing::info!(
                        "no server in cluster-servers has a cluster, and all have responded"
                    );
                    return Ok(None);
                }
                SurveyResult::Wait(wait) if reported.as_ref() != Some(&wait) => {
                    report(context, reported.insert(wait));
                }
                SurveyResult::Bootstrap | SurveyResult::Wait(_) => {}
            }
            env.clock.sleep(timings.pause(INTERVAL)).await;
            if !has_import {
                server.set_obstacle(obstacle().await);
            }
        }
    };
    let result = tokio::select! {
        result = surveys => result,
        Err(error) = &mut serving => Err(error.into()),
    };
    port.close().await;
    context.notifier.status("starting");
    result
}

fn report(context: &ProcessContext, Wait { why, fix }: &Wait) {
    let text = format!("waiting, because {why}");
    tracing::info!({ fields::CODE } = "waiting-to-join", "{text}\n  fix: {fix}");
    context.notifier.status(&text);
    context.phases.set(StartupPhase::Joining, format!("{text}; fix: {fix}"));
}
