//! The fixed set of actions that a rollout can run on a node, and the trait that the root unit
//! implements for each.
//!
//! # Invariants
//!
//! - An action contains no command, path or URL. Its parameters are types that parse only from
//!   valid text, because the unprivileged daemon writes what root reads. Anything beyond that
//!   requires root's signature. The settings of `config apply` are the one exception; see
//!   docs/reference/security.md.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::settings::SettingsChange;
use super::upgrade::Upgrade;
use k3s_server_base::env::Env;
use k3s_server_settings::config::Config;

/// The operation that a node performs in its rollout step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutAction {
    /// Restart K3s. Pods keep running.
    RestartK3s,
    /// Drain the node and reboot it.
    Reboot,
    /// Restart K3s if its certificates are due for renewal, and check the new expiry dates.
    RenewCertificates,
    /// Write the cluster's critical flags to the node's configuration, and restart K3s.
    ApplyFlags,
    /// Write the rollout's shared settings to the node's configuration, and restart what uses them.
    ApplySettings,
    /// Write the cluster's token to the node's configuration, and restart K3s.
    ApplyToken,
    /// Run one step of enabling or disabling the encryption of Secrets.
    SecretsEncrypt(EncryptStep),
    /// Install packages or a new K3s version.
    Upgrade(Upgrade),
}

/// One step of changing `secrets-encryption`. Most are subcommands of `k3s secrets-encrypt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EncryptStep {
    /// Run `k3s secrets-encrypt enable`.
    Enable,
    /// Run `k3s secrets-encrypt disable`.
    Disable,
    /// Run `k3s secrets-encrypt rotate-keys`.
    RotateKeys,
    /// Encrypt any Secrets that `rotate-keys` did not rewrite.
    Encrypt,
    /// Rewrite all Secrets unencrypted, and then turn the cluster's flag off.
    Decrypt,
}

/// What an action changes, regardless of the version or the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ActionKind {
    Restart,
    Reboot,
    Certificates,
    Flags,
    Settings,
    Token,
    Encryption,
    Updates,
    Packages,
    K3s,
}

impl RolloutAction {
    pub(crate) const fn kind(&self) -> ActionKind {
        match self {
            Self::RestartK3s => ActionKind::Restart,
            Self::Reboot => ActionKind::Reboot,
            Self::RenewCertificates => ActionKind::Certificates,
            Self::ApplyFlags => ActionKind::Flags,
            Self::ApplySettings => ActionKind::Settings,
            Self::ApplyToken => ActionKind::Token,
            Self::SecretsEncrypt(_) => ActionKind::Encryption,
            Self::Upgrade(Upgrade::Updates) => ActionKind::Updates,
            Self::Upgrade(Upgrade::Packages(_)) => ActionKind::Packages,
            Self::Upgrade(Upgrade::K3s(..)) => ActionKind::K3s,
        }
    }

    /// Returns the software that the action installs.
    pub const fn upgrade(&self) -> Option<&Upgrade> {
        if let Self::Upgrade(upgrade) = self { Some(upgrade) } else { None }
    }

    /// Returns whether a server's datastore may stop during this action.
    pub(crate) const fn may_stop_datastore(&self) -> bool {
        match self {
            Self::Reboot | Self::ApplyFlags | Self::ApplySettings => true,
            Self::Upgrade(upgrade) => upgrade.uses_apt(),
            Self::RestartK3s
            | Self::RenewCertificates
            | Self::ApplyToken
            | Self::SecretsEncrypt(_) => false,
        }
    }

    /// Returns whether a worker needs the cluster's current token to perform this action.
    pub const fn needs_token(&self) -> bool {
        matches!(self, Self::ApplyToken)
    }
}

