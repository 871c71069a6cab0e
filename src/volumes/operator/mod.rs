//! Carries out the operator's commands. Each one changes records, and the boards do the work, so a
//! command that is interrupted leaves nothing half done.
//!
//! `requests` stores a request and follows it. `backup`, `restore` and `forget` are the commands,
//! and `holds` stops and starts the pods for a restore. `reservation` keeps boards free for a
//! command, and `waiting` waits until they are.

mod backup;
mod forget;
mod holds;
mod requests;
mod reservation;
mod restore;
mod waiting;

pub use forget::ForgetCommand;
pub use requests::{ClusterAccess, Operator, ServerAccess, StateRead};
