//! Checks that a response to another node acknowledges only durable data.
//!
//! Raft's safety requires that a granted vote, an acknowledged entry and an accepted leader survive
//! a power cut. openraft and the log already guarantee this. This module also checks each response,
//! even in release builds, because a violation would otherwise go unnoticed until acknowledged
//! writes are lost.

use crate::types::{self, RaftLogId, RaftVote};
use k3s_server_base::types::LogId;
use k3s_server_store::wal::HardState;

/// The durability promise that a Raft response makes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Promise {
    /// The acknowledged vote. The node must never follow an older leader.
    pub(crate) vote: Option<RaftVote>,
    /// The last entry that the node claims to have.
    pub(crate) upto: Option<RaftLogId>,
}

/// Describes the part of the promise that a power cut now would break, if any. `log` and `state`
/// are the durable ones.
pub(crate) fn breach(promise: Promise, log: &HardState, state: Option<LogId>) -> Option<String> {
    if let Some(vote) = promise.vote {
        let durable = log.vote.map(types::raft_vote);
        // Ignore the vote's `committed` flag, which is only information and need not be durable.
        if durable.is_none_or(|durable| durable.leader_id < vote.leader_id) {
            let found = log.vote.map_or_else(|| "none".to_owned(), |vote| vote.to_string());
            return Some(format!("vote {vote} was promised, but the durable vote is {found}"));
        }
    }
    let upto = promise.upto.as_ref().map(types::log_id)?;
    let in_state = state.is_some_and(|state| upto.index <= state.index);
    // Comparing the last ids is sufficient. A log with a newer last entry contains all entries of
    // the other log that are committed or being committed.
    if !in_state && log.last < Some(upto) {
        let found = log.last.map_or_else(|| "none".to_owned(), |last| last.to_string());
        return Some(format!("entry {upto} was promised, the last durable one is {found}"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::{LogIndex, NodeId, Term, Vote};

    fn id(term: u64, index: u64) -> LogId {
        LogId { term: Term::new(term), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    fn vote(term: u64, node: u64) -> Vote {
        Vote { term: Term::new(term), node: NodeId::new(node), committed: false }
    }

    fn upto(id: LogId) -> Promise {
        Promise { upto: Some(types::raft_log_id(id)), ..Promise::default() }
    }

    #[test]
    fn entries_must_be_in_the_log_or_in_the_state() {
        let log = HardState { last: Some(id(2, 7)), ..HardState::default() };
        for kept in [id(2, 7), id(2, 3), id(1, 9)] {
            assert_eq!(breach(upto(kept), &log, None), None, "{kept}");
        }
        for lost in [id(2, 8), id(3, 7)] {
            let message = breach(upto(lost), &log, None).unwrap();
            assert!(message.contains(&lost.to_string()), "{message}");
        }
        assert_eq!(
            breach(upto(id(3, 8)), &log, Some(id(3, 8))),
            None,
            "the entry came with a snapshot"
        );
        assert!(breach(upto(id(3, 9)), &log, Some(id(3, 8))).is_some());
        assert!(breach(upto(id(1, 0)), &HardState::default(), None).is_some());
        assert_eq!(breach(Promise::default(), &HardState::default(), None), None);
    }

    #[test]
    fn durable_vote_must_be_at_least_as_new_as_the_promised_one() {
        let log = HardState { vote: Some(vote(5, 2)), ..HardState::default() };
        let promised = |vote| Promise { vote: Some(types::raft_vote(vote)), upto: None };
        for kept in [vote(5, 2), vote(5, 1), vote(4, 9), Vote { committed: true, ..vote(5, 2) }] {
            assert_eq!(breach(promised(kept), &log, None), None, "{kept}");
        }
        for lost in [vote(5, 3), vote(6, 1)] {
            assert!(breach(promised(lost), &log, None).is_some(), "{lost}");
        }
        assert!(breach(promised(vote(1, 1)), &HardState::default(), None).is_some());
    }
}
