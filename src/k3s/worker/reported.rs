//! The facts about the cluster's K3s that a worker's daemon receives from the servers, and stores
//! for root's units.

use std::path::Path;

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
    }

    /// Returns the token to give to K3s. K3s' agent compares the hash in a token with the server's
    /// CA file, so the hash from before a renewal is replaced. Any other hash is left as it is.
    pub fn current_token(&self, token: &str) -> String {
        let for_agents = self.agent_password.as_ref().and_then(|it| it.replace_in(token));
        let token = for_agents.as_deref().unwrap_or(token);

        let is_hash = |text: &&String| text.len() == 64 && hex::decode(text).is_ok();
        let parts = token.trim().strip_prefix("K10").and_then(|rest| rest.split_once("::"));
        match parts.zip(self.authorities.last().filter(is_hash)) {
            Some(((pinned, rest), current)) if self.authorities.iter().any(|it| it == pinned) => {
                format!("K10{current}::{rest}")
            }
            Some(_) | None => token.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_previous_hash_of_this_cluster_is_replaced() {
        let hash = |number: usize| format!("{number:064x}");
        let token = |number| format!("K10{}::server:a::b", hash(number));
        let mut reported = ReportedK3s::default();
        assert_eq!(reported.current_token(&token(0)), token(0));

        (0..=40).for_each(|number| reported.set_authority(&hash(number)));

        assert_eq!(reported.authorities.len(), HASHES_MAX);
        for (given, expected) in [(0, 40), (39, 40), (40, 40), (99, 99)] {
            assert_eq!(reported.current_token(&token(given)), token(expected));
        }
        assert_eq!(reported.current_token("a-password"), "a-password");
    }
}
