//! After a leader has lost the tail of its log, blocks its votes for candidates that lack that
//! tail.
//!
//! A leader's own card counts towards the quorum that commits an entry. If that card loses what it
//! called durable, no peer remembers a promise of it that is now broken; but others have entries of
//! this node's own term that it has not. Perhaps its card was only slow, and a quorum without it
//! has them. Perhaps it was one of the quorum, and one other card is all that is left. Both look
//! the same, so until this node has those entries again, it votes only for candidates that have
//! them, and does not stand itself.
//!
//! # Invariants
//!
//! - What a majority of cards still has is not given up because one card lied.
//! - It ends: with the entries, with those of a later leader, or after [`limits::VOTE_GUARD_MAX`].
//!   By then every node that has them is taken for dead, and two cards lost what a third one never
//!   had.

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
const LOOK: Duration = Duration::from_millis(200);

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

    /// Whether a candidate whose log ends there may be elected with this node's help.
    pub(crate) fn allows(&self, last: Option<LogId>) -> Result<(), Refused> {
        if self.is_over() || self.upto <= last {
            return Ok(());
        }
        let missing = self.upto.map_or_else(String::new, |upto| upto.to_string());
        Err(Refused::NotReady(format!("others have entries up to {missing} that this node led to")))
    }
}

/// Ends the caution when it is time to; then the node may stand for election.
pub(crate) async fn run(node: Weak<Shared>, clock: Arc<dyn Clock>) {
    let begin = clock.now();
    loop {
        clock.sleep(LOOK).await;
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
                "no candidate with the entries that this node led to was heard for {} s: it stands for election without them",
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
    fn only_a_node_that_lacks_what_it_led_to_is_cautious() {
        let over = |led_to, end| VoteGuard::new(led_to, end).is_over();
        assert!(over(None, None));
        assert!(over(Some(id(3, 7)), Some(id(3, 7))));
        assert!(over(Some(id(3, 7)), Some(id(4, 6))), "a later leader's log counts");
        assert!(!over(Some(id(3, 7)), Some(id(3, 6))));
        assert!(!over(Some(id(3, 7)), None));
    }

    #[test]
    fn it_helps_those_who_have_the_entries_and_nobody_else() {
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
