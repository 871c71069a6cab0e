//! Owns the background tasks, and decides what a panic ends: the process, or only a feature.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::task::JoinSet;

use super::context::ProcessContext;
use k3s_server_appliance::notify::SharedConditionView;
use k3s_server_base::env::{BoxFuture, Clock};
use k3s_server_base::panics;
use k3s_server_base::systemd::{Shutdown, StopReason};
use k3s_server_base::task_health::{self, TaskFault, TaskHealth};

/// The lock that every background task holds for reading until it has ended.
static UNFINISHED: RwLock<()> = RwLock::const_new(());

/// The longest wait for the aborted tasks.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of background tasks that are aborted when it is dropped.
pub(super) struct Tasks {
    running: JoinSet<()>,
    task_status: TaskHealth,
    clock: Arc<dyn Clock>,
    /// The way to the reports of the running node, in which the features publish their results.
    reports: SharedConditionView,
    /// The node through which a test proposes its planted commands.
    #[cfg(feature = "testkit")]
    pub(super) node: Option<k3s_server_raft::Node>,
}

impl Tasks {
    pub(super) fn new(context: &ProcessContext) -> Self {
        Self {
            running: JoinSet::new(),
            task_status: context.task_status.clone(),
            clock: Arc::clone(&context.env.clock),
            reports: context.condition_view.clone(),
            #[cfg(feature = "testkit")]
            node: None,
        }
    }

    /// Spawns a task that works in iterations, which [`task_health`] monitors. The operator sees
    /// `name` if the task fails or is stuck. Its panic stops the server.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(name, with_planted_faults(name, Box::pin(work)));
    }

    /// Spawns a task like [`Self::spawn`] that the datastore does not need. Its panic ends only
    /// this task and withdraws its results. It is not started again, because its shared state may
    /// be half changed.
    pub(super) fn spawn_feature(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let work = with_planted_faults(name, Box::pin(work));
        #[cfg(feature = "testkit")]
        let work = {
            let proposing = Box::pin(propose_too_much_on_request(self.node.clone()));
            Box::pin(async { drop(futures_util::future::select(work, proposing).await) })
        };
        self.spawn_boxed(name, Box::pin(run_feature(name, work, self.reports.clone())));
    }

    /// Takes a boxed future, so that tokio's task is compiled once and not for each kind of work.
    fn spawn_boxed(&mut self, name: &'static str, work: BoxFuture<'static, ()>) {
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

    /// Spawns a feature that only waits for events.
    pub(super) fn spawn_idle_feature(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_feature(name, async { task_health::idle(work).await });
    }

    pub(super) fn abort(&mut self) {
        self.running.abort_all();
    }
}

async fn run_feature(
    name: &'static str,
    work: BoxFuture<'static, ()>,
    reports: SharedConditionView,
) {
    if panics::contain(work).await.is_some() {
        return;
    }

    tracing::error!(
        "the task \"{name}\" has stopped after {}, and the datastore goes on\n  \
         fix: run `systemctl restart k3s-server`",
        panics::DESCRIPTION
    );
    reports.withdraw(name);
    task_health::report_own(Some(TaskFault::Stopped(panics::DESCRIPTION.to_owned())));
    // The condition lasts for as long as the task exists.
    task_health::idle(std::future::pending::<()>()).await;
}

#[cfg(not(feature = "testkit"))]
fn with_planted_faults(_name: &str, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    work
}

#[cfg(feature = "testkit")]
fn with_planted_faults(name: &'static str, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    Box::pin(task_health::planted::in_task(name, work))
}

/// Proposes a command that is too large for the log whenever a test has planted that fault.
#[cfg(feature = "testkit")]
async fn propose_too_much_on_request(node: Option<k3s_server_raft::Node>) {
    use k3s_server_base::proto::etcdserverpb::PutRequest;
    use k3s_server_store::command::Command;

    while task_health::planted::is_enabled()
        && let Some(node) = &node
    {
        if task_health::has_planted_fault("oversize") {
            let put = PutRequest { key: vec![b'x'; 3 << 20].into(), ..PutRequest::default() };
            let deadline = node.env().clock.now() + END_TIMEOUT;
            let refusal = node.propose(Command::Put(put), deadline).await.err();
            tracing::warn!("the planted proposal of {:?} got {refusal:?}", task_health::name());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    std::future::pending().await
}

/// Waits for the aborted tasks to end. A task that is doing blocking work continues until its next
/// await, and would panic there if the runtime's timers had already stopped.
pub(super) async fn wait_for_aborted() {
    drop(tokio::time::timeout(END_TIMEOUT, UNFINISHED.write()).await);
}

/// Installs a panic hook that shuts the server down, unless the panic is contained. Otherwise
/// only the panicking task would end,
/// and the server would still look healthy.
pub(super) fn stop_at_a_panic(shutdown: Shutdown) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if !panics::is_caught() {
            let task = task_health::name()
                .map_or(String::new(), |name| format!(" in the task \"{name}\""));
            let location = panic.location().map(|at| format!(", at {at}")).unwrap_or_default();
            shutdown.begin(StopReason::Failed(format!("{}{task}{location}", panics::DESCRIPTION)));
        }
    }));
}
