//! Finds the pods that do not run, and reports those for which a board or a local volume is at
//! fault. The other ones are only counted.
//!
//! `watch` reads the pods and `nodes` the Nodes, `cause` decides why each one waits, and `findings`
//! groups them by Node. Only rollouts start test pods, because each one writes to every card.

mod cause;
mod findings;
mod list;
mod nodes;
mod watch;

pub(crate) use findings::{evaluate, failing_apps};
pub use list::PodList;
pub(crate) use watch::PodWatch;

#[cfg(test)]
mod tests;
