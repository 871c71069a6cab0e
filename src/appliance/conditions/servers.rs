//! One server's board as the reports show it, and what is wrong if it is silent.

use std::time::Duration;

use k3s_server_base::types::NodeId;
use k3s_server_raft::majority;

use super::condition::{Kind, Severity};
use super::formatting::one_line;
use super::sections::BoardMeasurements;
use super::tracker::Finding;
use crate::boards::silence::AWAY;
use crate::boards::{K3sHealth, K3sState, ReportedBoard};

pub(super) const RESET_REMEDY: &str = "if the others are lost for good, stop k3s-server here, remove `server` from the \
    configuration file, run `runuser -u k3s-server -- k3s-server server --cluster-reset`, and start it again";

/// One server's board.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardOverview {
    /// The member's id.
    pub id: NodeId,
    /// Its name, or its id if it has never started.
    pub name: String,
    /// Its address, without a port.
    pub host: String,
    /// It is the server that was asked.
    pub is_own: bool,
    /// It has a vote.
    pub is_voter: bool,
    /// It leads, and answers.
    pub is_leader: bool,
    /// How long it has been silent, if it is away.
    pub away_for: Option<Duration>,
    /// `None` while it is away, and from an older release.
    pub k3s: Option<K3sHealth>,
    /// `None` while it is away, and from an older release.
    pub vitals: Option<BoardMeasurements>,
}

impl BoardOverview {
    pub(super) fn of(board: &ReportedBoard, leader: Option<u64>) -> Self {
        let member = &board.member;
        let away_for = Some(board.silent_for).filter(|silent| AWAY <= *silent);
        let place = member.peer_urls.first().map_or("", |url| url.trim_start_matches("https://"));
        Self {
            id: member.id,
            name: match one_line(&member.name) {
                name if name.is_empty() => member.id.to_string(),
                name => name,
            },
            host: one_line(place.rsplit_once(':').map_or(place, |(host, _port)| host)),
            is_own: board.is_own,
            is_voter: !member.learner,
            is_leader: away_for.is_none() && leader == Some(member.id.get()),
            away_for,
            k3s: board.section().filter(|_| away_for.is_none()),
            vitals: board.section().filter(|_| away_for.is_none()),
        }
    }

    /// Whether it is not away.
    pub const fn answers(&self) -> bool {
        self.away_for.is_none()
    }

    /// One word.
    pub const fn role(&self) -> &'static str {
        match (self.answers(), self.is_leader, self.is_voter) {
            (false, ..) => "away",
            (true, true, _) => "leader",
            (true, false, true) => "follower",
            (true, false, false) => "learner",
        }
    }

    /// What its K3s does, in one word.
    pub fn k3s_word(&self) -> Option<&'static str> {
        self.k3s.map(|k3s| match k3s.state {
            K3sState::Absent => "absent",
            K3sState::Down => "down",
            K3sState::Starting => "starting",
            K3sState::Ready => "ready",
        })
    }
}

/// What the silence of these servers alone shows.
pub(super) fn by_silence(boards: &[BoardOverview]) -> Vec<Finding> {
    let has_quorum = has_quorum(boards);
    let sentence = "There is no quorum: too few servers answer".to_owned();
    let lost = Finding::new(Kind::NoQuorum, sentence, RESET_REMEDY).with(Severity::Critical);
    let away = boards.iter().filter_map(|board| away(board, has_quorum));
    away.chain((!has_quorum).then_some(lost)).collect()
}

pub(super) fn has_quorum(boards: &[BoardOverview]) -> bool {
    let voters = || boards.iter().filter(|board| board.is_voter);
    let answering = voters().filter(|board| board.answers()).count();
    answering == voters().count() || majority(voters().count()) <= answering
}

/// No member can be removed without a quorum.
pub(super) fn away(board: &BoardOverview, has_quorum: bool) -> Option<Finding> {
    let BoardOverview { name, host, .. } = board;
    let removal = format!("; if it is gone for good, run `k3s-server member remove {name}`");
    let removal = if has_quorum { &removal } else { "" };
    let remedy =
        format!("check the power and the cable of {name}, then `k3s-server status` there{removal}");
    let finding =
        Finding::new(Kind::ServerAway, format!("{name} ({host}) does not answer"), &remedy);
    let severity = if board.is_voter { Severity::Warning } else { Severity::Notice };
    Some(Finding { board: Some(name.clone()), lasted: board.away_for?, ..finding.with(severity) })
}
