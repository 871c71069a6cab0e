//! What a node knows of the other sides of a reset, and what the owner has told it about them.
//! In memory: all of it is asked for again, or runs out, within minutes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use k3s_server_base::proto::node::OtherSide;
use k3s_server_base::types::NodeId;

use k3s_server_raft::Member;

/// A node of another side that has not answered for so long is taken to be off.
const SILENT_MAX: Duration = Duration::from_secs(45);

/// For so long after a restore was announced, no other server may begin one.
pub const RESTORE_EXPECTED: Duration = Duration::from_secs(60);

/// An order to yield that could not be carried out by then is void.
pub const YIELD_MAX: Duration = Duration::from_secs(60);

/// A node that serves on another side.
#[derive(Clone, Debug, PartialEq)]
pub struct Split {
    /// Where it answers.
    pub place: Member,
    /// Its side.
    pub side: OtherSide,
    /// The reset that separates the two.
    pub words: String,
    /// This node joins that side unless it has a quorum.
    pub is_call: bool,
    /// When it said so.
    pub heard: Instant,
}

#[derive(Debug, Default)]
struct Known {
    splits: BTreeMap<NodeId, Split>,
    restore: Option<(String, Instant)>,
    yields_to: Option<(u64, Instant)>,
}

/// The other sides of a restore or reset that this server has heard of.
#[derive(Debug, Default)]
pub struct Splits(Mutex<Known>);

impl Splits {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node has answered; `None`: it is on this side, or does not serve.
    pub(super) fn note(&self, node: NodeId, split: Option<Split>) {
        match split {
            Some(split) => self.lock().splits.insert(node, split),
            None => self.lock().splits.remove(&node),
        };
    }

    /// The nodes that were heard lately.
    pub fn all(&self, now: Instant) -> Vec<Split> {
        let mut known = self.lock();
        known.splits.retain(|_, split| now < split.heard + SILENT_MAX);
        known.splits.values().cloned().collect()
    }

    /// Their sides, each once.
    pub fn sides(&self, now: Instant) -> Vec<OtherSide> {
        let by_id = self.all(now).into_iter().map(|split| (split.side.id, split.side));
        by_id.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// The server `on` announces a restore, unless the name is empty. Returns whose is expected.
    pub(super) fn expect_restore(&self, on: &str, now: Instant) -> String {
        let restore = &mut self.lock().restore;
        restore.take_if(|(_, until)| *until <= now);
        if !on.is_empty() && restore.as_ref().is_none_or(|(name, _)| name == on) {
            *restore = Some((on.to_owned(), now + RESTORE_EXPECTED));
        }
        restore.as_ref().map(|(name, _)| name.clone()).unwrap_or_default()
    }

    pub(super) fn yield_to(&self, side: u64, now: Instant) {
        self.lock().yields_to = Some((side, now + YIELD_MAX));
    }

    pub(super) fn yields_to(&self, now: Instant) -> Option<u64> {
        self.lock().yields_to.filter(|(_, until)| now < *until).map(|(side, _)| side)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_restore_is_expected_at_a_time_and_not_for_ever() {
        let (splits, now) = (Splits::default(), Instant::now());
        assert_eq!(splits.expect_restore("", now), "");
        assert_eq!(splits.expect_restore("pi-1", now), "pi-1");
        assert_eq!(splits.expect_restore("pi-2", now + RESTORE_EXPECTED / 2), "pi-1");
        assert_eq!(splits.expect_restore("pi-2", now + RESTORE_EXPECTED), "pi-2");
    }
}
