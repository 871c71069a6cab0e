//! Computes the list of conditions (current problems) and the state of each server. `status`, the
//! status page, metrics, D-Bus and notifications all show this same list.
//!
//! # Structure
//!
//! Once a second, [`run`] measures the local server (`sensors`, `io_checks`), checks it and the
//! cluster (`checks`), assigns each finding its start time (`tracker`), and publishes the result in
//! this server's report (`sections`).
//! [`HealthOverview::of`] combines the reports of all servers; both the server and the commands use
//! it. The [`ConditionMonitor`] keeps the latest overview, 24 hours of statistics for each card
//! (`history`) and the recent events (`recent`), and publishes the text for logins
//! (`login_message`).
//!
//! # Invariants
//!
//! - Missing information is itself a condition: a server that sends no report never counts as
//!   healthy.
//! - Each server checks itself, so all servers show the same description and start time for it.
//! - The pods and the apps are checked in the feature process (`workloads`), which has no access to
//!   the store.
//! - At most 20 conditions of one kind are kept, because several steps compare each with all
//!   others.
//! - Only `apps` needs a quorum, and writes: it updates the record of the apps after a drain.
//! - No description contains a secret, because the status page has no authentication.

mod after_pause;
pub(crate) mod checks;
mod condition;
pub(crate) mod groups;
mod history;
mod io_checks;
mod known_backups;
mod login_message;
mod metrics;
pub mod missing_servers;
mod monitor;
mod overview;
mod recent;
mod sections;
mod sensors;
mod servers;
mod space_by_kind;
mod task;
mod tracker;
mod volumes;
mod workloads;

#[cfg(test)]
pub(crate) mod examples;

#[cfg(test)]
mod released_tests;

pub use checks::cluster_feature_checks::ClusterOverview;
pub use checks::pods::PodList;
pub use checks::probe_checks::of_local_probe;
pub use checks::server_settings::keys_agreed_by_servers;
pub use checks::task_checks::{may_hide_conditions, publish_task_conditions};
pub use checks::vxlan::VxlanMismatch;
pub(crate) use condition::OF_A_LOST_BOARD;
pub use condition::{Condition, Kind, Severity};
pub use groups::ConditionGroup;
pub use history::{CardUsage, UsageGraph};
pub use io_checks::{IoCheckInputs, IoCheckResults, run_io_checks};
pub use known_backups::{KnownBackups, NewestBackup, OwnBackups};
pub use monitor::{BlockedStartup, ConditionMonitor, MonitorSnapshot};
pub use overview::HealthOverview;
pub use recent::RecentEvent;
pub use sections::{BackupSummary, BoardMeasurements, MissingServers};
pub use servers::BoardOverview;
pub use task::run;
pub use tracker::{Finding, limit_per_kind};
pub use volumes::{CardCopies, VolumeCopy, VolumeOverview, VolumeReport};
pub use workloads::{check_workloads, withdraw_workloads};

use crate::boards::ReportedBoard;
use k3s_server_base::formatting;

/// Returns the active conditions according to these reports, for notifications.
///
/// A silenced one counts as a notice, so that an earlier notification is not called resolved.
pub fn list(boards: &[ReportedBoard]) -> Vec<Condition> {
    let HealthOverview { mut conditions, silenced, .. } = HealthOverview::of(boards);
    let lasting = silenced.into_iter().filter(|condition| !condition.is_past_event());
    conditions
        .extend(lasting.map(|condition| Condition { severity: Severity::Notice, ..condition }));
    conditions
}

/// Returns the condition of a joining server that has no data and no contact with a leader.
pub(crate) fn waiting_for_leader(name: &str, wall: std::time::SystemTime) -> Condition {
    let sentence = format!("{name} has no data yet and cannot reach a leader to get it from");
    let remedy = "start the other servers\nor, if they are permanently lost, restore a backup with \
         `k3s-server restore BACKUP`";
    Finding::new(Kind::NoQuorum, sentence, remedy)
        .with(Severity::Critical)
        .at(formatting::unix(wall))
}
