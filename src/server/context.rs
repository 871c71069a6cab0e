//! The process-wide state that outlives individual node instances.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::error::RunError;
use super::host::dbus::DbusState;
use super::metrics_server::MetricsServer;
use k3s_server_appliance::cluster_address;
use k3s_server_appliance::conditions::ConditionMonitor;
use k3s_server_appliance::notify::SharedConditionView;
use k3s_server_base::env::Env;
use k3s_server_base::systemd::{Notifier, Phases, Shutdown};
use k3s_server_base::task_health::TaskHealth;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::listen::Inherited;
use k3s_server_host::telemetry::repeat::RepeatFilter;
use k3s_server_settings::config::LoadedConfig;

/// The state that all node instances in one server process share.
pub(super) struct ProcessContext {
    pub(super) env: Env,
    pub(super) timings: Timings,
    pub(super) notifier: Notifier,
    pub(super) shutdown: Shutdown,
    pub(super) phases: Phases,
    pub(super) dbus_state: Arc<DbusState>,
    pub(super) metrics_server: MetricsServer,
    pub(super) monitor: ConditionMonitor,
    pub(super) repeats: RepeatFilter,
    pub(super) task_status: TaskHealth,
    /// The active conditions, from which notifications are generated.
    pub(super) condition_view: SharedConditionView,
    pub(super) cluster_address: cluster_address::AddressHandle,
    /// The sockets inherited from the previous process, for the first instance to use.
    pub(super) inherited: Inherited,
    /// The sockets to pass on to the next process.
    pub(super) sockets: HeldSockets,
}

/// Duplicates of the client listening sockets, kept so that systemd can hold them open across a
/// restart.
#[derive(Default)]
pub(super) struct HeldSockets(Mutex<Vec<OwnedFd>>);

impl HeldSockets {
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
        loaded: &LoadedConfig,
        env: Env,
        notifier: Notifier,
        phases: Phases,
        repeats: RepeatFilter,
    ) -> Result<Self, RunError> {
        let monitor = ConditionMonitor::new(&loaded.config.node_name, Arc::clone(&env.clock))
            .with_login_message(k3s_server_base::run_dir::own());
        let dbus_state = Arc::new(DbusState::new(loaded, &env, &phases, &monitor)?);
        let metrics_server = MetricsServer::new(&env, &phases, &monitor);
        let shutdown = Shutdown::new();
        let inherited = Inherited::default();
        let sockets = HeldSockets::default();
        Ok(Self {
            env,
            timings: Timings::of_process(),
            notifier,
            shutdown,
            phases,
            dbus_state,
            metrics_server,
            monitor,
            repeats,
            task_status: TaskHealth::default(),
            condition_view: SharedConditionView::default(),
            cluster_address: cluster_address::AddressHandle::default(),
            inherited,
            sockets,
        })
    }

    /// Adds listening sockets inherited from the previous process.
    pub(super) fn inheriting(self, inherited: Inherited) -> Self {
        Self { inherited, ..self }
    }
}
