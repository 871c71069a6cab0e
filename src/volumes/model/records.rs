//! The JSON records of volume backups in the datastore: one policy, one record per volume, and one
//! survey per board.
//!
//! Other releases read these records, so a new field needs a default. The repositories and the
//! directories are the authority on what exists. A volume's record is a cache of what the last job
//! or survey found there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::model::failure::{Result, VolumeFailure, VolumeFailureKind};
use k3s_server_appliance::boards::record::ClusterRecord;

/// The prefix of the keys of [`VolumeRecord`]s. The name of the PersistentVolume follows it.
pub const RECORD_PREFIX: &str = "/k3s-server/volumes/";

/// The prefix of the keys of [`BoardSurvey`]s. The name of the node follows it.
pub const SURVEY_PREFIX: &str = "/k3s-server/volume-surveys/";

/// The prefix of the keys of [`CardUsage`]s. The name of the server follows it.
pub const CARD_PREFIX: &str = "/k3s-server/volume-cards/";

/// The prefix of the keys with the time at which a command last renewed its hold on a volume.
pub const HOLD_PREFIX: &str = "/k3s-server/volume-holds/";

/// The prefix of the keys that name, for each volume, the recorded deletion that has the Secrets of
/// its app. The value is the number for `undelete --deletion`.
pub const DELETION_PREFIX: &str = "/k3s-server/volume-deletions/";

/// The key of the position up to which deleted objects are recorded. No volume depends on it.
pub const DELETION_CURSOR_KEY: &str = "/k3s-server/deletion-cursor";

/// The `expires_at` of copies that a survey found without a volume, which is in the year 9999.
pub const FOUND_WITHOUT_VOLUME: i64 = 253_400_000_000;

/// The part of a directory's name which shows that a restore or a move has renamed it.
pub const REPLACED: &str = ".replaced-";

/// Seconds after which a request lapses if no board has started it. A board that was off must not
/// carry out a command that the operator gave up on.
pub const START_TIMEOUT: u64 = 15 * 60;

/// Seconds after which a request lapses even if it was started and then interrupted.
const RESUME_TIMEOUT: u64 = 24 * 3_600;

/// The cluster's setting for volume backups.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupPolicy {
    /// Whether backups are scheduled. Restores also work while they are not.
    pub is_enabled: bool,
    /// The time at which backups or their second target were last turned on, in seconds since 1970.
    pub enabled_at: i64,
    /// The time between two backups of a volume.
    pub interval_seconds: u32,
    /// The number of generations that each repository keeps.
    pub keep: u16,
    /// Whether the owner chose `keep`. Otherwise daily and weekly generations are kept as well.
    pub is_keep_explicit: bool,
    /// A disk or S3, in addition to another server.
    pub second_target: Option<BackupTarget>,
    /// The unencrypted password that releases up to 0.10.0 could store. `sealing` moves it into
    /// the encrypted record.
    pub password: String,
    /// A random text by which `carry_over` recognizes two policies with the same password.
    pub server_secret: String,
}

impl BackupPolicy {
    /// Returns whether backups were ever on. Otherwise the policy only records the owner's "off".
    pub const fn has_begun(&self) -> bool {
        self.is_enabled || self.enabled_at != 0
    }

    /// Returns whether it still has secrets that `sealing` has to replace.
    pub const fn has_plain_secrets(&self) -> bool {
        !self.password.is_empty()
    }
}

impl ClusterRecord for BackupPolicy {
    const NAME: &'static str = "volume-backups";
}

/// A place that holds one repository per volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupTarget {
    /// The card of the named server.
    Server(String),
    /// A directory on another device of a server.
    Disk {
        /// The server to which the device is attached.
        server: String,
        /// The directory that contains the repositories.
        path: PathBuf,
    },
    /// The bucket that the servers' `etcd-s3` settings name.
    S3,
}

impl BackupTarget {
    /// Returns whether this is a server's card, and not the second target.
    pub const fn is_card(&self) -> bool {
        matches!(self, Self::Server(_))
    }

    /// Returns whether the generations on both targets form one series, as those on all cards do.
    pub fn shares_series_with(&self, other: &Self) -> bool {
        self == other || (self.is_card() && other.is_card())
    }

    /// Returns the server to which the card or the disk belongs.
    pub fn server(&self) -> Option<&str> {
        match self {
            Self::Server(server) | Self::Disk { server, .. } => Some(server),
            Self::S3 => None,
        }
    }
}

