//! Tests that run the program as real processes.
//!
//! They wait for timeouts and for each other far longer than they compute, so they share one binary
//! and run on more threads than there are cores. A module's name selects its tests:
//! `cargo test --test servers cluster::`.
//!
//! No two tests share an address, a port or a directory: [`support`] hands them out.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::let_underscore_must_use, reason = "writing to a string, dropping what is gone")]

#[path = "../support/mod.rs"]
mod support;

mod appliance;
mod cluster;
mod commands;
mod etcd;
mod metrics;
mod security;
mod system;
