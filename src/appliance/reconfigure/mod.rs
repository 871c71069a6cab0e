//! Carries a changed flag or token to every board: into its configuration, and into its K3s.
//!
//! # Shape
//!
//! [`plans`] says which passes a rollout makes for a change. In a board's turn root does the work:
//! [`ApplyFlagsHandler`] and [`ApplyTokenHandler`] rewrite the configuration, [`SecretsEncryptHandler`] takes the steps that
//! `secrets-encryption` needs around the flag.
//!
//! # Invariants
//!
//! - Each step looks at what is there and does what is missing, so it may be repeated.
//! - The cluster has `secrets-encryption: true` from before the first Secret is encrypted until
//!   after the last one is plain again, and only while K3s has a shared file of keys: a K3s may
//!   restart at any moment, and takes the cluster's value.

mod flags;
mod method;
pub mod plans;
mod secrets;
mod token;

pub use flags::ApplyFlagsHandler;
pub use method::is_by_rollout;
pub use secrets::{RemainingSecrets, SecretsEncryptHandler};
pub use token::ApplyTokenHandler;