impl fmt::Display for BackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(name) => f.write_str(name),
            Self::Disk { server, path } => write!(f, "{server}:{}", path.display()),
            Self::S3 => f.write_str("S3"),
        }
    }
}

/// One copy of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The number by which the operator names it: one more than the highest that was known.
    pub number: u64,
    /// The short id of the base snapshot, which identifies the generation.
    pub id: String,
    /// The time at which the backup started, in seconds since 1970.
    pub time: i64,
    /// The total size of the files.
    pub bytes: u64,
    /// Whether the files may be from different instants. Such a copy is restored only on request.
    #[serde(default)]
    pub is_unverified: bool,
    /// The node that it was copied from; empty if its tags do not name one.
    #[serde(default)]
    pub node: String,
    /// The ids of the states that it descends from (`history`). A record omits them for a
    /// generation that has a descendant in the same repository. With `None`, the generation is from
    /// a release that stored no ancestry, and descends from all with a lower number.
    #[serde(default)]
    pub past: Option<Vec<String>>,
    /// The id of the app that wrote to the volume (`apps`), if that was known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
}

impl Generation {
    /// Returns whether one job has made both generations. A board runs one job at a time, and each
    /// takes more than a second.
    pub fn has_instant_of(&self, other: &Self) -> bool {
        !self.node.is_empty() && self.node == other.node && self.time == other.time
    }
}

/// What is at a directory's path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DirectoryState {
    /// A directory with files.
    #[default]
    Present,
    /// A directory without files.
    Empty,
    /// Nothing, or a mount point whose restore was interrupted.
    Missing,
    /// Unknown, because no disk is mounted at this mount point.
    Unmounted(PathBuf),
}

/// A directory of a volume on one node: the one at the volume's path, or a renamed one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDirectory {
    /// The node that has it.
    pub node: String,
    /// Its present path.
    pub path: PathBuf,
    /// Whether it exists and has files.
    pub state: DirectoryState,
    /// A digest of its inode number and birth time, which survive a rename and a move of the disk.
    pub identity: String,
    /// The ids of the states that it descends from. The last one is its latest backup or restore.
    pub past: Vec<String>,
    /// The id of its present state, if that may differ from the last one in `past`.
    pub changes: Option<String>,
    /// The time of its last known change, in seconds since 1970.
    pub changed_at: i64,
    /// The total size of its files; `None` if they were not examined.
    pub bytes: Option<u64>,
    /// Whether a restore has replaced it, so that it is used again only on request.
    pub is_rejected: bool,
    /// The time of its last backup or restore, which the directories of one app have in common.
    pub synced_at: Option<i64>,
    /// The id of the generation that it was restored from, until its next backup.
    pub restored_from: Option<String>,
    /// The time at which it was created, if its file system records that.
    pub born_at: Option<i64>,
    /// The latest modification time in it that is earlier than the directory itself. Such a time
    /// shows that files were copied into it.
    pub inherited_at: Option<i64>,
    /// Whether it is on an encrypted device.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
    /// Whether its file system is nearly full.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_short_of_space: bool,
}

impl VolumeDirectory {
    /// Returns whether a board's directories of a volume show that it has nothing of that volume:
    /// no files, no history and no renamed directory.
    pub fn show_nothing<'a>(directories: impl IntoIterator<Item = &'a Self>) -> bool {
        directories.into_iter().all(|it| it.state == DirectoryState::Missing && it.past.is_empty())
    }

    /// Returns a text that names this directory, and no later one at the same path.
    pub fn key(&self) -> String {
        format!("{} {}:{}", self.identity, self.node, self.path.display())
    }

    /// Returns the id of its present state.
    pub fn id(&self) -> &str {
        self.changes.as_ref().or(self.past.last()).unwrap_or(&self.identity)
    }
}

/// A restore that the operator chose, for as long as no generation descends from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredChoice {
    /// The PersistentVolume whose generation was restored.
    pub source: String,
    /// The id of that generation.
    pub id: String,
    /// The past of the restored directory.
    pub past: Vec<String>,
    /// The time of the restore, in seconds since 1970.
    pub time: i64,
}

/// The operator's last request that all boards survey their directories and repositories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SurveyRequest {
    /// A number that grows with each request.
    pub serial: u64,
    /// The time of the request, in seconds since 1970.
    pub time: i64,
    /// The volumes whose files are examined even where the app is expected to change them.
    pub volumes: BTreeSet<String>,
    /// The reservations of the running commands, oldest first. They are in this record so that a
    /// survey with a later serial shows that its board is subject to them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reservations: Vec<Reservation>,
}

