//! The startup steps before Raft runs: bootstrap, join or resume, and then confirm with the other
//! members that this node has lost no acknowledged state.
//!
//! ```text
//! bind ports ─> lock ─> identity ─┬─ none: bootstrap, or join with the token ─┐
//!                                 └─ exists: resume, or reset ────────────────┴─> count this start
//!   ─> open log and state ─> certificates ─> serve port 2380 ─> startup check ─> Raft may run
//! ```
//!
//! # Invariants
//!
//! - Nothing is written until the configuration is known to fit: a joining server compares its
//!   critical flags first.
//! - Raft does not run until a quorum has confirmed that this node has lost no acknowledged state.
//! - A node that has lost such state quarantines its data and restarts with a new id.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use futures_util::{FutureExt as _, TryFutureExt as _};
use tokio::task::JoinSet;

use super::bootstrap_or_join::identify;
use super::peer_links::PeerLinks;
use super::{bootstrap_checks, member};
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use crate::server::host::address::{self, AddressWatcher};
use crate::server::names::names;
use crate::server::upkeep::certificates;
use crate::server::wiring::dispatch::PeerDispatcher;
use k3s_server_appliance::cluster_address::setting;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::identity::hardware_id::HardwareId;
use k3s_server_cluster::join::worker_session::WorkerHandlerSlot;
use k3s_server_cluster::join::{self, has_others};
use k3s_server_cluster::listen::{AddressPresence, InboundPeers, Listeners, Security};
use k3s_server_cluster::peers::Peers;
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki, Port};
use k3s_server_cluster::start_check::decision::LocalState;
use k3s_server_cluster::start_check::{self, PeerRecords};
use k3s_server_cluster::token::EstablishTokenError;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_cluster::token::{self, AuthorityHash, Token};
use k3s_server_data::data_dir::{BatchTuning, DataDir, LockedDataDir, medium_of, tuning};
use k3s_server_data::import::last_datastore;
use k3s_server_data::recovery::copied_card::{self, CopiedCardCheck};
use k3s_server_data::recovery::instance_end::{AfterInstance, until_stopped};
use k3s_server_data::recovery::inventory::Inspector;
use k3s_server_data::recovery::{damaged, last_write, listed_cluster};
use k3s_server_data::restore;
use k3s_server_k3s::handover::config_owner::was_handed_over_at_start;
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::Transport;
use k3s_server_raft::{Member, reset};
use k3s_server_settings::config::{Config, ListenAddresses, StartMode, TokenSource};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

/// A node that has passed the startup check and may start Raft, with all its resources.
pub(crate) struct CheckedNode {
    /// This node's state at the time of the startup check.
    pub(crate) own: LocalState,
    /// The settings derived from the storage medium of the data directory.
    pub(crate) tuning: BatchTuning,
    pub(crate) dir: DataDir,
    pub(crate) pki: Pki,
    pub(crate) peers: Peers,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) peer_records: Arc<PeerRecords>,
    pub(crate) dispatch: Arc<PeerDispatcher>,
    pub(crate) member: Member,
    pub(crate) contacts: Vec<Member>,
    pub(crate) flags: Arc<CriticalFlags>,
    pub(crate) clients: Listeners,
    /// The password that admits joining servers. It changes when the token is rotated.
    pub(crate) password: Current,
    /// The slot for the worker endpoint, which is filled once the node is running.
    pub(crate) worker_endpoint: WorkerHandlerSlot,
    /// The tasks that are already serving other nodes.
    pub(crate) serving: JoinSet<Result<AfterInstance, RunError>>,
}

impl CheckedNode {
    /// Handles a failure to start Raft. If the cause is damage that a resync can repair, another
    /// instance follows.
    pub(crate) async fn resync_after_error(
        self,
        env: &Env,
        error: RunError,
    ) -> Result<AfterInstance, RunError> {
        let Self { dir, mut serving, .. } = self;
        serving.shutdown().await;
        drop(dir.wal.close().await);
        damaged::resync_after_error(env, &dir.path, dir.identity, dir.store, error).await
    }
}

