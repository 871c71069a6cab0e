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

/// The software that every node should install. The format must stay compatible, because the next
/// release reads it in the middle of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Upgrade {
    /// The updates from the node's apt repositories.
    Updates,
    /// Package files that root has uploaded to a server.
    Packages(Vec<SignedStatement>),
    /// Another release of K3s.
    K3s(K3sVersion, K3sSource),
}

/// The source of a new K3s binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum K3sSource {
    /// Each node downloads the release.
    Release,
    /// Each node downloads the release, but only if it runs an older patch release of the same
    /// minor version, and has not gone back from this one.
    Patch,
    /// Root has uploaded the binary to a server.
    File(Box<SignedStatement>),
}

impl Upgrade {
    /// Returns whether the upgrade uses apt, and so may replace k3s-server itself.
    pub const fn uses_apt(&self) -> bool {
        !matches!(self, Self::K3s(..))
    }

    /// Returns whether a board that gets this upgrade no longer needs the `earlier` one.
    pub(crate) fn includes(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Updates, Self::Updates) => true,
            (Self::Packages(files), Self::Packages(earlier_files)) => {
                let names: Vec<String> = files.iter().map(package_name).collect();
                earlier_files.iter().all(|file| names.contains(&package_name(file)))
            }
            // A minor version cannot be skipped, and a patch does not lead to one.
            (Self::K3s(version, _), Self::K3s(earlier_version, _)) => {
                version.has_minor_of(*earlier_version)
                    && (!self.is_scheduled() || earlier.is_scheduled())
            }
            _ => false,
        }
    }

    /// Returns whether `auto-upgrade` installs upgrades of this kind.
    pub const fn is_scheduled(&self) -> bool {
        matches!(self, Self::Updates | Self::K3s(_, K3sSource::Patch))
    }

    /// Returns the command that starts this upgrade.
    pub fn command(&self) -> String {
        match self {
            Self::Updates => "k3s-server upgrade".to_owned(),
            Self::Packages(_) => "k3s-server upgrade --deb FILE".to_owned(),
            Self::K3s(_, K3sSource::File(_)) => "k3s-server upgrade --k3s FILE".to_owned(),
            Self::K3s(version, _) => format!("k3s-server upgrade --k3s {version}"),
        }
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

/// Returns the name in a package's label, which is `NAME VERSION`.
fn package_name(file: &SignedStatement) -> String {
    file.to_string().split(' ').next().unwrap_or_default().to_owned()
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
