//! The report sections in which a server sends its measurements and conditions to the other
//! servers. Fields may be added; a missing field takes its default value.

use serde::{Deserialize, Serialize};

use super::checks::pods::PodList;
use super::condition::Condition;
use crate::boards::ReportSection;
use k3s_server_base::formatting::one_line;
use k3s_server_base::proto::node::BackupFile;

/// A server's measurements of its own hardware, refreshed a few times a minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BoardMeasurements {
    /// The version of k3s-server.
    pub release: String,
    /// The hardware model, such as "Raspberry Pi 4 Model B Rev 1.4".
    pub model: Option<String>,
    /// The server's wall-clock time at the measurement, in Unix seconds.
    pub clock: i64,
    /// Whether the clock is synchronized with a time server.
    pub is_synchronized: bool,
    /// The CPU temperature.
    pub celsius: Option<i32>,
    /// The storage device that holds the datastore, such as "SD card SC32G".
    pub card: Option<String>,
    /// The free space on the datastore's file system.
    pub free_bytes: Option<u64>,
    /// The size of the datastore's file system.
    pub total_bytes: Option<u64>,
    /// The card's I/O counters.
    pub counters: IoCounters,
    /// The newest backup on this server or on a server that is away.
    pub backup: Option<BackupSummary>,
    /// The name of the newest backup that this server has uploaded to S3.
    pub in_s3: Option<String>,
}

impl ReportSection for BoardMeasurements {
    const NAME: &str = "vitals";
}

/// Cumulative I/O counters, which only increase while `run` stays the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IoCounters {
    /// A random id that changes at every start of the node.
    pub run: u64,
    /// The time since the node started.
    pub millis: u64,
    /// The number of WAL fsyncs in each latency bucket of [`k3s_server_base::metrics::MICROS`].
    pub fsyncs: Vec<u64>,
    /// The total time spent in WAL fsyncs.
    pub fsync_micros: u64,
    /// The bytes written by k3s-server.
    pub datastore_bytes: u64,
    /// The bytes written to the whole card, if the kernel reports them.
    pub card_bytes: Option<u64>,
}

/// The name, age, size and locations of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupSummary {
    /// The file name.
    pub name: String,
    /// The creation time, in Unix seconds.
    pub made: i64,
    /// The position in the sequence of backups, or 0 if it is unknown.
    #[serde(skip_serializing_if = "is_unknown")]
    pub serial: u64,
    /// The file size.
    pub bytes: u64,
    /// The servers that have a copy.
    pub servers: Vec<String>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_unknown(serial: &u64) -> bool {
    *serial == 0
}

impl BackupSummary {
    /// Describes a file on the server `holder`.
    pub(super) fn of(file: &BackupFile, holder: &str) -> Self {
        Self {
            name: one_line(&file.name),
            made: file.made,
            serial: file.serial,
            bytes: file.bytes,
            servers: vec![one_line(holder)],
        }
    }

    /// Returns the key by which a newer backup is greater. The serial number is the creation time,
    /// unless an earlier backup was made with a clock that was ahead.
    pub(super) fn order(&self) -> (u64, &str) {
        (self.serial.max(u64::try_from(self.made).unwrap_or(0)), &self.name)
    }
}

/// A server that has not rejoined since a reset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingServers {
    /// The server's node id before the reset.
    pub id: u64,
    pub name: String,
}

/// The conditions that one server has detected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConditionsSection {
    /// The id of the leader that the server follows.
    pub(super) leader: Option<u64>,
    /// The conditions of the server itself. The other servers display them unchanged.
    pub(super) own: Vec<Condition>,
    /// The cluster-wide conditions, as seen from this server.
    pub(super) cluster: Vec<Condition>,
    /// The servers that have not rejoined since a reset and are still reported as missing.
    pub(super) left_behind: Vec<MissingServers>,
    /// The pods that crash or wait for a reason of their own.
    pub(super) failing_pods: PodList,
    /// The ids in the server's `silence-notices`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) silenced: Vec<String>,
}

impl ReportSection for ConditionsSection {
    const NAME: &str = "conditions";
}
