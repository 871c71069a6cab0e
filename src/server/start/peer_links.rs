//! Connects a starting node to its peers: serves the peer port, and runs the startup check, in
//! which the other members confirm that this node has lost no acknowledged state.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;

use super::missing_peers::MissingPeers;
use crate::server::context::ProcessContext;
use crate::server::error::RunError;
use crate::server::host::address::AddressWatcher;
use crate::server::wiring::dispatch::{PeerClassifier, PeerDispatcher};
use k3s_server_appliance::upgrade::files::FileServer;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::EventId;
use k3s_server_base::limits;
use k3s_server_base::proto::node::StoredMembership;
use k3s_server_base::systemd::StartupPhase;
use k3s_server_cluster::identity::Identity;
use k3s_server_cluster::join::credentials::OwnCredentials;
use k3s_server_cluster::join::worker_session::{WorkerHandlerSlot, WorkerListener};
use k3s_server_cluster::join::{JoinService, JoinServiceState};
use k3s_server_cluster::listen::PeersIncoming;
use k3s_server_cluster::peers::address::Location;
use k3s_server_cluster::peers::{self, CallMetadata, Peers};
use k3s_server_cluster::pki::Pki;
use k3s_server_cluster::start_check::decision::LocalState;
use k3s_server_cluster::start_check::{
    self, CheckResponder, PeerRecords, ProbeClient, RecordingTransport, StartupCheck,
    StartupCheckParts, StartupDecision,
};
use k3s_server_cluster::token::rotation::Current;
use k3s_server_data::backup::OfflineDirectory;
use k3s_server_data::data_dir::DataDir;
use k3s_server_data::recovery::instance_end::{AfterInstance, stopped};
use k3s_server_data::recovery::rejoin::Rejoin;
use k3s_server_data::recovery::restored::follow;
use k3s_server_data::recovery::{former_cluster, leave_cluster};
use k3s_server_raft::Member;
use k3s_server_raft::storage::stored;
use k3s_server_raft::transport::Transport;
use k3s_server_settings::config::{Config, StartMode};

/// A node's links to its peers: the transport, the records about them, and the handlers for their
/// requests.
pub(super) struct PeerLinks {
    pub(super) peers: Peers,
    pub(super) peer_records: Arc<PeerRecords>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) dispatch: Arc<PeerDispatcher>,
    pub(super) worker_endpoint: WorkerHandlerSlot,
}

impl PeerLinks {
    pub(super) fn new(
        config: &Config,
        env: &Env,
        dir: &DataDir,
        pki: &Pki,
        password: &Current,
        member: &Member,
        contacts: Option<&StoredMembership>,
    ) -> Result<Self, RunError> {
        // No peer may see such a copy, because it would record the copy as the member.
        super::renamed_copy::refuse(config, env, dir, member)?;

        let Identity { cluster, node, epoch, .. } = dir.identity;
        let call_metadata = CallMetadata::new(cluster, epoch, &*env.entropy);
        let incarnation = call_metadata.incarnation;
        let peers = Peers::new(pki.clone(), call_metadata, member, Arc::clone(&env.entropy));

        let named = config.named_servers();
        let named = named.iter().filter_map(|url| Location::new(url.host(), url.join_port()));
        let known = stored::membership(&dir.store.read()?).map_err(RunError::StartupCheck)?;
        let seen_at = unrecorded_addresses(&start_check::members(&known), contacts);
        peers.hint(named.chain(seen_at).collect());

        let peer_records = Arc::new(PeerRecords::default());
        let transport: Arc<dyn Transport> =
            Arc::new(RecordingTransport::new(Arc::new(peers.clone()), Arc::clone(&peer_records)));
        let responder = CheckResponder::new(start_check::responder::ResponderParts {
            password: password.clone(),
            cluster,
            node,
            incarnation,
            store: dir.store.clone(),
            epoch,
            wal: dir.wal.clone(),
            peer_records: Arc::clone(&peer_records),
            transport: Arc::clone(&transport),
            env: env.clone(),
            leader_silent_max: limits::leader_silent_max(limits::election_max(
                config.etcd.election_timeout,
            )),
        });

        let dispatch =
            Arc::new(PeerDispatcher::new(Arc::new(responder.map_err(RunError::StartupCheck)?)));
        Ok(Self {
            peers,
            peer_records,
            transport,
            dispatch,
            worker_endpoint: WorkerHandlerSlot::default(),
        })
    }

