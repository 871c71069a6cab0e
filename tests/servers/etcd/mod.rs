//! Compares the server with etcd, using recorded replies, etcd's own tools and an independent
//! client.
//!
//! All tests use real processes. `HARNESS_SUBJECT=3.5.30` runs them against that release of etcd
//! instead: a test that a real etcd fails is wrong.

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
