//! The report section that each server publishes for rollouts, and the view of all nodes that is
//! built from these sections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::apps::AppReport;
use super::check::{CheckResult, PodCheckState};
use super::error::{LEFT_THE_CLUSTER, RolloutError, UpdatedBoards};
use super::fetched_flags;
use super::job::{BoardState, JobOutcome, RolloutJob};
use super::plan::{Backlog, Rollout, RolloutState};
use super::settings::BoardSettings;
use super::upgrade::Upgrade;
use super::window::WindowState;
use crate::boards::volume_jobs::VolumeJobs;
use crate::boards::{ReportSection, ReportedBoard};
use k3s_server_k3s::BoardRole;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_k3s::service::registries::RegistriesFile;
use k3s_server_k3s::shared_settings::shared_values::SettingDigests;

/// A server's report section for rollouts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutReport {
    /// The server's own state.
    pub board: BoardState,
    /// Whether the server has a job that may take it down, so that another server should hold the
    /// cluster address.
    pub is_leaving: bool,
    /// Whether the server is the leader.
    pub leads: bool,
    /// The name of a server that this one cannot reach, or a phrase if that is not its only
    /// broken link.
    #[serde(rename = "misses")]
    pub unreachable_peer: Option<String>,
    /// The current [`Rollout::history`], or `None` until the server has read its store.
    pub history: Option<u32>,
    /// The server's copy of the rollout record, unless the rollout is over.
    pub rollout: Option<Rollout>,
    /// Every registered worker, with its state if it recently reported to this server.
    pub workers: BTreeMap<String, Option<BoardState>>,
    /// The last known version of K3s on each worker.
    pub worker_versions: BTreeMap<String, K3sVersion>,
    /// The backlog in the rollout record, even if the rollout is over.
    pub backlog: Backlog,
    /// The latest upgrade of the last day that has left out tests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked_upgrade: Option<UncheckedUpgrade>,
    /// The name of a running command that rollouts wait for, such as `undelete`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub running_command: Option<String>,
}

impl RolloutReport {
    /// Returns the report of a server that has not read its store yet.
    pub(crate) fn of_starting_server() -> Self {
        let board = BoardState {
            datastore_problem: Some("is starting".to_owned()),
            settings: Some(BoardSettings::default()),
            ..BoardState::default()
        };
        Self { board, ..Self::default() }
    }
}

/// An upgrade that has ended or stopped, with the sentences that say what it has not checked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UncheckedUpgrade {
    /// The name of its rollout.
    pub name: String,
    pub notes: Vec<String>,
}

impl ReportSection for RolloutReport {
    const NAME: &'static str = "rollout";
}

/// The rollout-related state of one server or worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutBoard {
    pub name: String,
    /// Whether the node is a worker, which has no datastore.
    pub is_worker: bool,
    /// Whether the node is the leader.
    pub leads: bool,
    /// The reported state, or `None` if the node is not responding.
    pub state: Option<BoardState>,
    /// See [`RolloutReport::unreachable_peer`].
    pub unreachable_peer: Option<String>,
    /// The id of the job in the node's copy of the rollout record.
    pub known_job: Option<u64>,
}

impl RolloutBoard {
    /// Returns whether the board is a server or a worker.
    pub const fn role(&self) -> BoardRole {
        BoardRole::worker_if(self.is_worker)
    }

    /// Returns the settings that the node reports, if it is responding.
    pub fn settings(&self) -> Option<&BoardSettings> {
        self.state.as_ref()?.settings.as_ref()
    }

    /// Returns whether the board reports this state of its `registries.yaml`.
    pub fn has_registries(&self, file: RegistriesFile) -> bool {
        self.state.as_ref().is_some_and(|state| state.probe.registries == Some(file))
    }

    fn lacks(&self, reason_of: fn(&BoardState) -> Option<&str>) -> Option<String> {
        let why = match &self.state {
            Some(state) => reason_of(state)?,
            None => "is not responding",
        };
        Some(format!("{} {why}", self.name))
    }

    /// Returns a sentence that explains why this node cannot accept a job now.
    pub fn busy_reason(&self) -> Option<String> {
        self.lacks(BoardState::busy_reason)
    }

    /// Returns a sentence that explains why this node is unhealthy.
    pub fn unhealthy_reason(&self) -> Option<String> {
        self.lacks(BoardState::unhealthy_reason)
    }
}

