//! Makes conditions of the duties that fail or hang. One of them lists the other conditions, so
//! these have a section of their own.

use std::convert::Infallible;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::condition::{Condition, Kind};
use super::formatting::{one_line, unix};
use super::tracker::{Finding, Tracker};
use crate::boards::{Boards, ReportSection};
use k3s_server_base::task_health::{TaskFailure, TaskHealth};
use k3s_server_base::timings::Timings;

const LOOK: Duration = Duration::from_secs(5);

/// What a server says of its duties.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ailing(pub(super) Vec<Condition>);

impl ReportSection for Ailing {
    const NAME: &str = "duties";
}

/// Publishes them for the server with this name.
pub async fn watch_duties(duties: &TaskHealth, boards: &Boards, name: &str) -> Infallible {
    let (mut tracker, clock) = (Tracker::default(), boards.clock());
    loop {
        let found = finding(name, &duties.ailing()).into_iter().collect();
        boards.publish(&Ailing(tracker.update(found, clock.now(), unix(clock.wall()))));
        clock.sleep(Timings::of_process().pause(LOOK)).await;
    }
}

fn finding(name: &str, ailing: &[TaskFailure]) -> Option<Finding> {
    let words = |TaskFailure { duty, why }: &TaskFailure| match why {
        Some(why) => format!("\"{duty}\" fails: {why}"),
        None => format!("\"{duty}\" hangs"),
    };
    let all = ailing.iter().map(words).reduce(|all, one| format!("{all}; {one}"))?;
    let remedy =
        "remove a cause that is named; else run `systemctl restart k3s-server` on that board";
    let finding =
        Finding::new(Kind::DutyFailing, one_line(&format!("On {name} the task {all}")), remedy);
    Some(Finding { board: Some(name.to_owned()), ..finding })
}
