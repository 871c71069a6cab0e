//! Runs the checks that can block, because they read from the card or connect over the network.

use std::mem::DropGuard;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::net::TcpStream;
use tokio::sync::watch;

use super::checks::kubernetes::{self, node_of};
use super::checks::quota::QuotaUsage;
use super::missing_servers::{self, GivenUp};
use super::sections::MissingServers;
use super::space_by_kind::QuotaWatch;
use crate::boards::ReportRegistry;
use crate::boards::joins::RecentJoins;
use crate::boards::probe::{self, VolumeDirectories};
use crate::boards::{api_address, record};
use crate::cluster_address;
use crate::rollout::RolloutView;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::proto::node::{BackupFile, Reset};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::Damage;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;
use k3s_server_store::apply;
use k3s_server_store::mvcc::StoreError;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The check interval while the store is still empty.
const EMPTY_STORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The inputs of the condition checks.
#[derive(Clone)]
pub struct IoCheckInputs {
    pub node: Node,
    /// The reports of all servers.
    pub boards: ReportRegistry,
    pub decoded: DecodedObjects,
    pub config: Config,
    /// The data directory.
    pub path: PathBuf,
    /// A function that returns the known damage of this server's data.
    pub damage: Arc<dyn Fn() -> Damage + Send + Sync>,
    /// A function that finds the newest directory from a resync in a data directory, and returns
    /// its name and the time of the resync. It may block.
    pub last_resync: fn(&Path) -> Option<(String, SystemTime)>,
    /// A function that returns the newest backup on this server from memory.
    pub newest_own_backup: fn() -> Option<BackupFile>,
    /// The records about peers, including any other partition of a split brain.
    pub peer_records: Arc<PeerRecords>,
    /// The channel on which [`run_io_checks`] publishes its results.
    pub io_results: IoCheckResults,
}

/// The results of the latest I/O checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowFacts {
    pub(super) alarms: Vec<AlarmType>,
    pub(super) quota: Option<QuotaUsage>,
    pub(super) joins: RecentJoins,
    pub(super) last_reset: Option<Reset>,
    pub(super) left_behind: Vec<MissingServers>,
    pub(super) last_resync: Option<(String, SystemTime)>,
    pub(super) lost_files: Vec<PathBuf>,
    /// The cluster address, if this server holds it and its K3s accepts connections only on another
    /// address.
    pub(super) refuses_at: Option<SocketAddr>,
    pub(super) has_published_token: bool,
    pub(super) backup_directory: super::checks::backups::DirectoryPlace,
    pub(super) old_servicelb_namespace: Option<String>,
    /// See [`kubernetes::awaits_first_node`].
    pub(super) awaits_first_node: bool,
}

/// A channel that passes the I/O check results to the main condition task, which must never block
/// on the card.
#[derive(Clone, Debug, Default)]
pub struct IoCheckResults(pub(super) watch::Sender<Option<SlowFacts>>);

/// Repeats the I/O checks for as long as the node runs.
pub async fn run_io_checks(watched: IoCheckInputs) {
    let IoCheckInputs { node, path, io_results, .. } = &watched;
    let mut quota = QuotaWatch::default();
    // The conditions must not rest on old results after this task has ended.
    let _results = DropGuard::new(io_results, |results| drop(results.0.send_replace(None)));
    loop {
        let has_data = node.store().read().is_ok_and(|view| view.applied().is_some());
        match blocking(|| stored(&watched)) {
            Ok(mut facts) => {
                facts.quota = quota.check(node, &watched.config);
                let last_resync = blocking(|| (watched.last_resync)(path));
                let refuses_at = refuses_at(&watched).await;
                io_results.0.send_replace(Some(SlowFacts { last_resync, refuses_at, ..facts }));
            }
            Err(error) => task_health::failed(error),
        }

        let pause = if has_data { CHECK_INTERVAL } else { EMPTY_STORE_CHECK_INTERVAL };
        task_health::rest(&*node.env().clock, Timings::of_process().pause(pause)).await;
    }
}

fn stored(
    IoCheckInputs { node, boards, decoded, config, .. }: &IoCheckInputs,
) -> Result<SlowFacts, StoreError> {
    let view = node.store().read()?;
    let alarms = view.alarms()?.into_iter().filter_map(|(_, kind)| AlarmType::try_from(kind).ok());
    let mut facts = SlowFacts { alarms: alarms.collect(), ..SlowFacts::default() };
    facts.joins = record::get(node).ok().and_then(|found| found.value).unwrap_or_default();
    facts.old_servicelb_namespace = super::checks::setting_needs::old_servicelb_namespace(&view)?;
    facts.has_published_token =
        super::checks::published_token::is_in_use(node.env(), &config.db_dir);
    facts.awaits_first_node = kubernetes::awaits_first_node(&view)?;
    let wall = k3s_server_base::formatting::unix(node.env().clock.wall());
    facts.lost_files = super::checks::lost_files::recent(&config.db_dir, wall);
    facts.backup_directory = super::checks::backups::DirectoryPlace::of(config);

    let cluster = RolloutView::shared(&boards.all());
    let own_node = cluster.board(&config.node_name).map_or(&*config.node_name, node_of);
    probe::request(config, VolumeDirectories::of_node(&decoded.volumes(&view)?, own_node));

    if let Some(reset) = apply::resets(&view)?.pop() {
        // If the record cannot be read, servers that the operator gave up on are reported as
        // missing again.
        let given_up = record::get::<GivenUp>(node).ok().and_then(|found| found.value);
        facts.left_behind =
            missing_servers::missed(&reset, &apply::nodes(&view)?, &given_up.unwrap_or_default());
        facts.last_reset = Some(reset);
    }
    Ok(facts)
}

async fn refuses_at(IoCheckInputs { boards, config, .. }: &IoCheckInputs) -> Option<SocketAddr> {
    let seen = cluster_address::AddressOverview::of(&boards.all())?;
    seen.holder.filter(|holder| *holder == config.node_name)?;
    let own = api_address(config);
    let shared = SocketAddr::new(seen.address.into(), own.port());
    let connects = async |to| {
        tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(to))
            .await
            .is_ok_and(|open| open.is_ok())
    };
    (!connects(shared).await && connects(own).await).then_some(shared)
}
