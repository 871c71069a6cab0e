//! The description of an upgrade that is stored in a rollout and sent to every node.
//!
//! # Invariants
//!
//! - The unprivileged daemon and every datastore client can write an [`Upgrade`]. It can therefore
//!   only select among sources that root on the node already trusts: apt's repositories, K3s'
//!   releases, and files signed with a trusted key ([`SignedStatement`]).

mod signed;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::signed::{
    FileStatement, KeyPair, PublicKey, SignedStatement, UpgradeFileKind, is_file_name,
};
use k3s_server_k3s::release::K3sVersion;

/// The file in which the root unit lists the packages that apt kept back during the last upgrade.
pub(crate) const KEPT_BACK: &str = "/var/lib/k3s-server-turn/kept-back";

pub(super) fn kept_back() -> Vec<String> {
    let text = std::fs::read_to_string(KEPT_BACK).unwrap_or_default();
    // Limit the list, because every report carries it.
    text.split_whitespace().take(20).map(str::to_owned).collect()
}

/// The software that every node should install. The format must stay compatible, because the next
/// release reads it in the middle of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Upgrade {
    /// The updates from the node's apt repositories.
    Updates,
    /// Package files that root has uploaded to a server.
    Packages(Vec<SignedStatement>),
    /// A new K3s version.
    K3s(K3sVersion, K3sSource),
}

/// The source of a new K3s binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum K3sSource {
    /// Each node downloads the release.
    Release,
    /// Each node downloads the release, but only if it runs an older patch release of the same
    /// minor version.
    Patch,
    /// Root has uploaded the binary to a server.
    File(Box<SignedStatement>),
}

impl Upgrade {
    /// Returns whether the upgrade uses apt, and so may replace k3s-server itself.
    pub const fn uses_apt(&self) -> bool {
        !matches!(self, Self::K3s(..))
    }

    /// Returns the uploaded files that a node needs for this upgrade.
    pub fn files(&self) -> &[SignedStatement] {
        match self {
            Self::Packages(files) => files,
            Self::K3s(_, K3sSource::File(file)) => std::slice::from_ref(file),
            Self::Updates | Self::K3s(_, K3sSource::Release | K3sSource::Patch) => &[],
        }
    }
}

impl fmt::Display for Upgrade {
    /// Names the software that is installed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Updates => f.write_str("apt updates"),
            Self::Packages(files) => f.write_str(
                &files.iter().map(SignedStatement::to_string).collect::<Vec<_>>().join(", "),
            ),
            Self::K3s(version, _) => write!(f, "K3s {version}"),
        }
    }
}
