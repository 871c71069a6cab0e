//! The feature process's task for volume backups. It publishes their state, starts the store and
//! the agent through files in `/run`, and repeats what a restore of the datastore has undone. On
//! one server it also applies the default or `volume-backups`, and ends the holds of interrupted
//! commands.
//!
//! On a cluster without a policy or a PersistentVolume, the task only looks for those. It writes
//! nothing, and publishes only its `StoreFacts`.

mod cache;
pub(crate) mod reading;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use self::cache::StateCache;
use crate::daemon::sealing::Sealer;
use crate::model::failure::{Context as _, Result, VolumeFailure};
use crate::model::protocol::store_address;
use crate::model::records::{BackupPolicy, BoardSurvey};
use crate::model::secrets;
use crate::model::secrets::StoreFacts;
use crate::model::state::{self, VolumeClusterState, VolumeHost};
use crate::rules::carry_over::RememberedVolumes;
use crate::rules::changes::{self, VolumeChanges};
use crate::rules::policy::{DueChange, PolicyChange};
use crate::rules::{jobs, policy, schedule, survey, trial};
use crate::store::StoreSettings;
use k3s_server_appliance::boards::ReportedBoard;
use k3s_server_appliance::boards::record::RevisedRecord;
use k3s_server_appliance::boards::volume_jobs::VolumeJobs;
use k3s_server_appliance::conditions::{Condition, Kind, Severity, VolumeReport};
use k3s_server_appliance::feature_client::{FeatureClient, Leadership};
use k3s_server_base::env::{Env, host, small_file};
use k3s_server_base::formatting::unix;
use k3s_server_base::timings::Timings;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::secret::{self, SecretError};
use k3s_server_k3s::storage::disks;
use k3s_server_settings::config::S3Texts;

pub use settings::MonitorSettings;

/// The file in the daemon's runtime directory that keeps the store running.
const STORE_FILE: &str = "volume-store";

const INTERVAL_WHEN_UNUSED: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

/// The time for which no job is looked for while no board has one and the state is unchanged.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The time after which the writes of one iteration are left to the next.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The task's state between two iterations.
struct Monitor {
    client: FeatureClient,
    env: Env,
    settings: MonitorSettings,
    sealer: Sealer,
    remembered: RememberedVolumes,
    /// The nodes whose boards were reachable in the last iteration.
    reachable: BTreeSet<String>,
    cache: StateCache,
    /// The end of the current [`QUIET_TIME`].
    quiet_until: Option<Instant>,
}

/// Runs the task for as long as the process runs. It blocks its thread.
pub async fn run(client: FeatureClient, settings: MonitorSettings) {
    let env = host::env();
    let mut monitor = Monitor {
        sealer: Sealer::new(&settings.db_dir, &settings.data_dir),
        remembered: RememberedVolumes::read(&env, &settings.db_dir, settings.cluster_id.clone()),
        reachable: BTreeSet::new(),
        cache: StateCache::default(),
        quiet_until: None,
        client,
        env,
        settings,
    };
    loop {
        monitor.iterate().await.unwrap_or_else(task_health::failed);
        let is_used = monitor.remembered.have_backups_begun();
        let interval = if is_used { INTERVAL } else { INTERVAL_WHEN_UNUSED };
        task_health::rest(&*monitor.env.clock, Timings::of_process().pause(interval)).await;
    }
}

/// The report sections that stand for a monitor that has stopped.
pub struct StoppedMonitor {
    pub facts: StoreFacts,
    pub jobs: Option<VolumeJobs>,
}

impl StoppedMonitor {
    /// Derives them from the monitor's last sections. The store still runs and takes copies, and a
    /// rollout still waits for a restore, but no board is started for a job that may be done.
    pub fn after(facts: StoreFacts, jobs: Option<VolumeJobs>) -> Self {
        Self { facts: StoreFacts { is_monitor_stopped: true, ..facts }, jobs: jobs.map(outdated) }
    }
}

fn outdated(jobs: VolumeJobs) -> VolumeJobs {
    VolumeJobs { boards: BTreeSet::new(), is_outdated: true, ..jobs }
}

/// Withdraws the results of a monitor that has stopped in a process that goes on.
pub fn withdraw(client: &FeatureClient) {
    client.withdraw::<VolumeReport>();
    let Some(facts) = client.published() else { return };

    let stopped = StoppedMonitor::after(facts, client.published());
    client.publish(&stopped.facts);
    if let Some(jobs) = &stopped.jobs {
        client.publish(jobs);
    }
}

