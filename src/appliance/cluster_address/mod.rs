//! A virtual IPv4 address that moves to a working server, so that clients survive the failure of
//! any server.
//!
//! # Structure
//!
//! The address is stored in the datastore ([`setting`]). On each server, a task
//! ([`AddressController`]) feeds the other servers' reports and the observed ARP traffic to the
//! I/O-free [`election`], and sends the resulting requests ([`protocol`]) to a process of
//! `k3s-server-cluster-address@.service` ([`unit`]). Only that process is privileged, and it makes
//! no decisions. [`AddressOverview`] summarizes the state for display.
//!
//! # Invariants
//!
//! - Holding and moving the address need no quorum, and neither read from nor write to a card.
//! - The address is leased at two levels: the unit removes it when the daemon's requests stop, and
//!   the kernel removes it when the unit's renewals stop.
//! - The address is on a dedicated interface that is down, so no program mistakes it for the host's
//!   own address.

mod arp;
mod controller;
pub mod election;
mod interface;
mod link;
mod overview;
pub mod protocol;
pub mod session;
pub mod setting;
pub mod unit;

#[cfg(test)]
mod released_tests;

pub use controller::{AddressController, AddressHandle, hand_over};
pub use election::AddressReport;
pub use interface::INTERFACE;
pub use overview::AddressOverview;
