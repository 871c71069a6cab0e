//! What each server reports about rollouts, and the picture of all boards that follows from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::job::{BoardState, Job, JobOutcome};
use super::plan::Rollout;
use crate::boards::silence;
use crate::boards::{ReportSection, ReportedBoard};

/// A server's section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutReport {
    /// Of itself.
    pub board: BoardState,
    /// It has a job that may take it down, so another server should hold the cluster's address.
    pub is_leaving: bool,
    /// It is the leader.
    pub leads: bool,
    /// A server to which it has no working link.
    pub misses: Option<String>,
    /// See [`Rollout::history`]. `None` until it has read its store.
    pub history: Option<u32>,
    /// The record as it has it, unless that is over.
    pub rollout: Option<Rollout>,
    /// Every worker, with its state if it has just reported to this server.
    pub workers: BTreeMap<String, Option<BoardState>>,
}

impl ReportSection for RolloutReport {
    const NAME: &'static str = "rollout";
}

/// One board.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutBoard {
    /// Its name.
    pub name: String,
    /// It holds no datastore.
    pub is_worker: bool,
    /// It is the leader.
    pub leads: bool,
    /// It answers, and its release has no rollouts.
    pub is_older: bool,
    /// `None`: it does not answer, or is older.
    pub state: Option<BoardState>,
    /// See [`RolloutReport::misses`].
    pub misses: Option<String>,
    /// The job in its copy of the record.
    pub knows: Option<u64>,
}

impl RolloutBoard {
    fn lacks(&self, look: fn(&BoardState) -> Option<&str>) -> Option<String> {
        let why = match &self.state {
            Some(state) => look(state)?,
            None if self.is_older => "runs a release without rollouts",
            None => "does not answer",
        };
        Some(format!("{} {why}", self.name))
    }

    /// Why it can take no job now, with its name.
    pub fn hindrance(&self) -> Option<String> {
        self.lacks(BoardState::hindrance)
    }

    /// Why the cluster cannot spare another board now, with its name.
    pub fn unwell(&self) -> Option<String> {
        self.lacks(BoardState::unwell)
    }
}

/// All boards, as one server knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutView {
    /// The servers by name, then the workers.
    pub boards: Vec<RolloutBoard>,
    /// That server's copy of the record, unless it is over.
    pub rollout: Option<Rollout>,
    /// See [`RolloutReport::history`].
    pub history: Option<u32>,
}

impl RolloutView {
    /// From the servers' reports.
    pub fn of(boards: &[ReportedBoard]) -> Self {
        let (mut view, mut known) = (Self::default(), Vec::new());
        let mut reported = BTreeMap::<String, BoardState>::new();
        for board in boards {
            let answers = board.was_heard && board.silent_for < silence::UNANSWERED;
            let name = board.member.name.clone();
            let Some(report) = board.section::<RolloutReport>().filter(|_| answers) else {
                view.boards.push(RolloutBoard {
                    name,
                    is_older: answers,
                    ..RolloutBoard::default()
                });
                continue;
            };
            let knows = report.rollout.as_ref().and_then(|rollout| Some(rollout.job.as_ref()?.id));
            let RolloutReport { board: state, leads, misses, .. } = report;
            let state = Some(state);
            view.boards.push(RolloutBoard {
                name,
                leads,
                state,
                misses,
                knows,
                ..RolloutBoard::default()
            });
            if board.is_own {
                (view.rollout, view.history) = (report.rollout, report.history);
                known = report.workers.keys().cloned().collect();
            }
            for (name, state) in report.workers {
                // A worker that has changed its server is in two reports. The worse one counts.
                if reported.get(&name).is_none_or(|before| before.unwell().is_none()) {
                    reported.extend(state.map(|state| (name, state)));
                }
            }
        }
        for name in known {
            let state = reported.remove(&name);
            view.boards.push(RolloutBoard {
                name,
                is_worker: true,
                state,
                ..RolloutBoard::default()
            });
        }
        view
    }

    /// A board by its name.
    pub fn board(&self, name: &str) -> Option<&RolloutBoard> {
        self.boards.iter().find(|board| board.name == name)
    }

    /// What a board says of itself, if it answers.
    pub fn state(&self, name: &str) -> Option<&BoardState> {
        self.board(name)?.state.as_ref()
    }

    /// How a job has ended, if its board says so.
    pub fn outcome(&self, job: &Job) -> Option<&JobOutcome> {
        self.state(&job.board)?.job.as_ref().filter(|last| last.id == job.id)?.outcome.as_ref()
    }

    /// Why the board `but` cannot have a turn now; with `None`, why not all boards are well. Its
    /// own K3s may be down: the turn may be the cure.
    pub fn unwell(&self, but: Option<&str>) -> Option<String> {
        let lack = |board: &RolloutBoard| {
            if but == Some(&board.name) { board.hindrance() } else { board.unwell() }
        };
        // Servers that reach each other only through this board would lose the quorum with it.
        let link = |board: &RolloutBoard| {
            Some(format!("{} has no working link to {}", board.name, board.misses.as_ref()?))
        };
        let (silent, all) = (self.boards.iter().filter(|one| one.state.is_none()), &self.boards);
        silent.chain(all).find_map(lack).or_else(|| all.iter().find_map(link))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::K3sState;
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
    fn silent_server_older_server_and_the_worse_report_of_a_worker_count() {
        let (ready, down) = (Some(K3sState::Ready), Some(K3sState::Down));
        let mut silent = with_worker("b", ready);
        silent.silent_for = silence::UNANSWERED;
        for (own, other, expected) in [
            (None, with_worker("b", ready), None),
            (None, with_worker("b", None), Some("w does not answer")),
            (ready, with_worker("b", down), Some("w has a K3s that is not ready")),
            (down, with_worker("b", ready), Some("w has a K3s that is not ready")),
            (ready, silent, Some("b does not answer")),
            (ready, server("b"), Some("b runs a release without rollouts")),
        ] {
            let view = RolloutView::of(&[with_worker("a", own), other]);
            assert_eq!(view.unwell(None).as_deref(), expected);
        }
    }
}
