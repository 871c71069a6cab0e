//! Tests that run k3s-server as real processes: the process tier, and most of the system tier.
//!
//! These tests spend most of their time waiting for timeouts and for other servers, so they share
//! one binary and run on more threads than there are cores. [`support::load`] limits their load.
//! Select tests by module name: `cargo test --workspace --test servers cluster::`.
//!
//! The fixtures in [`support`] give every test its own addresses, ports and directories.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::let_underscore_must_use, reason = "writing to a string, dropping what is gone")]

#[path = "../support/mod.rs"]
mod support;

mod appliance;
mod browser;
mod cluster;
mod commands;
mod etcd;
mod metrics;
mod security;
mod system;
