//! Keeps the writes of one member's Kubernetes API server out of the log.
//!
//! A member is fenced for as long as its [`key`] exists. The leader looks before it appends, so the
//! fence also holds for a member that knows nothing of it, and for writes that were under way when
//! it was cut off. Such a write waits at its member, as it does while there is no leader.
//!
//! # Invariants
//!
//! - A node that has applied the key enforces it: before its own client or watcher hears of it.
//! - A new leader appends no write of Kubernetes before it has applied the entries of its
//!   predecessors, among which a fence may be. None could be committed sooner.
//! - Only Kubernetes' writes are held back. The member's datastore takes part as ever.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{AppliedBatch, Follow, Node, Role, Status};
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::{LogIndex, NodeId, Revision, Term};
use k3s_server_store::command::{Command, Encoded};
use k3s_server_store::mvcc::{KeyRange, Store, StoreError, StoreView as _};

const PREFIX: &str = "/k3s-server/fence/";

/// The first key after all that have the prefix.
const END: &str = "/k3s-server/fence0";

/// The key that fences a member.
pub fn key(member: NodeId) -> Bytes {
    format!("{PREFIX}{member}").into()
}

fn member_of(key: &[u8]) -> Option<NodeId> {
    let id = str::from_utf8(key.strip_prefix(PREFIX.as_bytes())?).ok()?;
    u64::from_str_radix(id, 16).ok().map(NodeId::new)
}

/// An API server writes nothing without comparing the object's revision.
pub(crate) fn is_of_kubernetes(encoded: &Encoded) -> bool {
    let Ok(Command::Txn(txn)) = encoded.decode() else { return false };
    txn.compare.iter().any(|compare| compare.key.starts_with(b"/registry/"))
}

impl Node {
    /// Whether a command of this member must stay out of this node's log.
    pub(crate) async fn fences_off(&self, member: NodeId, encoded: &Encoded) -> bool {
        let status = self.status();
        if status.role != Role::Leader {
            return is_of_kubernetes(encoded);
        }
        let inherited = self.fences().inherited(&status);
        let is_behind = *self.counters().applied.borrow() < inherited;
        if !(is_behind || self.is_fenced(member)) || !is_of_kubernetes(encoded) {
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

/// The fenced members, in memory: a look into the store for every write would cost a commit.
#[derive(Clone)]
pub(crate) struct Fences {
    store: Store,
    fenced: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The end of the log when this node was first seen to lead in a term.
    inherited: Arc<Mutex<Option<(Term, LogIndex)>>>,
}

impl Fences {
    pub(crate) fn of(store: &Store) -> Result<Self, StoreError> {
        let fenced = Arc::new(Mutex::new(stored(store)?));
        Ok(Self { store: store.clone(), fenced, inherited: Arc::default() })
    }

    /// An index that no entry of an earlier leader lies beyond.
    fn inherited(&self, leader: &Status) -> LogIndex {
        let mut known = self.inherited.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(term, _)| *term != leader.term);
        known.get_or_insert((leader.term, leader.last_index)).1
    }

    pub(crate) fn has(&self, member: NodeId) -> bool {
        self.fenced().contains(&member)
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

impl Follow for Fences {
    fn applied(&self, batch: &AppliedBatch) {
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
        // A store that cannot be read stops the node by its own channel.
        if let Ok(fenced) = stored(&self.store) {
            *self.fenced() = fenced;
        }
    }
}
