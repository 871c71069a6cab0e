//! Numbers the deletions that a watch delivers, and queues those that may need a record.

use std::collections::VecDeque;

use super::format::{Cursor, REQUEST_KEY};
use crate::kinds;
use k3s_server_k3s::objects::registry::{self, RegistryKey};

/// The length at which the queue takes no further response. The server keeps the later deletions in
/// its history.
const LENGTH_MAX: usize = 4_096;

/// The length of the longest key that the API server can make.
const KEY_BYTES_MAX: usize = 2_048;

pub(super) struct DeletedKey {
    pub(super) position: Cursor,
    pub(super) key: String,
}

/// The deletions that have no record yet, oldest first.
#[derive(Default)]
pub(super) struct Backlog {
    queue: VecDeque<DeletedKey>,
    /// The position after the last deletion that any watch has delivered.
    known_until: Cursor,
    /// The position after the last deletion of the current watch.
    watched_until: Cursor,
}

impl Backlog {
    /// Returns the revision at which a new watch has to begin, given the stored cursor.
    pub(super) fn restart(&mut self, stored: Cursor) -> i64 {
        self.known_until = self.known_until.max(stored);
        self.watched_until = Cursor::default();
        self.known_until.revision.max(1)
    }

    /// Adds the next deletion of the watch. Kubernetes never deletes and writes in one revision, so
    /// the number of a deletion within its revision is also that of its change.
    pub(super) fn add(&mut self, revision: i64, key: &[u8]) {
        let position = self.watched_until.max(Cursor { revision, sub: 0 });
        self.watched_until = Cursor { sub: position.sub.saturating_add(1), ..position };
        if position < self.known_until {
            return;
        }

        self.known_until = self.watched_until;
        if let Ok(key) = str::from_utf8(key)
            && may_need_record(key)
        {
            self.queue.push_back(DeletedKey { position, key: key.to_owned() });
        }
    }

    /// Notes that the watch has delivered all deletions of its last revision.
    pub(super) fn end_revision(&mut self) {
        let next = Cursor { revision: self.watched_until.revision + 1, sub: 0 };
        self.known_until = self.known_until.max(next);
    }

    /// Returns the cursor that passes a queued deletion, and with the last one its whole revision.
    pub(super) fn cursor_after(&self, position: Cursor) -> Cursor {
        let following = self.queue.partition_point(|deleted| deleted.position <= position);
        let next = self.queue.get(following).map_or(self.known_until, |deleted| deleted.position);
        next.min(Cursor { revision: position.revision + 1, sub: 0 })
    }

    pub(super) fn drop_before(&mut self, cursor: Cursor) {
        while self.queue.pop_front_if(|deleted| deleted.position < cursor).is_some() {}
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &DeletedKey> {
        self.queue.iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= LENGTH_MAX
    }
}

fn may_need_record(key: &str) -> bool {
    let Some(parts) = RegistryKey::parse(key) else { return key == REQUEST_KEY };
    key.len() <= KEY_BYTES_MAX
        && !kinds::is_of_the_cluster(&parts)
        && kinds::omission_by_key(&parts).is_none()
        && parts.resource != registry::VOLUMES
}
