//! The configuration file, and the flags that must be equal on all servers.
//!
//! Each group of modules below depends only on the groups before it; see docs/internals/architecture.md.

pub mod config;

pub mod critical_flags;
