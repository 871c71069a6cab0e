//! Decides whether a worker may receive the servers' token.
//!
//! This module does no I/O.

use k3s_server_cluster::token::Password;

/// The evidence of the token in a worker's configuration, which may have changed since the worker
/// registered.
#[derive(Clone, Copy)]
pub(super) struct TokenEvidence<'a> {
    pub(super) key: &'a str,
    /// The output of [`token_proof`], if the request has one.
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
    use k3s_server_base::env::host;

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
            ("no proof", None, &AgentToken::Unset, false),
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
