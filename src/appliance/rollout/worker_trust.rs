//! Decides which Node a worker may speak for, and whether it may receive the servers' token.
//!
//! This module does no I/O.

use super::view::RolloutView;
use k3s_server_cluster::token::Password;

/// Returns whether `node` is the worker's name with the eight hexadecimal digits of `with-node-id`.
pub(super) fn is_name_with_id(node: &str, worker: &str) -> bool {
    node.rsplit_once('-')
        .is_some_and(|(start, id)| start == worker && id.len() == 8 && hex::decode(id).is_ok())
}

/// Returns whether a worker reports the Node of another board as its own. Any other name is
/// accepted, because K3s' own configuration may set it.
pub(super) fn is_node_of_another_board(node: &str, worker: &str, view: &RolloutView) -> bool {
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

/// The evidence of the token in a worker's configuration, which may have changed since the worker
/// registered.
#[derive(Clone, Copy)]
pub(super) struct TokenEvidence<'a> {
    pub(super) key: &'a str,
    /// The output of [`token_proof`], or `None` from a release before 0.7.0.
    pub(super) proof: Option<&'a str>,
    /// Whether a server has once confirmed this token as the current one. A server that has joined
    /// after a rotation does not know the previous tokens.
    pub(super) was_confirmed: bool,
}

/// Returns the proof that the worker with this key is configured with `password`.
pub(super) fn token_proof(password: &Password, key: &str) -> String {
    hex::encode(password.proof(&proof_context(key)))
}

fn proof_context(key: &str) -> String {
    format!("k3s-server worker {key}")
}

/// A server's knowledge of the cluster's `agent-token`.
pub(super) enum AgentToken {
    Unset,
    Known(Password),
    /// The daemon cannot read the token, or the token cannot be proved because it is too short.
    Unusable,
}

impl TokenEvidence<'_> {
    /// Returns whether the worker is configured with this password.
    pub(super) fn shows(self, password: &Password) -> bool {
        let proof = self.proof.and_then(|text| hex::decode(text).ok());
        proof.is_some_and(|proof| password.verifies(&proof_context(self.key), &proof))
    }

    /// Returns whether the worker has the agent token in place of the servers' token.
    pub(super) fn shows_agent_token(self, current: &Password, agent: &AgentToken) -> bool {
        matches!(agent, AgentToken::Known(password) if self.shows(password)) && !self.shows(current)
    }

    /// Returns whether the worker has a token of the servers, and may thus receive the current one.
    pub(super) fn allows_delivery(
        self,
        current: &Password,
        previous: &[Password],
        agent: &AgentToken,
    ) -> bool {
        if self.proof.is_none() {
            return matches!(agent, AgentToken::Unset);
        }
        if self.shows_agent_token(current, agent) {
            return false;
        }
        self.was_confirmed
            || self.shows(current)
            || previous.iter().any(|password| self.shows(password))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::{BoardState, RolloutBoard};
    use k3s_server_base::env::host;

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

    #[test]
    fn only_a_worker_with_a_token_of_the_servers_receives_the_next_one() {
        let [current, previous, of_agents] = [(); 3].map(|()| Password::random(&host::env()));
        let known = AgentToken::Known(of_agents.clone());
        let reused = AgentToken::Known(previous.clone());

        for (case, configured, agent, expected) in [
            ("current", Some(&current), &known, true),
            ("previous", Some(&previous), &known, true),
            ("agent", Some(&of_agents), &known, false),
            ("unreadable agent token", Some(&of_agents), &AgentToken::Unusable, false),
            ("agent token in K3s' own file", Some(&of_agents), &AgentToken::Unset, false),
            ("previous token is the agent token", Some(&previous), &reused, false),
            ("older release", None, &AgentToken::Unset, true),
            ("older release beside an agent token", None, &known, false),
        ] {
            let proof = configured.map(|password| token_proof(password, "key"));
            let evidence =
                TokenEvidence { key: "key", proof: proof.as_deref(), was_confirmed: false };
            let allows = evidence.allows_delivery(&current, std::slice::from_ref(&previous), agent);
            assert_eq!(allows, expected, "{case}");
        }
    }

    #[test]
    fn server_that_never_had_the_previous_token_relies_on_an_earlier_confirmation() {
        let [current, previous] = [(); 2].map(|()| Password::random(&host::env()));
        let proof = token_proof(&previous, "key");
        let evidence = TokenEvidence { key: "key", proof: Some(&proof), was_confirmed: true };

        assert!(evidence.allows_delivery(&current, &[], &AgentToken::Unset));
        assert!(!evidence.allows_delivery(&current, &[], &AgentToken::Known(previous)));
    }
}
