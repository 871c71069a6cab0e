//! The messages between a board's agent and a store: JSON over HTTPS, beside restic's REST API.
//!
//! | request | body | response |
//! |---|---|---|
//! | `GET /authority` | | the cluster's CA certificate |
//! | `POST /next-survey` | | `Option<`[`SurveyJob`]`>` |
//! | `POST /repositories` | [`BackupTarget`] | the digest of the snapshots of each repository |
//! | `POST /survey-finding` | [`SurveyFinding`] | |
//! | `POST /survey-result` | [`BoardSurvey`] | |
//! | `POST /next-job` | `true` | `Option<`[`VolumeJob`]`>` |
//! | `POST /progress` | [`RequestProgress`] | the names of the pods that use the volume on this board |
//! | `POST /result` | [`JobResult`] | |
//! | `POST /session` | [`SessionRequest`] | [`RepositorySession`] |
//! | `GET /repository/last-failure` | | `Option<VolumeFailure>` of the session's storage |
//! | `/repository/…` | restic's REST API | |
//!
//! A board authenticates with its name and key (HTTP Basic), and restic with a session's token. The
//! body of an error response is a `VolumeFailure`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::model::failure::Result;
use crate::model::records::{
    BackupExceptions, BackupTarget, BoardSurvey, Generation, RestoreOrder, VolumeDirectory,
};

/// The distance between a server's peer port and the port of its store: 2382 by default.
const PORT_OFFSET: u16 = 2;

/// The path below a session's repository that has the last failure of its storage.
pub const LAST_FAILURE: &str = "last-failure";

/// The share of unused data that a repository keeps when it frees space. Less would have much data
/// rewritten for each byte that is freed.
pub const UNUSED_PERCENT_MAX: u64 = 10;

/// Returns the address of the store on the server with this peer URL.
pub fn store_address(peer_url: &str) -> Option<SocketAddr> {
    let peer: SocketAddr = peer_url.strip_prefix("https://")?.parse().ok()?;
    Some(SocketAddr::new(peer.ip(), peer.port().checked_add(PORT_OFFSET)?))
}

/// The parameters of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    /// The place of the repository.
    pub target: BackupTarget,
    /// The generations to keep.
    #[serde(flatten)]
    pub retention: Retention,
    /// Whether an empty or diverged directory is accepted.
    pub force: bool,
    /// The other things that the operator has allowed.
    #[serde(default)]
    pub exceptions: BackupExceptions,
    /// The number of earlier successes, which selects the part of the repository to check.
    pub successes: u32,
    /// When the backup asks a card for space.
    #[serde(default)]
    pub space_check: SpaceCheck,
    /// How the volume is read.
    #[serde(default)]
    pub options: CopyOptions,
    /// The backups of the other volumes of the same pods, which are copied at the same instant.
    #[serde(default)]
    pub companions: Vec<VolumeJob>,
    /// The reason for the backup.
    #[serde(default)]
    pub occasion: BackupOccasion,
}

/// The reason for a backup, from which its board decides whether to omit it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupOccasion {
    /// The schedule or the operator wants it.
    #[default]
    Regular,
    /// The volume is new. The board omits the backup if no file has changed, or if the changes do
    /// not fit into the free space and are not the small first files.
    NewVolume,
    /// The claim with this UID was deleted. The board omits the backup if it is short of space.
    DeletedClaim(String),
}

/// The rule by which a backup to a card asks for space before it writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SpaceCheck {
    /// It asks only if its new data does not fit. Stores at `OLDEST_PEER` have two names for that.
    #[default]
    #[serde(rename = "granted", alias = "with-margin")]
    IfNeeded,
    /// The last attempt has run out of space, although it had seemed to fit.
    AlwaysAsk,
}

/// One step with which a server frees space on its own card.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruningTask {
    /// The card.
    pub target: BackupTarget,
    pub step: PruningStep,
    /// The digest of the snapshots on which the step was decided.
    pub listing: String,
    /// The start of the last backup before that decision.
    pub attempted_at: i64,
    /// The space that the repository took then.
    pub repository_bytes: u64,
    /// The most bytes that restic may rewrite.
    pub repack_bytes: u64,
}

/// What a [`PruningTask`] does to a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PruningStep {
    /// Measures the data that the generations with these ids need.
    Measure(BTreeSet<String>),
    /// Removes data that no generation needs.
    RemoveUnusedData,
    /// Deletes the generation with this id.
    Delete(String),
}

