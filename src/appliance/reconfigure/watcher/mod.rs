//! The task that compares a server's files with the cluster's records. On the leader, it also
//! applies edits that all servers have, finishes token rotations, and starts catch-ups.

mod refusals;
mod token_notice;

use std::error::Error;
use std::time::Duration;

use super::apply::ApplySession;
use super::catch_up::CatchUpTask;
use super::hand_edits::{self, HandEdits};
use super::preview::{CLUSTER_ADDRESS, ClusterSettings};
use super::{records, rotation};
use crate::boards::config_report::{FileReport, UnappliedSetting};
use crate::boards::probe::FileQuery;
use crate::boards::{ReportRegistry, record};
use crate::rollout::RolloutCoordinator;
use crate::rollout::leader::sequencing;
use crate::rollout::record::settings::{SealedChange, SettingsChange};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::node::ChangeFlagRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::timings::Timings;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_k3s::shared_settings::shared_values::{self, SharedValues};
use k3s_server_k3s::{BoardRole, credentials};
use k3s_server_raft::{Node, Role};
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{ClusterFlags, Flag};
use k3s_server_store::apply;

const INTERVAL: Duration = Duration::from_secs(5);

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
        let mut catch_up = CatchUpTask::new(
            self.node.clone(),
            self.boards.clone(),
            ClientTarget::of(&self.config),
        );

        loop {
            task_health::rest(&*self.node.env().clock, Timings::of_process().pause(INTERVAL)).await;
            self.forget_refusals();
            self.relay_file_query();
            if let Err(error) = self.iterate(&mut catch_up).await {
                task_health::failed(error);
            }
        }
    }

    async fn iterate(&self, catch_up: &mut CatchUpTask) -> Fallible<()> {
        let Some((cluster, own)) = blocking(|| self.compare())? else { return Ok(()) };
        self.correct_refusals(&cluster.flags);
        catch_up.iterate(&cluster, &self.password.password()).await?;
        if self.node.status().role != Role::Leader {
            return Ok(());
        }

        self.record_flags_early(&cluster).await?;
        rotation::finish(&self.node, &self.config, &self.rollouts).await?;
        if sequencing::check_can_start(cluster.view.rollout.as_ref(), &cluster.view).is_ok() {
            self.apply_hand_edits(&cluster, &own).await?;
        }
        Ok(())
    }

    fn relay_file_query(&self) {
        let query = record::get::<FileQuery>(&self.node).ok().and_then(|record| record.value);
        FileQuery::publish(query.as_ref());
    }

    /// Publishes how the files differ from the records, and returns both.
    fn compare(&self) -> Fallible<Option<(ClusterSettings, SharedValues)>> {
        let Some(flags) = apply::flags(&self.node.store().read()?)? else { return Ok(None) };
        let cluster = ClusterSettings {
            view: self.rollouts.view().as_ref().clone(),
            flags: ClusterFlags::decode(&flags)?,
            address: record::get(&self.node)?.value.unwrap_or_default(),
            last: self.last_change(|_| true)?.unwrap_or_default(),
            ..ClusterSettings::default()
        };
        let files = shared_values::read_again(&self.config);
        let own = shared_values::of(&files, BoardRole::Server);
        let mut report =
            FileReport { token_changed: self.token_changed(), ..FileReport::default() };
        // The fixes of these conditions need the package's units. The journal warns in any case.
        if run_dir::own().is_some() {
            report.unapplied =
                own.iter().filter_map(|(key, values)| unapplied(&cluster, key, values)).collect();
        }
        self.boards.publish(&report);
        Ok(Some((cluster, own)))
    }

    /// Returns the change that was applied last, if its record `is_wanted` and can be decrypted.
    fn last_change(
        &self,
        is_wanted: impl Fn(&SealedChange) -> bool,
    ) -> Fallible<Option<SettingsChange>> {
        let Some(sealed) = record::get::<SealedChange>(&self.node)?.value.filter(is_wanted) else {
            return Ok(None);
        };
        let credentials = blocking(|| credentials::read(&self.config.db_dir))?;
        Ok(sealed.open(&credentials.key))
    }

    /// Stores the critical flags of a `config apply` that waits for a server's new card.
    async fn record_flags_early(&self, cluster: &ClusterSettings) -> Fallible<()> {
        let Some(rollout) = &cluster.view.rollout else { return Ok(()) };
        if !records::are_needed_early(rollout, &cluster.view) {
            return Ok(());
        }
        let Some(change) = self.last_change(|sealed| sealed.rollout == rollout.id)? else {
            return Ok(());
        };

        for (name, value) in change.flags {
            let stored = Flag::of_name(&name).and_then(|flag| cluster.flags.value(flag));
            if stored.is_some_and(|stored| stored.text() == value.from) {
                let mut client = AdminClient::new(ClientTarget::of(&self.config).open().await?);
                client.change_flag(ChangeFlagRequest { flag: name, value: value.to }).await?;
            }
        }
        Ok(())
    }

    /// Starts a rollout for the critical flags that were edited in every server's file.
    async fn apply_hand_edits(
        &self,
        local: &ClusterSettings,
        in_files: &SharedValues,
    ) -> Fallible<()> {
        let history = local.view.history;
        let stored = record::get::<HandEdits>(&self.node)?;
        let mut last_edits =
            stored.value.filter(|it| it.history == history).unwrap_or_default().values;
        if hand_edits::edits_to_apply(local, in_files, &last_edits).is_empty() {
            return Ok(());
        }

        // The local store may lag, so the decision is repeated with records from a quorum.
        let connection = ClientTarget::of(&self.config);
        let key = blocking(|| credentials::read(&self.config.db_dir))?.key;
        let session = ApplySession::open(&connection, &key).await?;
        let edits = hand_edits::edits_to_apply(&session.cluster, in_files, &last_edits);
        if edits.is_empty() {
            return Ok(());
        }

        // After a refusal the files still differ, and the command in that condition names the
        // cause.
        let Ok(preview) = session.cluster.preview(edits.clone()) else { return Ok(()) };
        let Some(plan) = preview.plan else { return Ok(()) };
        session.begin(self.node.env(), &plan, &preview.change).await?;
        let names = edits.keys().cloned().collect::<Vec<_>>().join(", ");
        tracing::info!("started a rollout, because every server's file has a new value of {names}");

        last_edits.extend(edits);
        let updated = HandEdits { history, values: last_edits };
        record::swap(&self.node, stored.revision, Some(&updated)).await?;
        Ok(())
    }
}

/// Returns how a file's values of a key differ from those that the cluster stores, if they do.
fn unapplied(cluster: &ClusterSettings, key: &str, values: &[String]) -> Option<UnappliedSetting> {
    // A cluster that has never had an address is about to store the file's.
    let is_optional =
        key == CLUSTER_ADDRESS && (values.is_empty() || cluster.address == Default::default());
    let stored = cluster.stored(key)?;
    if is_optional || stored == values {
        return None;
    }

    Some(UnappliedSetting {
        key: key.to_owned(),
        in_file: values.join(","),
        in_cluster: stored.join(","),
        is_old: cluster.had(key, values),
    })
}
