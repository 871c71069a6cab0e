//! The JSON records of volume backups in the datastore: one policy, and one record per volume.
//!
//! Other releases read these records, so a new field needs a default. The repositories are the
//! authority on which generations exist; a record repeats what the last job found there.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::failure::{Result, VolumeFailure};
use k3s_server_appliance::boards::record::ClusterRecord;

/// The prefix of the keys of [`VolumeRecord`]s. The name of the PersistentVolume follows it.
pub const RECORD_PREFIX: &str = "/k3s-server/volumes/";

/// Seconds after which a request lapses if no board has started it. A board that was off must not
/// carry out a command that the operator gave up on.
const START_TIMEOUT: u64 = 15 * 60;

/// Seconds after which a request lapses even if it was started and then interrupted.
const RESUME_TIMEOUT: u64 = 24 * 3_600;

/// The cluster's setting for volume backups.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupPolicy {
    /// Whether backups are scheduled. Restores also work while they are not.
    pub is_enabled: bool,
    /// The time at which backups were last turned on, in seconds since 1970.
    pub enabled_at: i64,
    /// The time between two backups of a volume.
    pub interval_seconds: u32,
    /// The number of generations that each repository keeps.
    pub keep: u16,
    /// Whether the owner chose `keep`. Otherwise daily and weekly generations are kept as well.
    pub is_keep_explicit: bool,
    /// A disk or S3, in addition to another server.
    pub second_target: Option<BackupTarget>,
    /// The password of the repositories, for older releases. It is empty once it is stored
    /// encrypted; see `secrets`.
    pub password: String,
    /// The secret from which the keys of servers are derived while `password` is set.
    pub server_secret: String,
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
    /// The position among all generations of the volume. Ordering never depends on a clock.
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
}

/// The parameters of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrder {
    /// The PersistentVolume whose repository is read.
    pub source: String,
    /// The place of that repository.
    pub target: BackupTarget,
    /// The generation to restore; `None` for the newest one in the repository.
    pub generation: Option<u64>,
    /// The node that receives the data. If the volume is on another node, it is moved.
    pub node: String,
    /// Whether an existing directory with data is left alone instead of being renamed.
    pub only_if_missing: bool,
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
    },
    /// A restore or a move.
    Restore(RestoreOrder),
}

/// The operator's last command for a volume, with its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// A random number that identifies the request.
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
}

impl VolumeRequest {
    /// Returns whether a board may still start or continue this request.
    pub const fn is_pending(&self, now: i64) -> bool {
        let timeout = if self.starts == 0 { START_TIMEOUT } else { RESUME_TIMEOUT };
        self.outcome.is_none() && now.abs_diff(self.time) < timeout
    }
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
    /// The time from which the copies of a deleted or excluded volume may be deleted.
    pub expires_at: Option<i64>,
}

impl VolumeRecord {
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
            });
            self.repositories.len() - 1
        });
        &mut self.repositories[index]
    }

    /// Returns the generations of all repositories.
    pub fn generations(&self) -> Vec<Generation> {
        self.repositories.iter().flat_map(|repository| repository.generations.clone()).collect()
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
