//! Backs up the `local-path` volumes of all boards with restic, and restores them on command.
//!
//! # Structure
//!
//! Three processes take part. The store and the agent run only once backups have begun.
//!
//! - The daemon's [`monitor`] task publishes the state of the backups, and starts the other two.
//!   Its [`postponement`] task keeps the directory of a deleted claim for a last copy.
//! - The [`store`] runs on every server, without privileges and at a low priority. It holds restic
//!   repositories, hands out jobs, and records their results in the datastore.
//! - The agent in [`board`] runs as root on a board that has a job, and runs restic in a sandbox.
//!   [`instant`] makes its copies consistent.
//!
//! [`records`] and [`protocol`] define what is stored and sent, [`state`] reads the cluster, and
//! [`operator`] and [`policy`] implement `k3s-server volume`. The decisions are pure:
//!
//! | module | decides |
//! |---|---|
//! | [`history`], [`choice`] | which data of a claim is the newest |
//! | [`apps`] | which volumes are copied, restored and moved together |
//! | [`restore`] | the plan of a restore |
//! | [`schedule`], [`survey`], [`jobs`] | what a board does next, and what its result changes |
//! | [`new_volumes`], [`last_copy`] | the copies in a volume's first hours, and after its claim |
//! | [`postponement`] | for how long a deleted claim's directory stays |
//! | [`activity`] | why a command waits for a board |
//! | [`retention`] | what may be deleted |
//! | [`card_space`], [`budget`] | how much the copies on a card take, and which give up space |
//! | [`old_copies`] | what is kept only until the operator deletes it |
//! | [`report`] | the conditions and their fixes |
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

pub mod card_space;
pub mod failure;
pub mod repository_names;

pub mod memory;
pub mod records;
pub mod store_location;

pub mod annotations;
pub mod generations;
pub mod instant;
pub mod pods;
pub mod protocol;
pub mod secrets;

pub mod history;
pub mod password_files;
pub mod state;

pub mod activity;
pub mod last_copy;
pub mod new_volumes;

pub mod apps;
pub mod choice;
pub mod password;
pub mod routine_writes;
pub mod sealing;

pub mod changes;
pub mod policy;
pub mod retention;

pub mod carry_over;
pub mod old_copies;
pub mod schedule;

pub mod budget;
pub mod jobs;
pub mod trial;

pub mod restore;
pub mod survey;

pub mod board;
pub mod operator;
pub mod report;
pub mod store;

pub mod monitor;

pub mod postponement;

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
