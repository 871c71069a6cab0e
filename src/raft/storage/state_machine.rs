//! Applies committed entries in batches through [`k3s_server_store::apply`], and passes the results
//! to watchers and proposers.
//!
//! Each batch is one store transaction. Its entries become visible together, and before any of
//! their responses is sent.
//!
//! `apply` defines the effect of each command, and `checkpoint` decides when the store becomes
//! durable.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use prost::Message;

use super::checkpoint::CheckpointMark;
use super::log_store;
use crate::own_proposals::{OwnEntry, OwnProposals};
use crate::replication::snapshot::{self, Snapshot, SnapshotData};
use crate::stats::Counters;
use crate::types::{
    self, Entry, EntryReply, Payload, RaftLogId, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::{AppliedBatch, StoreObserver};
use k3s_server_base::announce;
use k3s_server_base::env::io_priority;
use k3s_server_base::env::threads::blocking;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::LogId;
use k3s_server_store::apply::{self, Applied, Operations};
use k3s_server_store::command::{Command, ProposalId};
use k3s_server_store::mvcc::{ReadTxn, Store, StoreError, WriteTxn};
use k3s_server_store::wal::Wal;

/// The maximum number of entries in a store transaction. It is large enough to amortize the
/// transaction's cost, and small enough not to delay responses.
const BATCH_ENTRIES_MAX: usize = 512;
/// The maximum size of a batch. It bounds a transaction's memory, and the message that a
/// watcher receives, which most clients limit to 4 MiB.
const BATCH_BYTES_MAX: u64 = 2 << 20;

/// The maximum size of a batch that is applied directly on the runtime's thread.
const SMALL_ENTRIES_MAX: usize = 64;
const SMALL_BYTES_MAX: usize = 128 << 10;

/// The log counts as busy if more than `BUSY_BYTES` are applied within `LOAD_WINDOW`. The store
/// must then write fast enough for its next checkpoint. Otherwise its writes are throttled, so that
/// they do not delay clients.
const LOAD_WINDOW: Duration = Duration::from_millis(100);
const BUSY_BYTES: usize = 100 << 10;
/// The time for which the store's writes stay throttled after the last entry.
const QUIET: Duration = Duration::from_secs(1);

/// Applies committed entries to the store.
pub struct StateMachine {
    store: Store,
    wal: Wal,
    checkpoint: Arc<CheckpointMark>,
    followers: Vec<Arc<dyn StoreObserver>>,
    counters: Arc<Counters>,
    own_proposals: OwnProposals,
    /// The start of the current measurement window, and the bytes applied since then.
    window: (Instant, usize),
}

/// The openraft instance that uses this state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// One committed entry, and the caller that waits for it.
type Committed = EntryResponder<TypeConfig>;

/// The decoded content of a log entry.
enum Decoded {
    Blank,
    Membership(types::Membership),
    Command(Command, Option<ProposalId>),
}

impl Decoded {
    fn of(entry: Entry) -> Result<(LogId, Self), StoreError> {
        let id = types::log_id(&entry.log_id);
        let decoded = match entry.payload {
            Payload::Blank => Ok(Self::Blank),
            Payload::Membership(membership) => Ok(Self::Membership(membership)),
            Payload::Normal(encoded) => {
                encoded.decode().map(|command| Self::Command(command, encoded.proposal()))
            }
        };
        Ok((id, decoded.map_err(|error| StoreError::Entry { id, what: error.to_string() })?))
    }

    fn touches_many_keys(&self) -> bool {
        matches!(self, Self::Command(command, _) if command.touches_many_keys())
    }

    const fn proposal(&self) -> Option<ProposalId> {
        match self {
            Self::Command(_, id) => *id,
            Self::Blank | Self::Membership(_) => None,
        }
    }
}

/// The result of applying a batch.
#[derive(Default)]
struct Done {
    summary: AppliedBatch,
    /// Whether the cluster's own records may have changed.
    cluster: bool,
    operations: Operations,
    replies: Vec<(ApplyResponder<TypeConfig>, EntryReply)>,
    own_entries: Vec<OwnEntry>,
}

impl StateMachine {
    pub(crate) fn new(
        store: &Store,
        wal: &Wal,
        checkpoint: Arc<CheckpointMark>,
        followers: Vec<Arc<dyn StoreObserver>>,
        counters: Arc<Counters>,
        own_proposals: OwnProposals,
    ) -> Self {
        let window = (counters.now(), 0);
        Self {
            store: store.clone(),
            wal: wal.clone(),
            checkpoint,
            followers,
            counters,
            own_proposals,
            window,
        }
    }

    /// Throttles the store's background writes while the load is low, to leave the card free for
    /// the log.
    fn throttle_store(&mut self, bytes: usize) {
        let now = self.counters.now();
        let (began, applied) = self.window;
        if now.saturating_duration_since(began) < LOAD_WINDOW {
            self.window.1 += bytes;
            return;
        }
        self.window = (now, bytes);
        let until = if applied + bytes < BUSY_BYTES { now + QUIET } else { now };
        self.store.slow_down_until(until);
    }

    /// Defragments the store's file. This runs in openraft's state machine task, so no entry is
    /// applied meanwhile.
    pub(crate) fn defragment(
        &self,
    ) -> impl Future<Output = Result<(), StoreError>> + Send + 'static {
        let store = self.store.clone();
        async move { store.defragment().await.map(drop) }
    }

    /// Reads the cluster's data format from the store, and uses it for this node's writes from now
    /// on.
    fn note_format(&self) -> Result<(), StoreError> {
        let found = apply::format(&self.store.read()?)?;
        if self.counters.format.swap(found.format, Relaxed) < found.format {
            announce!(
                EventId::FormatRaised,
                { fields::COUNT } = found.format,
                "every server runs release {} or a compatible one: data is written in format {} \
                 from now on",
                found.release,
                found.format
            );
        }
        Ok(())
    }

    fn write(&self, batch: Vec<Committed>) -> Result<Done, StoreError> {
        let bytes: usize = batch.iter().map(|(entry, _)| bytes_of(entry)).sum();
        let is_large = SMALL_ENTRIES_MAX < batch.len() || SMALL_BYTES_MAX < bytes;
        let decoded = batch.into_iter().map(|(entry, waiter)| Ok((Decoded::of(entry)?, waiter)));
        let batch = decoded.collect::<Result<Vec<_>, StoreError>>()?;
        let is_long = is_large || batch.iter().any(|((_, decoded), _)| decoded.touches_many_keys());
        if is_long {
            // Publish the earlier writes first, so that readers do not wait for this batch.
            self.store.publish()?;
        }
        let write = || {
            self.store.write_lazily(|txn| {
                let mut done = Done::default();
                for ((id, decoded), waiter) in batch {
                    let reply = done.apply(txn, id, &decoded)?;
                    let own = decoded.proposal().filter(|id| self.own_proposals.is_registered(*id));
                    done.keep_reply(reply, waiter, own);
                }
                Ok(done)
            })
        };
        io_priority::for_client(|| if is_long { blocking(write) } else { write() })
    }

    /// Removes the next batch from the front of `waiting`, and reads its commands from the log.
    /// [`log_store`] explains why openraft's entries lack them.
    fn next_batch(&self, waiting: &mut Vec<Committed>) -> io::Result<Vec<Committed>> {
        if !waiting.iter().any(|(entry, _)| matches!(entry.payload, Payload::Normal(_))) {
            return Ok(std::mem::take(waiting));
        }
        let first = waiting[0].0.log_id;
        let range = first.index()..first.index() + waiting.len() as u64;
        let stored =
            io_priority::for_client(|| log_store::read(&self.wal, range, BATCH_BYTES_MAX))?;
        let is_same = |(read, (wanted, _)): (&Entry, &Committed)| read.log_id == wanted.log_id;
        if stored.is_empty() || !stored.iter().zip(&*waiting).all(is_same) {
            let first = types::log_id(&first);
            return Err(io::Error::other(format!(
                "the log no longer has the committed entries from {first} on"
            )));
        }
        let responders = waiting.drain(..stored.len()).map(|(_, responder)| responder);
        Ok(stored.into_iter().zip(responders).collect())
    }

    /// Writes a batch to the store, notifies the observers, and then responds to the proposers.
    async fn apply_batch(&self, batch: Vec<Committed>) -> Result<(), StoreError> {
        let blocked = io_priority::BlockedClient::enter();
        self.store.write_ready().await?;
        drop(blocked);

        let start = self.counters.now();
        let entries = batch.len() as u64;
        let done = self.write(batch)?;
        if done.cluster {
            self.note_format()?;
        }
        if done.summary.compacted {
            self.checkpoint.compacted(done.summary.applied.index);
        }
        for follower in &self.followers {
            follower.applied(&done.summary);
        }
        self.own_proposals.applied(done.own_entries, done.summary.applied);
        self.counters.count(done.operations);
        self.counters.applied(start, done.summary.applied.index, entries);
        for (responder, reply) in done.replies {
            responder.send(reply);
        }
        Ok(())
    }
}

