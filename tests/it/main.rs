//! Integration tests of the library's public API and of the command line. They share one binary, so
//! that they are linked only once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "test code: a failed unwrap is a failed test, and skipped checks are printed"
)]

mod cli;
mod condition_reference;
mod config;
mod config_people;
mod events;
mod installing;
mod key_reference;
mod pki;
mod printed_commands;
#[path = "../tidy/project_files.rs"]
mod project_files;
mod prometheus;
mod unit_file;
