//! Makes the store's file out of a datastore of K3s, and holds the one against the other before
//! a server relies on it.
//!
//! Changes are taken over in their order, with their revisions; then what the datastore had
//! compacted is compacted, every record is compared with the source, and the entries that the
//! source has only in its log are applied.
//!
//! The result is what a single server has after a checkpoint: a state that says up to which entry
//! it goes, and a membership of one. The log begins after that entry ([`super::stage`]), so servers
//! that join later get their data from the state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::compare;
use super::source::{ImportSource, LoggedEntry};
use super::{ImportError, ImportProgress};
use crate::etcd_file::database::DatabaseFacts;
use k3s_server_base::env::Env;
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::{LeaseId, LogId, LogIndex, NodeId, Revision, Term};
use k3s_server_cluster::identity::Identity;
use k3s_server_store::apply;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::{
    DrainOn, KeyChange, KeyRange, LeaseRecord, Store, StoreError, StoreOptions, StoreView, Takeover,
};

/// Page cache of the file while it is filled: changes come in order, keys do not.
const CACHE_BYTES: usize = 16 << 20;

/// How often progress is told.
const TELL_EVERY: Duration = Duration::from_secs(2);

/// What came over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Keys that exist.
    pub keys: u64,
    /// Changes that can be read, the newest of each key included.
    pub changes: u64,
    /// The newest revision.
    pub revision: i64,
    /// The last compacted revision, if there was a compaction.
    pub compacted: Option<i64>,
    /// Leases that keys hang on.
    pub leases: u64,
    /// Keys that hang on a lease which the datastore does not know: they stay for ever, as they
    /// would have there.
    pub orphans: u64,
    /// Entries that the datastore had in its log only.
    pub from_log: u64,
    /// Length of the new state's file.
    pub bytes: u64,
    /// Names of the datastore's members, where it has any.
    pub members: Vec<String>,
    /// Why the datastore's last writes may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<String>,
    /// The quota for which its history was dropped, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shrunk_for: Option<u64>,
}

/// What follows the data of a backup in a cluster that has gone further since.
#[derive(Debug, Default)]
pub struct Succession {
    /// The highest term that a server may have seen.
    pub term: Term,
    /// The highest revision that clients may have seen.
    pub revision: Revision,
    /// Leaves the other servers behind.
    pub left: Vec<Command>,
}

/// Whose the new state is.
#[derive(Debug)]
pub struct TargetNode<'a> {
    /// The server.
    pub identity: Identity,
    /// What the cluster shall call it until it says more itself.
    pub name: &'a str,
    /// For a backup that takes the place of newer data.
    pub succession: Option<&'a Succession>,
}

/// By so much a restored datastore is ahead of its backup: more writes than any cluster makes
/// between a backup and its use. As `etcdutl snapshot restore --bump-revision`.
const AHEAD: i64 = 1_000_000_000;

/// Fills a new file.
pub async fn convert(
    env: &Env,
    path: &Path,
    drain: DrainOn,
    source: &mut dyn ImportSource,
    heir: &TargetNode<'_>,
    progress: &mut dyn FnMut(ImportProgress),
) -> Result<(LogId, Summary), ImportError> {
    let store = Store::open(env, path, &StoreOptions { cache_bytes: CACHE_BYTES, drain })?;
    let filled = fill(env, &store, source, heir, progress).await;
    let closed = store.close().await;
    let filled = filled?;
    closed?;
    Ok(filled)
}

/// Whether a state of this length takes writes for a while.
pub(super) fn fits(bytes: u64, quota: Option<u64>) -> bool {
    quota.is_none_or(|quota| bytes < quota / 10 * 9)
}

/// Drops the history of a new state that is too large with it. Kubernetes reads none that is older
/// than minutes, and lists again where a watch finds it compacted.
pub(super) async fn shrink(
    env: &Env,
    path: &Path,
    drain: DrainOn,
    quota: u64,
    before: Summary,
) -> Result<Summary, ImportError> {
    let store = Store::open(env, path, &StoreOptions { cache_bytes: CACHE_BYTES, drain })?;
    let shrunk = async {
        forget(&store, Revision::new(before.revision))?;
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
        return Err(ImportError::Quota { bytes: shrunk.bytes, quota });
    }
    Ok(Summary { doubt: before.doubt, shrunk_for: Some(quota), ..shrunk })
}

