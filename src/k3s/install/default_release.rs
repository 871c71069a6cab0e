//! The releases that an installation tries when the operator names none.

use super::download::{newest_in, newest_patch};
use super::error::InstallError;
use crate::release::{CHANNELS, K3sVersion, RELEASES, STABLE, TESTED};

/// A source of the release for a board without K3s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultRelease {
    /// K3s' channel `stable`.
    Stable,
    /// The channel of the tested minor version. A mirror may have only that one.
    TestedMinor,
    /// The tested release, which needs no channel.
    Tested,
}

impl DefaultRelease {
    /// The source that is tried first.
    pub(super) const FIRST: Self = Self::Stable;

    /// Returns the source to try after this one has failed with `error`. Only a failure of the
    /// server or of its files can be avoided with another release.
    pub(super) const fn fallback(self, error: &InstallError) -> Option<Self> {
        if !matches!(
            error,
            InstallError::Download { .. }
                | InstallError::Checksum { .. }
                | InstallError::WrongBinary { .. }
        ) {
            return None;
        }
        match self {
            Self::Stable => Some(Self::TestedMinor),
            Self::TestedMinor => Some(Self::Tested),
            Self::Tested => None,
        }
    }

    /// Returns the release for a download from `releases`. A mirror also serves the channels.
    pub(super) fn resolve(self, releases: &str) -> Result<K3sVersion, InstallError> {
        let channels = if releases == RELEASES { CHANNELS } else { releases };
        match self {
            Self::Stable => newest_in(channels, STABLE),
            Self::TestedMinor => newest_patch(channels, TESTED),
            Self::Tested => Ok(TESTED),
        }
    }

    /// Returns the name of this source in a warning.
    pub(super) fn name(self) -> String {
        match self {
            Self::Stable => format!("the channel {STABLE}"),
            Self::TestedMinor => format!("the channel {}", TESTED.channel()),
            Self::Tested => format!("the release {TESTED}"),
        }
    }

    /// Returns the line that tells the operator why the board gets this release.
    pub(super) fn reason(self, version: K3sVersion) -> String {
        let name = self.name();
        match self {
            Self::Stable => format!("taking K3s {version}, the release of {name}"),
            Self::TestedMinor => format!(
                "taking K3s {version}, the release of {name}, with which k3s-server was tested"
            ),
            Self::Tested => format!(
                "taking K3s {version}, with which k3s-server was tested; it may lack security \
                 fixes, which `auto-upgrade` installs later"
            ),
        }
    }
}
