//! Summarizes one server from its report, and reports servers that are not responding.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::condition::{Kind, Severity};
use super::sections::BoardMeasurements;
use super::tracker::Finding;
use crate::boards::card_failure::CardFailure;
use crate::boards::silence::UNREACHABLE;
use crate::boards::{K3sHealth, ReportedBoard};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_base::types::NodeId;
use k3s_server_cluster::status::Outage;
use k3s_server_raft::majority;

/// The state of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardOverview {
    /// The member's id.
    pub id: NodeId,
    /// The server's name, or its id if it has never started.
    pub name: String,
    /// The server's address, without a port.
    pub host: String,
    /// Whether this is the server that produced the overview.
    pub is_own: bool,
    pub is_voter: bool,
    /// Whether the server is the leader and is responding.
    pub is_leader: bool,
    /// The time since the server's last report, if it counts as unreachable.
    pub unreachable_for: Option<Duration>,
    /// Whether a report has arrived since the local server started. If not, the server may have
    /// been away for longer than `unreachable_for`.
    pub has_reported: bool,
    /// The failure of its card that the server reported before it stopped.
    pub card_failure: Option<CardFailure>,
    /// The health of K3s. `None` if the server is unreachable or is starting.
    pub k3s: Option<K3sHealth>,
    /// The hardware measurements. `None` if the server is unreachable or is starting.
    pub measurements: Option<BoardMeasurements>,
}

impl BoardOverview {
    pub(super) fn of(board: &ReportedBoard, leader: Option<u64>) -> Self {
        let member = &board.member;
        let unreachable_for = Some(board.silent_for).filter(|silent| UNREACHABLE <= *silent);
        let authority =
            member.peer_urls.first().map_or("", |url| url.trim_start_matches("https://"));
        Self {
            id: member.id,
            name: match one_line(&member.name) {
                name if name.is_empty() => member.id.to_string(),
                name => name,
            },
            host: one_line(authority.rsplit_once(':').map_or(authority, |(host, _port)| host)),
            is_own: board.is_own,
            is_voter: !member.learner,
            is_leader: unreachable_for.is_none() && leader == Some(member.id.get()),
            unreachable_for,
            has_reported: board.has_reported,
            card_failure: board.section(),
            k3s: board.section().filter(|_| unreachable_for.is_none()),
            measurements: board.section().filter(|_| unreachable_for.is_none()),
        }
    }

    /// Returns whether the server is responding.
    pub const fn is_reachable(&self) -> bool {
        self.unreachable_for.is_none()
    }

    /// Returns `away`, `leader`, `follower` or `learner`.
    pub const fn role(&self) -> &'static str {
        match (self.is_reachable(), self.is_leader, self.is_voter) {
            (false, ..) => "away",
            (true, true, _) => "leader",
            (true, false, true) => "follower",
            (true, false, false) => "learner",
        }
    }

    /// Returns the state of K3s on this server as one word.
    pub fn k3s_state_name(&self) -> Option<&'static str> {
        self.k3s.map(|k3s| k3s.state.word())
    }
}

/// Returns the findings that follow from reachability alone: unreachable servers and a lost quorum.
pub(super) fn reachability_findings(boards: &[BoardOverview]) -> Vec<Finding> {
    let lost = outage_in_reports(boards, Instant::now()).map(|outage| {
        let sentence = "There is no quorum: too few servers are responding".to_owned();
        let fix = outage.fix(own_name(boards));
        Finding::new(Kind::NoQuorum, sentence, &fix).with(Severity::Critical)
    });
    let has_quorum = lost.is_none();
    let unreachable = boards.iter().filter_map(|board| unreachable_server(board, has_quorum));
    unreachable.chain(lost).collect()
}

/// Returns an outage that begins `now` if too few voters are reporting for a quorum.
pub(super) fn outage_in_reports(boards: &[BoardOverview], now: Instant) -> Option<Outage> {
    if has_quorum(boards) {
        return None;
    }

    let voters: Vec<_> = boards.iter().filter(|board| board.is_voter).collect();
    let silent = voters
        .iter()
        .filter(|board| !board.is_reachable())
        .map(|board| (board.name.clone(), board.host.clone()))
        .collect();
    Some(Outage { since: now, voters: voters.len(), silent, missing_address: None })
}

/// Returns the name of the server that evaluates the conditions.
pub(super) fn own_name(boards: &[BoardOverview]) -> &str {
    boards.iter().find(|board| board.is_own).map_or("a running server", |board| &board.name)
}

pub(super) fn has_quorum(boards: &[BoardOverview]) -> bool {
    let voters = || boards.iter().filter(|board| board.is_voter);
    let reachable = voters().filter(|board| board.is_reachable()).count();
    reachable == voters().count() || majority(voters().count()) <= reachable
}

/// Returns whether a host is in 100.64.0.0/10, from which Tailscale and NetBird assign addresses.
fn is_tailscale_address(host: &str) -> bool {
    host.parse::<Ipv4Addr>().is_ok_and(|address| matches!(address.octets(), [100, 64..128, ..]))
}

/// Reports a server that is not responding. The fix suggests removing it only if there is a quorum,
/// because removal needs one.
pub(super) fn unreachable_server(board: &BoardOverview, has_quorum: bool) -> Option<Finding> {
    let BoardOverview { name, host, .. } = board;
    let (sentence, first_choice) = match &board.card_failure {
        Some(CardFailure { error }) => (
            format!("{name} ({host}) has stopped, because its storage failed: {}", one_line(error)),
            format!(
                "switch {name} off and on, then run `k3s-server doctor` there, even if this \
                 warning has ended"
            ),
        ),
        None => (
            format!("{name} ({host}) is not responding"),
            format!(
                "check the power supply and network cable of {name}, then run `k3s-server status` \
                 there"
            ),
        ),
    };

    let mut choices = vec![first_choice];
    if board.card_failure.is_none() && is_tailscale_address(host) {
        choices.push(format!(
            "or, if it is running, check its VPN, and that `ping -s 1200 {host}` gets responses: \
             a link may lose only large packets"
        ));
    }
    if has_quorum {
        choices.push(format!(
            "or, if its SD card is dead, `k3s-server config new-board {name}` prints the file for \
             a new one"
        ));
        choices
            .push(format!("or, if it is permanently gone, run `k3s-server member remove {name}`"));
    }

    let finding = Finding::new(Kind::ServerAway, sentence, &fix_steps::numbered(choices));
    let severity = if board.is_voter { Severity::Warning } else { Severity::Notice };
    Some(Finding {
        board: Some(name.clone()),
        lasted: board.unreachable_for?,
        ..finding.with(severity)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::board;

    #[test]
    fn fix_for_an_unreachable_server_names_the_vpn_only_at_the_address_of_one() {
        for (host, is_of_vpn) in [
            ("100.64.0.2", true),
            ("100.127.9.9", true),
            ("100.128.0.2", false),
            ("10.0.0.2", false),
        ] {
            let away = BoardOverview {
                host: host.to_owned(),
                unreachable_for: Some(UNREACHABLE),
                ..BoardOverview::of(&board(2), None)
            };
            let fix = unreachable_server(&away, true).unwrap().remedy;
            assert_eq!(fix.contains(&format!("`ping -s 1200 {host}`")), is_of_vpn, "{fix}");
        }
    }
}