impl Monitor {
    const fn state(&self) -> &VolumeClusterState {
        &self.cache.read.state
    }

    async fn iterate(&mut self) -> Result<()> {
        let reports = self.client.reports().await.inspect_err(|_| self.outdate_jobs());
        let reports = reports.cannot("read the servers' reports")?;
        let now = unix(self.env.clock.wall());
        let has_changed = match self.cache.refresh(&self.client, &reports, now).await {
            Ok(has_changed) => has_changed,
            Err(failure) => {
                self.outdate_jobs();
                // The passwords must follow a new token even beside a record that cannot be read.
                let state = reading::without_volumes(&self.client.view(), &reports, now)?;
                self.sealer.iterate(&self.client, &state, &self.settings.facts).await?;
                return Err(failure);
            }
        };
        task_health::report_own(self.cache.read.left_out.fault());
        if let Some(failure) = &self.cache.read.undecodable {
            task_health::failed(failure);
        }

        let state = &self.cache.read.state;
        let sealed = self.sealer.iterate(&self.client, state, &self.settings.facts).await;
        sealed.unwrap_or_else(task_health::failed);

        if let Some(policy) = state.policy.clone().filter(BackupPolicy::has_begun) {
            let is_quiet = self.quiet_until.is_some_and(|end| self.env.clock.now() < end);
            if has_changed || !is_quiet {
                self.publish_and_start_units(&policy, &reports)?;
            }
        } else {
            let may_be_due = self.may_need_policy();
            self.publish_without_policy(may_be_due, &reports)?;
            if !may_be_due {
                return Ok(());
            }
        }

        self.remember().await?;
        // Without a leader these writes would only wait, and other conditions report that.
        if self.client.leadership() == Leadership::NoLeader {
            return Ok(());
        }
        tokio::time::timeout(WRITE_TIMEOUT, self.write(&reports)).await.unwrap_or(Ok(()))
    }

    /// Keeps workers and rollouts from acting on jobs that this monitor can no longer update.
    fn outdate_jobs(&mut self) {
        self.quiet_until = None;
        if let Some(jobs) = self.client.published() {
            self.client.publish(&outdated(jobs));
        }
    }

    /// Stores what a restore of the datastore could undo.
    async fn remember(&mut self) -> Result<()> {
        let mut updated = self.remembered.clone();
        updated.observe(self.state(), self.state().policy_revision);
        if updated != self.remembered {
            updated.write(&self.env, &self.settings.db_dir).await?;
            self.remembered = updated;
        }
        Ok(())
    }

    async fn write(&mut self, reports: &[ReportedBoard]) -> Result<()> {
        let state = &self.cache.read.state;
        let datastore = self.client.target();
        let policy = RevisedRecord { value: state.policy.clone(), revision: state.policy_revision };

        let reapplied = self.remembered.reapply(&self.client, state, &policy).await;
        survey_after_start(datastore, state, &mut self.reachable).await;
        if is_maintainer(state, reports) {
            maintain(&self.client, state).await?;
        }
        reapplied
    }

    /// Returns whether the cluster has a policy or a PersistentVolume, this server remembers a
    /// policy, or a server's file has `volume-backups`.
    fn may_need_policy(&self) -> bool {
        let state = self.state();
        state.policy.is_some()
            || self.cache.read.has_volume_objects
            || self.remembered.has_policy()
            || state.boards.iter().any(|server| PolicyChange::configured_on(server).is_some())
    }

    /// Publishes the conditions of a cluster whose backups have not begun, and stops the store.
    fn publish_without_policy(
        &self,
        may_need_policy: bool,
        reports: &[ReportedBoard],
    ) -> Result<()> {
        let Self { client, cache, .. } = self;
        // A restore of the datastore can remove the policy.
        if client.published::<VolumeJobs>().is_some() {
            client.publish(&VolumeJobs::default());
        }

        let mut report = VolumeReport::default();
        if may_need_policy {
            report.conditions.clone_from(&cache.report.conditions);
            report.lacks_copies = cache.report.lacks_copies;
        }
        report.conditions.extend(self.unmounted_storage(reports));
        if report != VolumeReport::default() || client.published::<VolumeReport>().is_some() {
            client.publish(&report);
        }

        keep_store_running(None)
    }

