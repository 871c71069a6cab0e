//! The handover, which `k3s-server-handover.service` runs as root in a sandbox before every start
//! of K3s.
//!
//! [`sequence`] runs the steps in order. [`config_owner`] decides who configures K3s. [`files`]
//! writes the [generated configuration](crate::generated_config), the CA and the token.
//! [`finalizers`] removes what K3s' own etcd has left in the datastore. [`first_start`] runs in
//! K3s' own unit, and lets one server of a new cluster start K3s before the others.
//! [`inputs`] keeps K3s from starting with outdated files. [`watched_files`] repeats a handover
//! during which a running K3s got another token or file. [`own_token`] reports a token that the
//! datastore cannot adopt.

pub mod config_owner;
pub mod files;
pub mod finalizers;
pub mod first_start;
pub mod inputs;
pub mod own_authority;
pub mod own_token;
pub mod sequence;
pub mod watched_files;
