//! The report sections about files that disagree with the cluster, and about refused servers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::reports::ReportedBoard;
use super::server_report::ReportSection;
use super::silence;
use k3s_server_settings::config::ServerUrl;

/// The number of seconds for which a refusal is shown. The refused server has exited, and does not
/// repeat its report.
const REFUSAL_SECONDS: u64 = 24 * 60 * 60;

/// The ways in which a server's file disagrees with the cluster's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileReport {
    /// The settings for which the cluster's value is in force instead of the file's.
    pub unapplied: Vec<UnappliedSetting>,
    /// The time at which this server got a new token, in Unix seconds, if that was in the last day.
    pub token_changed: Option<i64>,
}

impl ReportSection for FileReport {
    const NAME: &'static str = "file";
}

/// A setting that the cluster stores, and for which a file has another value. None is secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnappliedSetting {
    pub key: String,
    pub in_file: String,
    pub in_cluster: String,
    /// Whether the cluster had the file's value before.
    pub is_old: bool,
}

/// A server's own account of why it cannot take part in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Refusal {
    pub name: String,
    pub address: Option<IpAddr>,
    pub reason: String,
    pub fix: String,
    /// Whether another server has the name, which then does not identify the refused one.
    pub is_name_taken: bool,
    /// The time at which the report arrived, in Unix seconds.
    pub at: i64,
}

impl Refusal {
    /// Returns whether the refusal is recent, and the board has not taken part since.
    pub fn is_current(&self, servers: &[ReportedBoard], now: i64) -> bool {
        let age = now.abs_diff(self.at);
        age < REFUSAL_SECONDS && !servers.iter().any(|server| self.is_outdated_by(server, age))
    }

    /// Returns whether `server` is the refused board, and has reported in the last `age` seconds.
    fn is_outdated_by(&self, server: &ReportedBoard, age: u64) -> bool {
        let is_same_board = if server.member.name == self.name {
            !self.is_name_taken
        } else {
            server.member.peer_urls.iter().any(|url| self.came_from(url))
        };

        // A member may have reported until just before it exited.
        is_same_board
            && server.has_reported
            && (server.silent_for + silence::REACHABLE).as_secs() < age
    }

    fn came_from(&self, url: &str) -> bool {
        self.address.is_some()
            && ServerUrl::parse(url).is_ok_and(|url| url.host().parse().ok() == self.address)
    }
}

/// The refusals that were reported to one server, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedServers(pub BTreeMap<String, Refusal>);

impl ReportSection for RefusedServers {
    const NAME: &'static str = "refused-servers";
}
