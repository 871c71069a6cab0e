//! Reports background tasks that do not do all of their work. The task that computes all other
//! conditions may itself be stuck, so these conditions have their own report section.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::boards::{ReportRegistry, ReportSection, ReportedBoard};
use crate::conditions::condition::{Condition, Kind};
use crate::conditions::tracker::{Finding, FindingTracker};
use k3s_server_base::formatting::{one_line, unix};
use k3s_server_base::panics;
use k3s_server_base::task_health::{TaskFailure, TaskFault, TaskHealth};
use k3s_server_base::timings::Timings;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The report section with a server's background task conditions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TaskConditions(pub(crate) Vec<Condition>);

impl ReportSection for TaskConditions {
    const NAME: &str = "duties";
}

/// The report section that says whether a task of the server has stopped or is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct HasStoppedTask(bool);

impl ReportSection for HasStoppedTask {
    const NAME: &str = "has-stopped-task";
}

/// Returns whether a condition may be missing only because the task that finds it does not run.
pub fn has_stopped_task(reports: &[ReportedBoard]) -> bool {
    let mut responding = reports.iter().filter(|report| report.is_responding());
    responding.any(|report| report.section() == Some(HasStoppedTask(true)))
}

/// Publishes the background task conditions of the server `name`, for as long as the process runs.
pub async fn publish_task_conditions(
    task_health: &TaskHealth,
    boards: &ReportRegistry,
    name: &str,
) -> Infallible {
    let mut tracker = FindingTracker::default();
    let clock = boards.clock();
    loop {
        let mut check = |failures: &[TaskFailure]| publish(failures, &mut tracker, boards, name);
        // No other task could report this one, so it reports its own panic.
        if panics::catch(AssertUnwindSafe(|| check(&task_health.failing_tasks()))).is_err() {
            let fault = TaskFault::Stopped(panics::DESCRIPTION.to_owned());
            check(&[TaskFailure { name: "check the other tasks".to_owned(), fault }]);
        }
        clock.sleep(Timings::of_process().pause(CHECK_INTERVAL)).await;
    }
}

fn publish(
    failures: &[TaskFailure],
    tracker: &mut FindingTracker,
    boards: &ReportRegistry,
    name: &str,
) {
    let mut faults = failures.iter().map(|failure| &failure.fault);
    let has_stopped = faults.any(|it| matches!(it, TaskFault::Stopped(_) | TaskFault::Stuck));
    boards.publish(&HasStoppedTask(has_stopped));

    let clock = boards.clock();
    let found = finding(name, failures).into_iter().collect();
    boards.publish(&TaskConditions(tracker.update(found, clock.now(), unix(clock.wall()))));
}

fn finding(name: &str, failures: &[TaskFailure]) -> Option<Finding> {
    let all = failures.iter().map(describe).reduce(|all, one| format!("{all}; {one}"))?;
    let only_leave_out = failures.iter().all(|it| matches!(it.fault, TaskFault::LeavesOut(_)));
    let remedy = if only_leave_out {
        "delete the objects that are not needed, or make them smaller, with `kubectl`; the \
         sentence names one of them by its key in the datastore"
    } else {
        "fix the reported cause, if there is one; otherwise run `systemctl restart k3s-server` \
         on that server"
    };

    let sentence = one_line(&format!("On {name}, the background task {all}"));
    Some(Finding::new(Kind::TaskFailing, sentence, remedy).on(name))
}

fn describe(TaskFailure { name, fault }: &TaskFailure) -> String {
    match fault {
        TaskFault::Stuck => format!("\"{name}\" is stuck"),
        TaskFault::Failing(why) => format!("\"{name}\" keeps failing: {why}"),
        TaskFault::Stopped(why) => format!("\"{name}\" has stopped: {why}"),
        TaskFault::LeavesOut(objects) => {
            format!("\"{name}\" leaves out {objects}, to stay within its memory")
        }
    }
}
