//! Compares a board's release of K3s with the cluster's, before K3s starts.
//!
//! # Invariants
//!
//! - The servers with the most common minor version always start, so a refusal cannot stop a whole
//!   cluster.
//! - A binary is replaced only before K3s has first joined on this board, only if k3s-server has
//!   installed it, and only if the operator has not named its version.
//! - If the cluster's version is unknown, K3s starts.

use std::time::Duration;

use super::k3s::{install_with_retries, version_of};
use crate::boards::{self, ReportedBoard};
use crate::k3s_version::{InstalledK3s, is_supported, of_servers};
use crate::rollout::board::software;
use k3s_server_base::env::Env;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::systemctl::DATASTORE;
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_k3s::objects::{self, Consistency, Object as _};
use k3s_server_k3s::pki::certificates;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::{program, units};
use k3s_server_k3s::worker::link;
use k3s_server_k3s::worker::reported::ReportedK3s;
use k3s_server_k3s::{BoardRole, install};
use k3s_server_settings::config::Config;

/// The longest time by which a request to the local daemon delays the start of K3s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a new board waits for the first reports.
const NEW_BOARD_TIMEOUT: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(250);

/// A K3s that must not be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "K3s {own} is not started, because Kubernetes does not support it in a cluster that runs \
     {cluster}"
)]
pub struct UnsupportedVersion {
    /// The release on this board.
    pub own: K3sVersion,
    /// The release that the cluster runs.
    pub cluster: K3sVersion,
}

/// Gives a new board the cluster's release, and checks that this board's K3s may start. Runs as
/// root, and reports what it changes.
pub fn align(
    env: &Env,
    config: &Config,
    report: &mut dyn FnMut(String),
) -> Result<(), UnsupportedVersion> {
    let Some(own) = version_of(&program::path()) else { return Ok(()) };
    let is_new = !certificates::has_joined(&config.data_dir) && install::is_default(env, own);
    let role = BoardRole::of(config);
    let cluster = match role {
        BoardRole::Worker => reported_to_worker(env, config, is_new),
        BoardRole::Server => reported_to_server(env, config, own, is_new),
    };
    let cluster = cluster.unwrap_or(own);
    if is_new && cluster != own {
        report(format!("this new board has K3s {own}, and installs the cluster's {cluster}"));
        // A board without internet access must not wait a minute for a patch release.
        let is_patch = own.has_minor_of(cluster);
        match install_with_retries(env, config, cluster, None, !is_patch) {
            Ok(()) => return Ok(()),
            Err(error) => report(error),
        }
    }
    if !is_supported(own, cluster, role) {
        return Err(UnsupportedVersion { own, cluster });
    }

    // A release counts even if it never becomes ready, but not while this function may replace it.
    if !is_new {
        software::note_k3s_outside_job(env, Some(own));
    }
    Ok(())
}

/// Returns the cluster's version if the daemon is in contact with a server. An earlier report may
/// predate an upgrade.
fn reported_to_worker(env: &Env, config: &Config, is_new: bool) -> Option<K3sVersion> {
    let end = env.clock.now() + if is_new { NEW_BOARD_TIMEOUT } else { REQUEST_TIMEOUT };
    loop {
        match link::state() {
            Some(Ok(())) => return ReportedK3s::stored(&config.db_dir).version,
            Some(Err(_)) if !is_new => return None,
            _ if end <= env.clock.now() || !units::runs(DATASTORE) => return None,
            Some(Err(_)) | None => std::thread::sleep(POLL),
        }
    }
}

/// Returns the cluster's version from the servers' reports. A new server does not count itself.
fn reported_to_server(
    env: &Env,
    config: &Config,
    own: K3sVersion,
    is_new: bool,
) -> Option<K3sVersion> {
    let connection = ClientTarget::of(config);
    let end = env.clock.now() + REQUEST_TIMEOUT;
    loop {
        let (mine, others): (Vec<_>, Vec<_>) =
            request(boards::fetch_reports(&connection))?.into_iter().partition(|it| it.is_own);
        if !is_new {
            // The daemon may not have noticed a new binary yet.
            let own = InstalledK3s { k3s: Some(own) };
            let mine =
                mine.into_iter().map(|it| ReportedBoard::new(it.member, it.is_own).with(&own));
            return of_servers(&mine.chain(others).collect::<Vec<_>>());
        }
        let is_known = |board: &ReportedBoard| board.section::<InstalledK3s>().is_some();
        if others.iter().all(is_known) || end <= env.clock.now() {
            return of_servers(&others).or_else(|| stored(&connection).filter(|it| own < *it));
        }
        std::thread::sleep(POLL);
    }
}

/// Returns the newest release that a server's Node names. After a restore on a new card, no other
/// server knows which release has written the data.
fn stored(connection: &ClientTarget) -> Option<K3sVersion> {
    let mut newest = None;
    let mut note_version = |stored: &KeyValue| {
        let server = NodeObject::read(&stored.value).filter(NodeObject::is_server);
        newest = newest.max(server.and_then(|it| it.status.node_info.kubelet_version.parse().ok()));
    };
    request(objects::each(
        connection,
        NodeObject::PREFIX,
        Consistency::Serializable,
        &mut note_version,
    ))?;
    newest
}

fn request<T, E>(request: impl Future<Output = Result<T, E>>) -> Option<T> {
    block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await }).ok()?.ok()?.ok()
}
