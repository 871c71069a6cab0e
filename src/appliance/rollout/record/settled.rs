//! The part of the rollout record that says on what a board may catch up without a command.
//!
//! Each rollout inherits it from its predecessor, so a cancellation or a failure outlasts later
//! rollouts. A record without it, as 0.6.0 writes, allows only what that rollout has completed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::action::RolloutAction;
use crate::boards::differences::Lack;

/// The part of the boards' configuration that a rollout changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    Token,
    Encryption,
    /// The file of `config apply`.
    Settings,
    /// The critical flags and the cluster address.
    Flags,
}

impl Subject {
    /// All subjects, the most urgent first. With an old token, a worker's K3s cannot complete any
    /// other step.
    pub const ALL: [Self; 4] = [Self::Token, Self::Encryption, Self::Settings, Self::Flags];

    /// Returns the subjects that an action changes.
    pub const fn of_action(action: &RolloutAction) -> &'static [Self] {
        match action {
            RolloutAction::ApplySettings => &[Self::Settings, Self::Flags],
            RolloutAction::ApplyFlags => &[Self::Flags],
            RolloutAction::ApplyToken => &[Self::Token],
            RolloutAction::SecretsEncrypt(_) => &[Self::Encryption],
            RolloutAction::RestartK3s
            | RolloutAction::Reboot
            | RolloutAction::RenewCertificates
            | RolloutAction::Upgrade(_) => &[],
        }
    }

    /// Returns the subject of the rollout that supplies what a board lacks.
    pub const fn of_lack(lack: &Lack) -> Self {
        match lack {
            Lack::Settings(_) => Self::Settings,
            Lack::RecordedValues(_) | Lack::FetchedFlags(_) => Self::Flags,
            Lack::TokenInFile | Lack::TokenInK3s => Self::Token,
            Lack::EncryptionKey | Lack::Encryption => Self::Encryption,
        }
    }
}

/// A catch-up that the leader has started for one board.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attempt {
    pub board: String,
    pub subject: Subject,
}

/// The changes that have succeeded, and may therefore go to a board that has missed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettledChanges {
    /// The cluster's history for which `subjects` is valid. A restore brings back older records,
    /// which must not overwrite the boards' files.
    pub history: Option<u32>,
    /// The subjects that are settled, however this rollout ends.
    pub subjects: BTreeSet<Subject>,
    /// The only subject of a rollout that the leader has started by itself.
    pub limited_to: Option<Subject>,
    /// The catch-ups whose difference has not been seen to end. They are not repeated.
    pub attempts: BTreeSet<Attempt>,
    /// The edits by hand that each board has last reported.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub edits: BTreeMap<String, SeenEdits>,
}

/// A board's edits by hand. The record orders them and `config apply` without a clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenEdits {
    /// The digest of the edited keys and their values.
    pub digest: String,
    /// Whether the operator has applied a file since, while the board was off.
    pub is_overruled: bool,
}
