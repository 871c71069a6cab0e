//! Tells a proposer what the committed log says about its proposal.
//!
//! The leader's response can be lost, but every member applies the same entries. A proposal carries
//! an id, by which its member recognizes the entry, and may enter only the log of one
//! [`Leadership`]. Entries are committed in the order of their leaderships. So once an entry of a
//! later one is applied, the proposal has been applied too, or it never will be.
//!
//! # Invariants
//!
//! - A proposal is registered before it is sent, so its entry cannot be applied unnoticed.
//! - A finding is sent before the applied index is published. A proposer that sees an index has
//!   therefore received every finding up to that index.
//! - A snapshot may contain any proposal, so it ends all registrations without a finding.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use k3s_server_base::types::{LogId, NodeId, Term};
use k3s_server_store::apply::Outcome;
use k3s_server_store::command::ProposalId;

/// One leader in one term. The order is that of log ids, in which a term may have several leaders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Leadership {
    pub(crate) term: Term,
    pub(crate) leader: NodeId,
}

impl Leadership {
    const fn of(entry: LogId) -> Self {
        Self { term: entry.term, leader: entry.leader }
    }
}

/// What this node's applied entries prove about a proposal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Finding {
    Applied(Outcome),
    /// The proposal is not in the committed log, and can no longer enter it.
    NeverApplied,
}

/// An applied entry that a registered proposer waits for.
#[derive(Debug)]
pub(crate) struct OwnEntry {
    pub(crate) id: ProposalId,
    /// The outcome, unless openraft delivers it because this node appended the entry as the leader.
    pub(crate) outcome: Option<Outcome>,
}

/// The proposals of this node that may be in a log. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct OwnProposals(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    last_id: u64,
    /// The leadership of the last applied entry.
    applied: Leadership,
    waiting: BTreeMap<ProposalId, Proposer>,
}

#[derive(Debug)]
struct Proposer {
    /// The only leadership during which the proposal may enter a log.
    leadership: Leadership,
    notify: oneshot::Sender<Finding>,
}

/// A proposer's wait for a finding. Dropping it frees the registration.
#[derive(Debug)]
pub(crate) struct Registration<'a> {
    proposals: &'a OwnProposals,
    id: ProposalId,
    /// The receiver, which is closed without a finding if the applied entries cannot give one.
    finding: oneshot::Receiver<Finding>,
}

impl Registration<'_> {
    /// Waits for the finding. Returns `None` if there will be none. The future is cancel safe.
    pub(crate) async fn finding(&mut self) -> Option<Finding> {
        if self.finding.is_terminated() {
            return None;
        }
        (&mut self.finding).await.ok()
    }

    /// Returns the finding for a proposal whose entry, if it had one, would be applied by now.
    pub(crate) fn conclude(&mut self) -> Option<Finding> {
        match self.finding.try_recv() {
            Ok(finding) => Some(finding),
            Err(TryRecvError::Empty) => Some(Finding::NeverApplied),
            Err(TryRecvError::Closed) => None,
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.proposals.lock().waiting.remove(&self.id);
    }
}

impl OwnProposals {
    /// Creates an empty set. Ids count up from `random`, so they differ from those of other members
    /// and of this member's earlier processes.
    pub(crate) fn new(random: u64) -> Self {
        let state =
            State { last_id: random, applied: Leadership::default(), waiting: BTreeMap::new() };
        Self(Arc::new(Mutex::new(state)))
    }

    pub(crate) fn next_id(&self) -> ProposalId {
        let mut state = self.lock();
        state.last_id = state.last_id.wrapping_add(1);
        ProposalId::new(state.last_id)
    }

    /// Registers a proposal that is about to be sent. Returns `None` if the leadership is already
    /// over, so that sending is pointless.
    pub(crate) fn register(
        &self,
        id: ProposalId,
        leadership: Leadership,
    ) -> Option<Registration<'_>> {
        let mut state = self.lock();
        if leadership < state.applied {
            return None;
        }

