//! The result of the check around a step, as a board stores and reports it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

const REASON_CHARACTERS_MAX: usize = 120;

/// The limits of a report, which for a worker must fit into one small request.
const REPORTED_ADD_ONS_MAX: usize = 8;
const REPORTED_OMISSIONS_MAX: usize = 4;
const REPORTED_NAME_BYTES_MAX: usize = 120;
const REPORTED_RESULT_BYTES_MAX: usize = 600;

/// The state of a board's latest check, which the board stores and reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodCheckState {
    /// The id of the job that was checked.
    pub job: u64,
    /// What worked before that job.
    pub before: Option<Baseline>,
    /// The reason why the job went on although no pod was seen starting.
    pub unchecked: Option<String>,
    /// The other tests that the check of that job has left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<OmittedTest>,
    /// The kubelet's reason for not starting the latest test pod.
    pub failure: Option<String>,
    /// Whether the job is part of an upgrade, and has failed only for lack of an answer.
    pub is_unanswered: bool,
    /// Whether the latest upgrade has not begun, because the queries before it failed.
    pub is_postponed: bool,
    pub upgrade: Option<UpgradeCheck>,
    /// The time of the latest observation, in Unix seconds of the board's clock.
    pub observed: u64,
}

impl PodCheckState {
    /// Returns [`Self::unchecked`] in a form that fits into the rollout's record.
    pub(crate) fn printable_reason(&self) -> Option<String> {
        let printable = self.unchecked.as_ref()?.chars().filter(|it| !it.is_control());
        Some(printable.take(REASON_CHARACTERS_MAX).collect())
    }

    /// Returns [`Self::omitted`] in a form that fits into the rollout's record.
    pub(crate) fn printable_omissions(&self) -> impl Iterator<Item = OmittedTest> {
        self.omitted.iter().take(REPORTED_OMISSIONS_MAX).map(|omitted| OmittedTest {
            phrase: printable(&omitted.phrase, 2 * REPORTED_NAME_BYTES_MAX),
            is_postponed: omitted.is_postponed,
        })
    }

    /// Returns the state without the lists that only the board needs, whose size users determine.
    pub(crate) fn into_report(mut self) -> Self {
        if let Some(before) = &mut self.before {
            before.add_ons = None;
            before.network.board_peers = None;
            let failing = std::mem::take(&mut before.failing_add_ons);
            for AddOnOnNode { app, node } in failing.into_iter().take(REPORTED_ADD_ONS_MAX) {
                let app = printable(&app, REPORTED_NAME_BYTES_MAX);
                before.failing_add_ons.insert(AddOnOnNode { app, node });
            }
        }

        if let Some(upgrade) = &mut self.upgrade {
            upgrade.before.add_ons = None;
            upgrade.before.network.board_peers = None;
            upgrade.before.failing_add_ons.clear();
            if let CheckResult::Harmed(why) | CheckResult::Unanswered(why) = &mut upgrade.result {
                *why = printable(why, REPORTED_RESULT_BYTES_MAX);
            }
        }
        self
    }

    /// Returns a phrase for each part that failed before the job of `board`, and so was not
    /// checked.
    pub(crate) fn already_failing(&self, board: &str) -> Vec<String> {
        let Some(before) = &self.before else { return Vec::new() };

        let mut parts = Vec::new();
        for AddOnOnNode { app, node } in before.failing_add_ons.iter().take(REPORTED_ADD_ONS_MAX) {
            let place = if node.is_empty() { "no node" } else { node };
            parts.push(format!("the add-on {app} on {place}"));
        }
        if before.network.dns == Before::Failed {
            parts.push(format!("DNS for the pods on {board}"));
        }
        if before.network.traffic == Before::Failed {
            parts.push(format!("the traffic from the pods on {board} to other boards"));
        }
        parts.iter().map(|part| printable(part, 2 * REPORTED_NAME_BYTES_MAX)).collect()
    }

    /// Returns whether the board should observe itself again, outside a job.
    pub fn wants_repeat(&self) -> bool {
        self.failure.is_some() || self.upgrade.as_ref().is_some_and(UpgradeCheck::is_open)
    }

    /// Returns whether the latest test pod or the latest upgrade has not passed.
    pub fn has_problem(&self) -> bool {
        self.failure.is_some() || self.upgrade.as_ref().is_some_and(|it| !it.has_passed())
    }
}

fn printable(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].replace(char::is_control, "")
}