/// The state of all nodes, as known to one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutView {
    /// The servers, sorted by name, followed by the workers.
    pub boards: Vec<RolloutBoard>,
    /// The observing server's copy of the rollout record, unless the rollout is over.
    pub rollout: Option<Rollout>,
    /// See [`RolloutReport::history`].
    pub history: Option<u32>,
    /// See [`RolloutReport::worker_versions`].
    pub worker_versions: BTreeMap<String, K3sVersion>,
    /// See [`RolloutReport::backlog`].
    pub backlog: Backlog,
    /// The observing server's report on the apps, or `None` if their state is unknown.
    pub apps: Option<AppReport>,
    /// See [`RolloutReport::unchecked_upgrade`]. It comes from any server's report, because a
    /// server that has restarted no longer has it.
    pub unchecked_upgrade: Option<UncheckedUpgrade>,
    /// The sentence about the operator's work that a step could end, if any server reports some.
    pub operator_work: Option<String>,
}

impl RolloutView {
    /// Returns the view of these reports. All tasks of a server share it until a report changes.
    pub fn shared(boards: &[ReportedBoard]) -> Arc<Self> {
        ReportedBoard::summarize(boards, Self::of)
    }

    /// Builds the view from the servers' reports.
    pub fn of(boards: &[ReportedBoard]) -> Self {
        let mut view = Self { operator_work: operator_work(boards), ..Self::default() };
        let mut registered_workers = Vec::new();
        let mut worker_states = BTreeMap::new();

        for board in boards {
            let name = board.member.name.clone();
            if !board.is_responding() {
                view.boards.push(RolloutBoard { name, ..RolloutBoard::default() });
                continue;
            }
            let report = board.section().unwrap_or_else(RolloutReport::of_starting_server);

            let job = report.rollout.as_ref().and_then(|rollout| rollout.job.as_ref());
            view.boards.push(RolloutBoard {
                name,
                leads: report.leads,
                state: Some(report.board),
                unreachable_peer: report.unreachable_peer,
                known_job: job.map(|job| job.id),
                ..RolloutBoard::default()
            });

            view.unchecked_upgrade = view.unchecked_upgrade.or(report.unchecked_upgrade);
            if board.is_own {
                view.rollout = report.rollout;
                view.apps = board.section::<Option<AppReport>>().flatten();
                view.history = report.history;
                view.worker_versions = report.worker_versions;
                view.backlog = report.backlog;
                registered_workers = report.workers.keys().cloned().collect();
            }
            merge_worker_states(&mut worker_states, report.workers);
        }

        for name in registered_workers {
            let state = worker_states.remove(&name);
            view.boards.push(RolloutBoard {
                name,
                is_worker: true,
                state,
                ..RolloutBoard::default()
            });
        }
        view
    }

    /// Looks up a node by name.
    pub fn board(&self, name: &str) -> Option<&RolloutBoard> {
        self.boards.iter().find(|board| board.name == name)
    }

    /// Returns the state that a node reports, if it is responding.
    pub fn state(&self, name: &str) -> Option<&BoardState> {
        self.board(name)?.state.as_ref()
    }

    /// Returns the Nodes of those of these boards that respond.
    pub fn nodes_of(&self, boards: &[&str]) -> BTreeSet<String> {
        let nodes = boards.iter().filter_map(|board| self.state(board)?.facts.node.as_ref());
        nodes.map(ToString::to_string).collect()
    }

    /// Returns the error that describes a stopped rollout and its fix.
    pub fn stop_error(&self, rollout: &Rollout) -> Option<RolloutError> {
        let RolloutState::Stopped(why) = rollout.state.clone() else { return None };
        let update = rollout.step().filter(|step| step.action.upgrade() == Some(&Upgrade::Updates));
        let may_have_harmed = !rollout.has_met_obstacle() && !why.ends_with(LEFT_THE_CLUSTER);
        Some(if rollout.awaits_retry() {
            RolloutError::Postponed(why)
        } else if may_have_harmed && let Some(step) = update {
            let boards = Box::new(self.updated_boards(&rollout.changed_boards(), &step.board));
            RolloutError::UpdateFailed { why, boards }
        } else {
            RolloutError::Stopped(why)
        })
    }

