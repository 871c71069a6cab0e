//! Restarts, reboots or reconfigures the nodes one at a time.
//!
//! # Structure
//!
//! - [`record`] has the shared data. A [`Rollout`] is one record in the datastore, with the steps,
//!   the number that are done, and the *job* of the node whose step is in progress.
//! - [`leader`] advances it based on the nodes' reports ([`RolloutView`]), and starts the rollouts
//!   that need no operator.
//! - [`board`] runs a job as root, with the [`ActionHandler`] of its [`RolloutAction`].
//! - A server's [`RolloutCoordinator`] connects these parts, and [`command`] does so for the
//!   command line. Workers take part through the module `workers`.
//!
//! Draining or uncordoning a node is a *delegated job*, which any server can run. Workers are not
//! permitted to drain, and a node that is powered off cannot uncordon itself.
//!
//! # Invariants
//!
//! - A node starts its job only after every responding server has reported that it knows of this
//!   job. Reports from before the step therefore never count.
//! - A step that has started ends only by succeeding or by an operator's command. A timeout stops
//!   the rollout. Only a board that was absent before its step is skipped.
//! - The record names a node from before it is cordoned until after it is uncordoned, even if the
//!   rollout has stopped or was cancelled.
//! - No step starts while a volume is being restored or moved, or during a [`RunningCommand`].
//! - A record that a restore brought back never starts a step.
//! - The root unit accepts from the cluster only a [`RolloutAction`], names of Nodes, shared
//!   settings and, on a worker, the token.

pub mod record;

pub mod board;
pub(crate) mod drained_apps;
pub mod leader;
mod running_command;

pub mod command;
pub(crate) mod coordinator;

#[cfg(test)]
pub(crate) mod released_tests;
#[cfg(test)]
pub(crate) mod test_cluster;

pub use board::agent::BoardAgent;
pub use board::mailbox::Mailbox;
pub use board::step_check;
pub use coordinator::RolloutCoordinator;
pub use record::action::{
    ActionHandler, EncryptStep, FollowUp, JobContext, NodeName, RolloutAction,
};
pub use record::apps;
pub use record::check::PodCheckState;
pub use record::error::{RolloutError, stopped_remedy};
pub use record::job::{
    BoardState, JobFailure, JobOrder, JobOutcome, JobState, JobTask, RolloutJob, RootFacts,
    RootState,
};
pub use record::plan::{
    AUTO_UPGRADE, Backlog, CATCH_UP, MissCause, MissedUpgrade, Origin, PassScope, PlannedStep,
    RegisteredWorkers, Retry, Rollout, RolloutPass, RolloutPlan, RolloutState, StepResult,
    StepStage, StopCause, WatchedStep, WorkerNode,
};
pub use record::view::{RolloutBoard, RolloutReport, RolloutView};
pub use record::window::WindowState;
pub use running_command::RunningCommand;
