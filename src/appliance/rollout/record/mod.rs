//! The data that the leader and the boards share: the stored rollout, its jobs, and the boards'
//! reports. Other releases read most of these types.

pub(crate) mod action;
pub mod apps;
pub mod baseline;
pub mod check;
pub mod encryption_keys;
pub(crate) mod error;
pub mod fetched_flags;
pub(crate) mod job;
pub(crate) mod node_names;
pub(crate) mod plan;
pub mod settings;
pub mod settled;
pub mod timeouts;
pub(crate) mod unchecked;
pub mod upgrade;
pub(crate) mod view;
pub mod window;
