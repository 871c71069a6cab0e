//! Defines a condition, which is a problem with the cluster or with one node.
//!
//! A condition carries its id as text, so an id from a later release is still displayed and
//! forwarded.

use serde::{Deserialize, Serialize};

pub use k3s_server_base::condition_kinds::Kind;

/// The urgency of a condition. A more urgent severity compares as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// An expected state, such as a node restarting in a rollout. The cluster still counts as
    /// healthy.
    Notice,
    /// The cluster works, but the operator should act within days.
    Warning,
    /// The cluster does not work, or is about to stop.
    Critical,
}

impl Severity {
    /// All severities, from least to most urgent.
    pub const ALL: [Self; 3] = [Self::Notice, Self::Warning, Self::Critical];

    /// Returns the name used in JSON, in metric labels and on D-Bus.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The conditions that a board raises while it is off.
pub(crate) const OF_A_LOST_BOARD: &[Kind] = &[
    Kind::K3sNotReady,
    Kind::NodeNotReady,
    Kind::PodsWaiting,
    Kind::AppNotReturned,
    Kind::VolumeBackupOverdue,
    Kind::VolumeRestoreWaiting,
    Kind::VolumeDirectoryMissing,
];

/// One current problem. `id`, `board` and `app` identify it, and are the same on every server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The kind of problem; see [`Kind::id`].
    pub id: String,
    /// The name of the affected node, or `None` if the whole cluster is affected.
    pub board: Option<String>,
    /// The affected app as `NAMESPACE/NAME`, if the condition is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The urgency, which may change while the condition is active.
    pub severity: Severity,
    /// The start of the condition, in Unix seconds.
    pub since: i64,
    /// A one-sentence description that names the node, without a full stop. Figures in it may
    /// change while the condition is active.
    pub sentence: String,
    /// The suggested fix.
    pub remedy: String,
    /// Whether a board's return cannot end this fault, although a lost board raises the same id.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_independent: bool,
}

impl Condition {
    /// Returns the id, the node name and the app, which together identify the condition.
    pub fn key(&self) -> (&str, Option<&str>, Option<&str>) {
        (&self.id, self.board.as_deref(), self.app.as_deref())
    }

    pub fn is(&self, kind: Kind) -> bool {
        self.id == kind.id()
    }

    /// Returns whether the condition reports a past event. Such a condition is notified once, and
    /// no "resolved" notification follows.
    pub fn is_past_event(&self) -> bool {
        self.is(Kind::Restored)
            || self.is(Kind::DataSetAside)
            || self.is(Kind::TokenChanged)
            || self.is(Kind::BoardJoined)
            || self.is(Kind::UpgradeUnchecked)
    }

    /// Returns whether the operator needs to act, which is true for warnings and critical
    /// conditions.
    pub fn is_alarm(&self) -> bool {
        Severity::Notice < self.severity
    }
}
