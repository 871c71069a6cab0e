//! The report section about what the boards have missed.

use serde::{Deserialize, Serialize};

use super::server_report::ReportSection;

/// Something that the cluster has, and a board does not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lack {
    /// The board's files lack the applied values of these keys.
    Settings(Vec<String>),
    /// A server's files lack the recorded values of these critical flags, or the cluster address.
    RecordedValues(Vec<String>),
    /// A worker's K3s has not fetched the servers' values of these critical flags.
    FetchedFlags(Vec<String>),
    /// The board's files have another token.
    TokenInFile,
    /// The board's K3s was started with another token. A server still accepts that token.
    TokenInK3s,
    /// A server's K3s lacks the key with which another server encrypts Secrets.
    EncryptionKey,
    /// Secrets are written or stored unencrypted, although the cluster's flag is on.
    Encryption,
}

/// The way in which a difference will end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resolution {
    /// The running rollout ends it.
    Rollout,
    /// The leader starts a rollout for it as soon as that is safe.
    CatchUp,
    /// The operator has made it by hand, so it stays until a command ends it.
    HandEdit,
    /// The change was cancelled or has failed, so it needs a command.
    Command,
}

impl Resolution {
    /// Returns whether the difference ends without the operator.
    pub const fn is_automatic(self) -> bool {
        matches!(self, Self::Rollout | Self::CatchUp)
    }
}

/// One way in which a responding board differs from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub board: String,
    pub lack: Lack,
    pub resolution: Resolution,
}

/// The differences of all boards, as one server sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Differences(pub Vec<Difference>);

impl Differences {
    /// Returns whether a board has missed the applied value of a key.
    pub fn has_missed(&self, board: &str, key: &str) -> bool {
        self.0.iter().any(|difference| {
            let Lack::Settings(keys) = &difference.lack else { return false };
            difference.board == board && keys.iter().any(|missed| missed == key)
        })
    }
}

impl ReportSection for Differences {
    const NAME: &'static str = "differences";
}
