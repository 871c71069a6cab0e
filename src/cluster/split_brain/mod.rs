//! Detects that a reset or restore separates servers, and stores the operator's order that moves a
//! server to another side. The module `start_check` calls it at a start and while a server runs.
//!
//! - [`sides`] decides whether a reset or restore separates two nodes.
//! - [`splits`] lists the servers that respond from another side.
//! - [`orders`] stores an operator's order to replace this node's data.

pub mod orders;
pub mod sides;
pub mod splits;
