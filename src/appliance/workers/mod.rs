//! The connection between workers and servers. A worker's [`client`] authenticates at a server's
//! [`WorkerEndpoint`], reports its state, and receives its jobs and requests to power off.

pub mod access;
pub mod client;
mod endpoint;
mod names;
pub mod refusal;
mod sensors;
mod trust;

pub use endpoint::WorkerEndpoint;
pub use names::{RefusedWorkers, name_taken_fix};
