//! The daemon's task for volume backups. It publishes their state, and starts the store and the
//! agent through files in `/run`.
//!
//! On a cluster that never turned backups on, the task reads one key, on a tick that it shares with
//! the other background tasks. It writes nothing, and publishes only its `StoreFacts`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::failure::{Context as _, Result};
use crate::protocol::store_address;
use crate::records::BackupPolicy;
use crate::sealing::Sealer;
use crate::state::{PREFIXES, VolumeClusterState};
use crate::store::StoreSettings;
use crate::{overview, schedule, secrets};
use k3s_server_appliance::boards::volume_jobs::{AgentRequest, VolumeJobs};
use k3s_server_appliance::boards::{ReportRegistry, record};
use k3s_server_appliance::conditions::VolumeReport;
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::small_file;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::timings::Timings;
use k3s_server_base::{run_dir, task_health};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::token::AuthorityHash;
use k3s_server_k3s::objects::{self, secret};
use k3s_server_raft::Node;
use k3s_server_settings::config::{Config, S3Texts};

/// The file in the daemon's runtime directory that keeps the store running.
const STORE_FILE: &str = "volume-store";

const INTERVAL_WHEN_UNUSED: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs the task for as long as the node runs.
pub async fn run(node: Node, boards: ReportRegistry, config: Config) {
    let mut sealer = Sealer::default();
    loop {
        // This comes first, because a server that reports jobs and no facts counts as an old one.
        sealer.round(&node, &boards, &config).await.unwrap_or_else(task_health::failed);
        let is_used = blocking(|| update(&node, &boards, &config)).unwrap_or_else(|failure| {
            task_health::failed(failure);
            false
        });
        let interval = if is_used { INTERVAL } else { INTERVAL_WHEN_UNUSED };
        task_health::rest(&*node.env().clock, Timings::of_process().pause(interval)).await;
    }
}

/// Runs one iteration, and returns whether the cluster has a policy.
fn update(node: &Node, boards: &ReportRegistry, config: &Config) -> Result<bool> {
    let Some(policy) = record::get::<BackupPolicy>(node).cannot("read the policy")?.value else {
        // A restore of the datastore can remove the policy.
        if boards.own::<VolumeJobs>().is_some() {
            boards.publish(&VolumeJobs::default());
            boards.publish(&VolumeReport::default());
        }
        return keep_store_running(None).map(|()| false);
    };
    let (view, mut keys) = (node.store().read().cannot("read the datastore")?, Vec::new());
    for prefix in PREFIXES {
        let read = objects::each_stored(&view, prefix, 0, &mut |stored| keys.push(stored));
        read.cannot("read the datastore")?;
    }
    let mut s3 = config.backups.s3.clone();
    if let Some(found) = s3.secret().and_then(|name| secret::s3(&view, name).ok()) {
        s3 = s3.under(&S3Texts::new(found));
    }
    let has_s3 = s3.is_on() && s3.read().is_ok();
    drop(view);

    let reports = boards.all();
    let state = VolumeClusterState::new(&keys, &reports, unix(node.env().clock.wall()))?;
    let busy = state.boards.iter().filter(|it| schedule::next_job(&state, &it.node).is_some());
    let jobs = VolumeJobs { boards: busy.map(|board| board.name.clone()).collect(), has_s3 };
    boards.publish(&jobs);
    boards.publish(&overview::report(&state));

    let Some(own) = reports.iter().find(|report| report.is_own) else { return Ok(true) };
    let (name, datastore) = (&own.member.name, ClientTarget::of(config));
    // Copies expire only while the store runs, so turning backups off also keeps all copies.
    let mut changes = state.pending_password_changes().into_iter();
    let changes_password = changes.any(|change| state.is_served_by(&change.target, name));
    let is_needed = policy.is_enabled || !jobs.boards.is_empty() || changes_password;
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
            key: secrets::key_of_server(&policy, &datastore, name)?,
            authority: AuthorityHash::of(&authority).to_string(),
            servers: servers.collect(),
        };
        request.submit().cannot("start the volume agent")?;
    }
    Ok(true)
}

/// Writes or removes the store's settings. The store exits when they change, and its path unit
/// starts it for as long as they exist.
fn keep_store_running(settings: Option<&StoreSettings>) -> Result<()> {
    let Some(path) = run_dir::own().map(|own| own.join(STORE_FILE)) else { return Ok(()) };
    let done = match settings.map(|it| serde_json::to_vec(it).unwrap_or_default()) {
        Some(wanted) if fs::read(&path).is_ok_and(|found| found == wanted) => Ok(()),
        Some(wanted) => small_file::publish(&path, &wanted, 0o600),
        None => small_file::withdraw(&path).map(drop),
    };
    done.cannot(format!("update {}", path.display()))
}
