//! Tests of the package k3s-server-board and of the image.
//!
//! [`adopt`], [`card`] and [`settings`] run the package's scripts on a directory that represents a
//! board ([`files`]), and [`names`] runs one against fake system tools. [`bake`] builds a small
//! image. [`recipes`] checks files that cannot be built everywhere, and `build_hosts` the machines
//! on which a build must stop. [`boot`] starts a whole image on [`emulated`] boards, and runs only
//! in `make test-image`, as [`small_board`] does in `make test-board`.
//! tests/servers/system installs the package on a running host.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(clippy::let_underscore_must_use, reason = "dropping what is gone")]

#[path = "../support/mod.rs"]
mod support;

mod emulated;
mod files;

mod adopt;
mod bake;
mod boot;
// Only an amd64 machine builds for another architecture.
#[cfg(target_arch = "x86_64")]
mod build_hosts;
mod card;
mod downloads;
mod k3s_release;
mod keys;
mod names;
mod recipes;
mod settings;
mod small_board;
