//! The error type of this package. It is stored in the datastore and shown to the operator.

use std::fmt::Display;
use std::path::Path;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use k3s_server_base::fix_steps;

/// The steps of a fix that give volumes a second target.
pub const SECOND_TARGET_STEPS: [&str; 2] = [
    "copy to a disk: `k3s-server volume enable --disk SERVER:PATH`",
    "or to the bucket of `etcd-s3`: `k3s-server volume enable --s3`",
];

/// Returns whether restic's output reports damage, for which restic 0.14 to 0.18 have no exit
/// status.
pub fn is_report_of_damage(output: &str) -> bool {
    let reports = [
        "repository contains errors",
        "LoadIndex returned errors",
        "ciphertext verification failed",
        "invalid data returned",
    ];
    reports.iter().any(|words| output.contains(words))
}

/// The class of a failure. It selects the condition and the fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeFailureKind {
    /// The files changed too much or too fast to capture one instant.
    Inconsistent,
    /// The volume's directory does not exist.
    Missing,
    /// The directory is empty, or does not descend from the newest generation.
    Diverged,
    /// The disk that holds the volume's directory is not mounted.
    Unmounted,
    /// The target has no free space for backups.
    Full,
    /// A card cannot free the space for a volume's new data, so nothing was written.
    TooLarge,
    /// The volume is on a kind of file system from which no consistent copy can be made.
    UnsupportedFileSystem,
    /// The volume is on an encrypted device, and its owner has not allowed its files on a card.
    Encrypted,
    /// The board was about to run out of memory.
    LowMemory,
    /// The repository lacks a file, or has one with the wrong content.
    Damaged,
    /// The bucket has refused a request for a reason that lasts.
    Refused,
    /// The board lacks restic or bubblewrap.
    NotInstalled,
    /// A pod uses the directory that a restore would replace.
    InUse,
    /// The data has changed since a restore was planned, so the restore has to be planned again.
    Outdated,
    /// A store has stopped responding, or has ended the job's session, as in a restart.
    Interrupted,
    /// Any other cause, including the kinds of later releases.
    #[serde(other)]
    Other,
}

/// A failed operation on a volume.
#[derive(Clone, Debug, Error, PartialEq, Eq, Serialize, Deserialize)]
#[error("{message}")]
pub struct VolumeFailure {
    /// The class of the failure.
    pub kind: VolumeFailureKind,
    /// The cause. It contains no secret, because the status page shows it.
    pub message: String,
    /// The fix, if it is more specific than that of the kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

/// The result of an operation on a volume.
pub type Result<T> = std::result::Result<T, VolumeFailure>;

impl VolumeFailureKind {
    /// Returns a failure of this kind.
    pub fn because(self, message: impl Into<String>) -> VolumeFailure {
        VolumeFailure { kind: self, message: message.into(), fix: None }
    }

    /// Returns the fix that applies to every failure of this kind.
    pub fn fix(self) -> Option<String> {
        let fix = match self {
            Self::Inconsistent => "run `k3s-server volume backup` while the app is idle or stopped",
            Self::Missing => "run `k3s-server volume restore`",
            Self::Diverged => {
                return Some(fix_steps::numbered([
                    "compare the directory with its copies: `k3s-server volume list CLAIM`",
                    "if it lacks data, restore that: `k3s-server volume restore CLAIM --restart`",
                    "or if it has the newest data, keep it: `k3s-server volume backup CLAIM --force`",
                ]));
            }
            Self::Full => {
                "free space on the target, for example with `k3s-server volume forget --all`, or \
                 with `k3s crictl rmi --prune` on that server, which deletes unused images; or \
                 lower --keep of `volume enable`; then run `k3s-server volume backup`"
            }
            Self::Damaged => {
                "run `k3s-server volume backup --new-repository`, which starts a new repository \
                 beside each damaged one, and deletes nothing"
            }
            Self::Refused => "remove that cause in the bucket or at its provider, and try again",
            Self::InUse => "repeat the command with --restart, or stop the app first",
            Self::Outdated => "repeat the command",
            Self::LowMemory => {
                "stop an app on that board, or move one to another board, and try again; a copy \
                 needs about 200 MiB, and 1 MiB more for each 1,000 files"
            }
            Self::TooLarge
            | Self::UnsupportedFileSystem
            | Self::Encrypted
            | Self::NotInstalled
            | Self::Unmounted
            | Self::Interrupted
            | Self::Other => return None,
        };
        Some(fix.to_owned())
    }
}

impl VolumeFailure {
    /// Returns a failure of the kind [`VolumeFailureKind::Other`].
    pub fn other(message: impl Into<String>) -> Self {
        VolumeFailureKind::Other.because(message)
    }

    /// Returns the failure with a specific fix.
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }

    /// Returns the failure as one of the kind [`VolumeFailureKind::Interrupted`].
    pub fn into_interruption(self) -> Self {
        Self { kind: VolumeFailureKind::Interrupted, ..self }
    }

    /// Returns the fix for the volume that the operator calls `claim`.
    pub fn fix(&self, claim: &str) -> Option<String> {
        self.fix.clone().or_else(|| Some(self.kind.fix()?.replace("CLAIM", claim)))
    }

    /// Returns the failure as that of the volume which the operator calls `claim`.
    pub fn of(self, claim: &str) -> Self {
        Self { fix: self.fix(claim), message: format!("{claim}: {self}"), kind: self.kind }
    }

    /// Fails with the messages of all failures and the first of their fixes, if there are any.
    pub fn check_all(failures: &[Self]) -> Result<()> {
        let messages: Vec<_> = failures.iter().map(|failure| &*failure.message).collect();
        let fix = failures.iter().find_map(|failure| failure.fix.clone());
        let all = |first: &Self| Self { kind: first.kind, message: messages.join("\n"), fix };
        failures.first().map(all).map_or(Ok(()), Err)
    }

    /// Returns the failure for a repository that lacks a file, or has a wrong one.
    pub fn damaged(cause: impl Display) -> Self {
        VolumeFailureKind::Damaged.because(format!("the repository is damaged: {cause}"))
    }

    /// Returns the failure for a directory whose disk is not mounted.
    pub fn unmounted(node: &str, mount_point: &Path) -> Self {
        let point = mount_point.display();
        let failure = VolumeFailureKind::Unmounted.because(format!("{point} is not mounted"));
        failure.with_fix(format!(
            "connect the disk to {node}, and run `mount {point}` there. If the disk is gone for \
             good, remove it from /etc/fstab, and run `k3s-server volume restore`"
        ))
    }
}

/// Converts other errors into a [`VolumeFailure`].
pub trait Context<T> {
    /// Returns the failure "cannot `action`: cause".
    fn cannot(self, action: impl Display) -> Result<T>;
}

impl<T, E: Display> Context<T> for std::result::Result<T, E> {
    fn cannot(self, action: impl Display) -> Result<T> {
        self.map_err(|error| VolumeFailure::other(format!("cannot {action}: {error}")))
    }
}
