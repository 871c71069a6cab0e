//! Checks K3s on workers and the Kubernetes Nodes, and reports missing information about K3s.

use std::time::Duration;

use super::local_checks::{K3S_DOWN, K3S_REMEDY, K3S_STARTING};
use crate::boards::K3sState;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::node_failure::NodesSeen;
use crate::rollout::{BoardState, RolloutBoard};
use k3s_server_base::fix_steps;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::objects::schema::NodeObject;
use k3s_server_k3s::objects::{Object as _, find_stored, range_of};
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The time for which an unready Node is only a notice. A kubelet reports within this time after it
/// starts.
const NODE_WARNING_AFTER: Duration = Duration::from_mins(2);

/// The key of an object that an API server creates at its first start.
const SYSTEM_NAMESPACE: &[u8] = b"/registry/namespaces/kube-system";

/// Returns whether Kubernetes uses this store and has no Node. An empty [`NodesSeen`] does not show
/// that, because the Nodes may be undecodable, or not read yet. Blocks.
pub(crate) fn awaits_first_node(view: &ReadTxn) -> Result<bool, StoreError> {
    let node = find_stored(view, &range_of(NodeObject::PREFIX), |_| true)?;
    Ok(node.is_none() && view.get(SYSTEM_NAMESPACE, None)?.is_some())
}

/// Returns the problems with K3s on `boards` and with the Kubernetes Nodes.
pub(crate) fn evaluate(
    boards: &[RolloutBoard],
    nodes: &NodesSeen,
    awaits_first_node: bool,
) -> Vec<Finding> {
    let mut findings: Vec<_> =
        boards.iter().flat_map(|board| board_findings(board, nodes, awaits_first_node)).collect();
    if has_k3s(boards) {
        findings.extend(unready_nodes(boards, nodes));
    }
    findings
}

/// Returns the problems that the report of `board` shows.
fn board_findings(
    board: &RolloutBoard,
    NodesSeen(nodes): &NodesSeen,
    awaits_first_node: bool,
) -> Vec<Finding> {
    let Some(state) = &board.state else { return Vec::new() };
    let name = &one_line(&board.name);

    let mut findings = Vec::new();
    if board.is_worker {
        findings.extend(worker(name, state));
    }
    findings.extend(unknown(name, state));
    findings.extend(files_missing(name, state));
    findings.extend(kept_back(name, state));
    findings.extend(test_pod_failed(name, state));

    let should_have_node = state.k3s == K3sState::Ready && (awaits_first_node || !nodes.is_empty());
    if should_have_node
        && let Some(node) = &state.facts.node
        && !nodes.contains_key(node.as_str())
    {
        findings.push(not_registered(node.as_str(), board));
    }

    findings.into_iter().map(|finding| finding.on(name)).collect()
}

fn unready_nodes(boards: &[RolloutBoard], NodesSeen(nodes): &NodesSeen) -> Vec<Finding> {
    let mut findings = Vec::new();

    for (node, seen) in nodes {
        let board = board_of(boards, node);
        // If the host is unreachable or its K3s is not running, a more specific condition reports
        // that.
        if seen.is_ready || board.is_some_and(is_down) {
            continue;
        }

        let board_name = one_line(board.map_or(node, |board| &board.name));
        findings.push(not_ready(&one_line(node)).on(&board_name));
    }

    findings
}

/// Returns whether any host runs K3s. Otherwise Nodes and pods are just data, and their status
/// means nothing.
pub(crate) fn has_k3s(boards: &[RolloutBoard]) -> bool {
    boards.iter().filter_map(|board| board.state.as_ref()).any(|it| it.k3s != K3sState::Absent)
}

/// Returns the name of a board's Node.
pub(crate) fn node_of(board: &RolloutBoard) -> &str {
    let reported = board.state.as_ref().and_then(|state| state.facts.node.as_ref());
    reported.map_or(&board.name, |node| node.as_str())
}

