//! Raft's log and state machine on the card.
//!
//! `log_store` and `state_machine` translate what openraft asks of the log and the store.
//! [`checkpoint`] decides when the store is made durable and the log is purged; `checkpointer` does
//! it. [`stored`] and `reconcile` read and align both before a node runs. `promise` says whether an
//! answer would survive a power cut, `room` whether full cards stop writes.

pub mod checkpoint;
pub mod stored;

pub(super) mod checkpointer;
pub(super) mod log_store;
pub(super) mod promise;
pub(super) mod reconcile;
pub(super) mod room;
pub(super) mod state_machine;
