//! What a server tells the others of its board. Fields may be added; a missing one is its default.

use serde::{Deserialize, Serialize};

use super::condition::Condition;
use crate::boards::ReportSection;

/// What a server has measured on its board, renewed a few times a minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardMeasurements {
    /// The release of k3s-server.
    pub release: String,
    /// Such as "Raspberry Pi 4 Model B Rev 1.4".
    pub model: Option<String>,
    /// Its clock at the measurement, in seconds since 1970.
    pub clock: i64,
    /// Whether that follows a time server.
    pub is_synchronized: bool,
    /// The processor's temperature.
    pub celsius: Option<i32>,
    /// What the datastore lives on, such as "SD card SC32G".
    pub card: Option<String>,
    /// Free room of the datastore's file system.
    pub free_bytes: Option<u64>,
    /// Size of that file system.
    pub total_bytes: Option<u64>,
    /// What the card has done.
    pub counters: Counters,
    /// The cluster's newest backup, as far as this server knows.
    pub backup: Option<BackupSummary>,
    /// The newest backup that this server has brought to S3.
    pub in_s3: Option<String>,
}

impl ReportSection for BoardMeasurements {
    const NAME: &str = "vitals";
}

/// Sums that only grow while `run` stays the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Differs after each start of the node.
    pub run: u64,
    /// Since that start.
    pub millis: u64,
    /// The log's fsyncs in the buckets of [`k3s_server_base::metrics::MICROS`].
    pub fsyncs: Vec<u64>,
    /// Their time.
    pub fsync_micros: u64,
    /// Written by the server.
    pub datastore_bytes: u64,
    /// Written to the whole card, if the kernel tells.
    pub card_bytes: Option<u64>,
}

/// A backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupSummary {
    /// Its file's name.
    pub name: String,
    /// When it was made, in seconds since 1970.
    pub made: i64,
    /// Its length.
    pub bytes: u64,
    /// The servers that have it.
    pub servers: Vec<String>,
}

/// A server that has not joined again since a reset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingServers {
    /// The id that it had.
    pub id: u64,
    /// Its name.
    pub name: String,
}

/// What a server finds wrong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Verdict {
    /// The id of the leader that it follows.
    pub(super) leader: Option<u64>,
    /// With its own board. The other servers take these over.
    pub(super) own: Vec<Condition>,
    /// With the cluster, as it is seen from here.
    pub(super) cluster: Vec<Condition>,
    /// The servers that a reset has left behind, and that are still missed.
    pub(super) left_behind: Vec<MissingServers>,
}

impl ReportSection for Verdict {
    const NAME: &str = "conditions";
}