/// The listening sockets. They are bound before any file is touched, so that a port conflict is
/// reported first.
struct Ports {
    clients: Listeners,
    peers: Listeners,
}

impl Ports {
    fn bind(config: &Config, context: &ProcessContext) -> Result<Self, RunError> {
        // A detected address exists already. A configured one may appear later, for example if the
        // router boots more slowly than the boards.
        let presence =
            if address::is_found(config) { AddressPresence::Now } else { AddressPresence::Later };

        let addresses = config.client_listen.addresses(&config.node_ips);
        let security =
            if config.insecure_http { Security::PlainLoopback } else { Security::ClosedUntilTls };
        let inherited = &context.inherited;
        let clients =
            Listeners::bind_at(&addresses, inherited, presence, security, "the etcd API")?;
        // systemd gets these at a requested stop, and keeps the port open for the next process.
        context.sockets.hold(clients.duplicates()?);

        let addresses = config.peer_listen.addresses(&config.node_ips);
        let security = Security::ClosedUntilTls;
        let peers = Listeners::bind_at(&addresses, inherited, presence, security, "other servers")?;
        address::warn_of_absent_addresses(config);

        let with_cluster_address = |listeners: Listeners, listen: &ListenAddresses| match *listen {
            ListenAddresses::Port { port, node_addresses: true } => {
                listeners.also_at(context.cluster_address.watch(), port)
            }
            ListenAddresses::Port { .. } | ListenAddresses::At(_) => listeners,
        };
        let clients = with_cluster_address(clients, &config.client_listen);
        let mut peers = with_cluster_address(peers, &config.peer_listen);

        // Joins are also accepted at the host's other addresses, such as Tailscale's.
        if let ListenAddresses::Port { port, .. } = config.peer_listen {
            let shared = context.cluster_address.watch();
            for extra in
                super::join_addresses::follow(config, &context.env, address::of_interfaces, shared)
            {
                peers = peers.also_at(extra, port);
            }
        }
        Ok(Self { clients, peers })
    }
}

/// Bootstraps, joins or resumes, and runs the startup check. Returns `Break` if this instance must
/// end without starting Raft.
pub(crate) async fn enter(
    config: &Config,
    context: &ProcessContext,
    follower: &AddressWatcher,
) -> Result<ControlFlow<AfterInstance, CheckedNode>, RunError> {
    let env = &context.env;
    if let StartMode::Reset { restore: Some(backup) } = &config.start {
        return Ok(ControlFlow::Break(AfterInstance::Done(
            restore::as_reset(config, env, backup).await?,
        )));
    }

    // Check this before binding, because the K3s whose data is to be imported may hold the ports.
    bootstrap_checks::wait_for_k3s(config, env)?;
    last_datastore::refuse_outdated_copy(config, env)?;

    let flags =
        Arc::new(CriticalFlags::of(config).overruled_by_cluster(was_handed_over_at_start()));
    let ports = Ports::bind(config, context)?;
    let locked = LockedDataDir::take(env, &config.db_dir)?;
    let identity = match identify(config, context, follower, &locked, &flags, &ports.peers).await? {
        ControlFlow::Continue(identity) => identity,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };

    let path = locked.path.clone();
    let tuning = tuning(config.storage_medium, medium_of(&path), config.wal_linger);
    let log_modified = last_write::log_modified(env, &path);
    let dir = match locked.open(env, identity, &tuning).await {
        Ok(dir) => dir,
        Err(error) => {
            return Ok(ControlFlow::Break(damaged::resync(env, &path, identity, error).await?));
        }
    };
    dir.announce();
    last_write::save_after_open(env, &dir, log_modified).await;

    let hardware_id = HardwareId::of(Path::new("/"), &path);
    hardware_id.log_if_moved(env, &path);

    let store = dir.store.clone();
    match connect_and_check(config, context, follower, ports, dir, flags, tuning).await {
        Ok(ControlFlow::Continue(entered)) => {
            hardware_id.store(env, &path).await;
            Ok(ControlFlow::Continue(entered))
        }
        Ok(next @ ControlFlow::Break(_)) => Ok(next),
        Err(error) => {
            let next = damaged::resync_after_error(env, &path, identity, store, error).await;
            next.map(ControlFlow::Break)
        }
    }
}

