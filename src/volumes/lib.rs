//! Backs up the `local-path` volumes of all boards with restic, and restores them on command.
//!
//! # Structure
//!
//! Three processes take part. The two that are new run only where the feature is turned on.
//!
//! - The daemon's [`monitor`] task publishes the state of the backups, and starts the other two.
//! - The [`store`] runs on every server, without privileges and at the lowest priority. It holds
//!   restic repositories, hands out jobs, and records their results in the datastore.
//! - The agent in [`board`] runs as root on a board that has a job, and runs restic in a sandbox.
//!
//! [`records`] and [`protocol`] define what is stored and sent. [`state`] reads the cluster.
//! [`history`] defines ancestry, and [`choice`] finds the newest data by it. [`schedule`],
//! [`survey`], [`restore_plan`], [`overview`] and [`generations`] are pure decisions as well.
//! [`carry_over`] keeps moves and settings through a restore of the datastore.
//! [`instant`] makes a copy consistent, and [`operator`] implements `k3s-server volume`.
//!
//! # Invariants
//!
//! - A generation exists only if it is the state of all files at one instant.
//! - Repositories and directories describe themselves. Surveys rebuild the records from them.
//! - A directory is backed up only if it descends from every known generation.
//! - A restore takes the newest descendant. Anything else needs the operator's explicit choice.
//! - A repository has one session at a time, and only the volume's node gets one that can write.
//! - Only a request of the operator restores or moves a volume. No file of a volume is overwritten
//!   or deleted.

pub mod failure;

pub mod records;

pub mod annotations;
pub mod generations;
pub mod instant;
pub mod pod_groups;
pub mod protocol;
pub mod secrets;

pub mod history;
pub mod retention;
pub mod state;

pub mod choice;
pub mod coverage;
pub mod password;
pub mod schedule;
pub mod sealing;

pub mod restore_plan;
pub mod survey;

pub mod carry_over;
pub mod directory_conditions;

pub mod overview;

pub mod board;
pub mod operator;
pub mod store;

pub mod monitor;

#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod tests;
