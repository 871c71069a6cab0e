//! Finds boards that run, but are set up in a way that will fail later.

use std::time::Duration;

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::node_failure::NodesSeen;
use crate::rollout::RolloutBoard;
use crate::workers::{RefusedWorkers, name_taken_fix};
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;
use k3s_server_base::versions::OLDEST_PEER;
use k3s_server_k3s::existing_config::conflicts;
use k3s_server_k3s::worker::token_kind::WITH_AGENT_TOKEN;

/// The time that a new worker has for its first report.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_mins(1);

/// Returns the finding for a server whose datastore is stored in memory.
pub(crate) fn volatile_datastore(name: &str) -> Finding {
    let sentence = format!("The datastore on {name} is stored in memory, and a reboot erases it");
    let fix = "set `db-dir` to a directory on a disk, or turn off the overlay file system in \
               raspi-config; run `k3s-server etcd-snapshot save` first, and copy the backup off the board";
    Finding::new(Kind::DatastoreVolatile, sentence, fix).with(Severity::Critical).on(name)
}

/// Returns the findings for configuration conflicts and for workers that have never reported.
pub(crate) fn evaluate(boards: &[RolloutBoard], NodesSeen(nodes): &NodesSeen) -> Vec<Finding> {
    let mut findings: Vec<_> = boards.iter().filter_map(config_conflict).collect();

    for (node, seen) in nodes {
        let has_board = boards.iter().any(|board| runs_node(board, node));
        if seen.is_ready && seen.must_report && !has_board {
            findings.push(not_reporting(node));
        }
    }

    findings
}

fn config_conflict(board: &RolloutBoard) -> Option<Finding> {
    let state = board.state.as_ref()?;
    if state.conflicts.is_empty() {
        return None;
    }

    let name = one_line(&board.name);
    let list = state.conflicts.join(", ");
    let sentence =
        one_line(&format!("K3s' configuration on {name} contradicts k3s-server's: {list}"));
    Some(Finding::new(Kind::K3sConfigConflict, sentence, conflicts::FIX).on(&name))
}

fn runs_node(board: &RolloutBoard, node: &str) -> bool {
    match &board.state {
        Some(state) => state.facts.node.as_ref().map_or(&*board.name, |it| it.as_str()) == node,
        // With `with-node-id`, the name of a Node is that of its board plus a suffix.
        None => node.starts_with(&board.name),
    }
}

/// Returns the findings for the boards that this server refuses because of their names.
pub(crate) fn names_taken(RefusedWorkers(refused): &RefusedWorkers, wall: i64) -> Vec<Finding> {
    let current = refused.iter().filter(|(_, board)| board.is_current(wall));
    let findings = current.map(|(name, board)| {
        let address = board.address.map(|it| format!(" ({it})")).unwrap_or_default();
        let sentence = format!("A second board{address} has the name {name}, and is refused");
        let fix = name_taken_fix(name, board.is_name_of_server);
        Finding::new(Kind::WorkerNameTaken, sentence, &fix).on(name)
    });
    findings.collect()
}

/// Returns a notice for each worker with an agent token.
pub(crate) fn unmanaged_workers(NodesSeen(nodes): &NodesSeen) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (node, _) in nodes.iter().filter(|(_, seen)| seen.has_agent_token) {
        let name = one_line(node);
        let sentence = format!("The worker {name} {WITH_AGENT_TOKEN}");
        let fix = "update that board yourself\nor give it the `token` line of `k3s-server config \
                   new-board --worker --server-token`, with which its card gives full access to \
                   the cluster, and reboot it";
        let finding = Finding::new(Kind::WorkerUnmanaged, sentence, fix);
        findings.push(finding.with(Severity::Notice).on(&name));
    }
    findings
}

fn not_reporting(node: &str) -> Finding {
    let name = one_line(node);
    let sentence =
        format!("The worker {name} runs pods but is not registered, so upgrades skip it");
    let fix = format!(
        "`k3s-server status` on that board shows the cause and its fix\nor, if that board has a \
         release before {OLDEST_PEER}, install the servers' package on it\nor, if you have left the board \
         out of a token rotation, switch it off, and run `kubectl delete node {name}`"
    );
    let grace_period = Timings::of_process().pause(FIRST_REPORT_TIMEOUT);
    Finding { grace_period, ..Finding::new(Kind::WorkerNotReporting, sentence, &fix) }.on(&name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_failure::NodeSeen;
    use crate::rollout::BoardState;

    fn board(name: &str, state: Option<BoardState>) -> RolloutBoard {
        RolloutBoard { name: name.to_owned(), state, ..RolloutBoard::default() }
    }

    fn found(boards: &[RolloutBoard], nodes: &[(&str, bool, bool)]) -> Vec<(Kind, String)> {
        let node = |&(name, is_ready, must_report): &(&str, bool, bool)| {
            (name.to_owned(), NodeSeen { is_ready, must_report, ..NodeSeen::default() })
        };
        let findings = evaluate(boards, &NodesSeen(nodes.iter().map(node).collect()));
        findings.into_iter().map(|finding| (finding.kind, finding.board.unwrap())).collect()
    }

    #[test]
    fn worker_with_an_agent_token_is_only_a_notice() {
        let seen = NodeSeen { is_ready: true, has_agent_token: true, ..NodeSeen::default() };
        let nodes =
            NodesSeen([("pi-4".to_owned(), seen), ("pi-1".to_owned(), NodeSeen::default())].into());

        let findings = [evaluate(&[], &nodes), unmanaged_workers(&nodes)].concat();

        let kinds: Vec<_> = findings.iter().map(|it| (it.kind, it.severity)).collect();
        assert_eq!(kinds, [(Kind::WorkerUnmanaged, Severity::Notice)]);
    }

    #[test]
    fn ready_worker_of_ours_that_no_server_knows_is_a_condition() {
        let boards = [board("reports", Some(BoardState::default())), board("away", None)];
        let nodes = [
            ("reports", true, true),
            ("away", true, true),
            ("plain-k3s", true, false),
            ("off", false, true),
            ("firewalled", true, true),
        ];
        assert_eq!(found(&boards, &nodes), [(Kind::WorkerNotReporting, "firewalled".to_owned())]);
    }

    #[test]
    fn conflict_is_a_condition_of_its_board() {
        let conflicts = vec!["token in /etc/rancher/k3s/config.yaml".to_owned()];
        let boards = [board("pi-1", Some(BoardState { conflicts, ..BoardState::default() }))];
        assert_eq!(found(&boards, &[]), [(Kind::K3sConfigConflict, "pi-1".to_owned())]);
    }
}
