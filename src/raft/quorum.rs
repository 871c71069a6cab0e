//! Counts votes, to decide whether a quorum has agreed and whether a quorum remains after a
//! membership change.
//!
//! # Invariants
//!
//! - A joint membership has two sets of voters, and a quorum needs a majority of each.
//! - Each voter's response counts once, and responses from other nodes are ignored.

use std::collections::BTreeSet;
use std::fmt;

use k3s_server_base::proto::node as wire;
use k3s_server_base::types::NodeId;

/// Returns the size of a quorum of `voters`.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The state of a poll of all voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollResult {
    /// The result depends on voters that have not responded yet.
    Open,
    /// A majority of each voter set has agreed.
    Won,
    /// Too many voters have refused for a quorum to agree.
    Lost,
}

/// The responses of the voters to one poll.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    sets: Vec<BTreeSet<NodeId>>,
    yes: BTreeSet<NodeId>,
    no: BTreeSet<NodeId>,
}

impl Tally {
    /// Creates an empty tally for these voter sets.
    pub(crate) const fn new(sets: Vec<BTreeSet<NodeId>>) -> Self {
        Self { sets, yes: BTreeSet::new(), no: BTreeSet::new() }
    }

    /// Returns the voters of all sets.
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.sets.iter().flatten().copied().collect()
    }

    /// Records the response of `from`. A failed call is recorded as a refusal.
    pub(crate) fn record(&mut self, from: NodeId, yes: bool) {
        if yes {
            self.record_yes(from);
        } else {
            self.record_no(from);
        }
    }

    pub(crate) fn record_yes(&mut self, from: NodeId) {
        self.yes.insert(from);
    }

    pub(crate) fn record_no(&mut self, from: NodeId) {
        self.no.insert(from);
    }

    /// Returns the result of the responses so far.
    pub(crate) fn poll_result(&self) -> PollResult {
        let won =
            |set: &BTreeSet<NodeId>| majority(set.len()) <= set.intersection(&self.yes).count();
        let lost = |set: &BTreeSet<NodeId>| {
            let no = set.iter().filter(|id| self.no.contains(id) && !self.yes.contains(id)).count();
            set.len() - no < majority(set.len())
        };
        if self.sets.is_empty() || self.sets.iter().any(lost) {
            PollResult::Lost
        } else if self.sets.iter().all(won) {
            PollResult::Won
        } else {
            PollResult::Open
        }
    }
}

/// The voter counts before and after a membership change, which explain why it is refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumNumbers {
    /// A description of the change, such as `removing pi-2`.
    pub change: String,
    /// The number of voters before the change.
    pub voters: usize,
    /// The number of current voters that respond.
    pub alive: usize,
    /// The number of voters after the change.
    pub voters_left: usize,
    /// The number of remaining voters that respond.
    pub alive_left: usize,
}

impl QuorumNumbers {
    /// Computes the counts for changing the voters from `before` to `after` while `alive` respond.
    pub(crate) fn of(
        change: String,
        before: &BTreeSet<NodeId>,
        after: &BTreeSet<NodeId>,
        alive: &BTreeSet<NodeId>,
    ) -> Self {
        Self {
            change,
            voters: before.len(),
            alive: before.intersection(alive).count(),
            voters_left: after.len(),
            alive_left: after.intersection(alive).count(),
        }
    }

    /// Returns the size of a quorum after the change.
    pub const fn needed(&self) -> usize {
        majority(self.voters_left)
    }

    /// Returns whether a quorum of responsive voters remains after the change.
    pub const fn keeps_quorum(&self) -> bool {
        0 < self.voters_left && self.needed() <= self.alive_left
    }

    pub(crate) fn to_wire(&self) -> wire::QuorumNumbers {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        wire::QuorumNumbers {
            change: self.change.clone(),
            voters: count(self.voters),
            alive: count(self.alive),
            voters_left: count(self.voters_left),
            alive_left: count(self.alive_left),
        }
    }

    pub(crate) fn of_wire(wire: wire::QuorumNumbers) -> Self {
        let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        Self {
            change: wire.change,
            voters: count(wire.voters),
            alive: count(wire.alive),
            voters_left: count(wire.voters_left),
            alive_left: count(wire.alive_left),
        }
    }
}

impl fmt::Display for QuorumNumbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { change, voters, alive, voters_left, alive_left } = self;
        let plural = if *voters == 1 { "" } else { "s" };
        if *voters_left == 0 {
            return write!(f, "{voters} voter{plural}; {change} leaves none");
        }
        let needed = self.needed();
        write!(
            f,
            "{voters} voter{plural}, {alive} alive; {change} leaves {alive_left} of {voters_left} alive, {needed} needed"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    fn poll_result(sets: &[&[u64]], yes: &[u64], no: &[u64]) -> PollResult {
        let mut tally = Tally::new(sets.iter().map(|set| ids(set)).collect());
        yes.iter().for_each(|id| tally.record(NodeId::new(*id), true));
        no.iter().for_each(|id| tally.record(NodeId::new(*id), false));
        tally.poll_result()
    }

    #[test]
    fn majority_of_every_set_decides() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[3, 4, 5]];
        for (sets, yes, no, expected) in [
            (three, &[1][..], &[][..], PollResult::Open),
            (three, &[1, 3], &[], PollResult::Won),
            (three, &[1], &[2], PollResult::Open),
            (three, &[1], &[2, 3], PollResult::Lost),
            (three, &[1, 9, 8], &[], PollResult::Open),
            (joint, &[1, 2, 3], &[], PollResult::Open),
            (joint, &[1, 3, 4], &[], PollResult::Won),
            (joint, &[1, 2, 3], &[4, 5], PollResult::Lost),
            (&[&[1]], &[1], &[], PollResult::Won),
            (&[], &[1], &[], PollResult::Lost),
            (&[&[1, 2]], &[1], &[], PollResult::Open),
        ] {
            assert_eq!(poll_result(sets, yes, no), expected, "{sets:?} yes {yes:?} no {no:?}");
        }
    }

    #[test]
    fn response_counts_once_and_agreement_is_final() {
        assert_eq!(poll_result(&[&[1, 2, 3]], &[1, 1, 1], &[]), PollResult::Open);
        assert_eq!(poll_result(&[&[1, 2, 3]], &[1, 2], &[2, 3]), PollResult::Won);
    }

    #[test]
    fn change_that_loses_the_quorum_is_reported_with_its_counts() {
        let numbers = |after: &[u64], alive: &[u64]| {
            QuorumNumbers::of(
                "removing pi-2".to_owned(),
                &ids(&[1, 2, 3]),
                &ids(after),
                &ids(alive),
            )
        };
        let live_one = numbers(&[1, 3], &[1, 2]);
        assert!(!live_one.keeps_quorum());
        assert_eq!(
            live_one.to_string(),
            "3 voters, 2 alive; removing pi-2 leaves 1 of 2 alive, 2 needed"
        );
        assert!(numbers(&[1, 3], &[1, 3]).keeps_quorum(), "the dead one of three");
        assert!(numbers(&[1, 3], &[1, 2, 3]).keeps_quorum());
        let last = QuorumNumbers::of("removing pi-1".to_owned(), &ids(&[1]), &ids(&[]), &ids(&[1]));
        assert!(!last.keeps_quorum());
        assert_eq!(last.to_string(), "1 voter; removing pi-1 leaves none");
        assert_eq!(QuorumNumbers::of_wire(live_one.to_wire()), live_one);
    }
}
