//! The daemon's task for volume backups. It publishes their state, starts the store and the
//! agent through files in `/run`, and repeats what a restore of the datastore has undone. On
//! one server it also applies `volume-backups`, and ends the holds of interrupted commands.
//!
//! On a cluster that never turned backups on, the task reads one key, on a tick that it shares with
//! the other background tasks. It writes nothing, and publishes only its `StoreFacts`.

use std::collections::BTreeSet;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use crate::carry_over::RememberedVolumes;
use crate::changes::{self, VolumeChanges};
use crate::failure::{Context as _, Result, VolumeFailure};
use crate::protocol::store_address;
use crate::records::{BackupPolicy, BoardSurvey};
use crate::sealing::Sealer;
use crate::state::{self, PREFIXES, VolumeClusterState, VolumeHost};
use crate::store::StoreSettings;
use crate::{policy, report, schedule, secrets, survey};
use k3s_server_appliance::boards::volume_jobs::{AgentRequest, VolumeJobs};
use k3s_server_appliance::boards::{ReportRegistry, ReportedBoard, record};
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_appliance::conditions::{Condition, Kind, Severity, VolumeReport};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::env::{host, small_file};
use k3s_server_base::timings::Timings;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::AuthorityHash;
use k3s_server_k3s::objects::{self, secret};
use k3s_server_k3s::storage::disks;
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, S3Texts};
use k3s_server_store::mvcc::StoreView as _;

/// The file in the daemon's runtime directory that keeps the store running.
const STORE_FILE: &str = "volume-store";

const INTERVAL_WHEN_UNUSED: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

/// The time after which the writes of one iteration are left to the next.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The seconds after which a report is computed again although only the time has changed.
const REPORT_AGE_MAX: u64 = 30;

/// The task's state between two iterations.
struct Monitor {
    node: Node,
    boards: ReportRegistry,
    config: Config,
    remembered: Option<RememberedVolumes>,
    /// The nodes whose boards were reachable in the last iteration.
    reachable: BTreeSet<String>,
    cache: StateCache,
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
    };
    loop {
        // This comes first, because a server that reports jobs and no facts counts as an old one.
        let Monitor { node, boards, config, .. } = &monitor;
        sealer.round(node, boards, config).await.unwrap_or_else(task_health::failed);
        if let Err(failure) = monitor.iterate().await {
            task_health::failed(failure);
        }
        let is_used = monitor.remembered.as_ref().is_some_and(RememberedVolumes::has_policy);
        let interval = if is_used { INTERVAL } else { INTERVAL_WHEN_UNUSED };
        task_health::rest(&*monitor.node.env().clock, Timings::of_process().pause(interval)).await;
    }
}

impl Monitor {
    async fn iterate(&mut self) -> Result<()> {
        let Self { node, boards, config, remembered, reachable, cache } = self;
        let policy = blocking(|| record::get::<BackupPolicy>(node)).cannot("read the policy")?;
        if remembered.is_none() {
            *remembered = blocking(|| {
                let cluster = node.store().read().ok()?.cluster_id()?.to_string();
                Some(RememberedVolumes::read(node.env(), &config.db_dir, cluster))
            });
        }
        match &policy.value {
            Some(policy) => blocking(|| update(node, boards, config, policy, cache))?,
            None => {
                // A restore of the datastore can remove the policy.
                if boards.own::<VolumeJobs>().is_some() {
                    boards.publish(&VolumeJobs::default());
                }
                let servers = VolumeClusterState::new(&[], &boards.all(), 0)?.boards;
                let is_wanted = remembered.as_ref().is_some_and(RememberedVolumes::has_policy)
                    || servers
                        .iter()
                        .filter_map(policy::PolicyChange::configured_on)
                        .any(|it| it.is_enabled);
                let mut conditions = Vec::new();
                if is_wanted {
                    blocking(|| cache.refresh(node, &boards.all()))?;
                    conditions.clone_from(&cache.report.conditions);
                }
                conditions.extend(blocking(|| unmounted_storage(boards, config)));
                if !conditions.is_empty() || boards.own::<VolumeReport>().is_some() {
                    boards.publish(&VolumeReport { conditions, ..VolumeReport::default() });
                }
                blocking(|| keep_store_running(None))?;
                if !is_wanted {
                    return Ok(());
                }
            }
        }
        let state = &cache.state;
        let Some(remembered) = remembered else { return Ok(()) };
        let mut updated = remembered.clone();
        updated.observe(state, policy.revision);
        if updated != *remembered {
            updated.write(node.env(), &config.db_dir).await?;
            *remembered = updated;
        }
        // Without a leader these writes would only wait, and other conditions report that.
        if node.status().leader.is_none() {
            return Ok(());
        }
        // The leader may run an earlier release, which reports no storage path.
        let mut able = state
            .boards
            .iter()
            .filter(|it| it.facts.as_ref().is_some_and(|it| it.storage_path.is_some()));
        let own =
            boards.all().into_iter().find(|report| report.is_own).map(|it| it.member.id.get());
        let is_first = able.find(|board| board.is_up).map(|board| board.member) == own;
        let datastore = ClientTarget::of(config);
        let writes = async {
            let reapplied = remembered.reapply(&datastore, state, &policy).await;
            survey_after_start(&datastore, state, reachable).await;
            if is_first {
                maintain(&datastore, state).await?;
            }
            reapplied
        };
        tokio::time::timeout(WRITE_TIMEOUT, writes).await.unwrap_or(Ok(()))
    }
}

