//! The tasks of a server's feature process.
//!
//! [`monitor`] publishes the state of the backups, and starts the store and the agent.
//! [`postponement`] keeps the directory of a deleted claim for a last copy. Each group of modules
//! below builds on the earlier ones.

pub mod sealing;

pub mod monitor;

pub mod postponement;