/// The input of the rule that keeps generations (`retention`), apart from the repository's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    /// The number of the newest generations to keep.
    pub keep: u16,
    /// Whether the owner chose `keep`. Otherwise daily and weekly generations are kept as well.
    pub is_keep_explicit: bool,
    /// The volume's generations on the cards of the other servers.
    pub elsewhere: Vec<Generation>,
    /// The times of the generations that the app's other claims keep because they have shrunk.
    pub pinned: Vec<i64>,
}

/// What a claim's annotations and pods mean for reading its volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyOptions {
    /// The UIDs of the pods that use the claim on the volume's node.
    pub pod_uids: Vec<String>,
    /// Whether an annotation allows copies on cards although the volume is encrypted.
    pub are_plain_cards_allowed: bool,
    /// Whether those pods must never be paused.
    pub is_pause_forbidden: bool,
    /// The patterns of the paths that are left out, relative to the volume's directory.
    pub excludes: Vec<String>,
    /// The id of the app that writes to the volume (`apps`), if that is known.
    pub app: Option<String>,
}

/// The work that a job asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeTask {
    /// Adds a generation to a repository.
    Backup(BackupTask),
    /// Restores a generation into the volume's path.
    Restore(RestoreOrder),
    /// Examines the directory of a volume whose move is about to be completed.
    Verify,
    /// Renames the directory of a volume that was moved to another node.
    Quarantine,
    /// Frees space on the card of the server that does the job. Only its own store hands it out.
    FreeSpace(PruningTask),
    /// Lists a repository. It is a part of a survey, and no store hands it out.
    #[default]
    List,
}

/// One task on one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeJob {
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The claim as `NAMESPACE/NAME`.
    pub claim: String,
    /// The volume's directory.
    pub path: PathBuf,
    /// The operator's request; `None` for a job of the schedule.
    pub request: Option<u64>,
    /// The store's time when it handed out the job, in seconds since 1970.
    pub time: i64,
    /// The generations that the cluster knows of, on all targets.
    pub known: Vec<Generation>,
    /// The store that serves the task's repository; `None` if the task needs none.
    pub store: Option<SocketAddr>,
    /// The work to do.
    pub task: VolumeTask,
    /// The node that does it.
    #[serde(default)]
    pub node: String,
    /// The directories that the cluster knows of, on all nodes.
    #[serde(default)]
    pub directories: Vec<VolumeDirectory>,
    /// The ids of the claim's other volumes and of their states, which a past must not forget.
    #[serde(default)]
    pub related: Vec<String>,
    /// Whether no pod gets the directory at `path` on this node, so that it does not change.
    #[serde(default)]
    pub is_unused: bool,
    /// Whether a survey is not expected to find the volume on this board.
    #[serde(default)]
    pub is_of_other_node: bool,
    /// The restores of the app's other volumes. No directory is replaced before all are fetched.
    #[serde(default)]
    pub restored_with: Vec<Self>,
    /// The renamed directories that a survey deletes, as `VolumeRecord::forgotten_directories`.
    #[serde(default)]
    pub forgotten_directories: BTreeSet<String>,
}

/// A comparison of the records with one board's directories and repositories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyJob {
    /// The record that the board completes and returns.
    pub survey: BoardSurvey,
    /// The volumes whose directories are looked for, each with whether its files are examined.
    pub volumes: Vec<(VolumeJob, bool)>,
    /// The targets whose repositories are listed.
    pub targets: Vec<SurveyedTarget>,
    /// The directories that are searched for the directories of other volumes.
    #[serde(default)]
    pub storage_paths: BTreeSet<PathBuf>,
    /// The names of the volumes that this search skips.
    #[serde(default)]
    pub known_volumes: BTreeSet<String>,
}

/// A target in a survey.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedTarget {
    /// The place of the repositories.
    pub target: BackupTarget,
    /// The store that serves it.
    pub store: SocketAddr,
    /// The digest of the snapshots that the records have, by the name of the volume.
    pub listings: BTreeMap<String, String>,
    /// The generations to delete, by the name of the volume, if its listing is still the same.
    #[serde(default)]
    pub surplus: BTreeMap<String, BTreeSet<String>>,
}

