//! Keeps Kubernetes' Nodes consistent with the boards and members behind them.
//!
//! # Structure
//!
//! Before K3s starts on a server, the handover removes stale data from the datastore: the board's
//! previous address ([`address`]) and the node password of its previous SD card ([`password`]).
//! Once K3s runs, each server labels its Node with its member id, and deletes the Nodes of removed
//! members ([`members`]). [`drain`] evicts a Node's pods, and [`departure`] handles the Node during
//! `member remove`. [`volumes`] lists the data that would be lost with a board.
//!
//! # Invariants
//!
//! - Unless a command names it, a Node is deleted only if it has the label of a removed member and
//!   no current member has that name.

pub mod address;
pub mod decoded;
pub mod departure;
pub mod drain;
mod drain_plan;
pub mod members;
pub mod password;
pub mod volumes;
