//! The errors of an installation, with their fixes. After an error, the installed binary is
//! unchanged.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::release::{Checksum, K3sVersion};
use k3s_server_base::fix_steps::Fixable;

/// The reason why K3s was not installed or removed.
#[derive(Debug, Error)]
pub enum InstallError {
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the installation lock.
    #[error("another installation of K3s is under way on this board")]
    Busy,
    /// K3s has no release for this architecture.
    #[error("K3s has no release for {}", std::env::consts::ARCH)]
    NoRelease,
    /// The server is unreachable, rejects the request, or aborts the transfer.
    #[error("{url} cannot be downloaded: {why}")]
    Download {
        /// The requested URL, without credentials.
        url: String,
        /// The cause.
        why: String,
    },
    /// The binary does not match its checksum.
    #[error("{origin} has the SHA-256 {found}, expected {expected}")]
    Checksum {
        /// The file or URL.
        origin: String,
        /// The actual checksum.
        found: Checksum,
        /// The expected checksum.
        expected: Checksum,
    },
    /// The file is not a K3s that runs on this board, or not the requested version.
    #[error("{origin} {found}, expected {expected}")]
    WrongBinary {
        /// The file or URL.
        origin: String,
        /// A description of the file.
        found: String,
        /// A description of the expected file.
        expected: String,
    },
    /// The installed binary came from elsewhere, so it is not replaced.
    #[error("{path} is {found} that k3s-server did not install; it was left as it is")]
    Foreign {
        /// The path of the binary.
        path: PathBuf,
        /// A description of the binary.
        found: String,
    },
    /// The installed binary came from elsewhere, so it is not removed.
    #[error("{0} is a K3s that k3s-server did not install; it was left as it is")]
    NotOurs(PathBuf),
    /// There is nothing to remove.
    #[error("K3s is not installed")]
    NotInstalled,
    /// Kubernetes does not support this change of version.
    #[error("K3s {from} is installed, and {to} is older, or skips a minor version")]
    Step {
        /// The installed version.
        from: K3sVersion,
        /// The requested version.
        to: K3sVersion,
    },
}

impl InstallError {
    /// Returns a function that adds this path to an I/O error.
    pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }
}

impl Fixable for InstallError {
    fn fix(&self) -> Option<String> {
        let fix = match self {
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
            | Self::WrongBinary { .. } => Some(
                "check the version, the network and the clock, and try again; or copy K3s' \
                     program for this processor to this board, and name it with --file",
            ),
            Self::Foreign { .. } => {
                Some("add --replace to overwrite it; to keep it, run `systemctl start k3s-server`")
            }
            Self::Step { .. } => Some(
                "name a version in between with --version; to go back to an earlier patch release, \
                 run `k3s-server upgrade --k3s VERSION` on a server; or add --replace to install it anyway",
            ),
        };
        fix.map(str::to_owned)
    }
}
