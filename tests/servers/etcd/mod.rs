//! Our server against etcd: etcd's own replies, etcd's own tools, and another client than ours.
//!
//! Everything here talks to real processes. `HARNESS_SUBJECT=3.5.30 cargo test --test servers etcd::` puts
//! that real etcd in our server's place: a test that a real etcd fails says something about the
//! test.

mod backup;
mod client_crate;
mod differential;
mod etcdctl;
mod history;
mod imported;
mod kill9;
mod quota;
mod released;
mod script;
mod streams;
mod transcripts;