impl Done {
    fn apply(
        &mut self,
        txn: &mut WriteTxn<'_>,
        id: LogId,
        decoded: &Decoded,
    ) -> Result<EntryReply, StoreError> {
        self.summary.applied = id;
        match decoded {
            Decoded::Blank => {
                txn.set_applied(id);
                Ok(EntryReply(None))
            }
            Decoded::Membership(membership) => {
                let stored = wire::StoredMembership {
                    log_id: Some(types::wire_log_id(id)),
                    membership: Some(types::wire_membership(membership)),
                };
                txn.set_membership(&stored.encode_to_vec())?;
                txn.set_applied(id);
                Ok(EntryReply(None))
            }
            Decoded::Command(command, _) => {
                self.summary.compacted |= matches!(command, Command::Compact(_));
                self.cluster |= matches!(command, Command::Cluster(_));
                let applied = apply::apply(txn, id, command)?;
                Ok(self.note(applied))
            }
        }
    }

    /// Keeps a reply for its receiver. That is openraft if this node appended the entry as the
    /// leader, and otherwise this node's own proposer.
    fn keep_reply(
        &mut self,
        reply: EntryReply,
        waiter: Option<ApplyResponder<TypeConfig>>,
        own: Option<ProposalId>,
    ) {
        let outcome = match waiter {
            Some(waiter) => {
                self.replies.push((waiter, reply));
                None
            }
            None => reply.0,
        };
        if let Some(id) = own {
            self.own_entries.push(OwnEntry { id, outcome });
        }
    }

