//! The state that servers share with each other: in-memory reports and replicated records.
//!
//! # Structure
//!
//! Each server has a *report* that consists of [`ReportSection`]s, which other modules publish.
//! [`ReportRegistry`] holds the newest report of every member, and `exchange` transfers them
//! between servers. [`K3sHealth`] is the section that most other modules build on. State that must
//! survive a power cut is stored as a [`record`].
//!
//! # Invariants
//!
//! - Reports exist only in memory. They need no quorum, and neither read from nor write to a card.
//! - A server gets only the sections that have changed since the version that it has acknowledged.
//! - After a pause of this process, nothing is shown or notified until the other servers have had
//!   time to report again.
//! - A release treats a section that it does not know or cannot parse as absent.

pub mod card_failure;
pub mod config_report;
pub mod differences;
mod exchange;
pub mod faults;
pub mod joins;
mod k3s_health;
mod k3s_probe;
pub(crate) mod kubelet_uptime;
pub(crate) mod neighbours;
pub(crate) mod own_pause;
pub mod poweroff_files;
pub mod poweroff_request;
pub mod probe;
pub mod record;
mod reports;
mod server_report;
pub mod silence;
pub mod volume_jobs;

pub use exchange::{exchange, fetch_reports, fetch_reports_on, handle_exchange, reply};
pub use k3s_health::{K3sHealth, K3sState, K3sWatch, api_address};
pub use reports::{ReportChanges, ReportRegistry, ReportedBoard};
pub use server_report::ReportSection;