pub(crate) fn board_of<'a>(boards: &'a [RolloutBoard], node: &str) -> Option<&'a RolloutBoard> {
    boards.iter().find(|board| node_of(board) == node)
}

/// Returns whether a board is unreachable, or has a K3s that is not ready.
pub(crate) fn is_down(board: &RolloutBoard) -> bool {
    board.state.as_ref().is_none_or(|it| matches!(it.k3s, K3sState::Down | K3sState::Starting))
}

fn worker(name: &str, state: &BoardState) -> Option<Finding> {
    let (how, warning_after) = match state.k3s {
        K3sState::Ready => return None,
        K3sState::Absent => ("is not installed, or its unit is masked", K3S_STARTING),
        K3sState::Down => ("is not running", K3S_DOWN),
        K3sState::Starting => ("is starting, but is not ready", K3S_STARTING),
    };
    let sentence = format!("K3s on the worker {name} {how}");
    Some(Finding { warning_after, ..Finding::new(Kind::K3sNotReady, sentence, K3S_REMEDY) })
}

/// Reports that the expiry of K3s' certificates is unknown, which prevents their automatic renewal.
fn unknown(name: &str, state: &BoardState) -> Option<Finding> {
    (state.k3s == K3sState::Ready && state.facts.certificates_end.is_none()).then(|| {
        let why = if state.lacks_root { "has not run" } else { "found no certificates" };
        let sentence = format!(
            "The expiry date of K3s' certificates on {name} is unknown: k3s-server-turn.service \
             {why}"
        );
        let remedy = "run `systemctl start k3s-server-turn.path k3s-server-turn` on that node, then \
             check `journalctl -u k3s-server-turn`";
        Finding {
            grace_period: Timings::of_process().task_failure_timeout,
            ..Finding::new(Kind::Unknown, sentence, remedy)
        }
    })
}

fn files_missing(name: &str, state: &BoardState) -> Option<Finding> {
    (!state.missing.is_empty()).then(|| {
        let sentence =
            one_line(&format!("Files of k3s-server are missing on {name}: {}", state.missing.join(", ")));
        let remedy = "restore a masked unit with `systemctl unmask`, or reinstall the package; then \
             reboot that node, which also recreates the files under /run";
        // The units are briefly absent during a package upgrade, and the files while K3s starts.
        let grace_period = Timings::of_process().task_failure_timeout;
        Finding { grace_period, ..Finding::new(Kind::FilesMissing, sentence, remedy) }
    })
}

fn test_pod_failed(name: &str, state: &BoardState) -> Option<Finding> {
    let sentence =
        one_line(&format!("A test pod did not start on {name}: {}", state.facts.pod_failure()?));
    let fix = format!(
        "correct that cause; the test is repeated every five minutes, and at once by \
         `sudo systemctl start k3s-server-turn` on {name}"
    );
    Some(Finding {
        warning_after: NODE_WARNING_AFTER,
        ..Finding::new(Kind::PodsNotStarting, sentence, &fix)
    })
}

fn kept_back(name: &str, state: &BoardState) -> Option<Finding> {
    (!state.facts.kept_back.is_empty()).then(|| {
        let sentence =
            one_line(&format!("apt has kept back updates on {name}: {}", state.facts.kept_back.join(", ")));
        let remedy = fix_steps::numbered([
            format!("on {name}, end a hold with `apt-mark unhold PACKAGE` once the package is corrected"),
            "or, without a hold, run `apt full-upgrade` there, which shows the packages that these \
             updates would remove"
                .to_owned(),
            "on a server, run `k3s-server upgrade`".to_owned(),
        ]);
        Finding::new(Kind::UpdatesKeptBack, sentence, &remedy).with(Severity::Notice)
    })
}

