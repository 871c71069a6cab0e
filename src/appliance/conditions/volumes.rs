//! The state of the volumes' backups, as the package `k3s-server-volumes` publishes it.

use serde::{Deserialize, Serialize};

use super::condition::Condition;
use crate::boards::ReportSection;
use k3s_server_base::formatting::{size, span};

/// The newest generation of a volume on one target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeCopy {
    /// A server's name, `SERVER:PATH` for a disk, or `S3`.
    pub target: String,
    /// The time of the backup, in seconds since 1970.
    pub time: i64,
    /// The total size of the files.
    pub bytes: u64,
    /// The time of the oldest consistent generation on this target, in seconds since 1970.
    pub oldest_time: Option<i64>,
    /// The number of generations on this target.
    pub generations: usize,
    /// Whether this generation is unverified, because the target has no consistent one.
    pub is_unverified: bool,
    /// Whether the target cannot be read now.
    pub is_unreachable: bool,
}

impl VolumeCopy {
    /// Returns the age of the copy as text.
    pub fn age(&self, now: i64) -> String {
        span(u64::try_from(now.saturating_sub(self.time)).unwrap_or(0))
    }

    /// Returns how far back the generations reach, as text.
    pub fn reach(&self, now: i64) -> String {
        let oldest = self.oldest_time.unwrap_or(self.time);
        span(u64::try_from(now.saturating_sub(oldest)).unwrap_or(0))
    }

    /// Returns the target, marked if it cannot be read now.
    pub fn place(&self) -> String {
        format!("{}{}", self.target, if self.is_unreachable { " (unreachable)" } else { "" })
    }

    /// Returns the target, the age, the size and the reach in one line.
    pub fn summary(&self, now: i64) -> String {
        let mark = if self.is_unverified { ", unverified" } else { "" };
        let newest = format!("{}, {} old, {}{mark}", self.place(), self.age(now), size(self.bytes));
        if self.oldest_time.is_some_and(|oldest| oldest < self.time) {
            return format!("{newest}; older ones reach back {}", self.reach(now));
        }
        newest
    }
}

/// What the copies on one server's card take of their limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CardCopies {
    pub server: String,
    pub bytes: u64,
    pub limit_bytes: u64,
}

impl CardCopies {
    /// Returns the sentence that describes these cards, or `None` if they have no copies.
    pub fn summary(cards: &[Self]) -> Option<String> {
        let used = cards.iter().filter(|card| card.bytes > 0).map(|card| {
            format!("{} of {} on {}", size(card.bytes), size(card.limit_bytes), card.server)
        });
        let list = used.reduce(|all, next| format!("{all}, {next}"))?;
        Some(format!("copies take {list}"))
    }
}

/// One local volume and its copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeOverview {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The claim as `NAMESPACE/NAME`.
    pub claim: String,
    /// The node that has the volume; empty if the volume was deleted.
    pub node: String,
    /// Whether a reachable copy would survive the loss of that node's card.
    pub has_copy: bool,
    /// Whether the condition `volume-directory-missing` covers this volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_directory: bool,
    /// Whether no card gets a copy, because the volume is on an encrypted device.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_kept_off_cards: bool,
    /// The copies.
    pub copies: Vec<VolumeCopy>,
    /// The reason why it is not backed up, or the job that is running; otherwise empty.
    pub note: String,
    /// The command that moves the volume, while its node is unreachable and it has a copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_command: Option<String>,
}

/// The section of a server's report on volume backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// The volumes, ordered by claim.
    pub volumes: Vec<VolumeOverview>,
    /// The servers' cards, ordered by name.
    pub cards: Vec<CardCopies>,
    /// The backups that are overdue or have failed.
    pub conditions: Vec<Condition>,
    /// The space that `volume forget` can free, if there are old copies.
    pub old_copies_bytes: Option<u64>,
    /// Whether the volumes may be missing, because a server has not looked at its directories since
    /// it got a new card or a restored datastore.
    pub is_unchecked: bool,
    /// Whether a volume that is no longer new waits for its first copy, without a condition.
    pub lacks_copies: bool,
}

impl ReportSection for VolumeReport {
    const NAME: &'static str = "volumes";
}