    /// Publishes the state of the backups, and starts the store and the agent if they have work.
    fn publish_and_start_units(
        &mut self,
        policy: &BackupPolicy,
        reports: &[ReportedBoard],
    ) -> Result<()> {
        self.quiet_until = None;

        let s3 = self.s3_settings()?;
        let bucket = match s3.read() {
            Ok(settings) if s3.is_on() => Some(format!("{}/{}", settings.bucket, settings.folder)),
            Ok(_) | Err(_) => None,
        };
        let has_s3 = bucket.is_some();

        let state = self.state();
        let with_jobs = schedule::nodes_with_jobs(state);
        let has_work = |board: &&VolumeHost| {
            survey::is_due(state, board)
                || with_jobs.contains(&&*board.node)
                || (board.is_up && state.has_space_job(&board.name))
        };
        let busy = state.boards.iter().filter(has_work).map(|board| board.name.clone());
        let jobs = VolumeJobs {
            boards: busy.collect(),
            restored_claim: jobs::restored_claim(state).map(str::to_owned),
            is_outdated: false,
            has_s3,
            bucket,
        };
        self.client.publish(&jobs);

        let mut report = self.cache.report.clone();
        if let Some(unmounted) = self.unmounted_storage(reports)
            && report.conditions.iter().all(|known| known.key() != unmounted.key())
        {
            report.conditions.push(unmounted);
        }
        self.client.publish(&report);

        let Some(local) = reports.iter().find(|report| report.is_own) else { return Ok(()) };
        let name = &local.member.name;
        let is_used = policy.is_enabled || state.trial_server().is_some();
        if is_used || !jobs.boards.is_empty() || store_has_upkeep(state, name) {
            let s3 = if has_s3 { Some(&s3) } else { None };
            keep_store_running(Some(&self.store_settings(local, s3)))?;
        } else {
            keep_store_running(None)?;
        }

        if jobs.boards.contains(name) {
            start_agent(local, reports, self.client.target())?;
        } else if jobs.boards.is_empty() {
            self.quiet_until = Some(self.env.clock.now() + Timings::of_process().pause(QUIET_TIME));
        }
        Ok(())
    }

    /// Returns the condition for a storage path whose disk is not mounted on this server. K3s waits
    /// for that disk at its start, but one that is already running creates new volumes on the card.
    fn unmounted_storage(&self, reports: &[ReportedBoard]) -> Option<Condition> {
        let path = Path::new(&self.settings.storage_path);
        if !path.is_absolute() {
            return None;
        }
        let missing = disks::find_missing(&[path])?;
        let name = reports.iter().find(|report| report.is_own)?.member.name.clone();

        let id = Kind::VolumeDirectoryMissing.id().to_owned();
        let earlier = self.client.published::<VolumeReport>().unwrap_or_default().conditions;
        let since = earlier.iter().find(|it| it.id == id).map(|it| it.since);
        Some(Condition {
            id,
            severity: Severity::Warning,
            since: since.unwrap_or_else(|| unix(self.env.clock.wall())),
            sentence: format!("The volumes on {name} cannot be used, because {missing}"),
            remedy: VolumeFailure::unmounted(&name, missing.mount_point()).fix?,
            app: None,
            is_independent: true,
            board: Some(name),
        })
    }

    /// Returns this server's settings for S3, together with those in the Secret that they name.
    fn s3_settings(&self) -> Result<S3Texts> {
        let configured = self.settings.s3();
        let Some(name) = configured.secret() else { return Ok(configured) };

        let view = self.client.view();
        match secret::s3_with(&|key| Ok(view.get(key)?.map(|stored| stored.value)), name) {
            Ok(in_secret) => Ok(configured.under(&S3Texts::new(in_secret))),
            Err(SecretError::Read(error)) => Err(error).cannot("read the settings for S3"),
            // The backups of the datastore report a Secret that cannot be used.
            Err(_) => Ok(configured),
        }
    }

    fn store_settings(&self, local: &ReportedBoard, s3: Option<&S3Texts>) -> StoreSettings {
        let datastore = self.client.target();
        let s3_pairs = s3.into_iter().flat_map(S3Texts::pairs);
        StoreSettings {
            name: local.member.name.clone(),
            addresses: local.member.peer_urls.iter().filter_map(|url| store_address(url)).collect(),
            endpoints: datastore.endpoints.clone(),
            tls: datastore.files.authority.parent().map(Path::to_owned).unwrap_or_default(),
            s3: s3_pairs.map(|(key, text)| (key.into(), text.into())).collect(),
            data_dir: Some(self.settings.data_dir.clone()),
            is_trial: self.settings.facts.is_trial,
        }
    }
}

