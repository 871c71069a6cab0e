//! The daemon's task for volume backups. It publishes their state, starts the store and the
//! agent through files in `/run`, and repeats what a restore of the datastore has undone. On
//! one server it also applies the default or `volume-backups`, and ends the holds of interrupted
//! commands.
//!
//! On a cluster without a policy or a PersistentVolume, the task only looks for those, on a tick
//! that it shares with the other background tasks. It writes nothing, and publishes only its
//! `StoreFacts`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::carry_over::RememberedVolumes;
use crate::changes::{self, VolumeChanges};
use crate::failure::{Context as _, Result, VolumeFailure};
use crate::policy::{DueChange, PolicyChange};
use crate::protocol::store_address;
use crate::records::{BackupPolicy, BoardSurvey};
use crate::routine_writes::{self, WriteEffect};
use crate::sealing::Sealer;
use crate::secrets::StoreFacts;
use crate::state::{self, PREFIXES, VolumeClusterState, VolumeHost};
use crate::store::StoreSettings;
use crate::{jobs, policy, report, schedule, secrets, survey, trial};
use k3s_server_appliance::boards::volume_jobs::{AgentRequest, VolumeJobs};
use k3s_server_appliance::boards::{ReportRegistry, ReportedBoard, record};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_appliance::conditions::{Condition, Kind, Severity, VolumeReport};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{host, small_file};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::timings::Timings;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::AuthorityHash;
use k3s_server_k3s::node_sync::decoded::KeysVersion;
use k3s_server_k3s::objects::schema::PersistentVolume;
use k3s_server_k3s::objects::{self, Object as _, secret};
use k3s_server_k3s::storage::disks;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, S3Texts};
use k3s_server_store::mvcc::ReadTxn;

/// The file in the daemon's runtime directory that keeps the store running.
const STORE_FILE: &str = "volume-store";

const INTERVAL_WHEN_UNUSED: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

/// The time for which no job is looked for while no board has one and the state is unchanged.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The time after which the writes of one iteration are left to the next.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The seconds after which a report is computed again although only the time has changed.
const REPORT_AGE_MAX: u64 = 30;

pub(crate) const BEFORE_ALL_WRITES: i64 = 0;

/// The task's state between two iterations.
struct Monitor {
    node: Node,
    boards: ReportRegistry,
    config: Config,
    remembered: Option<RememberedVolumes>,
    /// The nodes whose boards were reachable in the last iteration.
    reachable: BTreeSet<String>,
    cache: StateCache,
    /// The end of the current [`QUIET_TIME`].
    quiet_until: Option<Instant>,
}

/// Runs the task for as long as the node runs.
pub async fn run(node: Node, boards: ReportRegistry, config: Config) {
    let mut sealer = Sealer::default();
    let mut monitor = Monitor {
        node,
        boards,
        config,
        remembered: None,
        reachable: BTreeSet::new(),
        cache: StateCache::default(),
        quiet_until: None,
    };
    loop {
        let Monitor { node, boards, config, .. } = &monitor;
        sealer.iterate(node, boards, config).await.unwrap_or_else(task_health::failed);
        boards.caught_up().await;
        if let Err(failure) = monitor.iterate().await {
            task_health::failed(failure);
        }
        let is_used =
            monitor.remembered.as_ref().is_some_and(RememberedVolumes::have_backups_begun);
        let interval = if is_used { INTERVAL } else { INTERVAL_WHEN_UNUSED };
        task_health::rest(&*monitor.node.env().clock, Timings::of_process().pause(interval)).await;
    }
}

impl Monitor {
    async fn iterate(&mut self) -> Result<()> {
        let policy = record::get::<BackupPolicy>(&self.node).cannot("read the policy")?;
        if self.remembered.is_none() {
            self.remembered = blocking(|| self.read_remembered());
        }

        if let Some(policy) = policy.value.as_ref().filter(|policy| policy.has_begun()) {
            blocking(|| self.publish_and_start_units(policy))?;
        } else {
            let may_be_due = policy.value.is_some() || blocking(|| self.may_need_policy())?;
            blocking(|| self.publish_without_policy(may_be_due))?;
            if !may_be_due {
                return Ok(());
            }
        }

        let state = &self.cache.state;
        let Some(remembered) = &mut self.remembered else { return Ok(()) };
        let mut updated = remembered.clone();
        updated.observe(state, policy.revision);
        if updated != *remembered {
            updated.write(self.node.env(), &self.config.db_dir).await?;
            *remembered = updated;
        }

        // Without a leader these writes would only wait, and other conditions report that.
        if self.node.status().leader.is_none() {
            return Ok(());
        }

        let is_maintainer = is_maintainer(state, &self.boards);
        let datastore = ClientTarget::of(&self.config);
        let writes = async {
            let reapplied = remembered.reapply(&datastore, state, &policy).await;
            survey_after_start(&datastore, state, &mut self.reachable).await;
            if is_maintainer {
                maintain(&datastore, state).await?;
            }
            reapplied
        };
        tokio::time::timeout(WRITE_TIMEOUT, writes).await.unwrap_or(Ok(()))
    }

