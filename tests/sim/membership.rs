//! Decodes the voters from a membership entry, independently of the code under test.

use std::collections::BTreeSet;

use k3s_server::proto::node as wire;
use prost::Message;

/// The first byte of a membership entry.
const MEMBERSHIP: u8 = 0x80;

/// The voters of a membership: one set, or two during a change. A quorum needs a majority of each
/// set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voters(Vec<BTreeSet<u64>>);

impl Voters {
    /// Decodes an entry's payload. Returns `None` if the entry is not a membership.
    pub(crate) fn of_payload(payload: &[u8]) -> Option<Self> {
        let (first, rest) = payload.split_first()?;
        if *first != MEMBERSHIP {
            return None;
        }
        wire::Membership::decode(rest).ok().map(|membership| Self::of_wire(&membership))
    }

    fn of_wire(membership: &wire::Membership) -> Self {
        let sets = membership.configs.iter().map(|set| set.ids.iter().copied().collect());
        Self(sets.collect())
    }

    /// Returns whether the nodes for which `has` is true are a majority of every set.
    pub(crate) fn is_quorum(&self, has: impl Fn(u64) -> bool) -> bool {
        !self.0.is_empty()
            && self.0.iter().all(|set| {
                let votes = set.iter().filter(|id| has(**id)).count();
                set.len() < 2 * votes
            })
    }

    /// Returns the ids of the voters in all sets.
    pub(crate) fn ids(&self) -> BTreeSet<u64> {
        self.0.iter().flatten().copied().collect()
    }
}
