//! Converts a K3s datastore into the store's file, and verifies the result against the source
//! before a server relies on it.
//!
//! Changes are copied in order, with their revisions. The store is then compacted as far as the
//! source was, every record is compared with the source, and the entries that the source has only
//! in its log are applied.
//!
//! The result is what a single server has after a checkpoint: a state that records its last applied
//! entry, and a membership of one. The log begins after that entry ([`super::stage`]), so servers
//! that join later receive their data as a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::compare;
use super::source::{ConversionSource, LoggedEntry};
use super::{ConversionError, ConversionProgress};
use crate::etcd_file::database::DatabaseFacts;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::{LeaseId, LogId, LogIndex, NodeId, Revision, Term};
use k3s_server_cluster::identity::Identity;
use k3s_server_store::apply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{
    DrainOn, HistoryImporter, KeyChange, KeyRange, LeaseRecord, Store, StoreError, StoreOptions,
    StoreView,
};

/// The size of the page cache while the file is filled. Changes arrive in revision order, so key
/// order is random.
const CACHE_BYTES: usize = 16 << 20;

/// The interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Statistics about the imported data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionSummary {
    /// The number of existing keys.
    pub keys: u64,
    /// The number of changes in the history, including the newest of each key.
    pub changes: u64,
    /// The newest revision.
    pub revision: i64,
    /// The last compacted revision, if there was a compaction.
    pub compacted: Option<i64>,
    /// The number of leases that have keys attached.
    pub leases: u64,
    /// The number of keys attached to a lease that the source does not have. They never expire,
    /// just as in the source.
    pub orphans: u64,
    /// The number of entries that the source had only in its log.
    pub from_log: u64,
    /// The bytes in use in the new state, which count against the quota.
    pub bytes: u64,
    /// The names of the source's members, if it has any.
    pub members: Vec<String>,
    /// A warning that the source's last writes may be missing.
    #[serde(rename = "doubt", default, skip_serializing_if = "Option::is_none")]
    pub loss_warning: Option<String>,
    /// The quota that forced the history to be compacted, if that happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shrunk_for: Option<u64>,
}

/// The adjustments for restoring a backup into a cluster that has advanced since.
#[derive(Debug, Default)]
pub struct RestoreAdjustments {
    /// The highest term that a server may have seen.
    pub term: Term,
    /// The highest revision that clients may have seen.
    pub revision: Revision,
    /// The commands that remove the other servers from the restored cluster.
    pub left: Vec<Command>,
    /// The deletions that precede the compaction, so that the history does not keep their values.
    pub erasures: Vec<Command>,
}

/// The node that the new state will belong to.
#[derive(Debug)]
pub struct TargetNode<'a> {
    pub identity: Identity,
    /// The member's name until the server publishes its own details.
    pub name: &'a str,
    /// The adjustments to apply if a backup replaces newer data.
    pub succession: Option<&'a RestoreAdjustments>,
}

/// The number of revisions by which a restored datastore is advanced, like `etcdutl snapshot
/// restore --bump-revision`. It exceeds the writes that any cluster makes between a backup and its
/// restore.
const AHEAD: i64 = 1_000_000_000;

/// Converts `source` into a new state file at `path`. Returns its last applied entry and a summary.
pub async fn convert(
    env: &Env,
    path: &Path,
    drain: DrainOn,
    source: &mut dyn ConversionSource,
    target: &TargetNode<'_>,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<(LogId, ConversionSummary), ConversionError> {
    let store = Store::open(env, path, &StoreOptions { cache_bytes: CACHE_BYTES, drain })?;
    let filled = fill(env, &store, source, target, progress).await;
    let closed = store.close().await;
    let filled = filled?;
    closed?;
    Ok(filled)
}

/// Returns whether a state of this size leaves enough of the quota for further writes.
pub(crate) fn fits(bytes: u64, quota: Option<u64>) -> bool {
    quota.is_none_or(|quota| bytes < quota / 10 * 9)
}

