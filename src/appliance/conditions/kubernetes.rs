//! Decides what is wrong with the K3s of workers and with Nodes, and what is not known of K3s.

use std::time::Duration;

use k3s_server_base::timings::Timings;

use super::condition::{Kind, Severity};
use super::formatting::one_line;
use super::local_checks::{K3S_DOWN, K3S_REMEDY, K3S_STARTING};
use super::tracker::Finding;
use crate::boards::K3sState;
use crate::node_failure::{NodeSeen, NodesSeen};
use crate::rollout::{BoardState, RolloutBoard};

/// A kubelet that has started reports within this time.
const NODE_EXCUSED: Duration = Duration::from_mins(2);

/// Longer than a reboot.
const PODS_EXCUSED: Duration = Duration::from_mins(3);

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// What is wrong on these boards, and with these Nodes.
pub(super) fn judge(boards: &[RolloutBoard], NodesSeen(nodes): &NodesSeen) -> Vec<Finding> {
    let mut found = Vec::new();
    for board in boards {
        let (name, Some(state)) = (&one_line(&board.name), &board.state) else { continue };
        let lacks_node = state.facts.node.as_ref().filter(|node| {
            state.k3s == K3sState::Ready && !nodes.is_empty() && !nodes.contains_key(node.as_str())
        });
        let of_board = [
            worker(name, state).filter(|_| board.is_worker),
            unknown(name, state),
            files_missing(name, state),
            kept_back(name, state),
            lacks_node.map(|node| not_ready(node.as_str(), "is not registered")),
        ];
        found.extend(of_board.into_iter().flatten().map(|one| one.on(name)));
    }
    // Without any K3s, Nodes are data like any other.
    if boards.iter().filter_map(|board| board.state.as_ref()).all(|it| it.k3s == K3sState::Absent) {
        return found;
    }
    for (node, seen) in nodes.iter().filter(|(_, seen)| !seen.is_ready) {
        let has_it = |board: &&RolloutBoard| {
            let own = board.state.as_ref().and_then(|state| state.facts.node.as_ref());
            own.map_or(&*board.name, |own| own.as_str()) == node
        };
        let board = boards.iter().find(has_it);
        // A board that is away, or whose K3s is, has a condition that says more.
        let is_told = board.is_some_and(|it| {
            it.state.as_ref().is_none_or(|it| matches!(it.k3s, K3sState::Down | K3sState::Starting))
        });
        let (node, name) = (&one_line(node), one_line(board.map_or(node, |board| &board.name)));
        let of_node = [(!is_told).then(|| not_ready(node, "is not ready")), waiting(node, seen)];
        found.extend(of_node.into_iter().flatten().map(|one| one.on(&name)));
    }
    found
}

fn worker(name: &str, state: &BoardState) -> Option<Finding> {
    let (how, excused) = match state.k3s {
        K3sState::Ready => return None,
        K3sState::Absent => ("is not installed, or masked", K3S_STARTING),
        K3sState::Down => ("does not run", K3S_DOWN),
        K3sState::Starting => ("has started, and is not ready", K3S_STARTING),
    };
    let sentence = format!("K3s on the worker {name} {how}");
    Some(Finding { excused, ..Finding::new(Kind::K3sNotReady, sentence, K3S_REMEDY) })
}

/// Nothing renews certificates whose end is not known.
fn unknown(name: &str, state: &BoardState) -> Option<Finding> {
    (state.k3s == K3sState::Ready && state.facts.certificates_end.is_none()).then(|| {
        let why = if state.lacks_root { "has not run" } else { "finds none" };
        let sentence = format!(
            "When K3s' certificates on {name} expire is not known: k3s-server-turn.service {why}"
        );
        let remedy = "run `systemctl start k3s-server-turn.path k3s-server-turn` on that board; \
                      `journalctl -u k3s-server-turn` shows what it finds";
        Finding {
            patience: Timings::of_process().duty_patience,
            ..Finding::new(Kind::Unknown, sentence, remedy)
        }
    })
}

