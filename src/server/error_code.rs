//! Stable identifiers for the errors that end a server.

use k3s_server_cluster::join::JoinError;
use k3s_server_data::data_dir::DataDirError;
use k3s_server_data::recovery::reset_flag::ResetRefused;

use super::error::RunError;

impl RunError {
    /// Returns the value of the log field `K3S_CODE`, for errors that a script may have to tell
    /// apart although they share an exit status. A released code never changes.
    #[allow(clippy::wildcard_enum_match_arm, reason = "most errors need no code")]
    pub(super) fn code(&self) -> Option<&'static str> {
        Some(match self {
            Self::Retired(_) => "member-removed",
            Self::Duplicate(_) | Self::RenamedCopy { .. } => "duplicate-identity",
            Self::NameTaken(_) => "name-taken",
            Self::Incompatible(_) | Self::Join(JoinError::Incompatible { .. }) => {
                "incompatible-release"
            }
            Self::DataDir(error) if error.is_newer() => "data-format-too-new",
            Self::DataDir(DataDirError::Mismatch { .. }) => "data-directory-inconsistent",
            Self::Join(JoinError::HashMismatch { .. }) => "join-ca-mismatch",
            Self::Join(JoinError::Impostor { .. }) => "join-untrusted-certificate",
            Self::Join(JoinError::WrongPassword { .. }) => "join-wrong-password",
            Self::Join(JoinError::NotConfirmed { .. }) => "join-password-not-proved",
            Self::ResetRefused(ResetRefused::Needless { .. }) => "reset-refused-by-majority",
            _ => return None,
        })
    }
}
