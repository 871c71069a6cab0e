//! The storage of one server: the write-ahead log, the multi-version state, and the commands that
//! change it.
//!
//! Each group of modules below builds on the earlier ones; see docs/internals/architecture.md.

pub mod command;
pub mod lease;
pub mod mvcc;
pub mod wal;

pub mod watch;

pub mod apply;

pub mod streamed;
