//! The types and services that every layer uses: limits, protocol messages, events, metrics, and
//! access to the host.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

#[cfg(not(target_os = "linux"))]
compile_error!("k3s-server builds and runs only on Linux: use a Debian virtual machine");

pub mod backoff;
pub mod condition_kinds;
pub mod crypto;
pub mod isolation;
pub mod layout;
pub mod limits;
pub mod mutants;
pub mod panics;
pub mod proto;
pub mod run_dir;
pub mod state_dir;
pub mod types;
pub mod versions;
pub mod wrap;

pub mod fix_steps;

pub mod env;
pub mod formatting;
pub mod hardware;
pub mod mdns;
pub mod metrics;
pub mod timings;

pub mod events;
pub mod task_health;

pub mod systemd;

#[cfg(any(test, feature = "testkit"))]
pub mod testkit;
