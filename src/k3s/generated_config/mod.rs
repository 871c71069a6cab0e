//! Determines the configuration that the handover gives to K3s: its [`settings`] as far as it
//! knows them ([`key_support`]), its timeouts ([`lease_policy`]) and its environment
//! ([`variables`], [`vxlan`]).

pub mod key_support;
pub mod kubelet_defaults;
pub mod lease_policy;
pub mod settings;
pub mod variables;
pub mod vxlan;
