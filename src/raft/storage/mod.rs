//! The storage of Raft's log and state machine.
//!
//! - `log_store` and `state_machine` adapt the log and the store to openraft.
//! - [`checkpoint`] decides when to make the store durable and purge the log, and `checkpointer`
//!   does so.
//! - [`stored`] reads the log and the store before a node runs, and `reconcile` makes them
//!   consistent.
//! - `promise` checks that a response acknowledges only durable data.
//! - `free_space` decides whether full cards stop writes.

pub mod checkpoint;
pub mod stored;

pub(crate) mod checkpointer;
pub(crate) mod free_space;
pub(crate) mod log_store;
pub(crate) mod promise;
pub(crate) mod reconcile;
pub(crate) mod state_machine;
