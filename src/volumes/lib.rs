//! Backs up the `local-path` volumes of all boards with restic, and restores them on command.
//!
//! # Structure
//!
//! Three processes take part. The store and the agent run only once backups have begun.
//!
//! - The tasks in [`daemon`] publish the state of the backups, start the other two, and keep the
//!   directory of a deleted claim for a last copy.
//! - The [`store`] runs on every server, without privileges and at a low priority. It holds restic
//!   repositories, hands out jobs, and records their results in the datastore.
//! - The agent in [`board`] runs as root on a board that has a job, and runs restic in a sandbox.
//!   [`board::instant`] makes its copies consistent.
//!
//! [`model`] defines what is stored and sent, [`rules`] has the decisions, and [`operator`]
//! implements `k3s-server volume`.
//!
//! # Invariants
//!
//! - A generation is deleted only after restic has found its repository whole, with a newer one in
//!   it. A damaged repository gets no generation, and loses none.
//! - All copies on a card share one limit. It leaves each volume two days of history, and
//!   deletes a last generation only if its claim was deleted on its first day.
//! - A generation is the state of all files at one instant, unless it is marked as unverified. An
//!   unverified one is restored only by its number, and displaces no consistent one.
//! - Repositories and directories describe themselves. Surveys rebuild the records from them.
//! - A directory is backed up only if it descends from every known generation of its volume.
//! - A restore takes the claim's newest descendant. Anything else, including the data from before a
//!   claim was created again, needs the operator's explicit choice.
//! - A repository has one session at a time, and only the volume's node gets one that can write.
//! - A command stops an app only after the boards that it has reserved have ended their jobs.
//! - Only a request of the operator restores or moves a volume. No file of a volume is overwritten.
//! - No reclaim policy is changed, and nothing in Kubernetes waits for a last copy.
//! - Only the operator deletes a directory, or any other copy that nothing in its place continues.

pub mod model;

pub mod rules;

pub mod board;
pub mod operator;

pub mod store;

pub mod daemon;

#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod stored_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod year_tests;