    /// Serves port 2380, for members and for joining servers that have only the token.
    pub(super) fn serve(
        &self,
        env: &Env,
        dir: &DataDir,
        pki: &Pki,
        password: &Current,
        incoming: PeersIncoming,
        stopping: &watch::Receiver<bool>,
    ) -> JoinSet<Result<AfterInstance, RunError>> {
        let mut serving = JoinSet::new();

        let classifier = PeerClassifier::new(dir.store.clone(), Arc::clone(&self.peer_records));
        let peers = self.peers.clone();
        let handler = Arc::clone(&self.dispatch);
        serving.spawn(async move {
            peers::serve(&peers, handler, Arc::new(classifier), incoming.nodes).await?;
            Ok(AfterInstance::Stop)
        });

        let routes = self.join_routes(env, dir, pki, password);
        let stop = Box::pin(stopped(stopping.clone()));
        serving.spawn(async move {
            peers::serve_join(routes, incoming.joiners, stop).await?;
            Ok(AfterInstance::Stop)
        });

        serving
    }

    /// Returns the services for joining servers and for workers.
    fn join_routes(&self, env: &Env, dir: &DataDir, pki: &Pki, password: &Current) -> Routes {
        let cluster = dir.identity.cluster;
        let state = JoinServiceState {
            cluster,
            authority_pem: pki.authority_pem().to_owned().into(),
            password: password.clone(),
        };
        let credentials = OwnCredentials {
            cluster,
            pki: pki.clone(),
            store: dir.store.clone(),
            peer_records: Arc::clone(&self.peer_records),
        };
        let join_service = Arc::new(JoinService::new(env, state, Arc::new(credentials)));

        Routes::new(join_service.service())
            .add_service(WorkerListener::service(join_service, Arc::clone(&self.worker_endpoint)))
            .add_service(FileServer::service())
    }

    /// Refuses a reset if the other members are still reachable.
    pub(super) async fn refuse_needless_reset(&self, dir: &DataDir) -> Result<(), RunError> {
        let tail = stored::tail(&dir.store.read()?, &dir.wal).map_err(RunError::StartupCheck)?;
        let members = start_check::members(&tail.membership);
        let finder = ProbeClient {
            cluster: dir.identity.cluster,
            node: dir.identity.node,
            incarnation: self.peers.call_metadata().incarnation,
            transport: Arc::clone(&self.transport),
        };
        let mut there = BTreeSet::new();
        for _ in 0..ProbeClient::ATTEMPTS {
            let silent = members.iter().filter(|member| !there.contains(&member.id));
            there.extend(finder.running(&silent.cloned().collect::<Vec<_>>()).await);
        }
        Ok(k3s_server_data::recovery::reset_flag::check_others(
            dir.identity.node,
            &members,
            &there,
        )?)
    }

    /// Joins an existing cluster instead of bootstrapping, if that cluster is looking for this
    /// server.
    pub(super) async fn check_for_existing_cluster(
        &self,
        config: &Config,
        context: &ProcessContext,
        path: &Path,
        checked: ControlFlow<AfterInstance, LocalState>,
    ) -> Result<ControlFlow<AfterInstance, LocalState>, RunError> {
        let ControlFlow::Continue(own) = &checked else { return Ok(checked) };
        if !bootstraps_with_known_token(config, own) {
            return Ok(checked);
        }
        context.phases.set(
            StartupPhase::Meeting,
            "checking whether an existing cluster is looking for this server",
        );
        let joins = join_existing_cluster(&context.env, path, &self.peer_records).await?;
        Ok(joins.map_or(checked, ControlFlow::Break))
    }