/// Returns the finding for a board whose K3s runs without a Node, as after `kubectl delete node`.
fn not_registered(node: &str, board: &RolloutBoard) -> Finding {
    let name = one_line(&board.name);
    let unit = if board.is_worker { "k3s-agent" } else { "k3s" };
    let mut remedy = format!(
        "run `systemctl restart {unit}` on {name}, which registers the Node; if that does not \
         help, read `journalctl -u {unit}` there"
    );
    if !board.is_worker {
        remedy =
            format!("{remedy}\nor, if {name} should leave, run `k3s-server member remove {name}`");
    }

    let sentence = format!("The Node {node} is not registered");
    // At its first start, K3s imports its images before it starts the kubelet.
    Finding { warning_after: K3S_STARTING, ..Finding::new(Kind::NodeNotReady, sentence, &remedy) }
}

fn not_ready(node: &str) -> Finding {
    let remedy = format!(
        "run `kubectl describe node {node}` to see why\nor, if the machine is permanently gone, run \
         `kubectl delete node {node}`"
    );
    let sentence = format!("The Node {node} is not ready");
    Finding {
        warning_after: NODE_WARNING_AFTER,
        ..Finding::new(Kind::NodeNotReady, sentence, &remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_failure::NodeSeen;

    fn condition_ids(
        k3s: Option<K3sState>,
        is_worker: bool,
        node: Option<NodeSeen>,
    ) -> Vec<&'static str> {
        let state = |k3s, node: &str| {
            let mut state = BoardState { k3s, ..BoardState::default() };
            state.facts.node = node.parse().ok();
            state.facts.certificates_end = Some(1);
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
        let found = evaluate(&boards, &NodesSeen(nodes.collect()), false);
        assert!(found.iter().all(|one| one.board.as_deref() == Some("pi-2")), "{found:?}");
        found.iter().map(|one| one.kind.id()).collect()
    }

    #[test]
    fn reports_unready_k3s_and_unready_nodes() {
        use K3sState::{Down, Ready};
        let node = |is_ready| Some(NodeSeen { is_ready, ..NodeSeen::default() });
        assert_eq!(condition_ids(Some(Ready), true, node(true)), [""; 0]);
        assert_eq!(condition_ids(Some(Down), true, node(false)), ["k3s-not-ready"]);
        assert_eq!(condition_ids(Some(Ready), false, node(false)), ["node-not-ready"]);
        assert_eq!(condition_ids(Some(Ready), false, None), ["node-not-ready"]);
        assert_eq!(condition_ids(None, false, node(false)), [""; 0]);
    }

    #[test]
    fn ready_k3s_is_reported_while_the_cluster_has_no_node_at_all() {
        let mut state = BoardState { k3s: K3sState::Ready, ..BoardState::default() };
        state.facts.node = "pi-1".parse().ok();
        let boards = [RolloutBoard { state: Some(state), ..RolloutBoard::default() }];

        for awaits_first_node in [true, false] {
            let found = evaluate(&boards, &NodesSeen::default(), awaits_first_node);
            assert_eq!(found.iter().any(|it| it.kind == Kind::NodeNotReady), awaits_first_node);
        }
    }

    #[test]
    fn fix_for_a_deleted_node_needs_no_node() {
        for (is_worker, restart) in [(false, "restart k3s`"), (true, "restart k3s-agent`")] {
            let board = RolloutBoard { name: "pi-2".into(), is_worker, ..RolloutBoard::default() };

            let remedy = not_registered("pi-2", &board).remedy;

            assert!(remedy.contains(restart) && !remedy.contains("kubectl"), "{remedy}");
            assert_eq!(remedy.contains("member remove pi-2"), !is_worker);
        }
    }

    #[test]
    fn unknown_certificate_expiry_is_a_warning() {
        let state = BoardState { k3s: K3sState::Ready, ..BoardState::default() };
        assert_eq!(unknown("pi-1", &state).map(|one| one.severity), Some(Severity::Warning));
        assert_eq!(unknown("pi-1", &BoardState::default()), None);
    }
}
