//! The storage of one server: the write-ahead log, the multi-version state, and the commands that
//! change it.
//!
//! The groups of modules below build on each other in this order; see docs/internals/architecture.md.

pub mod command;
pub mod lease;
pub mod mvcc;
pub mod wal;

pub mod watch;

pub mod apply;

pub mod streamed;
