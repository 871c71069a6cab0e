//! Monitors periodic background tasks, so that none fails or hangs unnoticed.
//!
//! A monitored task waits for its next iteration in [`rest`] or [`idle`]. All other time counts as
//! work, which has a timeout. The task calls [`failed`] when an iteration fails. Outside a
//! monitored task, these functions only wait or do nothing.

use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::env::Clock;
use crate::timings::Timings;

/// The common tick. Tasks that sleep at least this long wake on a tick, so that they share one
/// wakeup.
const TICK: Duration = Duration::from_secs(1);

/// The environment variable that names a test's fault file. With a line `FAULT NAME` there, the
/// named task meets the fault `hang`, `panic`, `oversize`, `allocate` or `loop`.
const FAULT_VARIABLE: &str = "K3S_SERVER_TEST_FAULT";

tokio::task_local! {
    static CURRENT_TASK: Arc<TaskStatus>;
}

/// A background task that does not do all of its work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFailure {
    /// The task's name.
    pub name: String,
    pub fault: TaskFault,
}

/// The way in which a task fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskFault {
    /// An iteration has not ended in time.
    Stuck,
    /// Every iteration fails. The text is the error of the last one.
    Failing(String),
    /// The task no longer runs, for this reason.
    Stopped(String),
    /// The task runs, but skips these objects to stay within its memory.
    LeavesOut(String),
    /// The task runs, but its result is not reported, because it has more bytes than the limit.
    ReportTooLarge { bytes: usize, limit: usize },
}

#[derive(Debug, Default)]
struct State {
    /// The deadline of the current iteration, or `None` between iterations.
    due: Option<Instant>,
    /// The start of the current run of failures, and the last error.
    failing: Option<(Instant, String)>,
    has_failed: bool,
    /// The failures that the task has passed to [`report`].
    reported: Vec<TaskFailure>,
}

struct TaskStatus {
    name: &'static str,
    clock: Arc<dyn Clock>,
    timeout: Duration,
    /// The time of the first tick, which all tasks share.
    origin: Instant,
    state: Mutex<State>,
}

impl TaskStatus {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failures(&self) -> Vec<TaskFailure> {
        let state = self.state();
        let now = self.clock.now();

        let fault = match &state.failing {
            // A task that hangs after a failure must not hide behind its last error.
            _ if state.due.is_some_and(|due| due <= now) => Some(TaskFault::Stuck),
            Some((since, why)) if *since + self.timeout <= now => {
                Some(TaskFault::Failing(why.clone()))
            }
            _ => None,
        };
        let own = fault.map(|fault| TaskFailure { name: self.name.to_owned(), fault });
        own.into_iter().chain(state.reported.iter().cloned()).collect()
    }
}

/// A guard for the wait between iterations. Dropping it starts the next iteration's timeout.
struct IdleGuard(Arc<TaskStatus>);

impl IdleGuard {
    fn begin(status: &Arc<TaskStatus>) -> Self {
        let mut state = status.state();
        state.due = None;
        if !std::mem::take(&mut state.has_failed) {
            state.failing = None;
        }
        Self(Arc::clone(status))
    }
}

impl Drop for IdleGuard {
    fn drop(&mut self) {
        self.0.state().due = Some(self.0.clock.now() + self.0.timeout);
    }
}

/// The monitored tasks of a process. Clones share their state.
#[derive(Clone, Default)]
pub struct TaskHealth(Arc<Mutex<Vec<Weak<TaskStatus>>>>);

impl TaskHealth {
    /// Wraps `work` so that it is monitored under `name` until it ends.
    pub fn watch<F: Future>(
        &self,
        name: &'static str,
        clock: &Arc<dyn Clock>,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let clock = Arc::clone(clock);
        let timeout = Timings::of_process().task_failure_timeout;
        let origin = self.all().iter().find_map(Weak::upgrade).map_or(clock.now(), |it| it.origin);
        let status = Arc::new(TaskStatus { name, clock, timeout, origin, state: Mutex::default() });

        drop(IdleGuard::begin(&status));
        self.all().push(Arc::downgrade(&status));
        CURRENT_TASK.scope(status, work)
    }

    /// Returns the tasks that are stuck, have been failing for a while, or were reported.
    pub fn failing_tasks(&self) -> Vec<TaskFailure> {
        let mut all = self.all();
        all.retain(|status| 0 < status.strong_count());
        all.iter().filter_map(Weak::upgrade).flat_map(|status| status.failures()).collect()
    }

    fn all(&self) -> MutexGuard<'_, Vec<Weak<TaskStatus>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Ends an iteration and waits for `event` without a timeout. The call itself ends the iteration,
/// so this also works in a `select!` arm that is never polled.
pub fn idle<F: Future>(event: F) -> impl Future<Output = F::Output> {
    let rest = CURRENT_TASK.try_with(IdleGuard::begin).ok();
    async move {
        let _rest = rest;
        event.await
    }
}

/// Ends an iteration and sleeps for `pause`, aligned by [`align_to_tick`].
pub fn rest(clock: &dyn Clock, pause: Duration) -> impl Future<Output = ()> {
    idle(clock.sleep(align_to_tick(pause)))
}

/// Shortens a pause so that it ends on a tick. A pause below one second is unchanged.
pub fn align_to_tick(pause: Duration) -> Duration {
    let cut = |status: &Arc<TaskStatus>| {
        let end = status.clock.now().saturating_duration_since(status.origin).saturating_add(pause);
        pause - Duration::new(0, end.subsec_nanos())
    };
    if pause < TICK { pause } else { CURRENT_TASK.try_with(cut).unwrap_or(pause) }
}

/// Returns the name of the calling task, if it is monitored.
pub fn name() -> Option<&'static str> {
    CURRENT_TASK.try_with(|status| status.name).ok()
}