impl fmt::Display for RolloutAction {
    /// Formats the action as a phrase that follows a node's name, such as "is restarting K3s".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Upgrade(what) => return write!(f, "is installing {what}"),
            Self::RestartK3s => "is restarting K3s",
            Self::Reboot => "is rebooting",
            Self::RenewCertificates => "is renewing K3s' certificates",
            Self::ApplyFlags => "is applying the cluster's flags",
            Self::ApplySettings => "is applying the new settings",
            Self::ApplyToken => "is applying the cluster's token",
            Self::SecretsEncrypt(EncryptStep::Enable) => "is enabling the encryption of Secrets",
            Self::SecretsEncrypt(EncryptStep::Disable) => "is disabling the encryption of Secrets",
            Self::SecretsEncrypt(EncryptStep::RotateKeys) => {
                "is encrypting the Secrets with a new key"
            }
            Self::SecretsEncrypt(EncryptStep::Encrypt) => {
                "is checking that all Secrets are encrypted"
            }
            Self::SecretsEncrypt(EncryptStep::Decrypt) => "is decrypting all Secrets",
        })
    }
}

/// A validated Kubernetes Node name, which cannot be mistaken for a command-line option.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct NodeName(String);

impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for NodeName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_edge = |one: char| one.is_ascii_lowercase() || one.is_ascii_digit();
        let is_inner = |one: char| is_edge(one) || ".-".contains(one);
        if name.starts_with(is_edge) && name.chars().all(is_inner) && name.len() <= 253 {
            return Ok(Self(name));
        }
        Err(format!("found {name:?}, expected a node name made of a to z, digits, `.` and `-`"))
    }
}

impl FromStr for NodeName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        name.to_owned().try_into()
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The step that is needed after an action for it to take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FollowUp {
    Nothing,
    /// A restart of K3s.
    RestartK3s,
    /// A drain and a reboot, once the node is healthy.
    Reboot,
}

/// The inputs of an action that runs in the root unit.
pub struct JobContext<'a> {
    /// The node's configuration, with the data directory that K3s actually uses.
    pub config: &'a Config,
    /// Access to the disk, the clock and randomness.
    pub env: &'a Env,
    pub is_worker: bool,
    /// The id of the job, which stays the same after a power cut.
    pub job: u64,
    /// The settings of [`RolloutAction::ApplySettings`].
    pub settings: Option<&'a SettingsChange>,
    /// The password of the cluster's token. Set only on a worker, for an action that
    /// [`RolloutAction::needs_token`].
    pub token: Option<&'a str>,
    /// A callback that shows a short progress message in `rollout status`. The message follows the
    /// node's name.
    pub progress: &'a dyn Fn(&str),
    /// A callback with which a failing [`ActionHandler::perform`] states that it has not changed
    /// the board. The step is then retried without the operator.
    pub unchanged: &'a dyn Fn(),
}

/// The implementation of an action in the root unit.
///
/// Each method may block for a long time, and may be called again after a power cut or `rollout
/// resume`, possibly by the next release. Error text is shown to the operator.
pub trait ActionHandler {
    /// Performs the action, and returns what must follow.
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String>;

    /// Verifies that the action took effect. Called once the datastore and K3s are ready again.
    fn check(&self, _context: &JobContext<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Returns whether [`Self::undo`] also follows a failed [`Self::perform`], and follows without
    /// the usual wait if K3s keeps exiting.
    fn reverts_any_failure(&self) -> bool {
        false
    }

    /// Returns whether a Node that was ready before the action must be ready after it.
    fn keeps_node_ready(&self, _context: &JobContext<'_>) -> bool {
        true
    }

    /// Adds to the reason for a failure what only the handler knows. Called before [`Self::undo`].
    fn explain_failure(&self, _context: &JobContext<'_>, why: &str) -> String {
        why.to_owned()
    }

    /// Reverts the action after the node failed to become ready or [`Self::check`] failed. The
    /// rollout stops regardless.
    fn undo(&self, _context: &JobContext<'_>) -> Result<FollowUp, String> {
        Ok(FollowUp::Nothing)
    }
}