impl SurveyRequest {
    /// Returns the reservation that counts on a node: the oldest with priority, or else the newest.
    pub fn reservation_of(&self, node: &str, now: i64) -> Option<&Reservation> {
        let valid =
            || self.reservations.iter().filter(|it| it.is_valid(now) && it.nodes.contains(node));
        valid().find(|reservation| reservation.has_priority).or_else(|| valid().next_back())
    }
}

/// A command's claim to be served next by some boards. They start no scheduled backup, and no
/// requested backup of other volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reservation {
    /// A random number that identifies the command.
    pub id: u64,
    /// The reserved nodes.
    pub nodes: BTreeSet<String>,
    /// The volumes that the command is about.
    pub volumes: BTreeSet<String>,
    /// Whether apps wait for the command, so that later commands do not overtake it.
    pub has_priority: bool,
    /// The time at which the command last stored it, in seconds since 1970.
    pub renewed_at: i64,
    /// The seconds for which it is valid from then on.
    pub seconds: u64,
}

impl Reservation {
    /// Returns whether the reservation has not lapsed, as that of an interrupted command does.
    pub const fn is_valid(&self, now: i64) -> bool {
        now.abs_diff(self.renewed_at) < self.seconds
    }
}

impl ClusterRecord for SurveyRequest {
    const NAME: &'static str = "volume-survey-request";
}

/// The last time that a board compared the records with its directories and repositories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardSurvey {
    /// The member ids of all servers, as one number. A restore of the datastore changes it.
    pub membership: u64,
    /// The serial of the [`SurveyRequest`] that it satisfies.
    pub serial: u64,
    /// The time of the survey, in seconds since 1970; 0 after the board has restarted.
    pub time: i64,
    /// The member id of the server at the time of `listed`.
    pub member: u64,
    /// The targets whose repositories this member has listed at least once.
    pub listed: Vec<BackupTarget>,
    /// The targets that could not be listed last time, each with the cause.
    pub failures: Vec<(BackupTarget, String)>,
    /// The targets on which deleting generations failed when they were last listed.
    pub unpruned: Vec<BackupTarget>,
}

impl BoardSurvey {
    /// Returns whether a target could not be listed last time.
    pub fn has_failed(&self, target: &BackupTarget) -> bool {
        self.failures.iter().any(|(failed, _)| failed == target)
    }

    /// Returns whether the board has listed a target, or has failed to.
    pub fn has_tried(&self, target: &BackupTarget) -> bool {
        self.listed.contains(target) || self.has_failed(target)
    }
}

/// What a server's store has last found on its card.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CardUsage {
    /// The space that all repositories take.
    pub bytes: u64,
    /// The most that they may take.
    pub limit: u64,
    /// Whether the store has a job for its own agent, which frees space.
    pub has_job: bool,
}

impl CardUsage {
    /// Returns whether the difference to a stored value is worth a write.
    pub const fn differs_from(&self, stored: &Self) -> bool {
        self.has_job != stored.has_job
            || self.bytes.abs_diff(stored.bytes) > stored.bytes / 100
            || self.limit.abs_diff(stored.limit) > stored.limit / 100
    }
}

/// The space that a backup has asked a card for, because it may not have fitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceRequest {
    /// The size of the new data.
    pub bytes: u64,
    pub stage: SpaceStage,
}

/// The answer of the card's store to a [`SpaceRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SpaceStage {
    /// The store has not decided yet, or is freeing the space.
    Waiting,
    /// The space is free, and the backup is due.
    Granted,
    /// The space cannot be freed.
    Refused,
}

/// The state of a volume's repository on one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// The place of the repository.
    pub target: BackupTarget,
    /// The generations, oldest first.
    pub generations: Vec<Generation>,
    /// The number of successful backups. It selects the part of the data that is checked next.
    pub successes: u32,
    /// The start of the last attempt, in seconds since 1970.
    pub attempted_at: i64,
    /// Whether the last attempt has not reported a result yet.
    pub is_running: bool,
    /// The number of attempts that failed since the last success.
    pub failures: u32,
    /// The cause of the last of these failures.
    pub failure: Option<VolumeFailure>,
    /// The digest of the ids of the snapshots from which `generations` was read.
    #[serde(default)]
    pub listing: String,
    /// The reason why a survey could not read the repository after it had changed.
    #[serde(default)]
    pub unreadable: Option<String>,
    /// Whether the operator has restored other data since the last backup.
    #[serde(default)]
    pub is_outdated: bool,
    /// The ids of the generations that the operator or `card_limit` has ordered deleted. An order
    /// that a restore of the datastore brings back therefore covers no later generation.
    #[serde(default)]
    pub forgotten: Option<BTreeSet<String>>,
    /// The `listing` at which a repository without new copies was measured, and its bytes.
    #[serde(default)]
    pub measured: Option<(String, u64)>,
    /// The request for space with which the last attempt has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_request: Option<SpaceRequest>,
}

