//! The one list of what is wrong with the cluster, and the state of its boards. `status`, the
//! status page, metrics, D-Bus and messages all show this list.
//!
//! # Shape
//!
//! Once a second [`run`] reads this board (`sensors`, `io_checks`), judges it (`local_checks`) and the cluster
//! (`cluster_checks`, `cluster_feature_checks`, `kubernetes`, `resets`), gives each finding its start (`tracker`), and
//! publishes the result in this server's report (`sections`). [`Overview::of`] puts the reports of
//! all boards together, in the server and in a command alike. The [`Monitor`] keeps the latest
//! overview, 24 hours of each card (`history`) and the recent events (`recent`).
//!
//! # Invariants
//!
//! - What is not known is a condition: silence is never well.
//! - A board judges itself, so every server shows the same sentence and start for it.
//! - Nothing here needs a quorum, and nothing is written to a card.
//! - No sentence holds a secret: the page has no login.

mod cluster_checks;
mod cluster_feature_checks;
mod condition;
pub mod formatting;
mod history;
mod io_checks;
mod kubernetes;
mod local_checks;
mod metrics;
pub mod missing_servers;
mod monitor;
mod overview;
mod recent;
mod resets;
mod sections;
mod sensors;
mod servers;
mod task;
mod task_checks;
mod tracker;

#[cfg(test)]
pub(crate) mod examples;

pub use cluster_feature_checks::ClusterOverview;
pub use condition::{Condition, Kind, Severity};
pub use history::{Graph, Usage};
pub use io_checks::{IoCheckInputs, IoCheckResults, run_io_checks};
pub use monitor::{Monitor, Snapshot, Wait};
pub use overview::Overview;
pub use recent::Event;
pub use sections::{BackupSummary, BoardMeasurements, MissingServers};
pub use servers::BoardOverview;
pub use task::run;
pub use task_checks::watch_duties;

use crate::boards::ReportedBoard;

/// What is wrong in the cluster of these boards, the most urgent first.
pub fn list(boards: &[ReportedBoard]) -> Vec<Condition> {
    Overview::of(boards).conditions
}

/// What a server tells that has no data, and hears no leader.
pub(crate) fn not_taken_in(name: &str, wall: std::time::SystemTime) -> Condition {
    let sentence = format!("{name} has no data yet, and no leader takes it in");
    let remedy = "start the other servers; if they are lost for good, restore a backup with `k3s-server restore`";
    tracker::Finding::new(Kind::NoQuorum, sentence, remedy)
        .with(Severity::Critical)
        .at(formatting::unix(wall))
}
