//! Finds out what may take long to find out: it needs the card, or an answer from the network.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k3s_server_base::env::threads::blocking;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::proto::node::Reset;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_data::recovery::quarantined::{self, QuarantineDirectory};
use k3s_server_store::apply;
use k3s_server_store::mvcc::StoreError;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::missing_servers::{self, GivenUp};
use super::sections::MissingServers;
use crate::boards::Boards;
use crate::boards::{api_address, record};
use crate::cluster_address;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_data::data_dir::scrub::ScrubProgress;
use k3s_server_raft::Node;
use k3s_server_settings::config::Config;

const LOOK: Duration = Duration::from_secs(10);

/// While the store has no data yet.
const LOOK_SOON: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// What is looked at.
#[derive(Clone)]
pub struct IoCheckInputs {
    /// The node.
    pub node: Node,
    /// The reports.
    pub boards: Boards,
    /// Its configuration.
    pub config: Config,
    /// Its data directory.
    pub path: PathBuf,
    /// The check of its card.
    pub scrub: Arc<ScrubProgress>,
    /// What it knows of other sides of a reset.
    pub book: Arc<PeerRecords>,
    /// What [`run_io_checks`] finds.
    pub slowly: IoCheckResults,
}

/// What the last look has found.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowFacts {
    pub(super) alarms: Vec<AlarmType>,
    pub(super) last_reset: Option<Reset>,
    pub(super) left_behind: Vec<MissingServers>,
    pub(super) aside: Vec<QuarantineDirectory>,
    /// This server holds the cluster's address, and its K3s listens, but not there.
    pub(super) refuses_at: Option<SocketAddr>,
}

/// Carries them to the task that lists the conditions, which must wait for no card.
#[derive(Clone, Debug, Default)]
pub struct IoCheckResults(pub(super) watch::Sender<Option<SlowFacts>>);

/// Looks again and again, for as long as the node runs.
pub async fn run_io_checks(watched: IoCheckInputs) {
    let IoCheckInputs { node, path, slowly, .. } = &watched;
    loop {
        let has_data = node.store().read().is_ok_and(|view| view.applied().is_some());
        match blocking(|| stored(&watched)) {
            Ok(facts) => {
                let aside = blocking(|| quarantined::list(path)).unwrap_or_default();
                let refuses_at = refuses_at(&watched).await;
                slowly.0.send_replace(Some(SlowFacts { aside, refuses_at, ..facts }));
            }
            Err(error) => task_health::failed(error),
        }
        let pause = if has_data { LOOK } else { LOOK_SOON };
        task_health::rest(&*node.env().clock, Timings::of_process().pause(pause)).await;
    }
}

fn stored(IoCheckInputs { node, .. }: &IoCheckInputs) -> Result<SlowFacts, StoreError> {
    let view = node.store().read()?;
    let alarms = view.alarms()?.into_iter().filter_map(|(_, kind)| AlarmType::try_from(kind).ok());
    let mut facts = SlowFacts { alarms: alarms.collect(), ..SlowFacts::default() };
    if let Some(reset) = apply::resets(&view)?.pop() {
        // Without a record that can be read, they are missed again.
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
