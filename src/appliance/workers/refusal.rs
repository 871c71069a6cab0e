//! Tells the cluster why this server cannot take part, so that the cluster's `status` can name it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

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

    // A server in another network may wait in vain at all of the members' own addresses.
    let mut sessions: FuturesUnordered<_> = urls.iter().map(|url| open(env, url)).collect();
    while let Some(session) = sessions.next().await {
        if let Some(session) = session
            && session.prove(env, &token.password, message.to_vec().into()).await.is_ok()
        {
            return Some(());
        }
    }
    None
}

async fn open(env: &Env, url: &ServerUrl) -> Option<WorkerSession> {
    for address in names::addresses(url.host(), url.join_port()).await.ok()? {
        if let Ok(session) = WorkerSession::open_to_any_release(env, address).await {
            return Some(session);
        }
    }
    None
}
