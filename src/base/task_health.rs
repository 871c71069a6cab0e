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

tokio::task_local! {
    static CURRENT_TASK: Arc<TaskStatus>;
}

/// A background task that is stuck or keeps failing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFailure {
    /// The task's name.
    pub name: String,
    /// The error of the last iteration, or `None` if the task is stuck.
    pub why: Option<String>,
}

#[derive(Debug, Default)]
struct State {
    /// The deadline of the current iteration, or `None` between iterations.
    due: Option<Instant>,
    /// The start of the current run of failures, and the last error.
    failing: Option<(Instant, String)>,
    has_failed: bool,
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

    fn failure(&self) -> Option<TaskFailure> {
        let state = self.state();
        let now = self.clock.now();

        let failing = state.failing.as_ref().filter(|(since, _)| *since + self.timeout <= now);
        let why = failing.map(|(_, why)| why.clone());
        let hangs = state.due.is_some_and(|due| due <= now);
        (hangs || why.is_some()).then(|| TaskFailure { name: self.name.to_owned(), why })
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

    /// Returns the tasks that are stuck or have been failing for a while.
    pub fn failing_tasks(&self) -> Vec<TaskFailure> {
        let mut all = self.all();
        all.retain(|status| 0 < status.strong_count());
        all.iter().filter_map(|status| status.upgrade()?.failure()).collect()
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

/// Sets the current iteration's deadline to `time` from now, for long work such as a scrub.
pub fn allow(time: Duration) {
    CURRENT_TASK
        .try_with(|status| status.state().due = Some(status.clock.now() + time))
        .unwrap_or_default();
}

/// Faults that a test injects into a running server.
#[cfg(feature = "testkit")]
pub mod planted {
    use std::time::Duration;

    /// The environment variable that names the fault file. When that file contains `hang NAME` or
    /// `panic NAME`, the named task hangs or panics.
    pub const VARIABLE: &str = "K3S_SERVER_TEST_FAULT";

    /// Runs `work` until a fault is injected into the task `name`. A hang starts an iteration that
    /// never ends.
    pub async fn in_task(name: &str, work: impl Future<Output = ()>) {
        let Some(file) = std::env::var_os(VARIABLE) else { return work.await };
        // A test finds the names of the running tasks as files in this directory.
        let running = std::path::Path::new(&file).with_extension("tasks").join(name);
        drop(std::fs::write(&running, ""));
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                () = &mut work => return drop(std::fs::remove_file(&running)),
                () = tokio::time::sleep(Duration::from_millis(500)) => {}
            }
            let planted = std::fs::read_to_string(&file).unwrap_or_default();
            assert_ne!(planted, format!("panic {name}"), "a planted fault");
            if planted == format!("hang {name}") {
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
        let whys = || duties.failing_tasks().into_iter().map(|one| one.why).collect::<Vec<_>>();
        let rounds = async {
            rest(&*clock, hour).await;
            allow(hour);
            clock.sleep(long).await;
            assert_eq!(whys(), []);
            clock.sleep(hour).await;
            assert_eq!(whys(), [None]);
            for expected in [vec![], vec![Some("disk full".to_owned())]] {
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
