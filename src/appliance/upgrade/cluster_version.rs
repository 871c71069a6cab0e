//! Finds the cluster's release of K3s before K3s starts, and carries out what
//! [`start_version`](super::start_version) decides.

use std::time::Duration;

use super::k3s::{install_with_retries, version_of};
use super::start_version::{ClusterReleases, K3sPast, LocalK3s};
use crate::boards::{self, ReportedBoard};
use crate::k3s_version::{InstalledK3s, of_servers};
use crate::rollout::board::software;
use k3s_server_base::env::Env;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_host::systemctl::DATASTORE;
use k3s_server_k3s::handover::own_authority;
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_k3s::objects::{self, Consistency, Object as _};
use k3s_server_k3s::pki::certificates;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::effective::EffectiveConfig;
use k3s_server_k3s::service::{in_force, program, units};
use k3s_server_k3s::worker::link;
use k3s_server_k3s::worker::reported::ReportedK3s;
use k3s_server_k3s::{BoardRole, K3sPaths, install};
use k3s_server_settings::config::{Config, keys, kinds};

pub use super::start_version::VersionRefusal;

/// The longest time by which a request to the local daemon delays the start of K3s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a new board waits for the first reports, or for its datastore.
const NEW_BOARD_TIMEOUT: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(250);

/// Gives a new board the cluster's release, and checks that this board's K3s may start. Runs as
/// root, and reports what it changes.
pub fn align(
    env: &Env,
    config: &Config,
    paths: &K3sPaths,
    report: &mut dyn FnMut(String),
) -> Result<(), VersionRefusal> {
    let Some(own) = version_of(&program::path()) else { return Ok(()) };
    let local = LocalK3s {
        version: own,
        role: BoardRole::of(config),
        past: past_of(config),
        is_default: install::is_default(env, own),
        is_named: install::was_requested(own),
    };
    let cluster = match local.role {
        BoardRole::Worker => ClusterReleases {
            installed: reported_to_worker(env, config, local.is_provisional()),
            stored: Vec::new(),
        },
        BoardRole::Server => ClusterReleases {
            stored: stored_before_start(env, config, paths)?,
            installed: reported_to_server(env, config, own, local.is_provisional()),
        },
    };

    if let Some(wanted) = local.replacement(&cluster) {
        report(format!("this board has K3s {own}, and installs the cluster's {wanted}"));
        // A board without internet access must not wait a minute for a patch release.
        let is_patch = own.has_minor_of(wanted);
        match install_with_retries(env, config, wanted, None, !is_patch) {
            Ok(()) => return Ok(()),
            Err(error) => report(error),
        }
    }
    local.check(&cluster)?;

    // A release counts even if it never becomes ready, but not while this function may replace it.
    if !(local.is_default && local.past == K3sPast::New) {
        software::note_k3s_outside_job(env, Some(own));
    }
    Ok(())
}

/// Returns whether K3s has run on this board, so that it belongs to a cluster with a release.
pub fn has_k3s_run(config: &Config) -> bool {
    past_of(config) != K3sPast::New
}

/// Returns the cluster's release, for a board that has lost its binary.
pub fn for_lost_binary(config: &Config) -> Option<K3sVersion> {
    if BoardRole::of(config).is_worker() {
        return ReportedK3s::stored(&config.db_dir).version;
    }

    let connection = ClientTarget::of(config);
    let installed = of_servers(&request(boards::fetch_reports(&connection))?);
    ClusterReleases { installed, stored: stored(&connection)? }.for_new_binary()
}

fn past_of(config: &Config) -> K3sPast {
    let has_joined = certificates::has_joined(&config.data_dir);
    let is_in_cluster = match BoardRole::of(config) {
        BoardRole::Worker => has_joined,
        // The handover moves a server's credentials away when its data is replaced.
        BoardRole::Server => own_authority::has_run(&config.data_dir),
    };

    if is_in_cluster {
        K3sPast::InCluster
    } else if has_joined {
        K3sPast::OnOtherData
    } else {
        K3sPast::New
    }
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
            return of_servers(&others);
        }
        std::thread::sleep(POLL);
    }
}

/// Returns the releases that have written a server's data. Before the first start on that data, a
/// failed read must not let K3s pass. Later, K3s may start while its datastore is still starting.
fn stored_before_start(
    env: &Env,
    config: &Config,
    paths: &K3sPaths,
) -> Result<Vec<K3sVersion>, VersionRefusal> {
    let has_run = own_authority::has_run(&config.data_dir);
    // A server without a kubelet never updates a Node, so the Nodes may name any earlier release.
    if is_without_kubelet(config, paths) {
        return Ok(Vec::new());
    }

    let connection = ClientTarget::of(config);
    let end = env.clock.now() + NEW_BOARD_TIMEOUT;
    loop {
        match stored(&connection) {
            Some(releases) => return Ok(releases),
            // A K3s that has not got a datastore yet is started again when it gets one.
            None if has_run || !paths.has_served() => return Ok(Vec::new()),
            None if end <= env.clock.now() => return Err(VersionRefusal::DataUnknown),
            None => std::thread::sleep(POLL),
        }
    }
}

fn is_without_kubelet(config: &Config, paths: &K3sPaths) -> bool {
    let Some(key) = keys::find("disable-agent") else { return false };
    let values = in_force::values(key, config.settings(), &EffectiveConfig::of(config, paths));
    values.last().is_some_and(|text| kinds::boolean(text) == Ok(true))
}

/// Returns the releases that the servers' Nodes name, or `None` if the datastore does not respond.
fn stored(connection: &ClientTarget) -> Option<Vec<K3sVersion>> {
    let mut releases = Vec::new();
    let mut note_version = |stored: &KeyValue| {
        let server = NodeObject::read(&stored.value).filter(NodeObject::is_server);
        releases.extend(server.and_then(|it| it.k3s_version()));
    };
    request(objects::each(
        connection,
        NodeObject::PREFIX,
        Consistency::Serializable,
        &mut note_version,
    ))?;
    Some(releases)
}

fn request<T, E>(request: impl Future<Output = Result<T, E>>) -> Option<T> {
    block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await }).ok()?.ok()?.ok()
}