        let (notify, finding) = oneshot::channel();
        state.waiting.insert(id, Proposer { leadership, notify });
        Some(Registration { proposals: self, id, finding })
    }

    pub(crate) fn is_registered(&self, id: ProposalId) -> bool {
        self.lock().waiting.contains_key(&id)
    }

    /// Sends the findings of an applied batch, which contains `entries` and ends with `last`.
    pub(crate) fn applied(&self, entries: Vec<OwnEntry>, last: LogId) {
        let mut state = self.lock();
        for OwnEntry { id, outcome } in entries {
            if let Some(proposer) = state.waiting.remove(&id)
                && let Some(outcome) = outcome
            {
                // The proposer may be giving up at this moment.
                proposer.notify.send(Finding::Applied(outcome)).ok();
            }
        }

        let applied = Leadership::of(last);
        if applied == state.applied {
            return;
        }
        state.applied = applied;
        let over = state.waiting.extract_if(.., |_, proposer| proposer.leadership < applied);
        for (_, proposer) in over {
            proposer.notify.send(Finding::NeverApplied).ok();
        }
    }

    /// Ends all registrations, because a snapshot has replaced entries that this node never saw.
    pub(crate) fn restored(&self) {
        self.lock().waiting.clear();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::{LogIndex, Revision};
    use k3s_server_store::apply::Refusal;

    fn entry(term: u64, leader: u64) -> LogId {
        LogId { term: Term::new(term), leader: NodeId::new(leader), index: LogIndex::new(7) }
    }

    fn bound_to(term: u64, leader: u64) -> Leadership {
        Leadership::of(entry(term, leader))
    }

    fn outcome() -> Outcome {
        Outcome { revision: Revision::new(3), reply: Err(Refusal::NoSpace) }
    }

    #[test]
    fn only_an_entry_of_a_later_leadership_proves_that_a_proposal_is_lost() {
        for (binding, applied, expected) in [
            (bound_to(2, 5), entry(1, 9), Err(TryRecvError::Empty)),
            (bound_to(2, 5), entry(2, 4), Err(TryRecvError::Empty)),
            (bound_to(2, 5), entry(2, 5), Err(TryRecvError::Empty)),
            (bound_to(2, 5), entry(2, 6), Ok(Finding::NeverApplied)),
            (bound_to(2, 5), entry(3, 5), Ok(Finding::NeverApplied)),
        ] {
            let proposals = OwnProposals::new(0);
            let mut registration = proposals.register(proposals.next_id(), binding).unwrap();
            proposals.applied(Vec::new(), applied);
            assert_eq!(registration.finding.try_recv(), expected, "{binding:?} after {applied}");
        }
    }

    #[test]
    fn entry_in_the_same_batch_as_a_later_leadership_is_not_lost() {
        for (outcome, expected) in
            [(Some(outcome()), Ok(Finding::Applied(outcome()))), (None, Err(TryRecvError::Closed))]
        {
            let proposals = OwnProposals::new(0);
            let id = proposals.next_id();
            let mut registration = proposals.register(id, bound_to(2, 5)).unwrap();
            proposals.applied(vec![OwnEntry { id, outcome }], entry(3, 1));
            assert_eq!(registration.finding.try_recv(), expected);
        }
    }

    #[test]
    fn nothing_is_concluded_after_a_snapshot() {
        let proposals = OwnProposals::new(0);
        let mut registration = proposals.register(proposals.next_id(), bound_to(2, 5)).unwrap();
        proposals.restored();
        proposals.applied(Vec::new(), entry(3, 1));
        assert_eq!(registration.conclude(), None);
    }

    #[test]
    fn proposer_that_has_given_up_leaves_nothing_behind() {
        let proposals = OwnProposals::new(u64::MAX);
        let id = proposals.next_id();
        let registration = proposals.register(id, bound_to(2, 5));
        assert!(proposals.is_registered(id));
        drop(registration);
        assert!(!proposals.is_registered(id));
    }

    #[test]
    fn proposal_is_not_sent_to_a_leadership_that_is_over() {
        let proposals = OwnProposals::new(0);
        proposals.applied(Vec::new(), entry(3, 1));
        assert!(proposals.register(proposals.next_id(), bound_to(2, 5)).is_none());
    }
}