/// Compacts the whole history of a new state that would otherwise be too large. Kubernetes reads
/// only the last few minutes of history, and lists again if a watch finds it compacted.
pub(crate) async fn shrink(
    env: &Env,
    path: &Path,
    drain: DrainOn,
    quota: u64,
    before: ConversionSummary,
) -> Result<ConversionSummary, ConversionError> {
    let store = Store::open(env, path, &StoreOptions { cache_bytes: CACHE_BYTES, drain })?;
    let shrunk = async {
        compact_to(&store, Revision::new(before.revision))?;
        store.defragment().await?;
        store.checkpoint()?.durable().await?;
        store.verify()?;
        summary(&store, before.from_log, before.members)
    };
    let shrunk = shrunk.await;
    let closed = store.close().await;
    let shrunk = shrunk?;
    closed?;
    if !fits(shrunk.bytes, Some(quota)) {
        return Err(ConversionError::Quota { bytes: shrunk.bytes, quota });
    }
    Ok(ConversionSummary { loss_warning: before.loss_warning, shrunk_for: Some(quota), ..shrunk })
}

/// Fills an empty store from `source`, makes it the state of a single server, and verifies it.
async fn fill(
    env: &Env,
    store: &Store,
    source: &mut dyn ConversionSource,
    target: &TargetNode<'_>,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<(LogId, ConversionSummary), ConversionError> {
    let TargetNode { identity, name, succession } = *target;
    let facts = source.facts().clone();

    let mut reported_at = env.clock.now();
    copy_history(store, source, &facts, &mut |step| {
        let now = env.clock.now();
        if now >= reported_at + PROGRESS_INTERVAL {
            reported_at = now;
            progress(step);
        }
    })
    .await?;
    keep_leases(store, &facts)?;

    let (mut applied, from_log) = replay(store, source, &facts, identity.node).await?;
    if let Some(succession) = succession {
        applied.term = applied.term.max(succession.term);
        bump_revision(store, applied, succession).await?;
    }
    let summary = ConversionSummary {
        loss_warning: source.loss_warning(),
        ..summary(store, from_log, facts.members)?
    };

    store.write(|txn| {
        for (member, kind) in txn.alarms().to_vec() {
            txn.clear_alarm(member, kind)?;
        }
        txn.set_cluster_id(identity.cluster);
        txn.set_membership(&single_membership(applied, identity.node, name))?;
        txn.set_applied(applied);
        Ok(())
    })?;
    store.checkpoint()?.durable().await?;

    progress(ConversionProgress::Checking);
    store.verify()?;
    Ok((applied, summary))
}

