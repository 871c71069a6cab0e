//! A model of the expected contents of a log directory. The model is built from the bytes that
//! reached the card, independently of the code that wrote them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use k3s_server::types::{LogId, NodeId, Vote};
use k3s_server::wal::LogRecord;

use crate::membership::Voters;

/// A log entry, reduced to what the checks need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntrySummary {
    pub(crate) id: LogId,
    pub(crate) payload_hash: u64,
}

/// The result of replaying the records of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogModel {
    pub(crate) vote: Option<Vote>,
    pub(crate) entries: BTreeMap<u64, EntrySummary>,
    /// The last entry that was purged from the log because a checkpoint covers it.
    pub(crate) purged: Option<LogId>,
    /// The memberships by log index. They are kept when their entries are purged.
    pub(crate) memberships: BTreeMap<u64, Voters>,
}

/// Returns the key by which votes are ordered. Within one term, openraft lets the candidate with
/// the higher id win.
pub(crate) fn rank(vote: Vote) -> (u64, NodeId) {
    (vote.term.get(), vote.node)
}

/// Returns the hash of an entry's payload.
pub(crate) fn hash_of(payload: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    payload.hash(&mut hasher);
    hasher.finish()
}

impl LogModel {
    /// Replays one record.
    pub(crate) fn apply(&mut self, record: &LogRecord) {
        match record {
            LogRecord::Entry { id, payload } => {
                let index = id.index.get();
                let held = EntrySummary { id: *id, payload_hash: hash_of(payload) };
                if self.entries.get(&index) != Some(&held) {
                    self.truncate_from(index);
                    self.entries.insert(index, held);
                }
                if let Some(voters) = Voters::of_payload(payload) {
                    self.memberships.insert(index, voters);
                }
            }
            LogRecord::Vote(vote) => self.vote = Some(*vote),
            LogRecord::Committed(_) => {}
            LogRecord::TruncateAfter(last) => {
                self.truncate_from(last.map_or(0, |last| last.index.get() + 1));
            }
            LogRecord::Purge(upto) => self.purge(*upto),
        }
    }

    fn truncate_from(&mut self, index: u64) {
        self.entries.split_off(&index);
        self.memberships.split_off(&index);
    }

    fn purge(&mut self, upto: LogId) {
        let kept = self.entries.split_off(&(upto.index.get() + 1));
        self.entries = kept;
        if self.purged.is_none_or(|purged| purged.index < upto.index) {
            self.purged = Some(upto);
        }
    }

    /// Drops the entries from `index` on and replaces the vote, after the last frame was lost.
    pub(crate) fn forget_from(&mut self, index: Option<u64>, vote: Option<Vote>) {
        if let Some(index) = index {
            self.truncate_from(index);
        }
        self.vote = vote;
    }

    /// Returns the id of the entry at `index`, if it is known.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        match self.entries.get(&index) {
            Some(held) => Some(held.id),
            None => self.purged.filter(|purged| purged.index.get() == index),
        }
    }

    /// Returns whether the log contains this entry, or a checkpoint covers it.
    pub(crate) fn holds(&self, id: LogId) -> bool {
        self.purged.is_some_and(|purged| id.index <= purged.index)
            || self.entries.get(&id.index.get()).is_some_and(|held| held.id == id)
    }

    /// Returns the id of the last entry, which may have been purged.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|held| held.id).or(self.purged)
    }
}