/// Returns whether this server has to [`maintain`] the records, because it is the first one whose
/// monitor runs.
fn is_maintainer(state: &VolumeClusterState, reports: &[ReportedBoard]) -> bool {
    let has_monitor = |board: &&VolumeHost| {
        board.is_up && board.facts.as_ref().is_some_and(|facts| !facts.is_monitor_stopped)
    };
    let first = state.boards.iter().find(has_monitor);
    let local = reports.iter().find(|report| report.is_own);
    first.map(|board| board.member) == local.map(|report| report.member.id.get())
}

/// Makes the writes that only one server has to make.
async fn maintain(client: &FeatureClient, state: &VolumeClusterState) -> Result<()> {
    let datastore = client.target();
    trial::take_over(datastore, state).await?;
    if policy::due(state).is_some() {
        match policy::apply_due(datastore).await? {
            Some(DueChange::Configured(_)) => {
                tracing::info!("applied `volume-backups` of the servers' configuration");
            }
            Some(DueChange::Default) => tracing::info!(
                "volumes are copied to another server from now on; `k3s-server volume disable` \
                 turns that off"
            ),
            None => {}
        }
    }
    for volume in state.volumes.values().filter(|it| changes::is_hold_abandoned(state, it)) {
        let state = state.with_users_of(&client.view(), volume)?;
        let mut changes = VolumeChanges::to(&state);
        changes.end_hold(volume);
        if state::commit(datastore, changes.into_transaction()).await? {
            tracing::info!(
                "{}: its pods may start again, because no restore is running",
                volume.claim
            );
        }
    }
    for volume in state.bound_volumes().filter(|it| state.records.contains_key(&it.name)) {
        let remembered = &state.record(&volume.name).claim_annotations;
        if let Some(claim) =
            state.claims.get(&volume.claim).filter(|it| it.annotations != *remembered)
        {
            let mut changes = VolumeChanges::to(state);
            changes.record(&volume.name).claim_annotations.clone_from(&claim.annotations);
            state::commit(datastore, changes.into_transaction()).await?;
        }
    }
    Ok(())
}

/// Makes a survey due on each board that has become reachable, because it may have another card.
async fn survey_after_start(
    datastore: &ClientTarget,
    state: &VolumeClusterState,
    reachable: &mut BTreeSet<String>,
) {
    let now = state.boards.iter().filter(|board| board.is_up).map(|board| board.node.clone());
    let now: BTreeSet<_> = now.collect();
    for node in now.difference(reachable) {
        if let Some(last) = state.surveys.get(node).filter(|last| last.time != 0) {
            let outdated = BoardSurvey { time: 0, ..last.clone() };
            // The periodic survey makes up for a write that fails.
            drop(state::commit(datastore, survey::storing(node, &outdated)).await);
        }
    }
    *reachable = now;
}

/// Returns whether a server's store may have to delete copies, to free space for a requested
/// backup, or to change the password.
fn store_has_upkeep(state: &VolumeClusterState, server: &str) -> bool {
    let mut repositories = state.records.values().flat_map(|(record, _)| &record.repositories);
    repositories.any(|it| it.forgotten.is_some() || it.is_waiting_for_space())
        || state.pending_password_changes().iter().any(|it| state.is_served_by(&it.target, server))
}

fn start_agent(
    local: &ReportedBoard,
    reports: &[ReportedBoard],
    datastore: &ClientTarget,
) -> Result<()> {
    let request = secrets::credentials_of_server(datastore, local, reports)?;
    request.submit().cannot("start the volume agent")
}

/// Writes or removes the store's settings. The store runs for as long as they exist.
fn keep_store_running(settings: Option<&StoreSettings>) -> Result<()> {
    let Some(path) = run_dir::own().map(|own| own.join(STORE_FILE)) else { return Ok(()) };
    let done = match settings.map(|it| serde_json::to_vec(it).unwrap_or_default()) {
        Some(wanted) if fs::read(&path).is_ok_and(|found| found == wanted) => Ok(()),
        Some(wanted) => small_file::publish(&path, &wanted, 0o600),
        None => small_file::withdraw(&path).map(drop),
    };
    done.cannot(format!("update {}", path.display()))
}
