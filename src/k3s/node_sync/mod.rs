//! Keeps Kubernetes' Nodes in step with the boards and members behind them.
//!
//! # Shape
//!
//! Before K3s starts on a server, the handover takes from the datastore what the board no longer
//! has: its former address ([`address`]) and the password of its former card ([`password`]). Once
//! K3s runs, each server labels its Node with its member id, and deletes the Nodes of removed
//! members ([`members`]). [`drain`] moves a Node's pods, and [`departure`] is the part of `member
//! remove`. [`volumes`] lists the data that is lost with a board, and [`new_board`] writes the
//! configuration of a new one.
//!
//! # Invariants
//!
//! - Without a command that names it, a Node is deleted only if it has the label of a member that
//!   the cluster has removed, and no member has that name.

pub mod address;
pub mod departure;
pub mod drain;
pub mod members;
pub mod new_board;
pub mod password;
pub mod volumes;
