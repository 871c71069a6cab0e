//! Crash and corruption tests of the WAL, with a power cut or an error at every disk operation, and
//! with flipped bits.
//!
//! Each test runs a list of appends, and keeps a model of the log after each of them. After a
//! fault, the recovered log must equal the model after some number of complete appends: at least
//! the acknowledged ones, and at most those that were submitted. The log must open after every
//! crash. Only damage to durable data may result in an error.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod damage;
mod failures;
mod histories;
mod model;
mod power;
mod run;
mod start_over;
