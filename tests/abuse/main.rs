//! Hostile clients and broken disks against a running server: invalid certificates, frames and
//! requests, floods, and damaged or full data directories.
//!
//! After each abuse the server must still serve a well-behaved client, stay within a memory limit,
//! have every acknowledged write, and not have panicked ([`host::Host::assert_healthy`]). The
//! servers are real processes on loopback. Tests whose subject is a time limit run alone
//! ([`support::load::alone`]).
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::let_underscore_must_use, reason = "writing to a string, dropping what is gone")]
#![allow(clippy::cast_possible_truncation, reason = "numbers of a test are small")]

#[path = "../support/mod.rs"]
mod support;

mod cgroup;
mod host;

mod answers;
mod cancelled;
mod certificates;
mod connections;
mod directory;
mod floods;
mod full_disk;
mod http2;
mod intake;
mod load;
mod memory;
mod requests;
mod stopping;
mod waiting_writes;