/// Loads the certificates, starts serving the peer port, and runs the startup check with the other
/// members.
async fn connect_and_check(
    config: &Config,
    context: &ProcessContext,
    follower: &AddressWatcher,
    ports: Ports,
    dir: DataDir,
    flags: Arc<CriticalFlags>,
    tuning: BatchTuning,
) -> Result<ControlFlow<AfterInstance, CheckedNode>, RunError> {
    let env = &context.env;
    let identity = dir.identity;
    let alone = compare_alone(&dir, &flags)?;

    let cluster_address = setting::stored(&dir.store);
    context.cluster_address.begin(cluster_address);
    let names = certificates::with_address(names(config)?, cluster_address.map(Into::into));
    let pki = establish_pki(&names, env, &dir.path, identity).await?;
    let token = establish_token(config, env, &dir, &pki).await?;

    let clients = secure(config, &pki, ports.clients)?;
    let member = member::of(config, identity, &clients.addresses()?, &ports.peers.addresses()?);
    let contacts = join::contacts(env, &dir.path)?;
    let password = Current::new(token.password);
    let links = PeerLinks::new(config, env, &dir, &pki, &password, &member, contacts.as_ref())?;
    if matches!(config.start, StartMode::Reset { .. }) {
        links.refuse_needless_reset(&dir).await?;
        return reset(env, &dir, &member).await.map(ControlFlow::Break);
    }

    links.peer_records.set_inspector(Arc::new(Inspector::new(env, &dir.path)));
    let tls = InboundPeers { nodes: pki.accept(Port::Peers)?, joiners: pki.accept(Port::Join)? };
    let incoming =
        ports.peers.accept_peers(tls, context.metrics_server.metrics.connections.clone());
    let mut serving = links.serve(env, &dir, &pki, &password, incoming, &follower.stopping);

    let card_check = CopiedCardCheck::of(config, env, &dir, alone);
    serving.spawn(copied_card::watch(card_check, follower.stopping.clone()).err_into());
    let list_check = listed_cluster::watch(env.clone(), config.clone(), identity);
    serving.spawn(until_stopped(list_check, follower.stopping.clone()).map(Ok));
    context.metrics_server.add_peer_metrics(&links.peers);

    let activity = "checking with the other servers that this one has lost no data";
    context.phases.set(StartupPhase::Meeting, activity);
    let check = links.run_startup_check(context, follower, &dir, &member, contacts.clone());
    let checked = certificates::renew_during(&pki, &names, check).await?;
    let own = match links.check_for_existing_cluster(config, context, &dir.path, checked).await? {
        ControlFlow::Continue(own) => own,
        ControlFlow::Break(next) => {
            // Close the files, because the next instance opens them again.
            serving.shutdown().await;
            let _closed = (dir.wal.close().await, dir.store.close().await);
            return Ok(ControlFlow::Break(next));
        }
    };
    last_datastore::refuse_empty(config, env, &dir).await?;

    let contacts =
        contacts.map(|membership| start_check::others(&membership, member.id)).unwrap_or_default();
    let PeerLinks { peers, transport, peer_records, dispatch, worker_endpoint } = links;
    Ok(ControlFlow::Continue(CheckedNode {
        own,
        tuning,
        dir,
        pki,
        peers,
        transport,
        peer_records,
        dispatch,
        contacts,
        member,
        flags,
        clients,
        password,
        worker_endpoint,
        serving,
    }))
}

