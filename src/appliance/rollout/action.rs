//! The fixed actions that a board can be asked for, and what root implements for each.
//!
//! # Invariants
//!
//! - An action holds no command, path or URL. Its parameters are types that parse only from valid
//!   text, because the daemon's user writes what root reads. Only root's signature permits more.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::upgrade::Upgrade;
use k3s_server_base::env::Env;
use k3s_server_settings::config::Config;

/// What a board does in its turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Restart K3s. Pods keep running.
    RestartK3s,
    /// Drain the node and reboot the board.
    Reboot,
    /// Restart K3s if its certificates are due, and check the new dates.
    RenewCertificates,
    /// Write the cluster's critical flags into the board's configuration, and restart K3s.
    ApplyFlags,
    /// The same for the cluster's token.
    ApplyToken,
    /// One step of `k3s secrets-encrypt`.
    SecretsEncrypt(EncryptStep),
    /// Install packages or another K3s.
    Upgrade(Upgrade),
}

/// A step around `secrets-encryption`; most are subcommands of `k3s secrets-encrypt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EncryptStep {
    /// `enable`
    Enable,
    /// `disable`
    Disable,
    /// `rotate-keys`
    RotateKeys,
    /// No subcommand: encrypts the Secrets that `rotate-keys` has left as they were.
    Encrypt,
    /// No subcommand: stores all Secrets plain, and then turns the cluster's flag off.
    Decrypt,
}

impl Action {
    /// Whether a worker needs the cluster's token of now for it.
    pub const fn needs_token(&self) -> bool {
        matches!(self, Self::ApplyToken)
    }
}

impl fmt::Display for Action {
    /// To follow a board's name: "restarts K3s".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Upgrade(what) => return write!(f, "installs {what}"),
            Self::RestartK3s => "restarts K3s",
            Self::Reboot => "reboots",
            Self::RenewCertificates => "renews K3s' certificates",
            Self::ApplyFlags => "takes the cluster's flags",
            Self::ApplyToken => "takes the cluster's token",
            Self::SecretsEncrypt(EncryptStep::Enable) => "enables the encryption of Secrets",
            Self::SecretsEncrypt(EncryptStep::Disable) => "disables the encryption of Secrets",
            Self::SecretsEncrypt(EncryptStep::RotateKeys) => "encrypts the Secrets with a new key",
            Self::SecretsEncrypt(EncryptStep::Encrypt) => "checks that all Secrets are encrypted",
            Self::SecretsEncrypt(EncryptStep::Decrypt) => "decrypts all Secrets",
        })
    }
}

/// The name of a Node of Kubernetes. It cannot be taken for an option.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct NodeName(String);

impl NodeName {
    /// As text.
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
        Err(format!("found {name:?}, expected a node's name: a to z, digits, `.` and `-`"))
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

/// What has to follow the work of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FollowUp {
    /// Nothing.
    Nothing,
    /// A restart of K3s.
    RestartK3s,
    /// A drain and a reboot, once the board has proved well.
    Reboot,
}

/// What root knows while it works.
pub struct JobContext<'a> {
    /// The board's configuration, with K3s' data directory as K3s has it.
    pub config: &'a Config,
    /// For durable files, waiting and randomness.
    pub env: &'a Env,
    /// Whether this board is a worker.
    pub is_worker: bool,
    /// On a worker, for an action that [`Action::needs_token`]: the password of the token.
    pub token: Option<&'a str>,
    /// Shows a few words in `rollout status`.
    pub progress: &'a dyn Fn(&str),
}

/// Root's side of an action. Each method may block for long, and is called again after a power cut
/// or `rollout resume`, perhaps by the next release. The operator reads the text of an error.
pub trait ActionHandler {
    /// Performs the action, and returns what must follow.
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String>;

    /// Whether it has had its effect. Called when the datastore and K3s are ready again.
    fn check(&self, _context: &JobContext<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Takes it back, after the board did not become ready or [`Self::check`] failed. The
    /// rollout stops all the same.
    fn undo(&self, _context: &JobContext<'_>) -> Result<FollowUp, String> {
        Ok(FollowUp::Nothing)
    }
}
