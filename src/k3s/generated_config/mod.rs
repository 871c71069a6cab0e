//! Determines the configuration that the handover gives to K3s: its [`settings`], its timeouts
//! ([`lease_policy`]) and its environment ([`variables`]).

pub mod kubelet_defaults;
pub mod lease_policy;
pub mod settings;
pub mod variables;