/// A repository as restic lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryContent {
    /// The claim that its tags name; empty if they name none.
    pub claim: String,
    /// The generations, oldest first.
    pub generations: Vec<Generation>,
    /// The digest of the ids of its snapshots; empty if it has none.
    pub listing: String,
}

/// A difference between a volume's record and what a survey found.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SurveyFinding {
    /// The board has these directories.
    Directories {
        /// The name of the PersistentVolume.
        volume: String,
        /// Its claim, which the datastore may not know.
        #[serde(default)]
        claim: String,
        /// All of its directories on the board.
        found: Vec<VolumeDirectory>,
    },
    /// A repository has other snapshots.
    Repository {
        /// The name of the repository.
        volume: String,
        /// Its place.
        target: BackupTarget,
        /// The digest in the record when the survey began. A backup since then knows better.
        recorded: String,
        /// The digest that the store has computed, which includes unreadable snapshots.
        #[serde(default)]
        found: String,
        /// Its content, or the reason why restic cannot read it.
        content: Result<RepositoryContent>,
    },
}

/// The current step of a request. The store refuses it if the request was replaced or has lapsed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestProgress {
    /// The running job.
    pub job: VolumeJob,
    /// The text that the operator's command prints.
    pub step: String,
}

/// The end of a job.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobResult {
    /// The finished job.
    pub job: VolumeJob,
    /// The generations in the repository after a backup, if it could be read.
    pub generations: Option<Vec<Generation>>,
    /// A summary of the success, or the failure.
    pub outcome: Result<String>,
    /// The digest of the snapshots from which `generations` was read.
    #[serde(default)]
    pub listing: String,
    /// The volume's directories on the board after the job; `None` if they are unknown.
    #[serde(default)]
    pub directories: Option<Vec<VolumeDirectory>>,
    /// The space that a backup asks for instead of writing, or the result of a measuring step.
    #[serde(default)]
    pub measured_bytes: Option<u64>,
    /// Whether the board has omitted a backup, as its [`BackupOccasion`] allows.
    #[serde(default)]
    pub is_omitted: bool,
}

impl JobResult {
    /// Returns a result that only has an outcome.
    pub fn new(job: VolumeJob, outcome: Result<String>) -> Self {
        Self {
            job,
            generations: None,
            outcome,
            listing: String::new(),
            directories: None,
            measured_bytes: None,
            is_omitted: false,
        }
    }
}

/// A request for exclusive access to a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRequest {
    /// The PersistentVolume that the repository belongs to.
    pub volume: String,
    /// The place of the repository.
    pub target: BackupTarget,
    /// Whether the session may change the repository.
    pub writes: bool,
    /// Whether the session is for a new repository beside the present one, which is damaged.
    #[serde(default)]
    pub starts_successor: bool,
    /// Whether the session is for a [`PruningTask`], which may rewrite packs on a card at any
    /// level.
    #[serde(default)]
    pub frees_space: bool,
    /// A random number, if the session is for a command on a server and not for a job. Such a
    /// session only reads, and is open beside the repository's other sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<u64>,
}

impl SessionRequest {
    /// Returns the request for a session that only reads.
    pub fn reading(volume: &str, target: &BackupTarget) -> Self {
        Self {
            volume: volume.to_owned(),
            target: target.clone(),
            writes: false,
            starts_successor: false,
            frees_space: false,
            command: None,
        }
    }

    /// Returns the request for a session that may change the repository.
    pub fn writing(volume: &str, target: &BackupTarget) -> Self {
        Self { writes: true, ..Self::reading(volume, target) }
    }
}

/// Exclusive access to a repository, until the next session on it is opened.
#[derive(Clone, Serialize, Deserialize)]
pub struct RepositorySession {
    /// The password of the REST API.
    pub token: String,
    /// The password of the repository.
    pub password: String,
    /// The state of the repository when the session began.
    #[serde(flatten)]
    pub facts: RepositoryFacts,
}

/// What a store knows about a repository without its password.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryFacts {
    /// Whether `restic init` has completed.
    pub is_initialized: bool,
    /// The bytes that a backup may add now, for a session that writes to a card.
    pub card_space: Option<u64>,
    /// The most that all copies may take on that card.
    pub card_limit: Option<u64>,
    /// The sizes of the index files and the snapshots by their ids, for a session that writes to a
    /// bucket. restic reads these from its cache, and would not notice that one was cut off.
    pub metadata_sizes: BTreeMap<String, u64>,
}
