//! Restarts, reboots or reconfigures the nodes one at a time.
//!
//! # Structure
//!
//! A [`Rollout`] is one record in the datastore. It holds the steps, the number that are done, and
//! the *job* of the node whose step is in progress. The leader advances it ([`sequencing`]) based
//! on the nodes' reports ([`RolloutView`]). Each daemon passes its own job to the root unit through
//! a [`Mailbox`], and reports the result: a [`RolloutCoordinator`] reports to the other servers,
//! and a [`worker`] to a server's [`WorkerEndpoint`]. [`job_runner`] executes the job with the
//! [`ActionHandler`] of its [`RolloutAction`].
//!
//! The [`rules`] decide what a step waits for, what a failure blocks, and how a board catches up.
//! [`leader`] applies them, and starts the rollouts that need no operator.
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
//! - A record that a restore brought back never starts a step.
//! - The root unit accepts from the cluster only an [`RolloutAction`], a [`NodeName`], shared
//!   [`settings`] and, on a worker, the token.

mod action;
pub mod baseline;
mod board_agent;
pub mod certificates;
pub mod command;
mod coordinator;
mod cordon;
pub mod encryption_keys;
mod error;
pub mod fetched_flags;
mod hung_job;
mod job;
pub mod job_runner;
pub mod leader;
mod leftovers;
mod mailbox;
mod plan;
mod pod_check;
pub mod refusal;
pub mod rules;
pub mod sequencing;
pub mod settings;
pub mod settled;
mod settling;
mod suspect_upgrades;
#[cfg(test)]
pub(crate) mod test_cluster;
pub mod upgrade;
mod view;
pub mod window;
pub mod worker;
pub mod worker_access;
mod worker_endpoint;
mod worker_names;
mod worker_trust;

pub use action::{ActionHandler, EncryptStep, FollowUp, JobContext, NodeName, RolloutAction};
pub use board_agent::BoardAgent;
pub use coordinator::RolloutCoordinator;
pub use error::{RolloutError, stopped_remedy};
pub use job::{
    BoardState, JobFailure, JobOrder, JobOutcome, JobState, JobTask, RolloutJob, RootFacts,
    RootState,
};
pub use mailbox::Mailbox;
pub use plan::{
    AUTO_UPGRADE, Backlog, CATCH_UP, MissCause, MissedUpgrade, PassScope, PlannedStep,
    RegisteredWorkers, Retry, Rollout, RolloutPass, RolloutPlan, RolloutState, StepResult,
    StepStage, StopCause, WatchedStep, WorkerNode,
};
pub use pod_check::PodCheckState;
pub use view::{RolloutBoard, RolloutReport, RolloutView};
pub use window::WindowState;
pub use worker_endpoint::WorkerEndpoint;
pub use worker_names::{RefusedWorkers, name_taken_fix};