    /// Returns what the way back from an update needs to know about the boards that have it.
    /// `suspect` is the one whose step has failed. An update may harm only one model of board.
    pub(crate) fn updated_boards(&self, names: &[&str], suspect: &str) -> UpdatedBoards {
        let is_harmed = |name: &&str| {
            *name == suspect || matches!(self.upgrade_check(name), Some(CheckResult::Harmed(_)))
        };
        let harmed: Vec<_> = names.iter().copied().filter(is_harmed).collect();

        let unharmed = self.responding_except(&harmed);
        let has_other_node = !self.nodes_of(&unharmed).is_empty();
        let is_server = |name: &&str| self.servers().any(|server| server.name == *name);
        let has_other_server = unharmed.iter().any(is_server);
        let harmed_servers = harmed.iter().filter(|name| has_other_server && is_server(name));

        UpdatedBoards {
            names: names.iter().map(ToString::to_string).collect(),
            nodes_to_drain: if has_other_node { self.nodes_of(&harmed) } else { BTreeSet::new() },
            harmed_servers: harmed_servers.map(ToString::to_string).collect(),
            // Workers are upgraded last, so an earlier command is least likely to have reached one.
            source: self.responding_except(names).last().map(ToString::to_string),
        }
    }

    fn responding_except(&self, names: &[&str]) -> Vec<&str> {
        let responding = self.boards.iter().filter(|board| board.state.is_some());
        responding.map(|board| board.name.as_str()).filter(|name| !names.contains(name)).collect()
    }

    /// Returns the settings of the responding servers.
    pub fn server_settings(&self) -> impl Iterator<Item = &BoardSettings> {
        self.servers().filter_map(RolloutBoard::settings)
    }

    /// Returns the flags that a worker's K3s would fetch now, unless the servers disagree.
    pub fn flags_for_workers(&self) -> Option<SettingDigests> {
        let starts = self.server_settings().filter_map(|settings| settings.k3s.as_ref());
        let mut served = starts.map(|start| fetched_flags::among(&start.given));

        let first = served.next()?;
        if served.all(|other| other == first) { Some(first) } else { None }
    }

    /// Returns the longest `drain-timeout` that a server reports, in seconds.
    pub fn drain_seconds(&self) -> Option<u64> {
        let servers = self.boards.iter().filter(|board| !board.is_worker);
        servers.filter_map(|board| board.state.as_ref()?.facts.drain_seconds).max()
    }

    /// Returns the outcome of a job, if its node has reported one.
    pub fn outcome(&self, job: &RolloutJob) -> Option<&JobOutcome> {
        self.state(&job.board)?.job.as_ref().filter(|last| last.id == job.id)?.outcome.as_ref()
    }

    fn check(&self, name: &str) -> Option<&PodCheckState> {
        self.state(name)?.facts.pod_check.as_ref()
    }

    /// Returns whether what worked before a board's latest upgrade still works, if that is known.
    pub fn upgrade_check(&self, name: &str) -> Option<&CheckResult> {
        Some(&self.check(name)?.upgrade.as_ref()?.result)
    }

    /// Returns whether an upgrade's job has failed only because its check has got no answer.
    pub fn is_unanswered(&self, job: &RolloutJob) -> bool {
        self.check(&job.board).is_some_and(|check| check.job == job.id && check.is_unanswered)
    }

    pub fn servers(&self) -> impl Iterator<Item = &RolloutBoard> {
        self.boards.iter().filter(|board| !board.is_worker)
    }

    /// Returns whether a board responds, runs no job, and has no problem.
    pub fn is_healthy(&self, name: &str) -> bool {
        self.state(name).is_some_and(|state| state.unhealthy_reason().is_none())
    }

    /// Returns the version of K3s that a worker reports, or else the last known one.
    pub fn worker_version(&self, name: &str) -> Option<K3sVersion> {
        let reported = self.state(name).and_then(|state| state.facts.k3s);
        reported.or_else(|| self.worker_versions.get(name).copied())
    }

    /// Returns the state of the `auto-upgrade` window, if any responding server has one.
    pub fn window(&self) -> Option<WindowState> {
        self.servers().filter_map(|server| server.state.as_ref()?.window).max()
    }