/// Copies all changes, compacts as the source did, and compares the result with the source.
async fn copy_history(
    store: &Store,
    source: &mut dyn ConversionSource,
    facts: &DatabaseFacts,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<(), ConversionError> {
    let mut importer = HistoryImporter::default();
    loop {
        let page = source.page()?;
        let Some(revision) = page.last().map(|change| change.revision) else { break };
        store.write_ready().await?;
        import_page(store, &mut importer, &page)?;
        progress(ConversionProgress::Converting(percent(revision, facts.last)));
    }
    store.write(|txn| importer.settle(txn))?;

    compact(store, facts)?;
    compare::compare(store, source, &mut |revision| {
        progress(ConversionProgress::Comparing(percent(revision, facts.last)));
    })?;
    Ok(())
}

fn percent(done: i64, all: i64) -> u8 {
    let percent = i128::from(done) * 100 / i128::from(all.max(1));
    u8::try_from(percent.clamp(0, 100)).unwrap_or(100)
}

fn import_page(
    store: &Store,
    importer: &mut HistoryImporter,
    page: &[KeyChange],
) -> Result<(), ConversionError> {
    let refused = store.write(|txn| {
        for change in page {
            if !importer.take(txn, change)? {
                return Ok(Some(change.clone()));
            }
        }
        if importer.is_full() {
            importer.settle(txn)?;
        }
        Ok(None)
    })?;
    match refused {
        None => Ok(()),
        Some(change) => Err(ConversionError::Order {
            key: change.key.escape_ascii().to_string(),
            revision: change.revision,
        }),
    }
}

/// Advances the store to the source's revision, and compacts it as far as the source was or was
/// scheduled to be.
fn compact(store: &Store, facts: &DatabaseFacts) -> Result<(), ConversionError> {
    store.write(|txn| {
        txn.reach(Revision::new(facts.revision));
        Ok(())
    })?;
    if let Some(to) = facts.compacted {
        compact_to(store, Revision::new(to))?;
    }
    Ok(())
}

/// Compacts up to `upto`. A rejection is ignored, because it means that there is nothing left to
/// compact.
fn compact_to(store: &Store, upto: Revision) -> Result<(), StoreError> {
    store.write(|txn| txn.compact(upto).map(drop))
}

/// Advances the revision beyond any that a client has seen, and compacts, so that clients with
/// older revisions get an error and list again.
async fn bump_revision(
    store: &Store,
    applied: LogId,
    succession: &RestoreAdjustments,
) -> Result<(), ConversionError> {
    for command in &succession.erasures {
        store.write(|txn| apply::apply(txn, applied, command).map(drop))?;
    }

    let reached = store.read()?.revision().max(succession.revision);
    let ahead = Revision::new(reached.get().saturating_add(AHEAD));
    store.write(|txn| {
        txn.reach(ahead);
        Ok(())
    })?;
    compact_to(store, ahead)?;
    // Most of the file is free space after the compaction.
    store.defragment().await?;
    for command in &succession.left {
        store.write(|txn| apply::apply(txn, applied, command).map(drop))?;
    }
    Ok(())
}

/// Copies the source's leases. If the source stores none, creates those that its keys refer to.
fn keep_leases(store: &Store, facts: &DatabaseFacts) -> Result<(), StoreError> {
    let leases = match &facts.leases {
        Some(leases) => leases.clone(),
        None => used(store)?.into_keys().map(of_length).collect(),
    };
    for some in leases.chunks(1024) {
        store.write(|txn| some.iter().try_for_each(|lease| txn.set_lease(lease)))?;
    }
    Ok(())
}

const fn of_length(secs: i64) -> LeaseRecord {
    LeaseRecord { id: LeaseId::new(secs), ttl_secs: secs, remaining_secs: 0 }
}

/// Returns the leases that have keys attached, with the number of keys for each.
fn used(store: &Store) -> Result<BTreeMap<i64, u64>, StoreError> {
    let view = store.read()?;
    let mut used = BTreeMap::new();
    view.visit(&KeyRange::From(Bytes::new()), view.revision(), &mut |_, entry| {
        if entry.lease != 0 {
            *used.entry(entry.lease).or_default() += 1;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(used)
}

/// Applies the entries that the source has only in its log. Returns the last entry and the number
/// applied.
async fn replay(
    store: &Store,
    source: &mut dyn ConversionSource,
    facts: &DatabaseFacts,
    node: NodeId,
) -> Result<(LogId, u64), ConversionError> {
    let (term, index) = facts.applied.unwrap_or_default();
    let mut applied =
        LogId { term: term.max(Term::new(1)), leader: node, index: index.max(LogIndex::new(1)) };
    store.write(|txn| {
        let mut alarms = facts.alarms.iter();
        alarms.try_for_each(|(member, kind)| txn.raise_alarm(NodeId::new(*member), *kind))
    })?;
    let mut count = 0;
    while let Some(LoggedEntry { term, index, command }) = source.command()? {
        applied = LogId { term: term.max(applied.term), leader: node, index };
        let Some(command) = command else { continue };
        store.write_ready().await?;
        store.write(|txn| apply::apply(txn, applied, &command).map(drop))?;
        count += 1;
    }
    Ok((applied, count))
}

fn summary(
    store: &Store,
    from_log: u64,
    members: Vec<String>,
) -> Result<ConversionSummary, StoreError> {
    let view = store.read()?;
    let mut keys = 0;
    view.visit(&KeyRange::From(Bytes::new()), view.revision(), &mut |_, _| {
        keys += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    let used = used(store)?;
    let known: BTreeSet<i64> = view.leases()?.iter().map(|lease| lease.id.get()).collect();
    let orphans = used.iter().filter(|(lease, _)| !known.contains(lease)).map(|(_, keys)| keys);
    let compacted = view.compacted_raw();
    Ok(ConversionSummary {
        keys,
        changes: view.counts()?.changes,
        revision: view.revision().get(),
        compacted: (compacted > 0).then_some(compacted),
        leases: used.len() as u64,
        orphans: orphans.sum(),
        from_log,
        bytes: store.size()?.in_use,
        members,
        ..ConversionSummary::default()
    })
}

/// Encodes a membership with this server as the only member, in the state machine's format.
fn single_membership(at: LogId, node: NodeId, name: &str) -> Vec<u8> {
    let id = node.get();
    let member = wire::Member { id, name: name.to_owned(), ..wire::Member::default() };
    let membership =
        wire::Membership { configs: vec![wire::VoterSet { ids: vec![id] }], members: vec![member] };
    let at = wire::LogId { term: at.term.get(), leader: at.leader.get(), index: at.index.get() };
    wire::StoredMembership { log_id: Some(at), membership: Some(membership) }.encode_to_vec()
}