/// Loads this server's certificates, and issues any that are missing.
async fn establish_pki(
    names: &Names,
    env: &Env,
    path: &Path,
    identity: Identity,
) -> Result<Pki, RunError> {
    let owner = CertificateOwner { cluster: identity.cluster, node: identity.node };
    let (pki, issued) = Pki::establish(env, &path.join(TLS), owner, names).await?;
    issued.iter().for_each(certificates::announce_issued);
    Ok(pki)
}

/// Enables TLS on the client port, unless `insecure-http` is set.
fn secure(config: &Config, pki: &Pki, clients: Listeners) -> Result<Listeners, RunError> {
    if config.insecure_http {
        return Ok(clients);
    }
    Ok(clients.with_tls(pki.accept(Port::Clients)?))
}

/// Compares the critical flags with the record on disk if this node is the only voter, and fails
/// before Raft starts if they differ. With other voters the local record may be out of date, so
/// `admission` compares them later. Returns whether this node is the only voter.
fn compare_alone(dir: &DataDir, flags: &CriticalFlags) -> Result<bool, RunError> {
    let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::StartupCheck)?;
    let sets = tail.membership.membership.unwrap_or_default().configs;
    let own = dir.identity.node.get();
    let alone = !sets.is_empty() && sets.iter().flat_map(|set| &set.ids).all(|id| *id == own);
    let Some(record) = tail.flags.filter(|_| alone) else { return Ok(alone) };
    match matching::start(flags, &record) {
        // `admission` makes the correction, once the whole log is applied.
        Err(_) if join::flags::would_correct(flags, &dir.store.read()?)? => Ok(alone),
        Err(error @ FlagsError::Differ(_)) => {
            error.announce();
            Err(RunError::Flags(error))
        }
        // An unreadable record is reported when it is used.
        Ok(_) | Err(_) => Ok(alone),
    }
}

/// Loads or stores the join token. The stored token takes precedence. As in K3s, a different
/// configured token is an error, unless the cluster may have rotated the token while this server
/// was down; this server then learns it from the others.
async fn establish_token(
    config: &Config,
    env: &Env,
    dir: &DataDir,
    pki: &Pki,
) -> Result<Token, RunError> {
    let kept = token::load(env, &dir.path)?;
    let configured = match (&config.token, &kept) {
        // A node that has a stored token does not wait for the token file.
        (None, _) | (Some(TokenSource::File(_) | TokenSource::Credential(_)), Some(_)) => None,
        (Some(source), _) => Some(token::obtain(env, source).await?),
    };
    if let Some(configured) = &configured {
        let data = (&dir.store, &dir.wal, pki);
        token::rotation::catch_up(env, &dir.path, data, &configured.password).await?;
    }
    let authority = AuthorityHash::of(pki.authority_pem().as_bytes());
    let token = match token::establish(env, &dir.path, configured.as_ref(), authority).await {
        Err(EstablishTokenError::Differs { path })
            if has_others(env, &dir.path, dir.identity.node) =>
        {
            tracing::warn!(
                "the configured token differs from the one in {}; if the cluster has rotated to \
                 the configured token, this server will learn that from the other servers",
                path.display()
            );
            token::establish(env, &dir.path, None, authority).await?
        }
        token => token?,
    };
    if kept.is_none() {
        let path = dir.path.join(TOKEN);
        announce!(
            EventId::TokenKept,
            "other servers can join with the token in {}",
            path.display()
        );
    }
    Ok(token)
}

/// Carries out `cluster-reset`. The process then exits whether or not it succeeded, as in K3s.
async fn reset(env: &Env, dir: &DataDir, member: &Member) -> Result<AfterInstance, RunError> {
    let left = reset::only_member(&dir.wal, &dir.store, member, env.clock.wall());
    let left = left.await.map_err(RunError::Reset)?;
    k3s_server_data::recovery::reset_flag::done(env, &dir.path).await?;
    Ok(AfterInstance::Done(k3s_server_data::recovery::reset_flag::guidance(&left)))
}
