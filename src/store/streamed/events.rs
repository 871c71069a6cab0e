//! Reads a watcher's events of one revision in portions. A delete of a prefix makes such a
//! revision, and its previous values can be as large as the store.

use std::ops::ControlFlow;

use prost::Message as _;

use super::portion::Portion;
use crate::mvcc::{KeyRange, ReadTxn, RevisionPosition, StoreError};
use crate::watch::WatcherOptions;
use k3s_server_base::types::Revision;

/// The protobuf field number of `events` in a `WatchResponse`.
const EVENTS: u32 = 11;

/// The position in the events of one revision.
#[derive(Debug)]
pub(super) struct EventCursor {
    next: RevisionPosition,
    range: KeyRange,
    options: WatcherOptions,
}

impl EventCursor {
    pub(super) const fn new(revision: Revision, range: KeyRange, options: WatcherOptions) -> Self {
        Self { next: RevisionPosition { main: revision.get(), sub: 0 }, range, options }
    }

    /// Returns the highest revision to which the store may be compacted without affecting the
    /// events or their previous values.
    pub(super) const fn oldest_revision(&self) -> i64 {
        self.next.main - 1
    }

    /// Adds as many events as fit. Returns `true` at the end of the revision, and then starts over.
    pub(super) fn read(
        &mut self,
        view: &ReadTxn,
        portion: &mut Portion,
    ) -> Result<bool, StoreError> {
        let main = self.next.main;
        let mut stopped_at = None;
        view.changes(self.next, &mut |change| {
            if main < change.at.main {
                return Ok(ControlFlow::Break(()));
            }
            if !self.range.contains(change.key()) || !self.options.wants(change.kind()) {
                return Ok(ControlFlow::Continue(()));
            }
            let mut event = change.event();
            if self.options.wants_previous(&event) {
                event.prev_kv = view.previous(change.key(), Revision::new(main))?;
            }
            if portion.add_message(EVENTS, event.encoded_len(), |piece| event.encode_raw(piece)) {
                return Ok(ControlFlow::Continue(()));
            }
            stopped_at = Some(change.at.sub);
            Ok(ControlFlow::Break(()))
        })?;
        self.next.sub = stopped_at.unwrap_or(0);
        Ok(stopped_at.is_none())
    }
}
