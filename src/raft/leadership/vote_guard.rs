//! Restricts the votes of a former leader that has lost the tail of its log.
//!
//! A leader's own card counts towards the quorum that commits an entry. If that card loses entries
//! that it had reported as durable, no peer has a record of the acknowledgement. The only evidence
//! is that peers have entries from this node's own term that the node lacks. Either its card was
//! merely slow and a quorum without it has the entries, or it was part of the quorum and only one
//! other copy remains. The two cases are indistinguishable. Until the node has those entries again,
//! it therefore votes only for candidates that have them, and does not stand for election.
//!
//! # Invariants
//!
//! - Entries that a majority of the cards still has are not discarded because one card lost durable
//!   data.
//! - The restriction ends when the node has the entries or those of a later leader, or after
//!   [`limits::VOTE_GUARD_MAX`]. By then, every node that has the entries is presumed dead: two
//!   cards have lost entries that the third never had.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::Node;
use crate::node::Shared;
use crate::transport::Refused;
use k3s_server_base::env::Clock;
use k3s_server_base::limits;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::LogId;

/// The interval at which a guarded node checks whether it has recovered its lost entries.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Blocks votes for candidates that lack the tail which this node has lost.
#[derive(Debug)]
pub(crate) struct VoteGuard {
    upto: Option<LogId>,
    over: AtomicBool,
}

impl VoteGuard {
    /// Creates the guard for a node whose log or state ends at `end`, while peers hold entries up
    /// to `led_to` that it wrote as the leader.
    pub(crate) fn new(led_to: Option<LogId>, end: Option<LogId>) -> Self {
        let upto = led_to
            .filter(|led_to| end < Some(*led_to))
            .filter(|_| !is_planted(Mutant::LostLeadIgnored));
        Self { upto, over: AtomicBool::new(upto.is_none()) }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.load(SeqCst)
    }

    /// Checks that this node may vote for a candidate whose log ends at `last`.
    pub(crate) fn allows(&self, last: Option<LogId>) -> Result<(), Refused> {
        if self.is_over() || self.upto <= last {
            return Ok(());
        }
        let missing = self.upto.map_or_else(String::new, |upto| upto.to_string());
        Err(Refused::NotReady(format!(
            "this node has lost entries up to {missing} that it wrote as the leader, and votes \
             only for a candidate that has them"
        )))
    }
}

/// Lifts the restriction once the node has caught up or the timeout has expired, and then allows
/// the node to stand for election.
pub(crate) async fn run(node: Weak<Shared>, clock: Arc<dyn Clock>) {
    let begin = clock.now();
    loop {
        clock.sleep(CHECK_INTERVAL).await;
        let Some(shared) = node.upgrade() else { return };
        let node = Node::of(shared);
        let vote_guard = node.vote_guard();
        let waited = clock.now().saturating_duration_since(begin);
        let caught_up = vote_guard.upto <= node.end();
        if !caught_up && waited < limits::VOTE_GUARD_MAX {
            continue;
        }
        if !caught_up {
            tracing::warn!(
                "this node has lost entries that it wrote as the leader, and no candidate that \
                 has them appeared within {} s; standing for election without them",
                waited.as_secs()
            );
        }
        vote_guard.over.store(true, SeqCst);
        node.raft().runtime_config().elect(true);
        return;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::{LogIndex, NodeId, Term};

    fn id(term: u64, index: u64) -> LogId {
        LogId { term: Term::new(term), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    #[test]
    fn only_a_node_that_lost_its_own_entries_is_guarded() {
        let over = |led_to, end| VoteGuard::new(led_to, end).is_over();
        assert!(over(None, None));
        assert!(over(Some(id(3, 7)), Some(id(3, 7))));
        assert!(over(Some(id(3, 7)), Some(id(4, 6))), "a later leader's log counts");
        assert!(!over(Some(id(3, 7)), Some(id(3, 6))));
        assert!(!over(Some(id(3, 7)), None));
    }

    #[test]
    fn guarded_node_votes_only_for_candidates_that_have_the_entries() {
        let vote_guard = VoteGuard::new(Some(id(3, 7)), Some(id(3, 6)));
        for good in [id(3, 7), id(3, 9), id(4, 1)] {
            assert_eq!(vote_guard.allows(Some(good)), Ok(()), "{good}");
        }
        for bad in [Some(id(3, 6)), Some(id(2, 90)), None] {
            assert!(vote_guard.allows(bad).is_err(), "{bad:?}");
        }
        vote_guard.over.store(true, SeqCst);
        assert_eq!(vote_guard.allows(None), Ok(()));
    }
}
