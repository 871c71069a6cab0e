//! Provides the data for the health endpoints, from the running node or, before there is one, from
//! the startup phase.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_cluster::status::{self, Outage};
use k3s_server_host::telemetry::http::{CHECK_TIMEOUT, EtcdAlarm, HealthSource};
use k3s_server_raft::{Node, Role};

/// The data source of the health endpoints.
pub(crate) struct NodeHealth {
    node: Mutex<Option<Node>>,
    phase: watch::Receiver<PhaseReport>,
}

/// etcd's health check reads this key.
const KEY: &[u8] = b"health";

fn read(node: &Node) -> Result<(), String> {
    let view = node.store().read().map_err(|error| error.to_string())?;
    view.get(KEY, None).map(drop).map_err(|error| error.to_string())
}

impl NodeHealth {
    /// Creates the source for a server that has no node yet.
    pub(crate) fn new(phase: watch::Receiver<PhaseReport>) -> Self {
        Self { node: Mutex::default(), phase }
    }

    /// Sets or clears the running node.
    pub(crate) fn show(&self, node: Option<Node>) {
        *self.node.lock().unwrap_or_else(PoisonError::into_inner) = node;
    }

    fn node(&self) -> Option<Node> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Describes the startup phase, as the reason why the server is not ready.
    fn reason(&self) -> String {
        let PhaseReport { phase, detail, .. } = &*self.phase.borrow();
        format!("{}: {detail}", phase.word())
    }
}

impl HealthSource for NodeHealth {
    fn has_leader(&self) -> bool {
        self.node().is_some_and(|node| status::status(&node).leader.is_some())
    }

    fn is_learner(&self) -> bool {
        self.node().is_some_and(|node| node.status().role == Role::Learner)
    }

    fn alarms(&self) -> Vec<EtcdAlarm> {
        let Some(node) = self.node() else { return Vec::new() };
        // An unreadable store already fails the read checks, so it reports no alarms here.
        let alarms = node.store().read().and_then(|view| view.alarms()).unwrap_or_default();
        alarms
            .into_iter()
            .filter_map(|(_, kind)| match AlarmType::try_from(kind) {
                Ok(AlarmType::Nospace) => Some(EtcdAlarm::NoSpace),
                Ok(AlarmType::Corrupt) => Some(EtcdAlarm::Corrupt),
                Ok(AlarmType::None) | Err(_) => None,
            })
            .collect()
    }

    fn linearizable_read(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let Some(node) = self.node() else { return Err(self.reason()) };
            // Fail immediately if the quorum is known to be lost, instead of waiting for the
            // timeout.
            if let Some(outage) = Outage::of(&node) {
                return Err(outage.sentence(&*node.env().clock));
            }
            let deadline = node.env().clock.now() + CHECK_TIMEOUT;
            let _barrier = node.read_barrier(deadline).await.map_err(|error| error.to_string())?;
            read(&node)
        })
    }

    /// Succeeds while the server is starting, because restarting it would not help.
    fn serializable_read(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.node().map_or(Ok(()), |node| read(&node)) })
    }
}
