//! Keeps the writes of one member's Kubernetes API server out of the log.
//!
//! A member is fenced for as long as its [`key`] exists. The leader looks before it appends, so the
//! fence also holds for a member that knows nothing of it, and for writes that were under way when
//! it was cut off. Such a write waits at its member, as it does while there is no leader.
//!
//! # Invariants
//!
//! - A node that has applied the key enforces it: before its own client or watcher hears of it.
//! - Only Kubernetes' writes are held back. The member's datastore takes part as ever.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{AppliedBatch, Follow};
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::{NodeId, Revision};
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{KeyRange, Store, StoreError, View as _};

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
pub(super) fn is_of_kubernetes(command: &Command) -> bool {
    let Command::Txn(txn) = command else { return false };
    txn.compare.iter().any(|compare| compare.key.starts_with(b"/registry/"))
}

/// The fenced members, in memory: a look into the store for every write would cost a commit.
#[derive(Clone)]
pub(super) struct Fences {
    store: Store,
    fenced: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Fences {
    pub(super) fn of(store: &Store) -> Result<Self, StoreError> {
        Ok(Self { store: store.clone(), fenced: Arc::new(Mutex::new(stored(store)?)) })
    }

    pub(super) fn has(&self, member: NodeId) -> bool {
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
