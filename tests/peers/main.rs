//! Tests of the peer transport over real loopback sockets, with production certificates.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::cast_possible_truncation, reason = "the numbers in these tests are small")]

mod node;

mod addresses;
mod calls;
mod floods;
mod listeners;
mod raw_streams;
mod refusals;
mod streams;
