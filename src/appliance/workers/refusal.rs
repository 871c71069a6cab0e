//! Tells the cluster why this server is about to exit, so that the cluster's `status` can name it.

use std::time::Duration;

use super::endpoint::WorkerRequest;
use crate::boards::config_report::Refusal;
use k3s_server_base::env::Env;
use k3s_server_cluster::join::{self, worker_session::WorkerSession};
use k3s_server_cluster::peers::names;
use k3s_server_cluster::{start_check, token};
use k3s_server_settings::config::{Config, ServerUrl};

/// The longest time by which the report delays the exit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Sends the refusal, with a proof of the token, to the first server that accepts it.
pub async fn report(config: &Config, env: &Env, refusal: Refusal) {
    let refusal = Refusal {
        name: config.node_name.clone(),
        address: config.node_ips.first().copied(),
        ..refusal
    };
    let request = WorkerRequest { refusal: Some(refusal), ..WorkerRequest::default() };
    let message = serde_json::to_vec(&request).unwrap_or_default();
    if tokio::time::timeout(TIMEOUT, send(config, env, &message)).await != Ok(Some(())) {
        tracing::debug!("no server has accepted the report of this refusal");
    }
}

async fn send(config: &Config, env: &Env, message: &[u8]) -> Option<()> {
    let token = match token::load(env, &config.db_dir).ok()? {
        Some(stored) => stored,
        None => token::obtain(env, config.token.as_ref()?).await.ok()?,
    };
    let contacts = join::contacts(env, &config.db_dir).ok().flatten();
    let members = contacts.as_ref().map(start_check::members).unwrap_or_default();
    let mut urls: Vec<_> = members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .filter_map(|url| ServerUrl::parse(url).ok())
        .collect();
    urls.extend(config.named_servers());
    for url in urls {
        let attempt = async {
            for address in names::addresses(url.host(), url.join_port()).await.ok()? {
                if let Ok(session) = WorkerSession::open_to_any_release(env, address).await {
                    return session.prove(env, &token.password, message.to_vec().into()).await.ok();
                }
            }
            None
        };
        if attempt.await.is_some() {
            return Some(());
        }
    }
    None
}
