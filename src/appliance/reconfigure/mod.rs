//! Applies changed settings or a new token to every node's configuration and K3s.
//!
//! # Structure
//!
//! [`ClusterSettings::preview_file`] merges a file with the boards, and [`ApplySession`] starts its
//! rollout. [`plans`] determines the passes for one flag or a token. In each node's step, the root
//! unit does the work: [`ApplySettingsHandler`] and [`ApplyTokenHandler`] rewrite the
//! configuration, and [`SecretsEncryptHandler`] performs the additional steps that
//! `secrets-encryption` needs. [`ConfigWatcher`] follows edits by hand, finishes a [`rotation`] of
//! the token, and lets a board [`catch_up`] on what it has missed.
//!
//! # Invariants
//!
//! - Each step inspects the current state and does only what is missing, so it can be repeated.
//! - The cluster has `secrets-encryption: true` from before the first Secret is encrypted until
//!   after the last one is decrypted, and only while K3s has a shared key file. Any K3s may restart
//!   at any moment, and then uses the cluster's value.

mod apply;
pub mod catch_up;
mod encryption_state;
mod exit_reason;
pub mod file_check;
mod flags;
mod hand_edits;
mod method;
pub mod plans;
mod preview;
mod preview_base;
mod preview_lines;
mod preview_merge;
mod preview_request;
mod records;
pub mod rotation;
mod secrets;
mod step;
mod token;
mod watcher;

#[cfg(test)]
mod released_tests;

pub use apply::ApplySession;
pub use encryption_state::EncryptionState;
pub use method::is_by_rollout;
pub use preview::{ApplyRefused, ClusterSettings, KeyChange, Preview};
pub use preview_lines::{Effect, SummaryLine};
pub use preview_request::ApplyRequest;
pub use records::next_address;
pub use secrets::{RemainingSecrets, SecretsEncryptHandler};
pub use step::ApplySettingsHandler;
pub use token::ApplyTokenHandler;
pub use watcher::ConfigWatcher;
