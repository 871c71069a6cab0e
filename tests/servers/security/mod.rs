//! Tests of authentication, confidentiality and resistance to unauthenticated clients.
//!
//! [`shown`] builds every kind of client certificate, [`middle`] is a man in the middle of a join,
//! [`secrets`] searches bytes for a secret, and [`worker_client`] sends a worker's requests. The
//! other files are the tests:
//!
//! - [`table`]: every RPC on every port with every kind of credentials.
//! - [`requesters`]: every request of ports 2380 and 2382 from every kind of board.
//! - [`workers`]: the limits of a worker's key, and its revocation.
//! - [`removed`]: the credentials of a removed server.
//! - [`joining`]: attacks on the join service.
//! - [`canary`]: leaks of secrets, and file modes.
//! - [`clocks`]: expired certificates and wrong clocks.
#![allow(clippy::cast_possible_truncation, reason = "numbers of a test are small")]

mod middle;
mod secrets;
mod shown;
pub mod worker_client;

mod canary;
mod clocks;
mod joining;
mod removed;
mod requesters;
mod table;
mod workers;