impl Repository {
    /// Returns the stage of the last attempt's request for space, if it has made one.
    pub fn space_stage(&self) -> Option<SpaceStage> {
        self.space_request.map(|request| request.stage)
    }

    /// Returns whether a backup waits until its card has freed space.
    pub fn is_waiting_for_space(&self) -> bool {
        self.space_stage() == Some(SpaceStage::Waiting)
    }

    /// Returns whether the card could not free the space for the last attempt, and has none since.
    pub fn is_refused(&self) -> bool {
        self.has_failed_with(VolumeFailureKind::TooLarge)
            && self.space_stage().is_none_or(|stage| stage == SpaceStage::Refused)
    }

    /// Returns whether this cluster is known to have made a generation in it.
    pub fn is_written(&self) -> bool {
        self.successes > 0 || self.generations.iter().any(|it| it.time == self.attempted_at)
    }

    /// Returns whether the last attempt has succeeded, and so has found the repository whole.
    pub const fn was_found_whole(&self) -> bool {
        self.successes > 0 && self.failure.is_none() && !self.is_running
    }

    /// Returns whether the last attempt has found it damaged.
    pub fn is_damaged(&self) -> bool {
        self.has_failed_with(VolumeFailureKind::Damaged)
    }

    /// Returns whether the last attempt has failed with a failure of this kind.
    pub fn has_failed_with(&self, kind: VolumeFailureKind) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.kind == kind)
    }

    /// Returns the space that it takes, if that was measured since its last change.
    pub fn stored_bytes(&self) -> Option<u64> {
        self.measured.as_ref().filter(|(listing, _)| *listing == self.listing).map(|it| it.1)
    }

    /// Returns the consistent generation with the highest number.
    pub fn newest(&self) -> Option<&Generation> {
        self.generations.iter().rfind(|generation| !generation.is_unverified)
    }
}

/// The parameters of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredOrder")]
pub struct RestoreOrder {
    /// The PersistentVolume whose repository is read.
    pub source: String,
    /// The place of that repository.
    pub target: BackupTarget,
    /// The number of the generation; `None` for a directory. In an order that 0.4.0 or an earlier
    /// release has stored, `None` can also mean the newest generation.
    pub generation: Option<u64>,
    /// The node that receives the data. If the volume is on another node, it is moved.
    pub node: String,
    /// The basis of the order.
    pub basis: RestoreBasis,
}

/// A [`RestoreOrder`] as any release has stored or sent it.
#[derive(Deserialize)]
struct StoredOrder {
    source: String,
    target: BackupTarget,
    generation: Option<u64>,
    node: String,
    /// Whether a directory with files must stay, which releases up to 0.4.0 could order.
    #[serde(default)]
    only_if_missing: bool,
    /// `None` in an order of 0.3.0, which replaces any directory unless `only_if_missing` is set.
    basis: Option<RestoreBasis>,
}

impl From<StoredOrder> for RestoreOrder {
    fn from(stored: StoredOrder) -> Self {
        let StoredOrder { source, target, generation, node, only_if_missing, basis } = stored;
        let mut basis = basis.unwrap_or(RestoreBasis { is_explicit: true, ..Default::default() });
        if only_if_missing {
            // An order that supersedes nothing fails on every directory with files.
            basis.is_explicit = false;
            basis.supersedes.clear();
        }
        Self { source, target, generation, node, basis }
    }
}

/// What was chosen for a restore, and what it was chosen over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreBasis {
    /// The id of the generation; empty for a directory, and in an order that 0.3.0 has stored.
    pub id: String,
    /// A directory on the order's node that is used instead of a generation.
    pub directory: Option<PathBuf>,
    /// The ids of the states that the restored data supersedes.
    pub supersedes: Vec<String>,
    /// Whether a directory that is not among those states may be replaced as well.
    pub is_explicit: bool,
    /// Whether the repositories do not show this choice yet, so that all need a new generation.
    pub needs_backup: bool,
    /// Whether the volume's node was reachable, so that the operator has given up none of its data.
    pub was_node_up: bool,
}