    fn read_remembered(&self) -> Option<RememberedVolumes> {
        let cluster = self.node.store().read().ok()?.cluster_id()?.to_string();
        Some(RememberedVolumes::read(self.node.env(), &self.config.db_dir, cluster))
    }

    /// Returns whether the cluster has a PersistentVolume, this server remembers a policy, or a
    /// server's file has `volume-backups`.
    fn may_need_policy(&self) -> Result<bool> {
        let view = self.node.store().read().cannot("read the datastore")?;
        let volumes = KeysVersion::of(&view, &[PersistentVolume::PREFIX]);
        if volumes.cannot("read the datastore")?.count > 0
            || self.remembered.as_ref().is_some_and(RememberedVolumes::has_policy)
        {
            return Ok(true);
        }

        let unused_time = 0;
        let servers = VolumeClusterState::new(&[], &self.boards.all(), unused_time)?.boards;
        Ok(servers.iter().any(|server| PolicyChange::configured_on(server).is_some()))
    }

    /// Publishes the conditions of a cluster whose backups have not begun, and stops the store.
    fn publish_without_policy(&mut self, may_need_policy: bool) -> Result<()> {
        let Self { node, boards, config, cache, .. } = self;
        // A restore of the datastore can remove the policy.
        if boards.own::<VolumeJobs>().is_some() {
            boards.publish(&VolumeJobs::default());
        }

        let mut report = VolumeReport::default();
        if may_need_policy {
            cache.refresh(node, &boards.all())?;
            report.conditions.clone_from(&cache.report.conditions);
            report.lacks_copies = cache.report.lacks_copies;
        }
        report.conditions.extend(unmounted_storage(boards, config));
        if report != VolumeReport::default() || boards.own::<VolumeReport>().is_some() {
            boards.publish(&report);
        }

        keep_store_running(None)
    }

    /// Publishes the state of the backups, and starts the store and the agent if they have work.
    fn publish_and_start_units(&mut self, policy: &BackupPolicy) -> Result<()> {
        let Self { node, boards, config, cache, quiet_until, .. } = self;
        let reports = boards.all();
        let now = node.env().clock.now();
        let has_changed = cache.refresh(node, &reports)?;
        if !has_changed && quiet_until.is_some_and(|end| now < end) {
            return Ok(());
        }
        *quiet_until = None;

        let s3 = s3_settings(node, config)?;
        let bucket = match s3.read() {
            Ok(settings) if s3.is_on() => Some(format!("{}/{}", settings.bucket, settings.folder)),
            Ok(_) | Err(_) => None,
        };
        let has_s3 = bucket.is_some();

        let state = &cache.state;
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
            has_s3,
            bucket,
        };
        boards.publish(&jobs);

        let mut report = cache.report.clone();
        if let Some(unmounted) = unmounted_storage(boards, config)
            && report.conditions.iter().all(|known| known.key() != unmounted.key())
        {
            report.conditions.push(unmounted);
        }
        boards.publish(&report);

        let Some(local) = reports.iter().find(|report| report.is_own) else { return Ok(()) };
        let name = &local.member.name;
        let datastore = ClientTarget::of(config);
        let is_used = policy.is_enabled || state.trial_server().is_some();
        if is_used || !jobs.boards.is_empty() || store_has_upkeep(state, name) {
            let s3 = if has_s3 { Some(&s3) } else { None };
            keep_store_running(Some(&store_settings(local, config, s3)))?;
        } else {
            keep_store_running(None)?;
        }

        if jobs.boards.contains(name) {
            start_agent(local, &reports, &datastore)?;
        } else if jobs.boards.is_empty() {
            *quiet_until = Some(now + Timings::of_process().pause(QUIET_TIME));
        }
        Ok(())
    }
}

/// Returns whether this server has to [`maintain`] the records, because it is the first running one
/// that has reported its store.
fn is_maintainer(state: &VolumeClusterState, boards: &ReportRegistry) -> bool {
    let first = state.boards.iter().find(|board| board.is_up && board.facts.is_some());
    let local = boards.all().into_iter().find(|report| report.is_own);
    first.map(|board| board.member) == local.map(|report| report.member.id.get())
}

