//! Applies a changed flag or token to every node's configuration and K3s.
//!
//! # Structure
//!
//! [`plans`] determines the passes of the rollout for a change. In each node's step, the root unit
//! does the work: [`ApplyFlagsHandler`] and [`ApplyTokenHandler`] rewrite the configuration, and
//! [`SecretsEncryptHandler`] performs the additional steps that `secrets-encryption` needs.
//!
//! # Invariants
//!
//! - Each step inspects the current state and does only what is missing, so it can be repeated.
//! - The cluster has `secrets-encryption: true` from before the first Secret is encrypted until
//!   after the last one is decrypted, and only while K3s has a shared key file. Any K3s may restart
//!   at any moment, and then uses the cluster's value.

mod flags;
mod method;
pub mod plans;
mod secrets;
mod token;

pub use flags::ApplyFlagsHandler;
pub use method::is_by_rollout;
pub use secrets::{RemainingSecrets, SecretsEncryptHandler};
pub use token::ApplyTokenHandler;
