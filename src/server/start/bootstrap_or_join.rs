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

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;

use super::missing_peers::Missed;
use super::{bootstrap_checks, early, member};
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use crate::server::host::address::{self, Follower};
use crate::server::names::names;
use crate::server::upkeep::certificates;
use crate::server::wiring::dispatch::{Dispatch, PeerClassifier};
use k3s_server_appliance::cluster_address::setting;
use k3s_server_appliance::upgrade::files::FileServer;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_base::limits;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::identity::hardware_id::HardwareId;
use k3s_server_cluster::join::credentials::OwnCredentials;
use k3s_server_cluster::join::dial::NetworkDialer;
use k3s_server_cluster::join::worker_session::{DeskSlot, WorkerListener};
use k3s_server_cluster::join::{
    self, Enrolment, JoinError, JoinService, JoinServiceState, StartPlan, enrol, has_others,
    start_plan,
};
use k3s_server_cluster::listen::{InboundPeers, Listeners, PeersIncoming, Presence, Security};
use k3s_server_cluster::peers::address::Location;
use k3s_server_cluster::peers::{self, CallMetadata, Peers};
use k3s_server_cluster::pki::{CertificateOwner, Names, Pki, Port};
use k3s_server_cluster::start_check::decision::LocalState;
use k3s_server_cluster::start_check::{
    self, CheckResponder, Finder, PeerRecords, RecordingTransport, StartupCheck, StartupCheckParts,
    StartupDecision,
};
use k3s_server_cluster::token::EstablishTokenError;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_cluster::token::{self, AuthorityHash, Token};
use k3s_server_data::data_dir::{DataDir, LockedDataDir, Tuning, medium_of, tuning};
use k3s_server_data::recovery::copied_card::{self, CopiedCardCheck};
use k3s_server_data::recovery::damaged;
use k3s_server_data::recovery::instance_end::{Next, stopped};
use k3s_server_data::recovery::rejoin::Rejoin;
use k3s_server_data::recovery::restored::follow;
use k3s_server_data::recovery::{former_cluster, leave_cluster, quarantine};
use k3s_server_data::restore;
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::Transport;
use k3s_server_raft::{Member, reset};
use k3s_server_settings::config::{Config, Listen, ServerUrl, StartMode, TokenSource};
use k3s_server_settings::critical_flags::{CriticalFlags, FlagsError, matching};

/// A node that has passed the startup check and may start Raft, with all its resources.
pub(crate) struct Entered {
    /// This node's state at the time of the startup check.
    pub(crate) own: LocalState,
    /// The settings derived from the storage medium of the data directory.
    pub(crate) tuning: Tuning,
    pub(crate) dir: DataDir,
    pub(crate) pki: Pki,
    pub(crate) peers: Peers,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) book: Arc<PeerRecords>,
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) member: Member,
    pub(crate) contacts: Vec<Member>,
    pub(crate) flags: Arc<CriticalFlags>,
    pub(crate) clients: Listeners,
    /// The password that admits joining servers. It changes when the token is rotated.
    pub(crate) password: Current,
    /// The slot for the worker endpoint, which is filled once the node is running.
    pub(crate) worker_endpoint: DeskSlot,
    /// The tasks that are already serving other nodes.
    pub(crate) serving: JoinSet<Result<Next, RunError>>,
}

