//! Why K3s was not installed, and what helps. The program that was there is untouched then.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::release::{Checksum, K3sVersion};

/// Why K3s was not installed.
#[derive(Debug, Error)]
pub enum InstallError {
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The lock is held.
    #[error("another installation of K3s is under way on this board")]
    Busy,
    /// K3s publishes nothing for this processor.
    #[error("K3s has no release for {}", std::env::consts::ARCH)]
    NoRelease,
    /// The server cannot be reached, refuses, or breaks off.
    #[error("{url} cannot be downloaded: {why}")]
    Download {
        /// What was asked for, without a password.
        url: String,
        /// What went wrong.
        why: String,
    },
    /// Other bytes than those that were meant.
    #[error("{origin} has the SHA-256 {found}, expected {expected}")]
    Checksum {
        /// The file or URL.
        origin: String,
        /// Its checksum.
        found: Checksum,
        /// The one that it should have.
        expected: Checksum,
    },
    /// Not a K3s that runs here, or not the version that was named.
    #[error("{origin} {found}, expected {expected}")]
    Unfit {
        /// The file or URL.
        origin: String,
        /// What it is.
        found: String,
        /// What it should be.
        expected: String,
    },
    /// The program in place is not the installer's to replace.
    #[error("{path} is {found} that k3s-server did not install; it was left as it is")]
    Foreign {
        /// The program.
        path: PathBuf,
        /// What it is.
        found: String,
    },
    /// The same for a removal.
    #[error("{0} is a K3s that k3s-server did not install; it was left as it is")]
    NotOurs(PathBuf),
    /// There is nothing to remove.
    #[error("K3s is not installed")]
    NotInstalled,
    /// A step that Kubernetes does not support.
    #[error(
        "K3s {from} is installed, and Kubernetes supports no step from there to {to}: it goes \
         forward only, one minor version at a time"
    )]
    Step {
        /// What is installed.
        from: K3sVersion,
        /// What was asked for.
        to: K3sVersion,
    },
}

impl InstallError {
    /// For `map_err`.
    pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// What the operator can do.
    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                Some("run this as root: sudo k3s-server k3s install")
            }
            Self::Io { .. } | Self::Busy | Self::NotInstalled => None,
            Self::NotOurs(_) => {
                Some("remove it the way it came; K3s' installer has left k3s-uninstall.sh")
            }
            Self::NoRelease
            | Self::Download { .. }
            | Self::Checksum { .. }
            | Self::Unfit { .. } => Some(
                "check the version, the network and the clock, and try again; or copy K3s' \
                     program for this processor to this board, and name it with --file",
            ),
            Self::Foreign { .. } => {
                Some("add --replace to overwrite it; to keep it, run `systemctl start k3s-server`")
            }
            Self::Step { .. } => {
                Some("name a version in between with --version, or add --replace to do it anyway")
            }
        }
    }
}