/// Reports that the current iteration failed. The text is shown to the operator, so it must hold no
/// secret.
pub fn failed(why: impl Display) {
    tracing::debug!("an iteration of a background task failed: {why}");
    CURRENT_TASK
        .try_with(|status| {
            let mut state = status.state();
            let since =
                state.failing.as_ref().map_or_else(|| status.clock.now(), |(since, _)| *since);
            (state.failing, state.has_failed) = (Some((since, why.to_string())), true);
        })
        .unwrap_or_default();
}

/// Reports failures that count at once, and until the calling task's next call of this function.
/// They may be those of the tasks that it supervises.
pub fn report(failures: Vec<TaskFailure>) {
    CURRENT_TASK.try_with(|status| status.state().reported = failures).unwrap_or_default();
}

/// Reports a fault of the calling task, or with `None` its end, like [`report`].
pub fn report_own(fault: Option<TaskFault>) {
    let name = name().unwrap_or_default().to_owned();
    report(Vec::from_iter(fault.map(|fault| TaskFailure { name, fault })));
}

/// Sets the current iteration's deadline to `time` from now, for long work such as a scrub.
pub fn allow(time: Duration) {
    CURRENT_TASK
        .try_with(|status| status.state().due = Some(status.clock.now() + time))
        .unwrap_or_default();
}

/// Returns whether a test has planted this fault in the calling task. A release has no such faults.
pub fn has_planted_fault(fault: &str) -> bool {
    if cfg!(feature = "testkit")
        && let Some(file) = std::env::var_os(FAULT_VARIABLE)
    {
        let wanted = format!("{fault} {}", name().unwrap_or_default());
        return std::fs::read_to_string(file).is_ok_and(|all| all.lines().any(|it| it == wanted));
    }
    false
}

/// Faults that a test injects into a running server.
#[cfg(feature = "testkit")]
pub mod planted {
    use std::time::Duration;

    use super::has_planted_fault;

    /// Returns whether a test may plant faults in this process.
    pub fn is_enabled() -> bool {
        std::env::var_os(super::FAULT_VARIABLE).is_some()
    }

    /// Runs `work` until a fault is injected into the task `name`. A hang starts an iteration that
    /// never ends.
    pub async fn in_task(name: &str, work: impl Future<Output = ()>) {
        let Some(file) = std::env::var_os(super::FAULT_VARIABLE) else { return work.await };
        // A test finds the names of the running tasks as files in this directory.
        let running = std::path::Path::new(&file).with_extension("tasks").join(name);
        drop(std::fs::write(&running, ""));
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                () = &mut work => return drop(std::fs::remove_file(&running)),
                () = tokio::time::sleep(Duration::from_millis(500)) => {}
            }
            assert!(!has_planted_fault("panic"), "a planted fault");
            if has_planted_fault("allocate") {
                let mut kept = Vec::new();
                loop {
                    kept.push(std::hint::black_box(vec![1_u8; 1 << 20]));
                }
            }
            if has_planted_fault("loop") {
                super::idle(async {}).await;
                loop {
                    std::hint::spin_loop();
                }
            }
            if has_planted_fault("hang") {
                super::idle(async {}).await;
                return std::future::pending().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::host;

    #[tokio::test(start_paused = true)]
    async fn task_is_reported_when_stuck_or_always_failing_but_never_while_idle() {
        let (duties, clock) = (TaskHealth::default(), host::env().clock);
        let (long, hour) = (Timings::usual().task_failure_timeout, Duration::from_hours(1));
        let whys = || duties.failing_tasks().into_iter().map(|one| one.fault).collect::<Vec<_>>();
        let rounds = async {
            rest(&*clock, hour).await;
            allow(hour);
            clock.sleep(long).await;
            assert_eq!(whys(), []);
            clock.sleep(hour).await;
            assert_eq!(whys(), [TaskFault::Stuck]);
            for expected in [vec![], vec![TaskFault::Failing("disk full".to_owned())]] {
                failed("disk full");
                rest(&*clock, long * 2 / 3).await;
                assert_eq!(whys(), expected);
            }
            rest(&*clock, long).await;
            assert_eq!(whys(), []);
        };
        duties.watch("a test", &clock, rounds).await;
        clock.sleep(hour).await;
        assert_eq!(whys(), [], "the task has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_wake_together_and_never_later_than_requested() {
        let (duties, clock) = (TaskHealth::default(), crate::env::host::env().clock);
        let begin = clock.now();
        let wakes = |work_ms, pause_ms| {
            let clock = &clock;
            duties.watch("a test", clock, async move {
                clock.sleep(Duration::from_millis(work_ms)).await;
                rest(&**clock, Duration::from_millis(pause_ms)).await;
                (clock.now() - begin).as_millis()
            })
        };

        let all =
            tokio::join!(wakes(0, 2000), wakes(300, 2000), wakes(1900, 1000), wakes(300, 900));

        assert_eq!(all, (2000, 2000, 2000, 1200));
    }
}