impl Entered {
    /// Handles a failure to start Raft. If the cause is damage that a resync can repair, another
    /// instance follows.
    pub(crate) async fn refill_after(self, env: &Env, error: RunError) -> Result<Next, RunError> {
        let Self { dir, mut serving, .. } = self;
        serving.shutdown().await;
        drop(dir.wal.close().await);
        damaged::refill_after(env, &dir.path, dir.identity, dir.store, error).await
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
        let presence = if address::is_found(config) { Presence::Now } else { Presence::Later };
        let addresses = config.client_listen.addresses(&config.node_ips);
        let security =
            if config.insecure_http { Security::PlainLoopback } else { Security::ClosedUntilTls };
        let inherited = &context.inherited;
        let clients =
            Listeners::bind_at(&addresses, inherited, presence, security, "the etcd API")?;
        context.sockets.hold(clients.duplicates()?);
        let addresses = config.peer_listen.addresses(&config.node_ips);
        let security = Security::ClosedUntilTls;
        let peers = Listeners::bind_at(&addresses, inherited, presence, security, "other servers")?;
        address::tell_absent(config);
        let with_cluster_address = |listeners: Listeners, listen: &Listen| match *listen {
            Listen::Port { port, node_addresses: true } => {
                listeners.also_at(context.cluster_address.watch(), port)
            }
            Listen::Port { .. } | Listen::At(_) => listeners,
        };
        let clients = with_cluster_address(clients, &config.client_listen);
        let mut peers = with_cluster_address(peers, &config.peer_listen);
        if let Listen::Port { port, .. } = config.peer_listen {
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
    follower: &Follower,
) -> Result<ControlFlow<Next, Entered>, RunError> {
    let env = &context.env;
    if let StartMode::Reset { restore: Some(backup) } = &config.start {
        return Ok(ControlFlow::Break(Next::Done(restore::as_reset(config, env, backup).await?)));
    }
    // Check this before binding, because the K3s whose data is to be imported may hold the ports.
    bootstrap_checks::wait_for_k3s(config, env)?;
    let flags = Arc::new(CriticalFlags::of(config));
    let ports = Ports::bind(config, context)?;
    let locked = LockedDataDir::take(env, &config.db_dir)?;
    let identity = match identify(config, context, follower, &locked, &flags).await? {
        ControlFlow::Continue(identity) => identity,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };
    let path = locked.path.clone();
    let tuning = tuning(config.storage_medium, medium_of(&path), config.wal_linger);
    let dir = match locked.open(env, identity, &tuning).await {
        Ok(dir) => dir,
        Err(error) => {
            return Ok(ControlFlow::Break(damaged::refill(env, &path, identity, error).await?));
        }
    };
    dir.announce();
    let hardware_id = HardwareId::of(Path::new("/"), &path);
    hardware_id.tell(env, &path);
    let store = dir.store.clone();
    match meet(config, context, follower, ports, dir, flags, tuning).await {
        Ok(ControlFlow::Continue(entered)) => {
            hardware_id.keep(env, &path).await;
            Ok(ControlFlow::Continue(entered))
        }
        Ok(next @ ControlFlow::Break(_)) => Ok(next),
        Err(error) => {
            let next = damaged::refill_after(env, &path, identity, store, error).await;
            next.map(ControlFlow::Break)
        }
    }
}

/// Loads the certificates, starts serving the peer port, and runs the startup check with the other
/// members.
async fn meet(
    config: &Config,
    context: &ProcessContext,
    follower: &Follower,
    ports: Ports,
    dir: DataDir,
    flags: Arc<CriticalFlags>,
    tuning: Tuning,
) -> Result<ControlFlow<Next, Entered>, RunError> {
    let (env, identity) = (&context.env, dir.identity);
    let alone = compare_alone(&dir, &flags)?;
    let cluster_address = setting::stored(&dir.store);
    context.cluster_address.begin(cluster_address);
    let names = certificates::with_address(names(config)?, cluster_address.map(Into::into));
    let pki = establish_pki(&names, env, &dir.path, identity).await?;
    let token = establish_token(config, env, &dir, &pki).await?;
    let clients = secure(config, &pki, ports.clients)?;
    let member = member::of(config, identity, &clients.addresses()?, &ports.peers.addresses()?);
    let contacts = join::contacts(env, &dir.path)?;
    let links = PeerLinks::new(config, env, &dir, &pki, &member, contacts.as_ref())?;
    if matches!(config.start, StartMode::Reset { .. }) {
        links.refuse_needless_reset(&dir).await?;
        return reset(env, &dir, &member).await.map(ControlFlow::Break);
    }
    let tls = InboundPeers { nodes: pki.accept(Port::Peers)?, newcomers: pki.accept(Port::Join)? };
    let incoming =
        ports.peers.accept_peers(tls, context.metrics_server.metrics.connections.clone());
    let password = Current::new(token.password);
    let mut serving = links.serve(env, &dir, &pki, &password, incoming, &follower.stopping);
    let placed = CopiedCardCheck::of(config, env, &dir, alone);
    serving.spawn(copied_card::watch(placed, follower.stopping.clone()).err_into());
    context.metrics_server.meets(&links.peers);
    let doing = "checking with the other servers that this one has lost no data";
    context.phases.set(StartupPhase::Meeting, doing);
    let greeted = links.greet(context, follower, &dir, &member, contacts.clone()).await?;
    let own = match links.unless_former(config, context, &dir.path, greeted).await? {
        ControlFlow::Continue(own) => own,
        ControlFlow::Break(next) => {
            // Close the files, because the next instance opens them again.
            serving.shutdown().await;
            let _closed = (dir.wal.close().await, dir.store.close().await);
            return Ok(ControlFlow::Break(next));
        }
    };
    let PeerLinks { peers, transport, book, dispatch, worker_endpoint } = links;
    Ok(ControlFlow::Continue(Entered {
        own,
        tuning,
        dir,
        pki,
        peers,
        transport,
        book,
        dispatch,
        contacts: contacts.map(|told| start_check::others(&told, member.id)).unwrap_or_default(),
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

/// Returns whether this server is about to bootstrap a cluster with a configured token, which an
/// existing cluster may also know.
fn bootstraps_with_known_token(config: &Config, own: &LocalState) -> bool {
    let is_new = !own.joining && own.voters.members.is_empty();
    is_new && matches!(config.start, StartMode::Found) && config.token.is_some()
}

/// Listens for an existing cluster that is looking for this server. If there is one, this card
/// replaces that cluster's first server and must join it instead of bootstrapping.
async fn join_former(env: &Env, path: &Path, book: &PeerRecords) -> Result<Option<Next>, RunError> {
    let Some(former) = former_cluster::listen(book, &*env.clock).await else { return Ok(None) };
    let Some(server) = former.server() else { return Ok(None) };
    announce!(
        EventId::Joining,
        "a server of the cluster {} is looking for this server and has the same token, so this \
         card replaces that cluster's first server. Joining through {server} instead of \
         bootstrapping. Replace `cluster-init` with `server: {server}` in the configuration \
         file",
        former.seeker.cluster
    );
    leave_cluster::ask(env, path).await?;
    Ok(Some(Next::JoinThrough(server)))
}

/// Compares the critical flags with the record on disk if this node is the only voter, and fails
/// before Raft starts if they differ. With other voters the local record may be out of date, so
/// `admission` compares them later. Returns whether this node is the only voter.
fn compare_alone(dir: &DataDir, flags: &CriticalFlags) -> Result<bool, RunError> {
    let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::Hello)?;
    let sets = tail.membership.membership.unwrap_or_default().configs;
    let own = dir.identity.node.get();
    let alone = !sets.is_empty() && sets.iter().flat_map(|set| &set.ids).all(|id| *id == own);
    let Some(record) = tail.flags.filter(|_| alone) else { return Ok(alone) };
    match matching::start(flags, &record) {
        Err(error @ FlagsError::Differ(_)) => {
            error.announce();
            Err(RunError::Flags(error))
        }
        // An unreadable record is reported when it is used.
        Ok(_) | Err(_) => Ok(alone),
    }
}

/// Loads or creates this node's identity, and increments its start counter.
async fn identify(
    config: &Config,
    context: &ProcessContext,
    follower: &Follower,
    locked: &LockedDataDir,
    flags: &CriticalFlags,
) -> Result<ControlFlow<Next, Identity>, RunError> {
    let (ProcessContext { env, phases, .. }, path) = (context, &locked.path);
    if matches!(config.start, StartMode::Reset { .. }) {
        k3s_server_data::recovery::reset_flag::check(env, path)?;
    } else {
        k3s_server_data::recovery::reset_flag::forget(env, path)?;
    }
    if let Some(aside) = k3s_server_data::restore::replace_files::finish(env, path).await? {
        announce!(
            EventId::SetAside,
            "finished an interrupted restore; the old data is in {}",
            aside.display()
        );
    }
    if join::undo_unfinished(env, path).await? {
        tracing::info!("rolled back an interrupted join");
    }
    if leave_cluster::is_asked(env, path)? {
        leave(config, env, path).await?;
    }
    bootstrap_checks::take_up_import(config, env, path).await?;
    let found = locked.identity(env)?;
    let plan = start_plan(found.as_ref(), config)?;
    if let Some(note) = plan.note() {
        tracing::info!("{note}");
    }
    if matches!(plan, StartPlan::Continue { .. }) {
        early::refuse_early(config, env, flags).await?;
    }
    let identity = match (found, plan) {
        (Some(identity), _) => identity,
        (None, StartPlan::Join(server)) => {
            phases.set(StartupPhase::Joining, format!("requesting to join through {server}"));
            let joined = enrol_and_adopt(config, context, follower, locked, flags, server).await?;
            let ControlFlow::Continue(identity) = joined else { return Ok(joined) };
            phases.set(StartupPhase::Opening, "opening the log and the state");
            identity
        }
        (None, _) => {
            bootstrap_checks::permit(config, env, path).await?;
            let identity = Identity::random(env);
            identity.store(env, path).await?;
            identity
        }
    };
    let identity = identity.next_epoch(env, path).await?;
    let (identity, aside) = quarantine::finish(env, path, identity).await?;
    if let Some(aside) = aside {
        announce!(EventId::SetAside, "the old data is in {}", aside.display());
    }
    Ok(ControlFlow::Continue(identity))
}

/// Quarantines the old data after `k3s-server join` or on a copied card. Fails if the configuration
/// names no server to join.
async fn leave(config: &Config, env: &Env, path: &Path) -> Result<(), RunError> {
    if !matches!(start_plan(None, config)?, StartPlan::Join(_)) {
        return Err(RunError::NowhereToJoin(path.join(leave_cluster::REQUEST)));
    }
    let aside = leave_cluster::leave(env, path, leave_cluster::Successor::Cluster).await?;
    announce!(EventId::SetAside, "the data of the previous cluster is in {}", aside.display());
    Ok(())
}

async fn enrol_and_adopt(
    config: &Config,
    ProcessContext { env, phases, .. }: &ProcessContext,
    follower: &Follower,
    locked: &LockedDataDir,
    flags: &CriticalFlags,
    server: ServerUrl,
) -> Result<ControlFlow<Next, Identity>, RunError> {
    let Some(source) = &config.token else { unreachable!("a plan to join always has a token") };
    let token = token::obtain(env, source).await?;
    announce!(EventId::Joining, "joining through {server}");
    let listens = config.peer_listen.addresses(&config.node_ips);
    let local = config.node_ips.clone();
    let enrolment = Enrolment {
        env: env.clone(),
        dial: Arc::new(NetworkDialer),
        server,
        token,
        is_own: Box::new(move |address| enrol::is_own(address, &listens, &local)),
        seeker: None,
    };
    let waits =
        |error: &JoinError| phases.set(StartupPhase::Joining, format!("waiting, because {error}"));
    let enrolled = match follower.unless_moved(enrolment.run(waits)).await {
        ControlFlow::Continue(enrolled) => enrolled?,
        ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
    };
    let matched = matching::against(flags, &enrolled.flags).inspect_err(FlagsError::announce)?;
    Ok(ControlFlow::Continue(join::adopt(env, &locked.path, &enrolled, matched).await?))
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

/// Returns the addresses at which members were seen but which the cluster has not recorded yet (see
/// `upkeep::contacts`).
fn heard_elsewhere(known: &[Member], contacts: Option<&StoredMembership>) -> Vec<Location> {
    let urls: BTreeSet<&String> = known.iter().flat_map(|member| &member.peer_urls).collect();
    let heard =
        contacts.filter(|_| !known.is_empty()).map(start_check::members).unwrap_or_default();
    let heard = heard.iter().flat_map(|member| &member.peer_urls);
    heard.filter(|url| !urls.contains(url)).filter_map(|url| Location::of_url(url)).collect()
}

/// A node's links to its peers: the transport, the records about them, and the handlers for their
/// requests.
struct PeerLinks {
    peers: Peers,
    book: Arc<PeerRecords>,
    transport: Arc<dyn Transport>,
    dispatch: Arc<Dispatch>,
    worker_endpoint: DeskSlot,
}

impl PeerLinks {
    fn new(
        config: &Config,
        env: &Env,
        dir: &DataDir,
        pki: &Pki,
        member: &Member,
        contacts: Option<&StoredMembership>,
    ) -> Result<Self, RunError> {
        let Identity { cluster, node, epoch, .. } = dir.identity;
        let call_metadata = CallMetadata::new(cluster, epoch, &*env.entropy);
        let incarnation = call_metadata.incarnation;
        let peers = Peers::new(pki.clone(), call_metadata, member, Arc::clone(&env.entropy));
        let named = match &config.start {
            StartMode::Join(server) => Location::new(server.host(), server.join_port()),
            StartMode::Standalone | StartMode::Found | StartMode::Reset { .. } => None,
        };
        let known = stored::membership(&dir.store.read()?).map_err(RunError::Hello)?;
        let heard = heard_elsewhere(&start_check::members(&known), contacts);
        peers.hint(named.into_iter().chain(heard).collect());
        let book = Arc::new(PeerRecords::default());
        let transport: Arc<dyn Transport> =
            Arc::new(RecordingTransport::new(Arc::new(peers.clone()), Arc::clone(&book)));
        let answerer = CheckResponder::new(start_check::responder::ResponderParts {
            cluster,
            node,
            incarnation,
            store: dir.store.clone(),
            epoch,
            wal: dir.wal.clone(),
            book: Arc::clone(&book),
            transport: Arc::clone(&transport),
            env: env.clone(),
            leader_silent_max: limits::leader_silent_max(limits::election_max(
                config.etcd.election_timeout,
            )),
        });
        let dispatch = Arc::new(Dispatch::new(Arc::new(answerer.map_err(RunError::Hello)?)));
        Ok(Self { peers, book, transport, dispatch, worker_endpoint: DeskSlot::default() })
    }

    /// Serves port 2380, for members and for joining servers that have only the token.
    fn serve(
        &self,
        env: &Env,
        dir: &DataDir,
        pki: &Pki,
        password: &Current,
        incoming: PeersIncoming,
        stopping: &watch::Receiver<bool>,
    ) -> JoinSet<Result<Next, RunError>> {
        let mut serving = JoinSet::new();
        let cluster = dir.identity.cluster;
        let classifier = PeerClassifier::new(dir.store.clone(), Arc::clone(&self.book));
        let (peers, answer) = (self.peers.clone(), Arc::clone(&self.dispatch));
        serving.spawn(async move {
            peers::serve(&peers, answer, Arc::new(classifier), incoming.nodes).await?;
            Ok(Next::Stop)
        });
        let state = JoinServiceState {
            cluster,
            authority_pem: pki.authority_pem().to_owned().into(),
            password: password.clone(),
        };
        let (store, book) = (dir.store.clone(), Arc::clone(&self.book));
        let grant = OwnCredentials { cluster, pki: pki.clone(), store, book };
        let join_service = Arc::new(JoinService::new(env, state, Arc::new(grant)));
        let routes = Routes::new(join_service.service());
        let routes = routes
            .add_service(WorkerListener::service(join_service, Arc::clone(&self.worker_endpoint)));
        let routes = routes.add_service(FileServer::service());
        let stop = stopped(stopping.clone());
        serving.spawn(async move {
            peers::serve_join(routes, incoming.newcomers, stop).await?;
            Ok(Next::Stop)
        });
        serving
    }

    /// Refuses a reset if the other members are still reachable.
    async fn refuse_needless_reset(&self, dir: &DataDir) -> Result<(), RunError> {
        let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::Hello)?;
        let members = start_check::members(&tail.membership);
        let finder = Finder {
            cluster: dir.identity.cluster,
            node: dir.identity.node,
            incarnation: self.peers.call_metadata().incarnation,
            transport: Arc::clone(&self.transport),
        };
        let there = finder.answering(&members).await;
        Ok(k3s_server_data::recovery::reset_flag::check_others(
            dir.identity.node,
            &members,
            &there,
        )?)
    }

    /// Joins an existing cluster instead of bootstrapping, if that cluster is looking for this
    /// server.
    async fn unless_former(
        &self,
        config: &Config,
        context: &ProcessContext,
        path: &Path,
        greeted: ControlFlow<Next, LocalState>,
    ) -> Result<ControlFlow<Next, LocalState>, RunError> {
        let ControlFlow::Continue(own) = &greeted else { return Ok(greeted) };
        if !bootstraps_with_known_token(config, own) {
            return Ok(greeted);
        }
        context.phases.set(
            StartupPhase::Meeting,
            "checking whether an existing cluster is looking for this server",
        );
        let joins = join_former(&context.env, path, &self.book).await?;
        Ok(joins.map_or(greeted, ControlFlow::Break))
    }

    /// Runs the startup check, which compares this node's state with the other members' records of
    /// it.
    async fn greet(
        &self,
        context: &ProcessContext,
        follower: &Follower,
        dir: &DataDir,
        member: &Member,
        contacts: Option<StoredMembership>,
    ) -> Result<ControlFlow<Next, LocalState>, RunError> {
        let env = &context.env;
        let missed = Missed::of(dir, member, contacts.as_ref(), &self.peers, &self.book);
        let asked = StartupCheckParts {
            env,
            transport: Arc::clone(&self.transport),
            book: Arc::clone(&self.book),
            identity: dir.identity,
            incarnation: self.peers.call_metadata().incarnation,
            member,
            store: &dir.store,
            wal: &dir.wal,
            contacts,
            // A single peer's record may be out of date, so the flags are compared later, with a
            // quorum. See `admission`.
            compare: Arc::new(|_record| None),
        };
        let hello = StartupCheck::new(asked).map_err(RunError::Hello)?;
        let own = hello.own().clone();
        let waits = async {
            tokio::select! {
                verdict = hello.run() => verdict,
                never = missed.tell(context) => match never {},
            }
        };
        let verdict = match follower.unless_moved(waits).await {
            ControlFlow::Continue(verdict) => verdict,
            ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
        };
        verdict.announce();
        match verdict {
            StartupDecision::Welcome | StartupDecision::Wait { .. } => {
                Ok(ControlFlow::Continue(own))
            }
            StartupDecision::Amnesia { .. } => {
                let rejoin = Rejoin::of(env, dir);
                let next = match self.book.told() {
                    Some(others) => rejoin.begin_among(others).await,
                    None => rejoin.begin().await,
                };
                Ok(ControlFlow::Break(next?))
            }
            StartupDecision::Restored(restored) => {
                Ok(ControlFlow::Break(follow(&Rejoin::of(env, dir), restored).await?))
            }
            StartupDecision::Retired { reason, .. } => {
                Ok(ControlFlow::Break(Rejoin::of(env, dir).retired(reason).await?))
            }
            StartupDecision::Duplicate { found, .. } => Err(RunError::Duplicate(found)),
            StartupDecision::Incompatible { found, .. } => Err(RunError::Incompatible(found)),
            StartupDecision::FlagsDiffer { found, .. } => Err(RunError::Hello(found)),
        }
    }
}

/// Carries out `cluster-reset`. The process then exits whether or not it succeeded, as in K3s.
async fn reset(env: &Env, dir: &DataDir, member: &Member) -> Result<Next, RunError> {
    let left = reset::only_member(&dir.wal, &dir.store, member, env.clock.wall());
    let left = left.await.map_err(RunError::Reset)?;
    k3s_server_data::recovery::reset_flag::done(env, &dir.path).await?;
    Ok(Next::Done(k3s_server_data::recovery::reset_flag::guidance(&left)))
}