    fn note(&mut self, applied: Applied) -> EntryReply {
        self.summary.revision = applied.outcome.revision;
        if let Ok(reply) = &applied.outcome.reply {
            self.operations += Operations::of(reply);
        }
        self.summary.leases.extend(applied.leases);
        self.summary.events.extend(applied.events.map(Arc::new));
        EntryReply(Some(applied.outcome))
    }
}

fn bytes_of(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(command) => command.bytes().len(),
        Payload::Blank | Payload::Membership(_) => 0,
    }
}

/// Reads the last applied membership from the store.
pub(crate) fn stored_membership(view: &ReadTxn) -> io::Result<StoredMembership> {
    let Some(bytes) = view.membership().map_err(io::Error::other)? else {
        return Ok(StoredMembership::default());
    };
    let invalid = |error: String| io::Error::new(io::ErrorKind::InvalidData, error);
    let stored =
        wire::StoredMembership::decode(bytes).map_err(|error| invalid(error.to_string()))?;
    let membership =
        types::membership_from_wire(stored.membership.unwrap_or_default()).map_err(invalid)?;
    let log_id = stored.log_id.as_ref().map(|id| types::raft_log_id(types::log_id_from_wire(id)));
    Ok(StoredMembership::new(log_id, membership))
}

/// Wraps a view of the store as an openraft snapshot. No data is copied until the snapshot is read.
fn snapshot_of(view: ReadTxn) -> io::Result<Snapshot> {
    let meta = SnapshotMeta {
        last_log_id: view.applied().map(types::raft_log_id),
        last_membership: stored_membership(&view)?,
    };
    Ok(Snapshot { meta, snapshot: SnapshotData::View(Box::new(view)) })
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Checkpointed;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        let view = self.store.read().map_err(io::Error::other)?;
        let applied = view.applied().filter(|_| !is_planted(Mutant::AppliedTwice));
        Ok((applied.map(types::raft_log_id), stored_membership(&view)?))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        let mut waiting = Vec::new();
        let mut bytes = 0;
        loop {
            while waiting.len() < BATCH_ENTRIES_MAX
                && let Some(item) = entries.next().await
            {
                waiting.push(item?);
            }
            if waiting.is_empty() {
                break;
            }
            let batch = self.next_batch(&mut waiting)?;
            bytes += batch.iter().map(|(entry, _)| bytes_of(entry)).sum::<usize>();
            self.apply_batch(batch).await.map_err(io::Error::other)?;
        }
        self.throttle_store(bytes);
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Checkpointed> {
        Some(Checkpointed { store: self.store.clone(), durable: self.checkpoint.durable() })
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointed {
        Checkpointed { store: self.store.clone(), durable: self.checkpoint.durable() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let received = match snapshot {
            SnapshotData::Received(received) => received,
            SnapshotData::View(view) => {
                snapshot::copy(*view, &self.store).await.map_err(io::Error::other)?
            }
        };
        // Entries that conflict with the snapshot were truncated before this call. The truncation
        // must be durable before the new state is, or a crash would leave those entries after a
        // state that never contained them.
        let _durable = self.wal.flush().await.map_err(io::Error::other)?;
        self.store.adopt(received).await.map_err(io::Error::other)?;
        self.own_proposals.restored();
        if is_planted(Mutant::SnapshotWithoutMembership) {
            self.store.write(|txn| txn.set_membership(&[])).map_err(io::Error::other)?;
        }
        if let Some(last) = &meta.last_log_id {
            self.checkpoint.raise(types::log_id(last));
            self.counters.applied.send_replace(types::log_id(last).index);
        }
        self.note_format().map_err(io::Error::other)?;
        let revision = self.store.read().map_err(io::Error::other)?.revision();
        for follower in &self.followers {
            follower.restored(revision);
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let view = self.store.read().map_err(io::Error::other)?;
        if view.applied().is_none() {
            return Ok(None);
        }
        snapshot_of(view).map(Some)
    }
}

/// A snapshot builder that only reports the last durable checkpoint to openraft, as the limit for
/// purging the log. It builds nothing, because the store's file is the snapshot.
#[derive(Debug)]
pub struct Checkpointed {
    store: Store,
    durable: Option<LogId>,
}

impl RaftSnapshotBuilder<TypeConfig> for Checkpointed {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let view = self.store.read().map_err(io::Error::other)?;
        let mut snapshot = snapshot_of(view)?;
        // The view may be ahead of the durable checkpoint, but the purge must not be.
        let durable = self.durable.map(types::raft_log_id);
        snapshot.meta.last_log_id = snapshot.meta.last_log_id.min(durable);
        Ok(snapshot)
    }
}
