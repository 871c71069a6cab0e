//! What outlasts the instances of a node, and is shared by them.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::error::RunError;
use super::host::dbus::DbusState;
use super::metrics_server::MetricsServer;
use k3s_server_appliance::cluster_address;
use k3s_server_appliance::conditions::Monitor;
use k3s_server_appliance::notify::SharedConditionView;
use k3s_server_base::env::Env;
use k3s_server_base::systemd::{Notifier, Phases, Shutdown};
use k3s_server_base::task_health::TaskHealth;
use k3s_server_cluster::listen::Inherited;
use k3s_server_host::telemetry::repeat::Repeats;
use k3s_server_settings::config::Loaded;

/// What every instance of a server shares.
pub(super) struct ProcessContext {
    pub(super) env: Env,
    pub(super) notifier: Notifier,
    pub(super) shutdown: Shutdown,
    pub(super) phases: Phases,
    pub(super) dbus_state: Arc<DbusState>,
    pub(super) metrics_server: MetricsServer,
    pub(super) monitor: Monitor,
    pub(super) repeats: Repeats,
    pub(super) duties: TaskHealth,
    /// What messages to the owner are made from.
    pub(super) outlook: SharedConditionView,
    pub(super) cluster_address: cluster_address::AddressHandle,
    /// Of the process before this one; for the first instance.
    pub(super) inherited: Inherited,
    /// For the process after this one.
    pub(super) sockets: Sockets,
}

/// The sockets for clients once more, from the moment when they listen.
#[derive(Default)]
pub(super) struct Sockets(Mutex<Vec<OwnedFd>>);

impl Sockets {
    pub(super) fn hold(&self, sockets: Vec<OwnedFd>) {
        *self.held() = sockets;
    }

    pub(super) fn take(&self) -> Vec<OwnedFd> {
        std::mem::take(&mut *self.held())
    }

    fn held(&self) -> MutexGuard<'_, Vec<OwnedFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ProcessContext {
    pub(super) fn new(
        loaded: &Loaded,
        env: Env,
        notifier: Notifier,
        phases: Phases,
        repeats: Repeats,
    ) -> Result<Self, RunError> {
        let monitor = Monitor::new(&loaded.config.node_name, Arc::clone(&env.clock));
        let dbus_state = Arc::new(DbusState::new(loaded, &env, &phases, &monitor)?);
        let metrics_server = MetricsServer::new(&env, &phases, &monitor);
        let shutdown = Shutdown::new();
        let (inherited, sockets) = (Inherited::default(), Sockets::default());
        Ok(Self {
            env,
            notifier,
            shutdown,
            phases,
            dbus_state,
            metrics_server,
            monitor,
            repeats,
            duties: TaskHealth::default(),
            outlook: SharedConditionView::default(),
            cluster_address: cluster_address::AddressHandle::default(),
            inherited,
            sockets,
        })
    }

    /// The same, with sockets that clients know already.
    pub(super) fn inheriting(self, inherited: Inherited) -> Self {
        Self { inherited, ..self }
    }
}
