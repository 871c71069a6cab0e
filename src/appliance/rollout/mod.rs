//! Takes the boards through a restart, a reboot or a change, one at a time.
//!
//! # Shape
//!
//! A [`Rollout`] is one record in the datastore: its steps, how many are done, and the *job* of the
//! board that has the turn. The leader moves it on ([`sequencing`]) by what the boards report
//! ([`RolloutView`]). Each daemon passes its own job to root's unit through a [`Mailbox`], and reports the
//! result: a [`Coordinator`] to the other servers, a [`worker`] to a server's [`WorkerEndpoint`].
//! [`job_runner`] does the job, by the [`ActionHandler`] of its [`Action`]. The drain of a node is an
//! *errand*: a job for any server, because workers may not drain, and a board that is off cannot
//! uncordon itself.
//!
//! # Invariants
//!
//! - A board begins its job only after every other server has reported that it knows of this job
//!   and is well. So no report from before the turn counts.
//! - A turn ends by success, or by an operator's command. Time only stops a rollout.
//! - The record names a node before it is cordoned and until it is uncordoned, also when the
//!   rollout has stopped or was cancelled.
//! - A record that a restore has brought back gives no turn.
//! - Root takes from the cluster an [`Action`], a [`NodeName`], and on a worker the token.

mod action;
mod board_agent;
pub mod certificates;
pub mod command;
mod coordinator;
mod cordon;
mod error;
mod job;
pub mod job_runner;
mod mailbox;
mod plan;
pub mod sequencing;
pub mod upgrade;
mod view;
pub mod worker;
mod worker_endpoint;

pub use action::{Action, ActionHandler, EncryptStep, FollowUp, JobContext, NodeName};
pub use board_agent::BoardAgent;
pub use coordinator::Coordinator;
pub use error::{RolloutError, STOPPED_REMEDY};
pub use job::{BoardState, Job, JobOrder, JobOutcome, JobState, JobTask, RootFacts, RootState};
pub use mailbox::Mailbox;
pub use plan::{Pass, PlannedStep, Rollout, RolloutPlan, RolloutState, Scope, StepStage, Workers};
pub use view::{RolloutBoard, RolloutReport, RolloutView};
pub use worker_endpoint::WorkerEndpoint;
