//! One IPv4 address that a living server holds, so that clients outlive any board.
//!
//! # Shape
//!
//! The cluster remembers the address ([`setting`]). On each server a task ([`AddressController`]) feeds the
//! other servers' reports and what is heard on the wire to the pure [`election`], and sends its
//! orders ([`protocol`]) to a process of `k3s-server-cluster-address@.service` ([`unit`]). Only
//! that process has privileges; it decides nothing. [`AddressOverview`] is what people are shown.
//!
//! # Invariants
//!
//! - Holding and moving need no quorum, wait for no card, and write to none.
//! - The address is a lease twice over: the unit removes it when the daemon's orders stop, and the
//!   kernel when the unit's renewals stop.
//! - It is on an interface of its own that is down, so no program takes it for the board's own.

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

pub use controller::{AddressController, AddressHandle, hand_over};
pub use election::AddressReport;
pub use interface::INTERFACE;
pub use overview::AddressOverview;