/// What a requested backup may do, and a scheduled one never does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupExceptions {
    /// Whether it starts a new repository if it finds the present one damaged.
    pub replaces_damaged: bool,
}

/// An action that the operator can request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeAction {
    /// A backup outside of the schedule.
    Backup {
        /// The place of the repository.
        target: BackupTarget,
        /// Whether an empty or diverged directory becomes the newest generation.
        force: bool,
        /// Whether the backup only has to include the last restore, so that the schedule's backup
        /// after that restore completes the request.
        #[serde(default)]
        follows_restore: bool,
        /// The other things that the operator has allowed.
        #[serde(default)]
        exceptions: BackupExceptions,
    },
    /// A restore or a move.
    Restore(RestoreOrder),
}

/// The part of a restore that is done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreStage {
    /// The order's node does not have the data yet.
    #[default]
    Ordered,
    /// The order's node has the data, and has reported this summary.
    Installed(String),
    /// In addition, the node that the volume leaves has found its directory unchanged.
    Verified(String),
}

impl RestoreStage {
    /// Returns the summary of the order's node, once that node has the data.
    pub fn summary(&self) -> Option<&str> {
        match self {
            Self::Ordered => None,
            Self::Installed(summary) | Self::Verified(summary) => Some(summary),
        }
    }
}

/// The operator's last command for a volume, with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// A random number that identifies the request. Volumes that are restored together share it.
    pub id: u64,
    /// The requested action.
    pub action: VolumeAction,
    /// The time of the command, in seconds since 1970.
    pub time: i64,
    /// The number of times that a board has started it.
    pub starts: u32,
    /// The step that the board reported last.
    pub progress: String,
    /// A summary of the success, or the failure.
    pub outcome: Option<Result<String>>,
    /// The part of a restore that is done.
    #[serde(default)]
    pub stage: RestoreStage,
}

impl VolumeRequest {
    /// Returns a request that no board has started.
    pub const fn new(id: u64, action: VolumeAction, time: i64) -> Self {
        let stage = RestoreStage::Ordered;
        Self { id, action, time, starts: 0, progress: String::new(), outcome: None, stage }
    }

    /// Returns whether a board may still start or continue this request.
    pub const fn is_pending(&self, now: i64) -> bool {
        let timeout = if self.starts == 0 { START_TIMEOUT } else { RESUME_TIMEOUT };
        self.outcome.is_none() && now.abs_diff(self.time) < timeout
    }
}

/// The volumes that a restore of several apps is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HoldScope {
    /// Those that lack their data.
    Missing,
    /// Those, and the recreated claims, in one namespace.
    Namespace,
}

/// The targets on which old copies take space that new backups are about to need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CrowdedTargets {
    /// Each target, with the time at which its store found that.
    pub targets: Vec<(BackupTarget, i64)>,
}

impl ClusterRecord for CrowdedTargets {
    const NAME: &'static str = "volume-crowded-targets";
}

/// The progress of the copy that a volume gets after its claim was deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastCopy {
    /// The UID of that claim. After `undelete`, the volume has another one.
    pub claim_uid: String,
    /// The number of times that a board has started it.
    pub attempts: u32,
    /// The time of the latest start, by which the result of that job is recognized.
    pub started_at: i64,
    pub result: Option<LastCopyResult>,
}

/// What a [`LastCopy`] has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LastCopyResult {
    /// The generation with this id has the volume's last data.
    Generation(String),
    /// The app has emptied the volume, so no generation was added.
    Empty,
}

/// The backup state of one PersistentVolume. It outlives the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeRecord {
    /// The claim as `NAMESPACE/NAME`.
    pub claim: String,
    /// The repositories that exist or were attempted.
    pub repositories: Vec<Repository>,
    /// The operator's last command.
    pub request: Option<VolumeRequest>,
    /// The nodes that the volume was moved away from, and that have not renamed its directory yet.
    pub former_nodes: BTreeSet<String>,
    /// [`FOUND_WITHOUT_VOLUME`] for copies that a survey has found without a volume. Any other
    /// stored date has no effect.
    pub expires_at: Option<i64>,
    /// The directories on all nodes.
    pub directories: Vec<VolumeDirectory>,
    /// The operator's choice that the repositories do not show yet.
    pub choice: Option<RestoredChoice>,
    /// The claim's annotations on backups, which still apply after the claim was deleted.
    pub claim_annotations: BTreeMap<String, String>,
    /// Whether the operator no longer wants to be told of this former volume's data.
    pub is_dismissed: bool,
    /// The renamed directories that the operator has ordered deleted, as [`VolumeDirectory::key`].
    pub forgotten_directories: BTreeSet<String>,
    /// The time at which a board last found the volume's directory gone, emptied or exchanged.
    pub directory_changed_at: i64,
    /// The restore of several apps that holds the volume until it has succeeded for all of them.
    pub held_by: Option<HoldScope>,
    /// The time at which the volume was first created, which `undelete` does not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<i64>,
    /// The copy after the latest deletion of its claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_copy: Option<LastCopy>,
    /// Whether a store has found the volume gone within a day of its creation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_deleted_while_new: bool,
    /// Whether a restore has given the volume data from before its creation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_inherited_data: bool,
}

