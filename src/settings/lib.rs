//! The configuration file, and the flags that must be equal on all servers.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

pub mod config;

pub mod critical_flags;
