//! Owns the tasks that run in the background, and stops the process when anything panics.

use std::sync::Arc;

use tokio::task::JoinSet;

use k3s_server_base::env::Clock;
use k3s_server_base::panics;
use k3s_server_base::systemd::{Shutdown, StopReason};
use k3s_server_base::task_health::{self, TaskHealth};

/// Tasks that end when this is dropped.
pub(super) struct Tasks {
    running: JoinSet<()>,
    duties: TaskHealth,
    clock: Arc<dyn Clock>,
}

impl Tasks {
    pub(super) fn new(duties: &TaskHealth, clock: &Arc<dyn Clock>) -> Self {
        Self { running: JoinSet::new(), duties: duties.clone(), clock: Arc::clone(clock) }
    }

    /// Starts one that works in rounds; see [`task_health`]. The owner reads its name.
    pub(super) fn duty(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        #[cfg(feature = "testkit")]
        let work = task_health::planted::in_task(name, work);
        self.running.spawn(self.duties.watch(name, &self.clock, work));
    }

    /// Starts one that only waits for events, so that it has no rounds to count.
    pub(super) fn follower(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.duty(name, async { task_health::idle(work).await });
    }

    pub(super) fn abort(&mut self) {
        self.running.abort_all();
    }
}

/// A task that has panicked ends alone, and would leave a server that looks healthy.
pub(super) fn stop_at_a_panic(shutdown: Shutdown) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if !panics::is_caught() {
            let task = task_health::name()
                .map_or(String::new(), |name| format!(" in the task \"{name}\""));
            let place = panic.location().map(|at| format!(", at {at}")).unwrap_or_default();
            shutdown.begin(StopReason::Failed(format!("a bug{task}{place}")));
        }
    }));
}
