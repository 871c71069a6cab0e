//! Tells the owner when a condition begins and ends, and calls a heartbeat while all is well.
//!
//! # Shape
//!
//! `delivery_state` decides what is due, `message` writes it, and `post` delivers it. `service` joins them:
//! every server with a `notify-url` watches the conditions, the first of them by name sends, and
//! all keep a copy of what was told in their reports.
//!
//! # Invariants
//!
//! - Nothing here needs a quorum or a card, and no task of the datastore waits for a receiver.
//! - No text that leaves this module holds a URL.
//! - A message is delivered at least once. It comes twice if the receiver's answer is lost, and
//!   again from a server that starts without the others, because the ledger is in memory.

mod delivery_state;
mod message;
mod post;
mod service;
pub mod test_message;

pub use service::{
    ConditionView, NotifyService, PublishedView, SenderSection, SharedConditionView,
    without_receiver,
};