    /// Runs the startup check, which compares this node's state with the other members' records of
    /// it.
    pub(super) async fn run_startup_check(
        &self,
        context: &ProcessContext,
        follower: &AddressWatcher,
        dir: &DataDir,
        member: &Member,
        contacts: Option<StoredMembership>,
    ) -> Result<ControlFlow<AfterInstance, LocalState>, RunError> {
        let env = &context.env;
        let missed =
            MissingPeers::of(dir, member, contacts.as_ref(), &self.peers, &self.peer_records);
        let parts = StartupCheckParts {
            env,
            transport: Arc::clone(&self.transport),
            peer_records: Arc::clone(&self.peer_records),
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
        let check = StartupCheck::new(parts).map_err(RunError::StartupCheck)?;
        let own = check.own().clone();
        let stopping = follower.stopping.clone();
        let backups = OfflineDirectory::new(&follower.config, env, dir.identity.cluster, stopping);
        let waits = async {
            tokio::select! {
                decision = check.run() => decision,
                never = missed.report_wait(context, &follower.config) => match never {},
                never = backups.keep_listed() => match never {},
            }
        };
        let decision = match follower.unless_moved(waits).await {
            ControlFlow::Continue(decision) => decision,
            ControlFlow::Break(next) => return Ok(ControlFlow::Break(next)),
        };
        decision.announce();
        match decision {
            StartupDecision::Proceed | StartupDecision::Wait { .. } => {
                Ok(ControlFlow::Continue(own))
            }
            StartupDecision::DataLost { .. } => {
                let rejoin = Rejoin::of(env, dir);
                let next = match self.peer_records.reported_membership() {
                    Some(others) => rejoin.begin_with_members(others).await,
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
            StartupDecision::FlagsDiffer { found, .. } => Err(RunError::StartupCheck(found)),
        }
    }
}

/// Returns the addresses at which members were seen but which the cluster has not recorded yet (see
/// `upkeep::contacts`).
fn unrecorded_addresses(known: &[Member], contacts: Option<&StoredMembership>) -> Vec<Location> {
    let urls: BTreeSet<&String> = known.iter().flat_map(|member| &member.peer_urls).collect();
    let seen_at =
        contacts.filter(|_| !known.is_empty()).map(start_check::members).unwrap_or_default();
    let seen_at = seen_at.iter().flat_map(|member| &member.peer_urls);
    seen_at.filter(|url| !urls.contains(url)).filter_map(|url| Location::of_url(url)).collect()
}

/// Returns whether this server is about to bootstrap a cluster with a configured token, which an
/// existing cluster may also know.
fn bootstraps_with_known_token(config: &Config, own: &LocalState) -> bool {
    let is_new = !own.joining && own.voters.members.is_empty();
    is_new && matches!(config.start, StartMode::Bootstrap) && config.token.is_some()
}

/// Listens for an existing cluster that is looking for this server. If there is one, this card
/// replaces that cluster's first server and must join it instead of bootstrapping.
async fn join_existing_cluster(
    env: &Env,
    path: &Path,
    peer_records: &PeerRecords,
) -> Result<Option<AfterInstance>, RunError> {
    let Some(existing) = former_cluster::listen(peer_records, &*env.clock).await else {
        return Ok(None);
    };
    let Some(server) = existing.server() else { return Ok(None) };
    announce!(
        EventId::Joining,
        "a server of the cluster {} is looking for this server and has the same token, so this \
         card replaces that cluster's first server. Joining through {server} instead of \
         bootstrapping. In the configuration file, replace `cluster-init` with `cluster-servers` \
         and the list of all servers, or with `server: {server}`",
        existing.discovery.cluster
    );
    leave_cluster::request(env, path).await?;
    Ok(Some(AfterInstance::JoinThrough(server)))
}
