//! Starts the Raft node and the components that follow its store, and passes them to the services.

use super::error::RunError;
use super::start::before_raft::CheckedNode;
use super::wiring::applied_entries::{LeaseClocks, NextStep, WatchPublisher};
use super::wiring::defragment;
use super::wiring::dispatch::RunningNode;
use super::wiring::leases::LeasesOfLeader;
use super::wiring::membership::NodeMembership;
use super::wiring::metrics::NodeMetrics;
use k3s_server_api::etcd::{self, Api, ApiSettings, Leases};
use k3s_server_appliance::boards::{self, ReportRegistry};
use k3s_server_appliance::node_failure::NodeFailureController;
use k3s_server_appliance::notify::test_message;
use k3s_server_base::env::Env;
use k3s_server_base::limits;
use k3s_server_base::timings::Timings;
use k3s_server_data::backup::BackupService;
use k3s_server_data::backup::source;
use k3s_server_data::restore::trial;
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_raft::{self as raft, Node, NodeParts};
use k3s_server_settings::config::Config;
use k3s_server_store::watch::{Hub, Limits as WatchLimits};
use std::sync::Arc;
use tokio::sync::watch;

/// A running Raft node, with the watch hub, the leases and the other components built on it.
pub(super) struct LiveNode {
    pub(super) node: Node,
    pub(super) hub: Hub,
    pub(super) leases: Arc<Leases>,
    pub(super) backups: BackupService,
    pub(super) boards: ReportRegistry,
    pub(super) lifecycle: NodeFailureController,
    pub(super) decoded: DecodedObjects,
}

impl LiveNode {
    pub(super) async fn start(
        config: &Config,
        env: &Env,
        checked: &CheckedNode,
        stopping: watch::Receiver<bool>,
    ) -> Result<Self, RunError> {
        let dir = &checked.dir;
        let revision = dir.store.read()?.revision();
        let hub = Hub::new(revision, WatchLimits::default());
        let leases = Arc::new(Leases::new(Arc::clone(&env.clock), &dir.store)?);
        let node = start_node(config, env, checked, &hub, &leases).await?;
        let source = source::BackupProducer::new(&node, &checked.pki, &checked.password, stopping);
        let is_trial = trial::dropin_in_force(config).is_some();
        let backups = BackupService::new(config, env, source, is_trial);
        let run = env.entropy.next_u64();
        let boards = ReportRegistry::new(node.watch_status(), Arc::clone(&env.clock), run);
        let decoded = DecodedObjects::default();
        let lifecycle = NodeFailureController::new(node.clone(), boards.clone(), decoded.clone());
        Ok(Self { node, hub, leases, backups, boards, lifecycle, decoded })
    }

    /// Returns the components that handle requests from other servers.
    pub(super) fn running(&self, api: &Api) -> RunningNode {
        RunningNode { node: self.node.clone(), api: api.clone(), boards: self.boards.clone() }
    }

    /// Returns the collector for this node's metrics.
    pub(super) fn metrics(&self, settings: ApiSettings) -> NodeMetrics {
        NodeMetrics {
            node: self.node.clone(),
            hub: self.hub.clone(),
            leases: Arc::clone(&self.leases),
            quota_bytes: settings.quota_bytes,
        }
    }

    pub(super) fn parts(
        &self,
        config: &Config,
        env: &Env,
        settings: ApiSettings,
        checked: &CheckedNode,
    ) -> etcd::ApiParts {
        let node = &self.node;
        let boards = self.boards.clone();
        let config = config.clone();
        etcd::ApiParts {
            node: node.clone(),
            hub: self.hub.clone(),
            leases: Arc::clone(&self.leases),
            env: env.clone(),
            membership: Arc::new(NodeMembership(node.clone())),
            leader_leases: Some(Arc::new(LeasesOfLeader { node: node.clone() })),
            backup: self.backups.source().for_clients(),
            backups: Arc::new(self.backups.clone()),
            boards: Arc::new(move |metadata| Box::pin(boards::reply(boards.clone(), metadata))),
            test_messages: Arc::new(move |request| {
                Box::pin(test_message::handle_request(config.clone(), request))
            }),
            defragment: defragment::defragment(node.clone()),
            settings,
            flags: Arc::clone(&checked.flags),
        }
    }
}

async fn start_node(
    config: &Config,
    env: &Env,
    checked: &CheckedNode,
    hub: &Hub,
    leases: &Arc<Leases>,
) -> Result<Node, RunError> {
    let CheckedNode { dir, member, .. } = checked;
    let parts = NodeParts {
        env: env.clone(),
        cluster: dir.identity.cluster,
        member: member.clone(),
        wal: dir.wal.clone(),
        store: dir.store.clone(),
        followers: vec![
            Arc::new(WatchPublisher(hub.clone())),
            Arc::new(LeaseClocks { leases: Arc::clone(leases), store: dir.store.clone() }),
            Arc::new(NextStep { store: dir.store.clone(), clock: Arc::clone(&env.clock) }),
        ],
        transport: Arc::clone(&checked.transport),
        led_to: checked.peer_records.led_to(),
    };
    let election_min = config.etcd.election_timeout;
    let options = raft::NodeOptions {
        heartbeat: config.etcd.heartbeat_interval,
        election_min,
        election_max: limits::election_max(election_min),
        learner_silent_max: Timings::of_process().learner_silent,
        checkpoint: checked.tuning.checkpoint,
    };
    let node = Node::start(parts, &options).await?;
    if dir.identity.phase == k3s_server_cluster::identity::MembershipPhase::Bootstrapping {
        node.bootstrap(member).await?;
    }
    node.elect_if_alone().await?;
    Ok(node)
}