/// Makes the writes that only one server has to make.
async fn maintain(datastore: &ClientTarget, state: &VolumeClusterState) -> Result<()> {
    if let Some(change) = policy::due(state) {
        policy::change(datastore, change).await?;
        tracing::info!("applied `volume-backups` of the servers' configuration");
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
        board: Some(name),
    })
}

/// The state and its report, which are computed again only when their input has changed.
#[derive(Default)]
struct StateCache {
    state: VolumeClusterState,
    /// The number of the keys behind `state`, and their latest revision.
    version: Option<(usize, i64)>,
    report: VolumeReport,
    reported_at: i64,
}

impl StateCache {
    fn refresh(&mut self, node: &Node, reports: &[ReportedBoard]) -> Result<()> {
        let (view, now) =
            (node.store().read().cannot("read the datastore")?, unix(node.env().clock.wall()));
        let mut version = (0, 0);
        for prefix in PREFIXES {
            let counted =
                view.visit(&objects::range_of(prefix), view.revision(), &mut |_, entry| {
                    version = (version.0 + 1, entry.at.main.max(version.1));
                    Ok(ControlFlow::Continue(()))
                });
            counted.cannot("read the datastore")?;
        }
        let boards = |state: &VolumeClusterState| {
            Vec::from_iter(
                state
                    .boards
                    .iter()
                    .map(|it| VolumeHost { silent_for: Duration::ZERO, ..it.clone() }),
            )
        };
        if self.version == Some(version) {
            let before = boards(&self.state);
            self.state.refresh(reports, now);
            if before == boards(&self.state) && now.abs_diff(self.reported_at) < REPORT_AGE_MAX {
                return Ok(());
            }
        } else {
            let mut keys = Vec::new();
            for prefix in PREFIXES {
                objects::each_stored(&view, prefix, 0, &mut |stored| keys.push(stored))
                    .cannot("read the datastore")?;
            }
            (self.state, self.version) =
                (VolumeClusterState::new(&keys, reports, now)?, Some(version));
        }
        (self.report, self.reported_at) = (report::summary(&self.state), now);
        Ok(())
    }
}

/// Publishes the state of the backups, and starts the store and the agent.
fn update(
    node: &Node,
    boards: &ReportRegistry,
    config: &Config,
    policy: &BackupPolicy,
    cache: &mut StateCache,
) -> Result<()> {
    let view = node.store().read().cannot("read the datastore")?;
    let mut s3 = config.backups.s3.clone();
    if let Some(found) = s3.secret().and_then(|name| secret::s3(&view, name).ok()) {
        s3 = s3.under(&S3Texts::new(found));
    }
    let bucket =
        s3.read().ok().filter(|_| s3.is_on()).map(|it| format!("{}/{}", it.bucket, it.folder));
    let has_s3 = bucket.is_some();
    drop(view);

    let reports = boards.all();
    cache.refresh(node, &reports)?;
    let state = &cache.state;
    let busy = state
        .boards
        .iter()
        .filter(|it| survey::is_due(state, it) || schedule::next_job(state, &it.node).is_some());
    let busy = busy.map(|board| board.name.clone()).collect();
    let jobs = VolumeJobs { boards: busy, has_s3, bucket, makes_surveys: true };
    boards.publish(&jobs);
    let mut report = cache.report.clone();
    let is_new = |new: &Condition| report.conditions.iter().all(|it| it.key() != new.key());
    let unmounted = unmounted_storage(boards, config).filter(is_new);
    report.conditions.extend(unmounted);
    boards.publish(&report);

    let Some(own) = reports.iter().find(|report| report.is_own) else { return Ok(()) };
    let (name, datastore) = (&own.member.name, ClientTarget::of(config));
    let mut repositories = state.records.values().flat_map(|it| &it.0.repositories);
    let deletes = repositories.any(|it| it.forgotten.is_some());
    let mut changes = state.pending_password_changes().into_iter();
    let changes_password = changes.any(|change| state.is_served_by(&change.target, name));
    let is_needed = policy.is_enabled || !jobs.boards.is_empty() || changes_password || deletes;
    let settings = is_needed.then(|| StoreSettings {
        name: name.clone(),
        addresses: own.member.peer_urls.iter().filter_map(|url| store_address(url)).collect(),
        endpoints: datastore.endpoints.clone(),
        tls: datastore.files.authority.parent().map(Path::to_owned).unwrap_or_default(),
        s3: s3.pairs().filter(|_| has_s3).map(|(key, text)| (key.into(), text.into())).collect(),
    });
    keep_store_running(settings.as_ref())?;
    if jobs.boards.contains(name) {
        let authority = fs::read(&datastore.files.authority).cannot("read the CA certificate")?;
        let others = reports.iter().filter(|report| !report.is_own);
        let servers = [own].into_iter().chain(others).flat_map(|it| it.member.peer_urls.clone());
        let request = AgentRequest {
            board: name.clone(),
            key: secrets::key_of_server(policy, &datastore, name)?,
            authority: AuthorityHash::of(&authority).to_string(),
            servers: servers.collect(),
        };
        request.submit().cannot("start the volume agent")?;
    }
    Ok(())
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
