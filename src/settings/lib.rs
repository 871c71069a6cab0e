//! The configuration file, and the flags that must be equal on all servers.
//!
//! The groups of modules below build on each other in this order; see docs/architecture.md.

pub mod config;

pub mod critical_flags;
