//! The first start with `cluster-servers`: joins the cluster of any listed server, or bootstraps
//! one when all of them agree.
//!
//! A server without data serves the join protocol, and responds with a `WaitingServer` instead of
//! credentials. It also queries the listed servers ([`survey`]), and passes their responses to
//! [`decision::decide`]. [`waiting`] repeats that until the server can join or bootstrap.
//!
//! # Invariants
//!
//! - Only the server that is first in the sorted list bootstraps, and only with the vote of every
//!   other listed server.
//! - A server votes only if every listed server has proved the token, has no data, and has the same
//!   list and critical flags. A server that does not respond prevents the vote.
//! - A vote is on the card before it is sent, and names the address of the first server. Two boards
//!   with the first name can therefore not both collect all votes, whenever the power fails.

pub mod decision;
pub mod survey;
pub mod waiting;

#[cfg(test)]
mod tests;