/// Makes the writes that only one server has to make.
async fn maintain(datastore: &ClientTarget, state: &VolumeClusterState) -> Result<()> {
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
        let mut state = state.clone();
        state.read_pods(datastore).await?;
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

/// Returns the condition for a storage path whose disk is not mounted on this server. K3s waits
/// for that disk at its start, but one that is already running creates new volumes on the card.
fn unmounted_storage(boards: &ReportRegistry, config: &Config) -> Option<Condition> {
    let path = Some(config.text("default-local-storage-path")).filter(|it| it.starts_with('/'))?;
    let missing = disks::find_missing(&[Path::new(path)])?;
    let name = boards.all().into_iter().find(|report| report.is_own)?.member.name;
    let id = Kind::VolumeDirectoryMissing.id().to_owned();
    let earlier = boards.own::<VolumeReport>().unwrap_or_default().conditions;
    let since = earlier.iter().find(|it| it.id == id).map(|it| it.since);
    Some(Condition {
        id,
        severity: Severity::Warning,
        since: since.unwrap_or_else(|| unix(host::env().clock.wall())),
        sentence: format!("The volumes on {name} cannot be used, because {missing}"),
        remedy: VolumeFailure::unmounted(&name, missing.mount_point()).fix?,
        app: None,
        is_independent: true,
        board: Some(name),
    })
}

/// The state and its report, which are computed again only when their input has changed.
#[derive(Default)]
struct StateCache {
    state: VolumeClusterState,
    /// The version of the keys from which `state` was built.
    version: Option<KeysVersion>,
    report: VolumeReport,
    reported_at: i64,
}

impl StateCache {
    /// Returns the boards without the time since their last report, which changes constantly.
    fn comparable_boards(&self) -> Vec<VolumeHost> {
        let boards = self.state.boards.iter();
        boards.map(|board| VolumeHost { silent_for: Duration::ZERO, ..board.clone() }).collect()
    }

    /// Updates the state, and returns whether the report had to be computed again.
    fn refresh(&mut self, node: &Node, reports: &[ReportedBoard]) -> Result<bool> {
        let view = node.store().read().cannot("read the datastore")?;
        let now = unix(node.env().clock.wall());

        let version = KeysVersion::of(&view, &PREFIXES).cannot("read the datastore")?;
        let effect = match self.version.take() {
            Some(known) if known == version => WriteEffect::None,
            Some(known) if known.count == version.count => {
                let writes = read_keys(&view, known.latest_revision)?;
                routine_writes::apply(&mut self.state, &writes)?
            }
            Some(_) | None => WriteEffect::NeedsRebuild,
        };

        if effect == WriteEffect::NeedsRebuild {
            self.state =
                VolumeClusterState::new(&read_keys(&view, BEFORE_ALL_WRITES)?, reports, now)?;
        }
        self.version = Some(version);

        let boards_before = self.comparable_boards();
        self.state.refresh(reports, now);
        let is_recent = now.abs_diff(self.reported_at) < REPORT_AGE_MAX;
        if effect == WriteEffect::None && is_recent && self.comparable_boards() == boards_before {
            return Ok(false);
        }

        self.report = report::summary(&self.state);
        self.reported_at = now;
        Ok(true)
    }
}

/// Returns the keys of the state that were written after a revision.
pub(crate) fn read_keys(view: &ReadTxn, since: i64) -> Result<Vec<KeyValue>> {
    let mut keys = Vec::new();
    for prefix in PREFIXES {
        objects::each_changed_since(view, prefix, since, &mut |stored| keys.push(stored))
            .cannot("read the datastore")?;
    }
    Ok(keys)
}

/// Returns this server's settings for S3, together with those in the Secret that they name.
fn s3_settings(node: &Node, config: &Config) -> Result<S3Texts> {
    let view = node.store().read().cannot("read the datastore")?;
    let configured = config.backups.s3.clone();
    match configured.secret().and_then(|name| secret::s3(&view, name).ok()) {
        Some(in_secret) => Ok(configured.under(&S3Texts::new(in_secret))),
        None => Ok(configured),
    }
}

/// Returns whether a server's store may have to delete copies, to free space for a requested
/// backup, or to change the password.
fn store_has_upkeep(state: &VolumeClusterState, server: &str) -> bool {
    let mut repositories = state.records.values().flat_map(|(record, _)| &record.repositories);
    repositories.any(|it| it.forgotten.is_some() || it.is_waiting_for_space())
        || state.pending_password_changes().iter().any(|it| state.is_served_by(&it.target, server))
}

fn store_settings(local: &ReportedBoard, config: &Config, s3: Option<&S3Texts>) -> StoreSettings {
    let datastore = ClientTarget::of(config);
    let s3_pairs = s3.into_iter().flat_map(S3Texts::pairs);
    StoreSettings {
        name: local.member.name.clone(),
        addresses: local.member.peer_urls.iter().filter_map(|url| store_address(url)).collect(),
        endpoints: datastore.endpoints.clone(),
        tls: datastore.files.authority.parent().map(Path::to_owned).unwrap_or_default(),
        s3: s3_pairs.map(|(key, text)| (key.into(), text.into())).collect(),
        data_dir: Some(config.data_dir.clone()),
        is_trial: StoreFacts::of(config).is_trial,
    }
}

fn start_agent(
    local: &ReportedBoard,
    reports: &[ReportedBoard],
    datastore: &ClientTarget,
) -> Result<()> {
    let name = &local.member.name;
    let authority = fs::read(&datastore.files.authority).cannot("read the CA certificate")?;
    let local_first = [local].into_iter().chain(reports.iter().filter(|report| !report.is_own));

    let request = AgentRequest {
        board: name.clone(),
        key: secrets::key_of_server(datastore, name)?,
        authority: AuthorityHash::of(&authority).to_string(),
        servers: local_first.flat_map(|server| server.member.peer_urls.clone()).collect(),
    };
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
