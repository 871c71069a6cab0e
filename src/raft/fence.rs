//! Keeps the writes of one member's Kubernetes API server out of the log.
//!
//! A member is fenced for as long as its [`key`] exists. The leader checks the fence before it
//! appends an entry. The fence therefore also applies to a member that does not know about it, and
//! to writes that were in flight when the member was partitioned. A fenced write waits on its
//! member, as it would if there were no leader.
//!
//! # Invariants
//!
//! - A node that has applied the key enforces the fence before any of its clients or watchers can
//!   see the key.
//! - A new leader appends no Kubernetes write until it has applied the entries of earlier leaders,
//!   which may contain a fence. This adds no delay, because no write could be committed sooner.
//! - Only Kubernetes writes are blocked. The member's datastore participates in Raft as usual.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{AppliedBatch, Node, Role, Status, StoreObserver};
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::{LogIndex, NodeId, Revision, Term};
use k3s_server_store::command::{Command, Encoded};
use k3s_server_store::mvcc::{KeyRange, Store, StoreError, StoreView as _};

const PREFIX: &str = "/k3s-server/fence/";

/// The exclusive end of the range of fence keys.
const END: &str = "/k3s-server/fence0";

/// Returns the key whose existence fences a member.
pub fn key(member: NodeId) -> Bytes {
    format!("{PREFIX}{member}").into()
}

fn member_of(key: &[u8]) -> Option<NodeId> {
    let id = str::from_utf8(key.strip_prefix(PREFIX.as_bytes())?).ok()?;
    u64::from_str_radix(id, 16).ok().map(NodeId::new)
}

/// Returns whether a command is a write by a Kubernetes API server. Every such write is a
/// transaction that compares the revision of a key under `/registry/`.
pub(crate) fn is_kubernetes_write(encoded: &Encoded) -> bool {
    let Ok(Command::Txn(txn)) = encoded.decode() else { return false };
    txn.compare.iter().any(|compare| compare.key.starts_with(b"/registry/"))
}

impl Node {
    /// Returns whether a command from `member` must be kept out of this node's log. A new leader
    /// first waits until it has applied the entries of earlier leaders.
    pub(crate) async fn is_blocked_by_fence(&self, member: NodeId, encoded: &Encoded) -> bool {
        let status = self.status();
        if status.role != Role::Leader {
            return is_kubernetes_write(encoded);
        }
        let inherited = self.fences().inherited(&status);
        let is_behind = *self.counters().applied.borrow() < inherited;
        if !(is_behind || self.is_fenced(member)) || !is_kubernetes_write(encoded) {
            return false;
        }
        let mut changes = self.watch_status();
        tokio::select! {
            biased;
            _ = changes.wait_for(|now| (now.role, now.term) != (status.role, status.term)) => true,
            applied = self.wait_applied(inherited) => applied.is_err() || self.is_fenced(member),
        }
    }
}

/// The set of fenced members. It is cached in memory, because reading the store for every write
/// would force a store commit each time.
#[derive(Clone)]
pub(crate) struct Fences {
    store: Store,
    fenced: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The current term, and the last log index when this node was first seen as its leader.
    inherited: Arc<Mutex<Option<(Term, LogIndex)>>>,
}

impl Fences {
    pub(crate) fn of(store: &Store) -> Result<Self, StoreError> {
        let fenced = Arc::new(Mutex::new(stored(store)?));
        Ok(Self { store: store.clone(), fenced, inherited: Arc::default() })
    }

    /// Returns an upper bound for the indexes of the entries that earlier leaders wrote.
    fn inherited(&self, leader: &Status) -> LogIndex {
        let mut known = self.inherited.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(term, _)| *term != leader.term);
        known.get_or_insert((leader.term, leader.last_index)).1
    }

    pub(crate) fn has(&self, member: NodeId) -> bool {
        self.fenced().contains(&member)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.fenced().is_empty()
    }

    fn fenced(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.fenced.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stored(store: &Store) -> Result<BTreeSet<NodeId>, StoreError> {
    let view = store.read()?;
    let found = view.scan(&KeyRange::Span(PREFIX.into(), END.into()), view.revision(), None)?;
    Ok(found.kvs.iter().filter_map(|kv| member_of(&kv.key)).collect())
}

impl StoreObserver for Fences {
    fn applied(&self, batch: &AppliedBatch) {
        if batch.events.iter().any(|revision| revision.are_omitted()) {
            return self.restored(batch.revision);
        }
        for event in batch.events.iter().flat_map(|revision| &revision.events) {
            let Some(member) = event.kv.as_ref().and_then(|kv| member_of(&kv.key)) else {
                continue;
            };
            match event.r#type() {
                EventType::Put => self.fenced().insert(member),
                EventType::Delete => self.fenced().remove(&member),
            };
        }
    }

    fn restored(&self, _revision: Revision) {
        // A read error can be ignored here, because the store's failure channel stops the node.
        if let Ok(fenced) = stored(&self.store) {
            *self.fenced() = fenced;
        }
    }
}
