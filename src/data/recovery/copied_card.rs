//! Checks that this server is in the cluster that `server:` names: a cloned card leaves, a separate
//! cluster logs a warning.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::configured_server::{RelationQuery, ServerRelation};
use super::instance_end::HealError;
use super::instance_end::{Next, stopped};
use super::leave_cluster;
use crate::data_dir::DataDir;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields, trouble};
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::NetworkDialer;
use k3s_server_cluster::pki::CertificateOwner;
use k3s_server_raft::{Node, Status};
use k3s_server_settings::config::Config;
use k3s_server_store::apply;

/// Between two questions to a server that does not answer.
const PAUSE_FIRST: Duration = Duration::from_secs(2);
const PAUSE_LAST: Duration = Duration::from_secs(60);

/// Tells the server that bootstrapped the cluster how its file should go on, once others are there.
/// With a new card it bootstraps a second cluster otherwise, unless the others call it in time.
pub async fn advise_founder(node: Node) {
    let mut status = node.watch_status();
    let has_others = |status: &Status| 1 < status.voters();
    let Ok(others) = status.wait_for(has_others).await.map(|status| status.clone()) else { return };
    let other = others.members.iter().find(|member| member.id != others.node && !member.learner);
    if let Some(other) = other {
        let name = &other.name;
        tracing::info!(
            "this server bootstrapped a cluster that has {} voters by now: write `server: https://{name}:6443` (or that server's address) instead of `cluster-init` into its configuration file, so that it joins again if its card is replaced",
            others.voters()
        );
    }
}

/// A server with a datastore, whose file names another one.
pub struct CopiedCardCheck {
    /// The host.
    pub env: Env,
    /// The data directory.
    pub path: std::path::PathBuf,
    /// What to ask the configured server.
    pub question: RelationQuery,
    /// No other node votes in this server's cluster.
    pub alone: bool,
    /// Whether it has what it takes to join.
    pub has_token: bool,
}

/// Runs beside the server, also while that waits for a quorum: the others may be in a new cluster
/// by now. Ends its instance when the card is a copy.
pub async fn watch(
    placed: Option<CopiedCardCheck>,
    stopping: watch::Receiver<bool>,
) -> Result<Next, HealError> {
    trouble::notice(None);
    let compared = async {
        match placed {
            Some(placed) => placed.compare().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        ended = compared => ended,
        () = stopped(stopping) => Ok(Next::Stop),
    }
}

impl CopiedCardCheck {
    /// Nothing for a server that is still on its way in, nor where the file names no other one.
    pub fn of(config: &Config, env: &Env, dir: &DataDir, alone: bool) -> Option<Self> {
        let Identity { cluster, node, phase, .. } = dir.identity;
        let question = RelationQuery::of(config, CertificateOwner { cluster, node })
            .filter(|_| !phase.joins())?;
        // The named server follows a restore on this one, also if it is off now.
        let resets = dir.store.read().and_then(|view| apply::resets(&view)).unwrap_or_default();
        let alone = alone && resets.last().is_none_or(|last| !last.calls && !last.followed);
        let (env, path, has_token) = (env.clone(), dir.path.clone(), config.token.is_some());
        Some(Self { env, path, question, alone, has_token })
    }

    async fn compare(&self) -> Result<Next, HealError> {
        let (clock, mut pause, mut told) = (Arc::clone(&self.env.clock), PAUSE_FIRST, false);
        loop {
            match self.question.ask(&NetworkDialer).await {
                Some(ServerRelation::Copy) if self.alone => return self.leave().await,
                // With others in the cluster, they tell which of the two may stay.
                Some(ServerRelation::Copy | ServerRelation::Fellow) => {
                    return std::future::pending().await;
                }
                Some(ServerRelation::OtherCluster(cluster)) => {
                    self.tell(&format!("belongs to another cluster ({cluster})"));
                    return std::future::pending().await;
                }
                None if self.alone && !told => {
                    self.tell("is not a member of it, and does not answer now");
                    told = true;
                }
                None => {}
            }
            clock.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_LAST);
        }
    }

    fn tell(&self, what: &str) {
        let (server, own) = (&self.question.server, self.question.own.cluster);
        trouble::notice(Some(format!(
            "not in the cluster of {server}, which its file names: run `k3s-server join`, or remove `server`"
        )));
        announce!(
            EventId::LoneCluster,
            { fields::CLUSTER } = %own,
            "this server has data of the cluster {own}{}; {server}, which its file names in `server`, {what}. The data counts, so `server` has no effect\n  fix: to join {server}, run `k3s-server join`, which sets this data aside in its directory; to stay, remove `server`",
            if self.alone { ", and is alone in it" } else { "" }
        );
    }

    /// A copied card whose file says where it belongs.
    async fn leave(&self) -> Result<Next, HealError> {
        let server = &self.question.server;
        let text =
            format!("{server} answers with this server's id: this card is a copy of that one's");
        if !self.has_token {
            return Err(HealError::Duplicate(text));
        }
        announce!(
            EventId::SetAside,
            "{text}. Its data is set aside, and this server joins as one of its own"
        );
        leave_cluster::ask(&self.env, &self.path).await?;
        Ok(Next::BeginAnew)
    }
}
