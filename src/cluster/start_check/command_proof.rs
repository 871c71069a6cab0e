//! Proves to a server that `restore` or `resolve-split` may replace its data, and checks the proof.
//!
//! A command issues its own certificate with the CA key, which a removed board still has. So it
//! also names the card that it runs on, which stops an accident, and proves the server's current
//! token, which a board that was removed before a rotation does not know.

use std::collections::BTreeSet;

use crate::access::Requester;
use crate::split_brain::left_behind;
use crate::token::Password;
use k3s_server_base::proto::node::{CommandProof, NodeRecord};
use k3s_server_base::types::NodeId;
use k3s_server_raft::RetirementReason;
use k3s_server_store::apply;
use k3s_server_store::mvcc::{Store, StoreError};

/// The number of tokens that one request may try.
const TOKENS_MAX: usize = 32;

/// The identity and the secrets of a command.
#[derive(Clone, Debug, Default)]
pub struct CommandCredentials {
    /// The node id on the card where the command runs, or `None` on a new card.
    pub card: Option<NodeId>,
    /// The tokens that the command knows, likeliest first. A server that was off, or is on another
    /// side of a split brain, may have an earlier one.
    pub passwords: Vec<Password>,
}

impl CommandCredentials {
    /// Returns the proof for the requests of `caller` to `server`.
    pub fn proof(&self, caller: NodeId, server: NodeId) -> CommandProof {
        let context = context(caller, server);
        let passwords = self.passwords.iter().take(TOKENS_MAX);
        CommandProof {
            card: self.card.map_or(0, NodeId::get),
            tokens: passwords.map(|password| password.proof(&context).into()).collect(),
        }
    }
}

fn context(caller: NodeId, server: NodeId) -> String {
    format!("k3s-server order from {caller} to {server}")
}

/// Returns whether a node that was retired for this reason has left the cluster for good. A node
/// that resyncs, or that a restore has left behind, is expected back.
pub(super) fn is_removal(reason: &str) -> bool {
    reason == RetirementReason::Removed.as_str() || RetirementReason::was_replaced(reason)
}

/// The nodes that a server treats specially when a command calls in their name.
#[derive(Debug, Default)]
pub(super) struct KnownCallers {
    pub(super) removed: BTreeSet<NodeId>,
}

impl KnownCallers {
    pub(super) fn read(store: &Store) -> Result<Self, StoreError> {
        let view = store.read()?;
        let mut callers = Self::of(&apply::nodes(&view)?);
        callers.removed.extend(left_behind::given_up(&view)?.into_iter().map(NodeId::new));
        Ok(callers)
    }

    fn of(nodes: &[(NodeId, NodeRecord)]) -> Self {
        let removed = nodes.iter().filter(|(_, record)| is_removal(&record.retired_reason));
        Self { removed: removed.map(|(node, _)| *node).collect() }
    }

    /// Classifies a command that calls `server`, whose current token is `password`.
    pub(super) fn identify(
        &self,
        caller: NodeId,
        proof: Option<&CommandProof>,
        server: NodeId,
        password: &Password,
    ) -> Requester {
        let card = proof.map_or(caller, |proof| NodeId::new(proof.card));
        if self.removed.contains(&caller) || self.removed.contains(&card) {
            return Requester::RemovedMember;
        }

        let context = context(caller, server);
        let mut tokens = proof.iter().flat_map(|proof| proof.tokens.iter().take(TOKENS_MAX));
        let is_operator = tokens.any(|token| password.verifies(&context, token));
        if is_operator { Requester::Operator } else { Requester::CertificateHolder }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Requester::{CertificateHolder, Operator, RemovedMember};
    use crate::token::Token;

    const SERVER: NodeId = NodeId::new(1);
    const COMMAND: NodeId = NodeId::new(99);
    const CURRENT: &str = "the-current-token";
    const PREVIOUS: &str = "the-previous-token";

    fn password(text: &str) -> Password {
        Token::parse(text).unwrap().password
    }

    fn node(id: u64, reason: &str) -> (NodeId, NodeRecord) {
        let record = NodeRecord {
            retired: !reason.is_empty(),
            retired_reason: reason.to_owned(),
            ..NodeRecord::default()
        };
        (NodeId::new(id), record)
    }

    fn identify(caller: NodeId, proof: Option<&CommandProof>) -> Requester {
        let callers = KnownCallers::of(&[
            node(2, ""),
            node(3, ""),
            node(4, RetirementReason::Removed.as_str()),
            node(5, "replaced by pi-5 (a)"),
            node(6, "the cluster was reset to pi-1 (1) alone"),
            node(7, RetirementReason::Resyncing.as_str()),
        ]);
        callers.identify(caller, proof, SERVER, &password(CURRENT))
    }

    #[test]
    fn command_needs_the_current_token_and_a_card_that_was_not_removed() {
        for (card, tokens, expected) in [
            (None, &[CURRENT][..], Operator),
            (None, &[PREVIOUS], CertificateHolder),
            (Some(2), &[PREVIOUS, CURRENT], Operator),
            (Some(3), &[], CertificateHolder),
            (Some(4), &[CURRENT], RemovedMember),
            (Some(5), &[CURRENT], RemovedMember),
            (Some(6), &[CURRENT], Operator),
            (Some(7), &[CURRENT], Operator),
        ] {
            let credentials = CommandCredentials {
                card: card.map(NodeId::new),
                passwords: tokens.iter().copied().map(password).collect(),
            };
            let proof = credentials.proof(COMMAND, SERVER);
            assert_eq!(identify(COMMAND, Some(&proof)), expected, "{card:?} {tokens:?}");
        }
    }

    #[test]
    fn command_without_a_proof_is_no_operator() {
        for (caller, expected) in [
            (2, CertificateHolder),
            (3, CertificateHolder),
            (4, RemovedMember),
            (6, CertificateHolder),
            (99, CertificateHolder),
        ] {
            assert_eq!(identify(NodeId::new(caller), None), expected, "node {caller}");
        }
    }

    #[test]
    fn proof_is_valid_for_one_caller_and_one_server() {
        let credentials = CommandCredentials { card: None, passwords: vec![password(CURRENT)] };
        let other = NodeId::new(2);
        for proof in [credentials.proof(other, SERVER), credentials.proof(COMMAND, other)] {
            assert_eq!(identify(COMMAND, Some(&proof)), CertificateHolder);
        }
    }
}
