//! What `k3s-server-handover.service` does before every start of K3s, as root and in a sandbox.
//!
//! It decides whose business K3s is on this board ([`config_owner`]) and what K3s is told
//! ([`settings`], [`lease_policy`]), writes that where K3s looks for it ([`files`]), and takes the
//! [`finalizers`] of K3s' own etcd from the datastore.

pub mod config_owner;
pub mod files;
pub mod finalizers;
pub mod lease_policy;
pub mod settings;
pub mod variables;
