//! The part of a rollout that runs on every board. The daemon's [`agent`] passes each job through
//! the [`mailbox`] to root's [`job_runner`].

pub(crate) mod agent;
pub mod boot_packages;
pub mod certificates;
mod cordon;
mod exits;
mod hung_job;
pub mod job_runner;
pub(crate) mod leftovers;
pub(crate) mod mailbox;
pub mod network_check;
mod observer;
mod omissions;
mod pod_check;
mod pod_network;
pub(crate) mod software;
pub mod step_check;
