//! Decides which Node a worker may speak for. It does no I/O.

use super::view::RolloutView;

/// Returns whether `node` is the worker's name with the eight hexadecimal digits of `with-node-id`.
pub(crate) fn is_name_with_id(node: &str, worker: &str) -> bool {
    node.rsplit_once('-')
        .is_some_and(|(start, id)| start == worker && id.len() == 8 && hex::decode(id).is_ok())
}

/// Returns whether a worker reports the Node of another board as its own. Any other name is
/// accepted, because K3s' own configuration may set it.
pub(crate) fn is_node_of_another_board(node: &str, worker: &str, view: &RolloutView) -> bool {
    if node == worker {
        return false;
    }
    if view.board(node).is_some() {
        return true;
    }
    if is_name_with_id(node, worker) {
        return false;
    }

    for other in view.boards.iter().filter(|board| board.name != worker) {
        let reported = other.state.as_ref().and_then(|state| state.facts.node.as_ref());
        if is_name_with_id(node, &other.name) || reported.is_some_and(|it| it.as_str() == node) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::{BoardState, RolloutBoard};

    #[test]
    fn worker_cannot_name_the_node_of_another_board() {
        let mut view = RolloutView::default();
        for (name, node) in [("pi-1", "pi-1"), ("pi-4", "garage"), ("pi-5", "attic")] {
            let mut state = BoardState::default();
            state.facts.node = node.parse().ok();
            view.boards.push(RolloutBoard {
                name: name.to_owned(),
                state: Some(state),
                ..RolloutBoard::default()
            });
        }

        for node in ["pi-4", "pi-4-0123abcd", "garage"] {
            assert!(!is_node_of_another_board(node, "pi-4", &view), "{node}");
        }
        for node in ["pi-1", "pi-5", "pi-5-0123abcd", "attic"] {
            assert!(is_node_of_another_board(node, "pi-4", &view), "{node}");
        }
    }
}
