//! etcd's v3 API on a running node.

pub mod etcd;
