//! Starts the tasks by which the servers look after the cluster together.

use std::sync::Arc;

use tokio::task::JoinHandle;

use k3s_server_appliance::boards::{self, Boards, K3sWatch};
use k3s_server_appliance::node_lifecycle::NodeLifecycle;
use k3s_server_appliance::rollout::{self, BoardAgent, WorkerDesk};
use k3s_server_appliance::upgrade;
use k3s_server_cluster::join::visit::DeskSlot;
use k3s_server_cluster::raft::Node;
use k3s_server_cluster::raft::transport::Transport;
use k3s_server_cluster::token::rotation::Current;
use k3s_server_platform::nodes;
use k3s_server_settings::config::Config;

/// What these tasks are made of.
pub(super) struct Duties<'a> {
    pub(super) config: &'a Config,
    pub(super) node: Node,
    pub(super) boards: Boards,
    pub(super) transport: Arc<dyn Transport>,
    /// Of the cluster's token.
    pub(super) password: Current,
    /// Takes what answers workers.
    pub(super) desk: DeskSlot,
}

impl Duties<'_> {
    /// The tasks are aborted when the instance has stopped serving.
    pub(super) fn start(&self) -> Vec<JoinHandle<()>> {
        let Self { config, boards, transport, .. } = self;
        let rollouts = rollout::Coordinator::new(self.node.clone(), boards.clone());
        vec![
            tokio::spawn(boards::exchange(boards.clone(), Arc::clone(transport))),
            tokio::spawn(K3sWatch::new(config).run(boards.clone())),
            tokio::spawn(nodes::members::follow(self.node.clone())),
            self.take_turns(&rollouts),
            tokio::spawn(NodeLifecycle::new(self.node.clone(), boards.clone()).run()),
            tokio::spawn(upgrade::run(config, &self.node, boards, &rollouts)),
        ]
    }

    fn take_turns(&self, server: &rollout::Coordinator) -> JoinHandle<()> {
        let desk = WorkerDesk { server: server.clone(), password: self.password.clone() };
        self.desk.get_or_init(|| Box::new(desk));
        let local = BoardAgent::of_host(self.node.env(), self.config);
        tokio::spawn(server.clone().run(local))
    }
}