/// A test that the check around a step has left out.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OmittedTest {
    /// The test and the reason, as in "DNS for pods, because …".
    pub phrase: String,
    /// Whether the board runs the test later, when it repeats the check of an upgrade.
    pub is_postponed: bool,
}

/// The reason why no request is sent from the test pod's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodObstacle {
    NoPod,
    NetworkPolicy,
    RebootNeeded,
    NoCredentials,
    /// The pod's namespace cannot be opened, or a later release has named another reason.
    #[serde(other)]
    NoNamespace,
}

/// The check of a board's latest upgrade, which goes on after its job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeCheck {
    /// The id of the job that has installed the upgrade, or has rebooted for it.
    pub job: u64,
    pub before: Baseline,
    pub result: CheckResult,
    /// The number of further observations that look for late harm.
    pub repeats_left: u32,
}

impl UpgradeCheck {
    pub fn has_passed(&self) -> bool {
        self.result == CheckResult::Passed
    }

    /// Returns whether a new observation may still change the result.
    pub fn is_open(&self) -> bool {
        !self.has_passed() || self.repeats_left > 0
    }
}

/// The result of comparing a board with its [`Baseline`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckResult {
    /// What worked before still works.
    Passed,
    /// Something fails that was not known to be broken.
    Harmed(String),
    /// Something worked before, and it is unknown whether it still does.
    Unanswered(String),
}

impl CheckResult {
    /// Returns the reason why the check has not passed.
    pub fn problem(&self) -> Option<&str> {
        match self {
            Self::Passed => None,
            Self::Harmed(why) | Self::Unanswered(why) => Some(why),
        }
    }
}

/// What worked on a board before a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    pub change: ChangeKind,
    pub node: Before,
    pub pod: Before,
    /// The add-ons that worked, or `None` if they could not be listed.
    pub add_ons: Option<BTreeSet<String>>,
    /// The Nodes on which a failing add-on counts against the change, or `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<BTreeSet<String>>,
    /// The add-ons that failed already, and so do not count on those Nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failing_add_ons: BTreeSet<AddOnOnNode>,
    #[serde(flatten)]
    pub network: NetworkBaseline,
}

/// The pods of one add-on on one Node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AddOnOnNode {
    pub app: String,
    /// The Node's name, which is empty for a pod that has none.
    pub node: String,
}

/// What worked in the network of a board's pods. Release 0.9.0 has stored only `peers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkBaseline {
    /// The addresses of the other boards that the test pod, or else the board, has reached.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub peers: BTreeSet<IpAddr>,
    /// The boards that the board itself has reached through VXLAN. `None` stands for `peers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub board_peers: Option<BTreeSet<IpAddr>>,
    /// The test pod's exchange of full-size packets with `peers`.
    pub traffic: Before,
    /// The test pod's lookup of a Service's name.
    pub dns: Before,
    /// Whether a pod of the cluster's DNS has to respond from another board too.
    pub dns_across_boards: bool,
    /// A checksum of the network policies in `kube-system`, or `None` if they were not listed.
    /// Results of the test pod under different policies are not compared.
    pub policies: Option<u32>,
    /// The reason why the tests of the pod have not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<PodObstacle>,
}

impl NetworkBaseline {
    /// Returns the baseline after a failed query. Whatever fails after the change then counts.
    pub(crate) fn unknown() -> Self {
        let (traffic, dns) = (Before::Unknown, Before::Unknown);
        Self { traffic, dns, dns_across_boards: true, ..Self::default() }
    }

    /// Returns the boards that the board itself has reached.
    pub(crate) fn reached_by_board(&self) -> &BTreeSet<IpAddr> {
        self.board_peers.as_ref().unwrap_or(&self.peers)
    }
}

impl Baseline {
    /// Returns whether the add-ons on this Node count against the change.
    pub fn covers(&self, node: &str) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.contains(node))
    }
}

/// The kinds of change that the check distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// Packages, and the reboot that they need.
    Apt,
    /// A release of K3s, which also replaces the images of the add-ons.
    K3s,
    /// Settings, a restart or a reboot.
    Other,
}

impl ChangeKind {
    pub fn is_upgrade(self) -> bool {
        self != Self::Other
    }
}

/// The state of one part of the check before a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Before {
    Worked,
    Failed,
    #[default]
    Untestable,
    Unknown,
}

impl Before {
    pub const fn may_have_worked(self) -> bool {
        matches!(self, Self::Worked | Self::Unknown)
    }
}
