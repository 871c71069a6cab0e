//! The one list of what is wrong with the cluster, and the state of its boards. `status`, the
//! status page, metrics, D-Bus and messages all show this list.
//!
//! # Shape
//!
//! Once a second [`run`] reads this board (`sensors`), judges it (`own`) and the cluster
//! (`cluster`), gives each finding its start (`tracker`), and publishes the result in this
//! server's report (`sections`). [`Overview::of`] puts the reports of all boards together, in the
//! server and in a command alike. The [`Monitor`] keeps the latest overview, 24 hours of each card
//! (`history`) and the recent events (`recent`).
//!
//! # Invariants
//!
//! - A board judges itself, so every server shows the same sentence and start for it.
//! - Nothing here needs a quorum, and nothing is written to a card.
//! - No sentence holds a secret: the page has no login.

mod cluster;
mod condition;
mod history;
mod metrics;
mod monitor;
mod overview;
mod own;
mod recent;
mod sections;
mod sensors;
mod shared;
mod task;
mod tracker;
pub mod words;

#[cfg(test)]
pub(crate) mod examples;

pub use condition::{Condition, Kind, Severity};
pub use history::{Graph, Usage};
pub use monitor::{Monitor, Snapshot};
pub use overview::{BoardOverview, Overview};
pub use recent::Event;
pub use sections::{Backup, Vitals};
pub use shared::ClusterOverview;
pub use task::{Watched, run};

use crate::boards::Board;

/// What is wrong in the cluster of these boards, the most urgent first.
pub fn list(boards: &[Board]) -> Vec<Condition> {
    Overview::of(boards).conditions
}
