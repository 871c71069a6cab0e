//! The output of `k3s-server status -o json`.
//!
//! These types are independent of the product's, so a renamed JSON field fails the tests.

use serde::Deserialize;
use serde_json::Value;

/// The status of one host.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// Whether the local server serves clients.
    pub serves: bool,
    /// Missing while the local server does not respond.
    pub cluster: Option<ClusterStatus>,
    /// The whole document, for fields that have no type here.
    #[serde(skip)]
    pub json: Value,
}

/// The cluster as the local server sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterStatus {
    pub well: bool,
    pub boards_may_fail: usize,
    pub conditions: Vec<Condition>,
}

/// An active condition.
#[derive(Clone, Debug, Deserialize)]
pub struct Condition {
    pub id: String,
    /// Missing for a condition of the whole cluster.
    pub board: Option<String>,
    pub severity: String,
    pub sentence: String,
    pub remedy: String,
}

impl Status {
    /// Parses the standard output of the command.
    #[track_caller]
    pub fn parse(output: &str) -> Self {
        let parsed = serde_json::from_str(output)
            .and_then(|json: Value| Self::deserialize(&json).map(|typed| Self { json, ..typed }));
        parsed.unwrap_or_else(|error| panic!("cannot parse the status: {error}: {output}"))
    }

    /// Returns the active conditions; none if the local server does not respond.
    pub fn conditions(&self) -> &[Condition] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.conditions)
    }

    /// Returns the first active condition with this id.
    pub fn condition(&self, id: &str) -> Option<&Condition> {
        self.conditions().iter().find(|condition| condition.id == id)
    }

    /// Returns whether a condition with this id is active on any board.
    pub fn has(&self, id: &str) -> bool {
        self.condition(id).is_some()
    }
}