fn files_missing(name: &str, state: &BoardState) -> Option<Finding> {
    (!state.missing.is_empty()).then(|| {
        let sentence =
            one_line(&format!("On {name} k3s-server lacks {}", state.missing.join(", ")));
        let remedy = "bring a unit back with `systemctl unmask`, or install the package again; \
                      then reboot that board, which also makes the files under /run anew";
        // An upgrade of the package replaces the units, and a start of K3s the files.
        let patience = Timings::of_process().duty_patience;
        Finding { patience, ..Finding::new(Kind::FilesMissing, sentence, remedy) }
    })
}

fn kept_back(name: &str, state: &BoardState) -> Option<Finding> {
    (!state.facts.kept_back.is_empty()).then(|| {
        let sentence =
            one_line(&format!("On {name} apt has kept back {}", state.facts.kept_back.join(", ")));
        let remedy = "run `apt full-upgrade` on that board, which shows what they would remove";
        Finding::new(Kind::UpdatesKeptBack, sentence, remedy).with(Severity::Notice)
    })
}

fn not_ready(node: &str, how: &str) -> Finding {
    let remedy = format!(
        "`kubectl describe node {node}` shows why; if its board is gone for good, run `kubectl delete node {node}`"
    );
    let sentence = format!("The Node {node} {how}");
    Finding { excused: NODE_EXCUSED, ..Finding::new(Kind::NodeNotReady, sentence, &remedy) }
}

fn waiting(node: &str, NodeSeen { waiting: (names, count), .. }: &NodeSeen) -> Option<Finding> {
    (0 < *count).then(|| {
        let more = count.checked_sub(names.len()).filter(|more| 0 < *more);
        let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
        let sentence = one_line(&format!("Pods wait for {node}, and run nowhere else: {}{more}", names.join(", ")));
        let remedy = format!(
            "bring that board back. If it is off and stays off, \
             `kubectl taint node {node} {OUT_OF_SERVICE}=nodeshutdown:NoExecute` ends its pods, and those \
             with a controller and without a volume on its card start elsewhere; run \
             `kubectl taint node {node} {OUT_OF_SERVICE}-` when it is back"
        );
        Finding { excused: PODS_EXCUSED, ..Finding::new(Kind::PodsWaiting, sentence, &remedy) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(k3s: Option<K3sState>, is_worker: bool, node: Option<NodeSeen>) -> Vec<&'static str> {
        let state = |k3s, node: &str| {
            let mut state = BoardState { k3s, ..BoardState::default() };
            (state.facts.node, state.facts.certificates_end) = (node.parse().ok(), Some(1));
            state
        };
        let board = |name: &str, is_worker, k3s: Option<K3sState>| RolloutBoard {
            name: name.to_owned(),
            is_worker,
            state: k3s.map(|k3s| state(k3s, name)),
            ..RolloutBoard::default()
        };
        let boards = [board("pi-1", false, Some(K3sState::Ready)), board("pi-2", is_worker, k3s)];
        let ready = NodeSeen { is_ready: true, ..NodeSeen::default() };
        let nodes =
            [("pi-1".to_owned(), ready)].into_iter().chain(node.map(|it| ("pi-2".to_owned(), it)));
        let found = judge(&boards, &NodesSeen(nodes.collect()));
        assert!(found.iter().all(|one| one.board.as_deref() == Some("pi-2")), "{found:?}");
        found.iter().map(|one| one.kind.id()).collect()
    }

    #[test]
    fn every_board_needs_a_k3s_that_serves_and_a_node_that_is_ready() {
        use K3sState::{Down, Ready};
        let node = |is_ready, pods| Some(NodeSeen { is_ready, waiting: (Vec::new(), pods) });
        assert_eq!(said(Some(Ready), true, node(true, 0)), [""; 0]);
        assert_eq!(said(Some(Down), true, node(false, 0)), ["k3s-not-ready"]);
        assert_eq!(said(Some(Ready), false, node(false, 0)), ["node-not-ready"]);
        assert_eq!(said(Some(Ready), false, None), ["node-not-ready"]);
        assert_eq!(said(None, false, node(false, 0)), [""; 0]);
        assert_eq!(said(None, false, node(false, 2)), ["pods-waiting"]);
    }

    #[test]
    fn certificates_that_are_not_known_are_not_well() {
        let state = BoardState { k3s: K3sState::Ready, ..BoardState::default() };
        assert_eq!(unknown("pi-1", &state).map(|one| one.severity), Some(Severity::Warning));
        assert_eq!(unknown("pi-1", &BoardState::default()), None);
    }
}
