//! The daemon's observability: logging to the journal or a terminal, and HTTP on port 2381.
//!
//! # Structure
//!
//! [`logging`] chooses between the [`journal`] and text. [`repeat`] rate-limits repeated lines, and
//! [`http2`] translates the `h2` library's messages. [`http`] serves metrics and health, and
//! [`grpc`] counts calls.
//!
//! # Invariants
//!
//! - Observability never blocks the server: a stalled journal loses lines, and a scrape reads
//!   atomics.
//! - A metric name is an interface, and never changes its meaning.
//!
//! # Out of scope
//!
//! The events and their field names: [`k3s_server_base::events`]. The counters:
//! [`k3s_server_base::metrics`].

pub mod forward;
pub mod grpc;
pub mod http;
mod http2;
pub mod journal;
pub mod logging;
pub mod repeat;

#[cfg(test)]
mod listener_tests;