impl VolumeRecord {
    /// Returns the copy after the deletion of the claim with this UID, if that has begun.
    pub fn last_copy_of(&self, claim_uid: &str) -> Option<&LastCopy> {
        self.last_copy.as_ref().filter(|copy| copy.claim_uid == claim_uid)
    }

    /// Returns whether the generation with this id was made after the deletion of the claim.
    pub fn is_last_copy(&self, id: &str) -> bool {
        let result = self.last_copy.as_ref().and_then(|copy| copy.result.as_ref());
        matches!(result, Some(LastCopyResult::Generation(last)) if last == id)
    }

    /// Returns the repository on a target.
    pub fn repository(&self, target: &BackupTarget) -> Option<&Repository> {
        self.repositories.iter().find(|repository| repository.target == *target)
    }

    /// Returns the repository on a target, and adds it if there is none.
    pub fn repository_mut(&mut self, target: &BackupTarget) -> &mut Repository {
        let known = self.repositories.iter().position(|repository| repository.target == *target);
        let index = known.unwrap_or_else(|| {
            self.repositories.push(Repository {
                target: target.clone(),
                generations: Vec::new(),
                successes: 0,
                attempted_at: 0,
                is_running: false,
                failures: 0,
                failure: None,
                listing: String::new(),
                unreadable: None,
                is_outdated: false,
                forgotten: None,
                measured: None,
                space_request: None,
            });
            self.repositories.len() - 1
        });
        &mut self.repositories[index]
    }

    /// Returns the generations of all repositories.
    pub fn generations(&self) -> Vec<Generation> {
        self.repositories.iter().flat_map(|repository| repository.generations.clone()).collect()
    }

    /// Returns the generation that was made last.
    pub fn last_generation(&self) -> Option<&Generation> {
        let last = self.repositories.iter().filter_map(|it| it.generations.last());
        last.max_by_key(|generation| generation.number)
    }

    /// Returns the path that the volume had. The path of a renamed directory begins with it.
    pub fn path(&self) -> Option<&Path> {
        self.directories.iter().map(|directory| &*directory.path).min()
    }

    /// Returns the directory at a path of a node.
    pub fn directory(&self, node: &str, path: &Path) -> Option<&VolumeDirectory> {
        self.directories.iter().find(|it| it.node == node && it.path == path)
    }

    /// Replaces the directories of a node with those that it has reported.
    pub fn set_directories(&mut self, node: &str, found: &[VolumeDirectory]) {
        self.directories.retain(|known| known.node != node);
        let own = |found: &VolumeDirectory| VolumeDirectory { node: node.into(), ..found.clone() };
        self.directories.extend(found.iter().map(own));
        self.directories.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
        self.forgotten_directories.retain(|key| self.directories.iter().any(|it| it.key() == *key));
    }

    /// Drops the entries of the boards that have nothing of the volume, except for the node that
    /// should have it.
    pub fn drop_unrelated_boards(&mut self, own_node: &str) {
        let by_node = self.directories.chunk_by(|one, next| one.node == next.node);
        let related =
            by_node.filter(|it| it[0].node == own_node || !VolumeDirectory::show_nothing(*it));
        self.directories = related.flatten().cloned().collect();
    }

    /// Returns the request if it is still pending.
    pub fn pending(&self, now: i64) -> Option<&VolumeRequest> {
        self.request.as_ref().filter(|request| request.is_pending(now))
    }

    /// Returns the parameters of a pending restore.
    pub fn pending_restore(&self, now: i64) -> Option<&RestoreOrder> {
        match &self.pending(now)?.action {
            VolumeAction::Restore(order) => Some(order),
            VolumeAction::Backup { .. } => None,
        }
    }
}
