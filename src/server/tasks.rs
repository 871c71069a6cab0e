//! Owns the background tasks, and stops the process when any task panics.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::task::JoinSet;

use k3s_server_base::env::{BoxFuture, Clock};
use k3s_server_base::panics;
use k3s_server_base::systemd::{Shutdown, StopReason};
use k3s_server_base::task_health::{self, TaskHealth};

/// The lock that every background task holds for reading until it has ended.
static UNFINISHED: RwLock<()> = RwLock::const_new(());

/// The longest wait for the aborted tasks.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of background tasks that are aborted when it is dropped.
pub(super) struct Tasks {
    running: JoinSet<()>,
    task_status: TaskHealth,
    clock: Arc<dyn Clock>,
}

impl Tasks {
    pub(super) fn new(task_status: &TaskHealth, clock: &Arc<dyn Clock>) -> Self {
        Self { running: JoinSet::new(), task_status: task_status.clone(), clock: Arc::clone(clock) }
    }

    /// Spawns a task that works in iterations, which [`task_health`] monitors. The operator sees
    /// `name` if the task fails or is stuck.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(name, Box::pin(work));
    }

    /// Takes a boxed future, so that tokio's task is compiled once and not for each kind of work.
    fn spawn_boxed(&mut self, name: &'static str, work: BoxFuture<'static, ()>) {
        #[cfg(feature = "testkit")]
        let work = task_health::planted::in_task(name, work);
        let watched = self.task_status.watch(name, &self.clock, work);
        self.running.spawn(async move {
            let _unfinished = UNFINISHED.read().await;
            watched.await;
        });
    }

    /// Spawns a task that only waits for events, so it has no iterations to monitor.
    pub(super) fn spawn_idle(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(name, async { task_health::idle(work).await });
    }

    pub(super) fn abort(&mut self) {
        self.running.abort_all();
    }
}

/// Waits for the aborted tasks to end. A task that is doing blocking work continues until its next
/// await, and would panic there if the runtime's timers had already stopped.
pub(super) async fn wait_for_aborted() {
    drop(tokio::time::timeout(END_TIMEOUT, UNFINISHED.write()).await);
}

/// Installs a panic hook that shuts the server down. Otherwise only the panicking task would end,
/// and the server would still look healthy.
pub(super) fn stop_at_a_panic(shutdown: Shutdown) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if !panics::is_caught() {
            let task = task_health::name()
                .map_or(String::new(), |name| format!(" in the task \"{name}\""));
            let location = panic.location().map(|at| format!(", at {at}")).unwrap_or_default();
            shutdown
                .begin(StopReason::Failed(format!("an internal error (panic){task}{location}")));
        }
    }));
}
