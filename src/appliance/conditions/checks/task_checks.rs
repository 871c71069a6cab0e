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

/// The report section that says whether a fault of one of the server's tasks hides its conditions.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct HasStoppedTask(bool);

impl ReportSection for HasStoppedTask {
    const NAME: &str = "has-stopped-task";
}

/// Returns whether a condition may be missing only because the task that finds it cannot report.
pub fn may_hide_conditions(reports: &[ReportedBoard]) -> bool {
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
    let has_stopped = failures.iter().any(|failure| hides_conditions(&failure.fault));
    boards.publish(&HasStoppedTask(has_stopped));

    let clock = boards.clock();
    let found = finding(name, failures).into_iter().collect();
    boards.publish(&TaskConditions(tracker.update(found, clock.now(), unix(clock.wall()))));
}

const fn hides_conditions(fault: &TaskFault) -> bool {
    matches!(fault, TaskFault::Stopped(_) | TaskFault::Stuck | TaskFault::ReportTooLarge { .. })
}

fn finding(name: &str, failures: &[TaskFailure]) -> Option<Finding> {
    let all = failures.iter().map(describe).reduce(|all, one| format!("{all}; {one}"))?;
    let remedy = Remedy::first_of(failures)?;

    let sentence = one_line(&format!("On {name}, the background task {all}"));
    Some(Finding::new(Kind::TaskFailing, sentence, remedy.text()).on(name))
}

/// The remedies for faults, in the order in which the operator should try them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Restart,
    ShortenReport,
    DeleteNamedObjects,
}

impl Remedy {
    fn first_of(failures: &[TaskFailure]) -> Option<Self> {
        let remedies = failures.iter().map(|failure| match failure.fault {
            TaskFault::Stuck | TaskFault::Failing(_) | TaskFault::Stopped(_) => Self::Restart,
            TaskFault::ReportTooLarge { .. } => Self::ShortenReport,
            TaskFault::LeavesOut(_) => Self::DeleteNamedObjects,
        });
        remedies.min()
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Restart => {
                "fix the reported cause, if there is one; otherwise run `systemctl restart \
                 k3s-server` on that server"
            }
            Self::ShortenReport => {
                "for a report on pods, repair or scale down the apps that fail; for one on volumes, \
                 delete the claims that are no longer needed"
            }
            Self::DeleteNamedObjects => {
                "delete the objects that are not needed, or make them smaller, with `kubectl`; the \
                 sentence names one of them by its key in the datastore"
            }
        }
    }
}

fn describe(TaskFailure { name, fault }: &TaskFailure) -> String {
    match fault {
        TaskFault::Stuck => format!("\"{name}\" is stuck"),
        TaskFault::Failing(why) => format!("\"{name}\" keeps failing: {why}"),
        TaskFault::Stopped(why) => format!("\"{name}\" has stopped: {why}"),
        TaskFault::LeavesOut(objects) => {
            format!("\"{name}\" leaves out {objects}, to stay within its memory")
        }
        TaskFault::ReportTooLarge { bytes, limit } => {
            format!("\"{name}\" has a result of {bytes} bytes, but at most {limit} can be reported")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_report_hides_conditions_and_needs_no_restart() {
        let failure = |fault| TaskFailure { name: "task".to_owned(), fault };
        let oversized = failure(TaskFault::ReportTooLarge { bytes: 2, limit: 1 });
        assert!(hides_conditions(&oversized.fault));
        assert_eq!(Remedy::first_of(std::slice::from_ref(&oversized)), Some(Remedy::ShortenReport));

        let beside_a_stuck_task = [oversized, failure(TaskFault::Stuck)];
        assert_eq!(Remedy::first_of(&beside_a_stuck_task), Some(Remedy::Restart));
    }
}
