//! The facts about the cluster's K3s that a worker's daemon receives from the servers, and stores
//! for root's units.

use std::path::Path;

use k3s_server_cluster::token;
use serde::{Deserialize, Serialize};

use super::agent_password::AgentPassword;
use crate::credentials;
use crate::release::K3sVersion;
use crate::worker::MEMBERSHIP_FILE;

/// The number of CA hashes that a worker remembers.
const HASHES_MAX: usize = 16;

/// The field `k3s` of a worker's membership file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedK3s {
    /// The release of K3s that the servers run.
    pub version: Option<K3sVersion>,
    /// The hashes that the CA of this cluster's K3s has had, with the current one last.
    pub authorities: Vec<String>,
    /// The last hash that a server has read from its K3s. The first of `authorities` is only that
    /// of the datastore, whose CA may differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirmed_authority: Option<String>,
    /// The servers' `agent-token`, if they have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_password: Option<AgentPassword>,
    /// Whether any board has settings in its `registries.yaml`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_registries: bool,
}

impl ReportedK3s {
    /// Reads the stored facts, which are empty before the worker's first report.
    pub fn stored(db_dir: &Path) -> Self {
        #[derive(Deserialize)]
        struct Membership {
            k3s: ReportedK3s,
        }
        let bytes = credentials::read_below(db_dir, &[MEMBERSHIP_FILE]).unwrap_or_default();
        serde_json::from_slice(&bytes).map(|it: Membership| it.k3s).unwrap_or_default()
    }

    /// Records the current hash of the CA.
    pub fn set_authority(&mut self, hash: &str) {
        self.authorities.retain(|known| known != hash);
        if HASHES_MAX <= self.authorities.len() {
            // The first hash stays, because the cluster's own token pins it.
            self.authorities.remove(1);
        }
        self.authorities.push(hash.to_owned());
        self.confirmed_authority = Some(hash.to_owned());
    }

    /// Returns the hash of K3s' CA, if a server of the current cluster has reported it.
    pub fn pinned_authority(&self) -> Option<&str> {
        let current = self.current_authority()?;
        (self.confirmed_authority.as_deref() == Some(current)).then_some(current)
    }

    fn current_authority(&self) -> Option<&str> {
        let hash = self.authorities.last()?;
        (hash.len() == 64 && hex::decode(hash).is_ok()).then_some(hash)
    }

    /// Returns the token to give to K3s, with the hash of the CA. Without a hash, K3s' agent sends
    /// the password to any host that answers at the server's address.
    pub fn current_token(&self, configured: &str) -> String {
        let updated = self.updated_token(configured);
        // With an agent token, the worker gets no reports that would keep the hash current.
        let Some(hash) = self.pinned_authority().filter(|_| !token::is_for_agents(configured))
        else {
            return updated;
        };

        match split_hash(&updated) {
            None => format!("K10{hash}::server:{}", updated.trim()),
            Some(("", rest)) => format!("K10{hash}::{rest}"),
            Some(_) => updated,
        }
    }

    /// Returns whether the token that K3s gets has a hash.
    pub(super) fn gives_hash(&self, configured: &str) -> bool {
        split_hash(&self.current_token(configured)).is_some_and(|(hash, _)| !hash.is_empty())
    }

    /// Returns whether K3s cannot join with the token that it got from the facts `before`. A token
    /// that merely lacks the hash still works.
    pub fn invalidates(&self, before: &Self, configured: &str) -> bool {
        let given = before.current_token(configured);
        given != self.current_token(configured) && given != self.updated_token(configured)
    }

    /// Returns the token with the servers' agent password. K3s' agent compares the hash in a token
    /// with the server's CA file, so the hash from before a renewal is replaced. Any other hash is
    /// left as it is.
    fn updated_token(&self, token: &str) -> String {
        let for_agents = self.agent_password.as_ref().and_then(|it| it.replace_in(token));
        let token = for_agents.as_deref().unwrap_or(token);

        match split_hash(token).zip(self.current_authority()) {
            Some(((pinned, rest), current)) if self.authorities.iter().any(|it| it == pinned) => {
                format!("K10{current}::{rest}")
            }
            Some(_) | None => token.to_owned(),
        }
    }
}

/// Splits a token of the long form into its hash, which may be empty, and its credentials.
fn split_hash(token: &str) -> Option<(&str, &str)> {
    token.trim().strip_prefix("K10")?.split_once("::")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "a-long-password";

    fn hash(number: usize) -> String {
        format!("{number:064x}")
    }

    fn reporting(number: usize) -> ReportedK3s {
        let mut reported = ReportedK3s::default();
        reported.set_authority(&hash(number));
        reported
    }

    #[test]
    fn token_without_a_hash_gets_the_reported_one() {
        let mut reported = reporting(1);
        for token in [format!("{PASSWORD}\n"), format!("K10::server:{PASSWORD}")] {
            assert_eq!(
                reported.current_token(&token),
                format!("K10{}::server:{PASSWORD}", hash(1))
            );
        }

        reported.agent_password = AgentPassword::received("for-agents", PASSWORD);
        assert_eq!(reported.current_token(PASSWORD), format!("K10{}::node:for-agents", hash(1)));
    }

    #[test]
    fn token_gets_no_hash_that_may_be_wrong() {
        for agent_token in ["K10::node:for-agents", "abcdef.0123456789abcdef"] {
            assert_eq!(reporting(1).current_token(agent_token), agent_token);
        }

        // A server of a new cluster has responded, but has not read its K3s' CA yet.
        let moved = ReportedK3s { authorities: vec![hash(2)], ..reporting(1) };
        assert_eq!(moved.current_token(PASSWORD), PASSWORD);
    }

    #[test]
    fn another_hash_invalidates_the_token_and_the_first_one_does_not() {
        assert!(reporting(2).invalidates(&reporting(1), PASSWORD));
        assert!(!reporting(1).invalidates(&reporting(1), PASSWORD));
        assert!(!reporting(1).invalidates(&ReportedK3s::default(), PASSWORD));
    }

    #[test]
    fn only_a_previous_hash_of_this_cluster_is_replaced() {
        let token = |number| format!("K10{}::server:a::b", hash(number));
        let mut reported = ReportedK3s::default();
        assert_eq!(reported.current_token(&token(0)), token(0));

        (0..=40).for_each(|number| reported.set_authority(&hash(number)));

        assert_eq!(reported.authorities.len(), HASHES_MAX);
        for (given, expected) in [(0, 40), (39, 40), (40, 40), (99, 99)] {
            assert_eq!(reported.current_token(&token(given)), token(expected));
        }
    }
}
