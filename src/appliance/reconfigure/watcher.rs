//! The task that compares a server's files with the cluster's records. On the leader, it also
//! applies edits that all servers have, and finishes token rotations.

use std::error::Error;
use std::fs;
use std::time::Duration;

use super::apply::ApplySession;
use super::hand_edits::{self, HandEdits};
use super::preview::{CLUSTER_ADDRESS, ClusterSettings};
use super::rotation;
use crate::boards::config_report::{FileReport, RefusedServers, UnappliedSetting};
use crate::boards::{ReportRegistry, record};
use crate::rollout::RolloutCoordinator;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::unix_seconds;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::Token;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_k3s::credentials;
use k3s_server_k3s::existing_config::shared_values::{self, SharedValues};
use k3s_server_raft::{Node, Role};
use k3s_server_settings::config::{Config, MergedSettings};
use k3s_server_settings::critical_flags::ClusterFlags;
use k3s_server_store::apply;

const INTERVAL: Duration = Duration::from_secs(5);

/// The time for which a change of the token is reported.
const TOKEN_NOTICE: Duration = Duration::from_hours(24);

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The inputs of the task.
pub struct ConfigWatcher {
    pub node: Node,
    pub boards: ReportRegistry,
    pub rollouts: RolloutCoordinator,
    pub config: Config,
    /// The password of the cluster's token.
    pub password: Current,
}

impl ConfigWatcher {
    /// Runs for as long as the node runs.
    pub async fn run(self) {
        loop {
            task_health::rest(&*self.node.env().clock, Timings::of_process().pause(INTERVAL)).await;
            self.forget_refusals();
            if let Err(error) = self.iterate().await {
                task_health::failed(error);
            }
        }
    }

    async fn iterate(&self) -> Fallible<()> {
        let Some((cluster, own)) = blocking(|| self.compare())? else { return Ok(()) };
        if self.node.status().role != Role::Leader {
            return Ok(());
        }
        rotation::finish(&self.node, &self.config, &self.rollouts).await?;
        if cluster.view.rollout.is_none() {
            self.apply_hand_edits(&cluster, &own).await?;
        }
        Ok(())
    }

    fn forget_refusals(&self) {
        let Some(RefusedServers(mut refused)) = self.boards.own() else { return };
        let (servers, view) = (self.boards.all(), self.rollouts.view());
        let now = unix_seconds(self.node.env().clock.wall()).cast_signed();
        refused.retain(|name, it| {
            it.is_current(&servers, now)
                && view.board(name).is_none_or(|it| !it.is_worker || it.state.is_none())
        });
        self.boards.publish(&RefusedServers(refused));
    }

    /// Publishes how the files differ from the records, and returns both.
    fn compare(&self) -> Fallible<Option<(ClusterSettings, SharedValues)>> {
        let Some(flags) = apply::flags(&self.node.store().read()?)? else { return Ok(None) };
        let cluster = ClusterSettings {
            view: self.rollouts.view(),
            flags: ClusterFlags::decode(&flags)?,
            address: record::get(&self.node)?.value.unwrap_or_default(),
            ..ClusterSettings::default()
        };
        let files = shared_values::read_again(&self.config);
        let own = shared_values::of(&files, false);
        let mut report =
            FileReport { token_changed: self.token_changed(), ..FileReport::default() };
        // The fixes of these conditions need the package's units. The journal warns in any case.
        if run_dir::own().is_some() {
            report.unapplied =
                own.iter().filter_map(|(key, values)| unapplied(&cluster, key, values)).collect();
            report.has_other_token = self.has_other_token(&files);
        }
        self.boards.publish(&report);
        Ok(Some((cluster, own)))
    }

    fn has_other_token(&self, files: &MergedSettings) -> bool {
        let text = match files.one("token-file") {
            Some(path) => fs::read_to_string(&path.text).ok(),
            None => files.one("token").map(|it| it.text.clone()),
        };
        let token = text.and_then(|text| Token::parse(text.trim()).ok());
        token.is_some_and(|it| !it.password.equals(&self.password.password()))
    }

    /// Returns the time of a recent rotation. A join or a restore also writes the token file, but
    /// leaves no other token as the latest previous one.
    fn token_changed(&self) -> Option<i64> {
        let at = fs::metadata(self.config.db_dir.join(TOKEN)).ok()?.modified().ok()?;
        self.node.env().clock.wall().duration_since(at).ok().filter(|age| *age < TOKEN_NOTICE)?;
        let former = k3s_server_cluster::token::former(self.node.env(), &self.config.db_dir);
        let is_new = !former.first()?.equals(&self.password.password());
        is_new.then(|| unix_seconds(at).cast_signed())
    }

    async fn apply_hand_edits(&self, seen: &ClusterSettings, own: &SharedValues) -> Fallible<()> {
        let (found, history) = (record::get::<HandEdits>(&self.node)?, seen.view.history);
        let mut tried = found.value.filter(|it| it.history == history).unwrap_or_default().values;
        if hand_edits::edits_to_apply(seen, own, &tried).is_empty() {
            return Ok(());
        }
        let (connection, key) = (
            ClientTarget::of(&self.config),
            blocking(|| credentials::read(&self.config.db_dir))?.key,
        );
        let session = ApplySession::open(&connection, &key).await?;
        let edits = hand_edits::edits_to_apply(&session.cluster, own, &tried);
        // After a refusal the files still differ, and the command in that condition names the
        // cause.
        let Ok(preview) = session.cluster.preview(edits.clone()) else { return Ok(()) };
        let Some(plan) = preview.plan.filter(|_| !edits.is_empty()) else { return Ok(()) };
        session.begin(self.node.env(), &plan, &preview.change).await?;
        let names = edits.keys().cloned().collect::<Vec<_>>().join(", ");
        tracing::info!("started a rollout, because every server's file has a new value of {names}");
        tried.extend(edits);
        Ok(record::swap(&self.node, found.revision, Some(&HandEdits { history, values: tried }))
            .await
            .map(drop)?)
    }
}

fn unapplied(cluster: &ClusterSettings, key: &str, values: &[String]) -> Option<UnappliedSetting> {
    // A cluster that has never had an address is about to store the file's.
    let is_optional =
        key == CLUSTER_ADDRESS && (values.is_empty() || cluster.address == Default::default());
    let stored = cluster.stored(key).filter(|stored| stored != values && !is_optional)?;
    Some(UnappliedSetting {
        key: key.to_owned(),
        in_file: values.join(","),
        in_cluster: stored.join(","),
        is_old: cluster.had(key, values),
    })
}