async fn fill(
    env: &Env,
    store: &Store,
    source: &mut dyn ImportSource,
    heir: &TargetNode<'_>,
    progress: &mut dyn FnMut(ImportProgress),
) -> Result<(LogId, Summary), ImportError> {
    let TargetNode { identity, name, succession } = *heir;
    let facts = source.facts().clone();
    let mut told = env.clock.now();
    let mut tell = |progress_of: fn(u8) -> ImportProgress, revision: i64| {
        let now = env.clock.now();
        if told + TELL_EVERY <= now {
            told = now;
            progress(progress_of(percent(revision, facts.last)));
        }
    };
    let mut takeover = Takeover::default();
    loop {
        let page = source.page()?;
        let Some(last) = page.last().map(|change| change.revision) else { break };
        store.eased().await?;
        take_over(store, &mut takeover, &page)?;
        tell(ImportProgress::Converting, last);
    }
    store.write(|txn| takeover.settle(txn))?;
    compact(store, &facts)?;
    compare::compare(store, source, &mut |revision| tell(ImportProgress::Comparing, revision))?;
    keep_leases(store, &facts)?;
    let (mut applied, from_log) = replay(store, source, &facts, identity.node).await?;
    if let Some(succession) = succession {
        applied.term = applied.term.max(succession.term);
        go_ahead(store, applied, succession).await?;
    }
    let summary = Summary { doubt: source.doubt(), ..summary(store, from_log, facts.members)? };
    store.write(|txn| {
        for (member, kind) in txn.alarms().to_vec() {
            txn.clear_alarm(member, kind)?;
        }
        txn.set_cluster_id(identity.cluster);
        txn.set_membership(&alone(applied, identity.node, name))?;
        txn.set_applied(applied);
        Ok(())
    })?;
    store.checkpoint()?.durable().await?;
    progress(ImportProgress::Checking);
    store.verify()?;
    Ok((applied, summary))
}

fn percent(done: i64, all: i64) -> u8 {
    let percent = i128::from(done) * 100 / i128::from(all.max(1));
    u8::try_from(percent.clamp(0, 100)).unwrap_or(100)
}

fn take_over(
    store: &Store,
    takeover: &mut Takeover,
    page: &[KeyChange],
) -> Result<(), ImportError> {
    let refused = store.write(|txn| {
        for change in page {
            if !takeover.take(txn, change)? {
                return Ok(Some(change.clone()));
            }
        }
        if takeover.is_full() {
            takeover.settle(txn)?;
        }
        Ok(None)
    })?;
    match refused {
        None => Ok(()),
        Some(change) => Err(ImportError::Order {
            key: change.key.escape_ascii().to_string(),
            revision: change.revision,
        }),
    }
}

/// Forgets what the datastore had forgotten, or was about to.
fn compact(store: &Store, facts: &DatabaseFacts) -> Result<(), ImportError> {
    store.write(|txn| {
        txn.reach(Revision::new(facts.revision));
        Ok(())
    })?;
    if let Some(to) = facts.compacted {
        forget(store, Revision::new(to))?;
    }
    Ok(())
}

/// Refused where nothing is left to forget, and then it need not.
fn forget(store: &Store, upto: Revision) -> Result<(), StoreError> {
    store.write(|txn| txn.compact(upto).map(drop))
}

/// Takes the revision where no client has been, and says so to those who remember older ones.
async fn go_ahead(
    store: &Store,
    applied: LogId,
    succession: &Succession,
) -> Result<(), ImportError> {
    let reached = store.read()?.revision().max(succession.revision);
    let ahead = Revision::new(reached.get().saturating_add(AHEAD));
    store.write(|txn| {
        txn.reach(ahead);
        Ok(())
    })?;
    forget(store, ahead)?;
    // Most of the file is free now.
    store.defragment().await?;
    for command in &succession.left {
        store.write(|txn| apply::apply(txn, applied, command).map(drop))?;
    }
    Ok(())
}

/// All leases that the datastore has; where it has none, those that its keys hang on.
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

/// Leases that keys hang on, and how many keys.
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

/// Applies what the datastore has in its log only. Returns the last entry, and how many there were.
async fn replay(
    store: &Store,
    source: &mut dyn ImportSource,
    facts: &DatabaseFacts,
    node: NodeId,
) -> Result<(LogId, u64), ImportError> {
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
        store.eased().await?;
        store.write(|txn| apply::apply(txn, applied, &command).map(drop))?;
        count += 1;
    }
    Ok((applied, count))
}

fn summary(store: &Store, from_log: u64, members: Vec<String>) -> Result<Summary, StoreError> {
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
    Ok(Summary {
        keys,
        changes: view.counts()?.changes,
        revision: view.revision().get(),
        compacted: (0 < compacted).then_some(compacted),
        leases: used.len() as u64,
        orphans: orphans.sum(),
        from_log,
        bytes: store.size()?.total,
        members,
        ..Summary::default()
    })
}

/// A membership of this server alone, as the state machine keeps it.
fn alone(at: LogId, node: NodeId, name: &str) -> Vec<u8> {
    let id = node.get();
    let member = wire::Member { id, name: name.to_owned(), ..wire::Member::default() };
    let membership =
        wire::Membership { configs: vec![wire::VoterSet { ids: vec![id] }], members: vec![member] };
    let at = wire::LogId { term: at.term.get(), leader: at.leader.get(), index: at.index.get() };
    wire::StoredMembership { log_id: Some(at), membership: Some(membership) }.encode_to_vec()
}