    /// Returns whether every server is known to have no window. One that is starting reports none.
    pub fn is_without_window(&self) -> bool {
        let mut states = self.servers().map(|server| server.state.as_ref());
        self.window().is_none()
            && states.all(|state| state.is_some_and(|it| it.datastore_problem.is_none()))
    }

    /// Returns whether the check of the board's last upgrade lacks only an answer.
    pub fn awaits_answer(&self, name: &str) -> bool {
        matches!(self.upgrade_check(name), Some(CheckResult::Unanswered(_)))
    }

    /// Returns whether a finished job has provably installed, written and evicted nothing.
    pub fn has_changed_nothing(&self, job: &RolloutJob) -> bool {
        self.state(&job.board).is_some_and(|state| state.facts.unchanged_job == Some(job.id))
    }

    /// Returns whether the cluster may start a disruptive step by itself now.
    pub fn may_disrupt(&self) -> bool {
        self.window().is_none_or(|state| state == WindowState::Open)
    }

    /// Returns the reason why the node `but` cannot start its step now or, with `None`, why the
    /// cluster is not fully healthy. K3s on `but` itself may be down, because the step may repair
    /// it.
    pub fn unhealthy_reason(&self, but: Option<&str>) -> Option<String> {
        let lack = |board: &RolloutBoard| {
            if but == Some(&board.name) { board.busy_reason() } else { board.unhealthy_reason() }
        };
        // Require all links to work: servers that cannot reach each other would lose the quorum
        // while this node is down.
        let link = |board: &RolloutBoard| {
            Some(format!(
                "{} has no working link to {}",
                board.name,
                board.unreachable_peer.as_ref()?
            ))
        };
        let silent = self.boards.iter().filter(|one| one.state.is_none());
        silent.chain(&self.boards).find_map(lack).or_else(|| self.boards.iter().find_map(link))
    }
}

/// Describes a restore or a command that any server reports.
fn operator_work(boards: &[ReportedBoard]) -> Option<String> {
    let jobs = VolumeJobs::believed(boards);
    if let Some(claim) = jobs.iter().find_map(|jobs| jobs.restored_claim.as_ref()) {
        return Some(format!("the volume {claim} is being restored"));
    }

    let responding = boards.iter().filter(|board| board.is_responding());
    let mut reports = responding.filter_map(ReportedBoard::shared_section::<RolloutReport>);
    let command = reports.find_map(|report| report.running_command.clone())?;
    Some(format!("`k3s-server {command}` is running"))
}

/// Adds the workers of one server's report. A worker that has switched servers appears in two
/// reports, and keeps the less healthy state.
fn merge_worker_states(
    states: &mut BTreeMap<String, BoardState>,
    reported: BTreeMap<String, Option<BoardState>>,
) {
    for (name, state) in reported {
        let Some(state) = state else { continue };
        if states.get(&name).is_none_or(|known| known.unhealthy_reason().is_none()) {
            states.insert(name, state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::{K3sState, silence};
    use k3s_server_raft::Member;

    fn server(name: &str) -> ReportedBoard {
        ReportedBoard::new(Member { name: name.to_owned(), ..Member::default() }, name == "a")
    }

    fn with_worker(name: &str, k3s: Option<K3sState>) -> ReportedBoard {
        let state = k3s.map(|k3s| BoardState { k3s, ..BoardState::default() });
        server(name).with(&RolloutReport {
            workers: [("w".to_owned(), state)].into(),
            ..RolloutReport::default()
        })
    }

    #[test]
    fn unreachable_or_starting_server_or_an_unhealthy_worker_makes_the_cluster_unhealthy() {
        let (ready, down) = (Some(K3sState::Ready), Some(K3sState::Down));
        let mut silent = with_worker("b", ready);
        silent.silent_for = silence::UNRESPONSIVE;
        for (own, other, expected) in [
            (None, with_worker("b", ready), None),
            (None, with_worker("b", None), Some("w is not responding")),
            (ready, with_worker("b", down), Some("w has a K3s that is not ready")),
            (down, with_worker("b", ready), Some("w has a K3s that is not ready")),
            (ready, silent, Some("b is not responding")),
            (ready, server("b"), Some("b is starting")),
        ] {
            let view = RolloutView::of(&[with_worker("a", own), other]);
            assert_eq!(view.unhealthy_reason(None).as_deref(), expected);
        }
    }
}
