//! Carries out the operator's commands. Each one changes records, and the boards do the work, so a
//! command that is interrupted leaves nothing half done.
//!
//! `requests` stores a request and follows it. `backup` and `restore` are the commands that do so.

mod backup;
mod requests;
mod restore;

pub use requests::{ClusterAccess, Operator, ServerAccess, StateRead};
