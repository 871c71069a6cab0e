//! Checks that this server is in the cluster that `server:` names: a cloned card leaves, a separate
//! cluster logs a warning.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::configured_server::{RelationQuery, ServerRelation};
use super::instance_end::RecoveryError;
use super::instance_end::{AfterInstance, stopped};
use super::leave_cluster;
use crate::data_dir::DataDir;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::NetworkDialer;
use k3s_server_cluster::pki::CertificateOwner;
use k3s_server_raft::{Node, Status};
use k3s_server_settings::config::{Config, ServerUrl};
use k3s_server_store::apply;

/// The bounds of the backoff between queries to a server that does not respond.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_mins(1);

/// Advises replacing `cluster-init` with `cluster-servers` once other voters exist. With a new
/// card, this server would otherwise bootstrap a second cluster unless the others call it in time.
pub async fn advise_first_server(node: Node) {
    let mut status = node.watch_status();
    let has_others = |status: &Status| status.voters() > 1;
    let Ok(others) = status.wait_for(has_others).await.map(|status| status.clone()) else { return };
    let urls = others.members.iter().filter_map(|member| member.peer_urls.first());
    let listed: Vec<_> =
        urls.filter_map(|url| Some(ServerUrl::parse(url).ok()?.listed())).collect();
    tracing::info!(
        "this server bootstrapped a cluster that now has {} voters: write `cluster-servers: \
         {listed:?}` (or the servers' names) and the `token` instead of `cluster-init` in its \
         configuration file, so that it rejoins if its card is replaced",
        others.voters()
    );
}

/// The check of a server that has a datastore and whose configuration names another server.
pub struct CopiedCardCheck {
    /// The disk, clock and source of randomness.
    pub env: Env,
    /// The data directory.
    pub path: std::path::PathBuf,
    /// The query to the configured server.
    pub query: RelationQuery,
    /// Whether this server is the only voter of its cluster.
    pub alone: bool,
    /// Whether the configuration has a token with which to join.
    pub has_token: bool,
}

/// Runs the check, and ends the instance if the card is a copy. It also runs while the server waits
/// for a quorum, because the other servers may be in a new cluster by now.
pub async fn watch(
    card_check: Option<CopiedCardCheck>,
    stopping: watch::Receiver<bool>,
) -> Result<AfterInstance, RecoveryError> {
    trouble::notice(None);
    let compared = async {
        match card_check {
            Some(card_check) => card_check.compare().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ended = compared => ended,
        () = stopped(stopping) => Ok(AfterInstance::Stop),
    }
}

impl CopiedCardCheck {
    /// Returns the check, or `None` if the server is still joining or its configuration names no
    /// server.
    pub fn of(config: &Config, env: &Env, dir: &DataDir, alone: bool) -> Option<Self> {
        let Identity { cluster, node, phase, .. } = dir.identity;
        let query = RelationQuery::of(config, CertificateOwner { cluster, node })?;
        if phase.joins() {
            return None;
        }

        // After a restore, the configured server is expected to rejoin this one.
        let resets = dir.store.read().and_then(|view| apply::resets(&view)).unwrap_or_default();
        let alone =
            alone && resets.last().is_none_or(|last| !last.restored || last.left.is_empty());
        let env = env.clone();
        let path = dir.path.clone();
        let has_token = config.token.is_some();
        Some(Self { env, path, query, alone, has_token })
    }

    async fn compare(&self) -> Result<AfterInstance, RecoveryError> {
        let clock = Arc::clone(&self.env.clock);
        let mut pause = BACKOFF_MIN;
        let mut has_warned = false;
        loop {
            match self.query.send(&NetworkDialer).await {
                Some(ServerRelation::Copy) if self.alone => return self.leave().await,
                // If the cluster has other members, they decide which of the two cards may stay.
                Some(ServerRelation::Copy | ServerRelation::SameCluster) => {
                    return std::future::pending().await;
                }
                Some(ServerRelation::OtherCluster(cluster)) => {
                    self.warn(&format!("belongs to another cluster ({cluster})"));
                    return std::future::pending().await;
                }
                None if self.alone && !has_warned => {
                    self.warn("is not a member of it, and does not respond");
                    has_warned = true;
                }
                None => {}
            }
            clock.sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }

    fn warn(&self, what: &str) {
        let server = &self.query.server;
        let own = self.query.own.cluster;
        trouble::notice(Some(format!(
            "not in the cluster of {server}, which the configuration names: run `k3s-server \
             join`, or remove `server`"
        )));
        announce!(
            EventId::LoneCluster,
            { fields::CLUSTER } = %own,
            "this server has data of the cluster {own}{}; the configured `server` {server} \
             {what}. Existing data takes precedence, so `server` has no effect\n  fix: to \
             join {server}, run `k3s-server join`, which quarantines this data; to keep it, \
             remove `server`",
            if self.alone { ", and is its only member" } else { "" }
        );
    }

    /// Requests that this copied card leaves its cluster and joins the configured server.
    async fn leave(&self) -> Result<AfterInstance, RecoveryError> {
        let server = &self.query.server;
        let text = format!(
            "{server} responds with this server's id, so this card is a copy of that \
                 server's card"
        );
        if !self.has_token {
            return Err(RecoveryError::Duplicate(text));
        }
        announce!(
            EventId::SetAside,
            "{text}. This server quarantines its data and joins as a new member"
        );
        leave_cluster::request(&self.env, &self.path).await?;
        Ok(AfterInstance::RestartWithNewId)
    }
}
