//! Raft's log and state machine on the card.
//!
//! `log_store` and `state_machine` translate what openraft asks of the log and the store.
//! [`checkpoint`] decides when the store is made durable and the log is purged; `checkpointer` does
//! it. [`stored`] and `reconcile` read and align both before a node runs. `promise` says whether an
//! answer would survive a power cut, `free_space` whether full cards stop writes.

pub mod checkpoint;
pub mod stored;

pub(crate) mod checkpointer;
pub(crate) mod free_space;
pub(crate) mod log_store;
pub(crate) mod promise;
pub(crate) mod reconcile;
pub(crate) mod state_machine;
