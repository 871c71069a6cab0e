//! Answers the questions of the health endpoints from the running node, and before there is one
//! from how far the start is.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use k3s_server_base::env::BoxFuture;
use k3s_server_base::proto::etcdserverpb::AlarmType;
use k3s_server_base::systemd::phase::PhaseReport;
use k3s_server_cluster::status::{self, Outage};
use k3s_server_host::telemetry::http::{Alarm, CHECK_TIMEOUT, HealthSource};
use k3s_server_raft::{Node, Role};

/// Answers the health endpoints.
pub(crate) struct Health {
    node: Mutex<Option<Node>>,
    phase: watch::Receiver<PhaseReport>,
}

/// etcd's health check reads this key.
const KEY: &[u8] = b"health";

fn read(node: &Node) -> Result<(), String> {
    let view = node.store().read().map_err(|error| error.to_string())?;
    view.get(KEY, None).map(drop).map_err(|error| error.to_string())
}

impl Health {
    /// Of a server that has no node yet.
    pub(crate) fn new(phase: watch::Receiver<PhaseReport>) -> Self {
        Self { node: Mutex::default(), phase }
    }

    /// This node takes part now, or none does any more.
    pub(crate) fn show(&self, node: Option<Node>) {
        *self.node.lock().unwrap_or_else(PoisonError::into_inner) = node;
    }

    fn node(&self) -> Option<Node> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Why this server does not take part yet.
    fn reason(&self) -> String {
        let PhaseReport { phase, detail, .. } = &*self.phase.borrow();
        format!("{}: {detail}", phase.word())
    }
}

impl HealthSource for Health {
    fn has_leader(&self) -> bool {
        self.node().is_some_and(|node| status::status(&node).leader.is_some())
    }

    fn is_learner(&self) -> bool {
        self.node().is_some_and(|node| node.status().role == Role::Learner)
    }

    fn alarms(&self) -> Vec<Alarm> {
        let Some(node) = self.node() else { return Vec::new() };
        // A store that cannot be read fails the read checks; here it has no alarms.
        let alarms = node.store().read().and_then(|view| view.alarms()).unwrap_or_default();
        alarms
            .into_iter()
            .filter_map(|(_, kind)| match AlarmType::try_from(kind) {
                Ok(AlarmType::Nospace) => Some(Alarm::NoSpace),
                Ok(AlarmType::Corrupt) => Some(Alarm::Corrupt),
                Ok(AlarmType::None) | Err(_) => None,
            })
            .collect()
    }

    fn linearizable_read(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let Some(node) = self.node() else { return Err(self.reason()) };
            // It is known already: the probe need not wait for the timeout to hear it.
            if let Some(outage) = Outage::of(&node) {
                return Err(outage.sentence(&*node.env().clock));
            }
            let deadline = node.env().clock.now() + CHECK_TIMEOUT;
            let _barrier = node.read_barrier(deadline).await.map_err(|error| error.to_string())?;
            read(&node)
        })
    }

    /// A server that starts is alive: to start it again would not help.
    fn serializable_read(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.node().map_or(Ok(()), |node| read(&node)) })
    }
}
