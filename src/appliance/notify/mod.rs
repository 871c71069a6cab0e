//! Notifies the operator when a condition starts or is resolved, and calls a heartbeat URL while
//! the cluster is healthy.
//!
//! # Structure
//!
//! `delivery_state` decides which notification is due, `message` formats it, and `post` delivers
//! it. `service` connects them: every server with a `notify-url` watches the conditions, the first
//! of them by name sends, and all of them share the delivery state in their reports.
//!
//! # Invariants
//!
//! - A condition is withheld only while a notification about its cause is open (`causes`).
//! - Sending needs no quorum, no card and, once `receiver_address` knows the address, no DNS.
//! - No datastore task waits for a receiver.
//! - No text that leaves this module contains a URL, because the URLs are secrets.
//! - A notification is delivered at least once. It is repeated if the receiver's response is lost,
//!   or if a server starts without the others, because the delivery state is kept only in memory.

mod causes;
mod delivery_state;
mod message;
mod post;
mod receiver_address;
mod service;
pub mod test_message;

#[cfg(test)]
mod released_tests;

pub use service::{
    ConditionView, NotifyService, PublishedView, SenderSection, SharedConditionView,
    without_receiver,
};
