//! The board: what the package k3s-server-board does on it, how an image is baked, and that the
//! image boots.
//!
//! # Shape
//!
//! [`adopt`], [`names`] and [`settings`] run the package's scripts on directories that stand for a
//! board ([`files`]). [`bake`] bakes a small base. [`recipes`] reads what cannot be built
//! everywhere. [`boot`] starts the image that `K3S_TEST_IMAGE` names on [`emulated`] boards;
//! `make test-image` does that. tests/servers/system installs the package on a running host.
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
mod card;
mod names;
mod recipes;
mod settings;
