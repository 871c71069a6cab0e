//! Reports background tasks that are stuck or keep failing. The task that computes all other
//! conditions may itself be stuck, so these conditions have their own report section.

use std::convert::Infallible;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::condition::{Condition, Kind};
use super::formatting::{one_line, unix};
use super::tracker::{Finding, FindingTracker};
use crate::boards::{ReportRegistry, ReportSection};
use k3s_server_base::task_health::{TaskFailure, TaskHealth};
use k3s_server_base::timings::Timings;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The report section with a server's background task conditions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct TaskConditions(pub(super) Vec<Condition>);

impl ReportSection for TaskConditions {
    const NAME: &str = "duties";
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
        let found = finding(name, &task_health.failing_tasks()).into_iter().collect();
        boards.publish(&TaskConditions(tracker.update(found, clock.now(), unix(clock.wall()))));
        clock.sleep(Timings::of_process().pause(CHECK_INTERVAL)).await;
    }
}

fn finding(name: &str, failures: &[TaskFailure]) -> Option<Finding> {
    let describe = |TaskFailure { name: task_name, why }: &TaskFailure| match why {
        Some(why) => format!("\"{task_name}\" keeps failing: {why}"),
        None => format!("\"{task_name}\" is stuck"),
    };
    let all = failures.iter().map(describe).reduce(|all, one| format!("{all}; {one}"))?;
    let remedy = "fix the reported cause, if there is one; otherwise run `systemctl restart k3s-server` \
         on that server";
    let finding = Finding::new(
        Kind::TaskFailing,
        one_line(&format!("On {name}, the background task {all}")),
        remedy,
    );
    Some(Finding { board: Some(name.to_owned()), ..finding })
}
