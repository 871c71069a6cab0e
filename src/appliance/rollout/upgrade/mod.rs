//! What an upgrade asks of every board: the part of it that travels in a rollout.
//!
//! # Invariants
//!
//! - The daemon's user and every client of the datastore can write an [`Upgrade`]. So it only
//!   chooses among sources that root on the board has named itself: apt's repositories, K3s'
//!   releases, and files with the signature of a key that root trusts there ([`Signed`]).

mod signed;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::signed::{FileKind, KeyPair, PublicKey, Signed, Statement, is_file_name};
use k3s_server_k3s::install::release::K3sVersion;

/// Root's list of the packages whose updates apt has kept back in the last upgrade.
pub(crate) const KEPT_BACK: &str = "/var/lib/k3s-server-turn/kept-back";

pub(super) fn kept_back() -> Vec<String> {
    let text = std::fs::read_to_string(KEPT_BACK).unwrap_or_default();
    // Every report carries them.
    text.split_whitespace().take(20).map(str::to_owned).collect()
}

/// What every board is to install. The next release reads it in the middle of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Upgrade {
    /// apt's updates.
    Updates,
    /// Packages that root has handed to a server.
    Packages(Vec<Signed>),
    /// Another K3s.
    K3s(K3sVersion, K3sSource),
}

/// Where a new K3s comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum K3sSource {
    /// Each board downloads the release.
    Release,
    /// The same, but only boards with an older patch release of its minor version.
    Patch,
    /// Root has handed the program to a server.
    File(Box<Signed>),
}

impl Upgrade {
    /// Whether k3s-server itself may change.
    pub const fn uses_apt(&self) -> bool {
        !matches!(self, Self::K3s(..))
    }

    /// The files that a board needs for it.
    pub fn files(&self) -> &[Signed] {
        match self {
            Self::Packages(files) => files,
            Self::K3s(_, K3sSource::File(file)) => std::slice::from_ref(file),
            Self::Updates | Self::K3s(_, K3sSource::Release | K3sSource::Patch) => &[],
        }
    }
}

impl fmt::Display for Upgrade {
    /// What is installed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Updates => f.write_str("apt's updates"),
            Self::Packages(files) => {
                f.write_str(&files.iter().map(Signed::to_string).collect::<Vec<_>>().join(", "))
            }
            Self::K3s(version, _) => write!(f, "K3s {version}"),
        }
    }
}
