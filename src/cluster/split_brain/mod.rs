//! Detects that a reset or restore separates servers, and stores the operator's order that moves a
//! server to another side. The module `start_check` calls it at a start and while a server runs.
//!
//! - [`sides`] decides whether a reset or restore separates two nodes.
//! - [`splits`] lists the servers that respond from another side.
//! - [`incompatible`] lists the servers that were left behind and run a refused release.
//! - [`orders`] stores an operator's order to replace this node's data.
//! - [`waiting`] lists the peers that hold an order and therefore do not serve.
//! - [`left_behind`] decides which servers a reset or restore still waits for.
//! - [`inventory`] describes a node's data to the commands that replace or delete data.

pub mod incompatible;
pub mod inventory;
pub mod left_behind;
pub mod orders;
pub mod sides;
pub mod splits;
pub mod waiting;
