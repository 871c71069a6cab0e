//! Lets the only voter go on with a damaged log, if the state has everything that the damage may
//! hide.
//!
//! A damaged log may have forgotten a vote, or entries that it acknowledged. A node with peers must
//! not go on with it: they have what it lost, and it joins again under a new id. A single voter has
//! no peer to ask; but no peer relies on its promises either, and everything up to its last
//! checkpoint stands in the state a second time. So it starts its log over after the checkpoint,
//! with the entries that follow, if every one of them can still be read.
//!
//! # Invariants
//!
//! - Nothing is started over unless the whole state, block by block and record by record, is what
//!   was written.
//! - The state is durable before the log that led to it goes.
//! - The new vote's term is above every term that can be read in the old log.
//!
//! # Not here
//!
//! What a damaged log still proves: `wal::salvage`. How a log is replaced without a moment in
//! between: `wal::start_over`.

use std::path::Path;

use thiserror::Error;

use super::consistency::is_alone;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::layout::log_dir;
use k3s_server_base::types::{LogId, Term, Vote};
use k3s_server_cluster::identity::Identity;
use k3s_server_raft::storage::stored::{EntryContent, content};
use k3s_server_store::mvcc::{Store, StoreError};
use k3s_server_store::wal::{self, Beginning, LogEntry, Lost, Old, Salvage};

/// Why a node cannot go on with a damaged log.
#[derive(Debug, Error)]
pub enum NoStartOver {
    /// They have what it lost.
    #[error("this node is not the only voter, and may have forgotten what it promised the others")]
    OtherVoters,
    /// There is nothing that could stand in for the log.
    #[error("the state is empty, so nothing stands in for what is damaged")]
    EmptyState,
    /// What should stand in for the log is damaged too.
    #[error("the state, which could stand in for it, is damaged too: {0}")]
    State(StoreError),
    /// Acknowledged entries would be missing.
    #[error("{}", lost(.0))]
    Lost(Lost),
}

fn lost(lost: &Lost) -> String {
    let first = lost.first;
    match lost.last_seen {
        Some(last) => format!(
            "entry {first} and what follows it, up to entry {last} at least, cannot be read and is not in the state"
        ),
        None => {
            format!("entry {first} and what may follow it cannot be read and is not in the state")
        }
    }
}

/// What can be done about a damaged log.
#[derive(Debug)]
pub struct StartOverPlan {
    /// The last entry that the state has.
    pub(crate) covered: LogId,
    pub(crate) salvage: Salvage,
}

/// Looks at a damaged log and at the state. Changes nothing.
pub fn plan(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
) -> Result<Result<StartOverPlan, NoStartOver>, wal::WalOpenError> {
    let view = match store.read() {
        Ok(view) => view,
        Err(error) => return Ok(Err(NoStartOver::State(error))),
    };
    // An empty state does not know the voters.
    let Some(covered) = view.applied() else { return Ok(Err(NoStartOver::EmptyState)) };
    if !is_alone(&view, identity) {
        return Ok(Err(NoStartOver::OtherVoters));
    }
    if let Err(error) = store.verify() {
        return Ok(Err(NoStartOver::State(error)));
    }
    let salvage = wal::salvage(&*env.disk, &log_dir(path), Some(owner(identity)), covered)?;
    if salvage.entries.iter().any(|entry| names_others(entry, identity)) {
        return Ok(Err(NoStartOver::OtherVoters));
    }
    Ok(Ok(StartOverPlan { covered, salvage }))
}

/// Whether another node votes from this entry on; also if that cannot be told.
fn names_others(entry: &LogEntry, identity: Identity) -> bool {
    match content(&entry.payload) {
        Ok(EntryContent::Voters(voters)) => voters.iter().any(|voter| *voter != identity.node),
        Ok(EntryContent::Blank | EntryContent::Command(_)) => false,
        Err(_) => true,
    }
}

pub const fn owner(identity: Identity) -> wal::LogIdentity {
    wal::LogIdentity { cluster: identity.cluster, node: identity.node }
}

/// Starts the log over as planned, whatever is lost by it.
pub async fn carry_out(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
    plan: &StartOverPlan,
    old: Old<'_>,
) -> Result<(), CarryOutError> {
    // What was read of the state may have been in the page cache only, left by a process that was
    // killed.
    store.checkpoint()?.durable().await?;
    let term = Term::new(plan.salvage.term.get() + 1);
    let beginning = Beginning {
        after: Some(plan.covered),
        vote: Some(Vote { term, node: identity.node, committed: false }),
        entries: plan.salvage.entries.clone(),
    };
    let options = wal::WalOptions::default();
    wal::start_over(env, &log_dir(path), owner(identity), &options, &beginning, old).await?;
    Ok(())
}

/// Why a planned repair was not made. The old log is still there.
#[derive(Debug, Error)]
pub enum CarryOutError {
    /// The state did not become durable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new log could not be written.
    #[error(transparent)]
    Wal(#[from] wal::WalOpenError),
}

/// Says what was done.
pub(crate) fn announce_started_over(path: &Path, plan: &StartOverPlan) {
    let (covered, kept) = (plan.covered.index, plan.salvage.entries.len());
    for damage in &plan.salvage.damage {
        announce!(
            EventId::LogStartedOver,
            { fields::PATH } = %log_dir(path).display(),
            { fields::INDEX } = covered.get(),
            { fields::REASON } = %damage,
            "the log was damaged ({damage}), but the state has everything up to entry {covered}: the log starts over after it, with the {kept} entries that follow; nothing was lost"
        );
    }
}

/// Says that nothing can be done here.
pub(crate) fn announce_damaged(path: &Path, damage: &wal::Damage, why: &NoStartOver) {
    announce!(
        EventId::LogCorrupt,
        { fields::PATH } = %log_dir(path).display(),
        { fields::REASON } = %damage,
        "the log is damaged: {damage}; {why}"
    );
}
