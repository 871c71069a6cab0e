//! Lets a single voter recover from a damaged log, if the state contains everything that the damage
//! may hide.
//!
//! A damaged log may have lost a vote or acknowledged entries. A node with peers must not continue
//! with it: the peers have what it lost, so it rejoins under a new id. A single voter has no peer
//! to ask, but no peer relies on its promises either, and everything up to its last checkpoint is
//! also in the state. It therefore starts a new log after the checkpoint, with the entries that
//! follow, provided that all of them are still readable.
//!
//! # Invariants
//!
//! - A log is replaced only after every block and record of the state has been verified.
//! - The state is durable before the old log is removed.
//! - The term of the new vote is higher than every readable term in the old log.
//!
//! # Out of scope
//!
//! Reading what is left of a damaged log: `wal::salvage`. Replacing a log atomically:
//! `wal::start_over`.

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

/// The reason why a node cannot recover from a damaged log on its own.
#[derive(Debug, Error)]
pub enum NoStartOver {
    /// There are other voters, which have what this node lost.
    #[error(
        "this node is not the only voter, and may have lost a vote or entries that the other \
         servers rely on"
    )]
    OtherVoters,
    /// The state is empty, so it cannot replace the log.
    #[error("the state is empty, so it cannot replace the damaged entries")]
    EmptyState,
    /// The state is damaged too.
    #[error("the state, which could replace the damaged entries, is damaged too: {0}")]
    State(StoreError),
    /// Acknowledged entries would be lost.
    #[error("{}", lost(.0))]
    Lost(Lost),
}

fn lost(lost: &Lost) -> String {
    let first = lost.first;
    match lost.last_seen {
        Some(last) => format!(
            "the entries from {first} to at least {last} cannot be read and are not in the state"
        ),
        None => {
            format!("entry {first} and any later entries cannot be read and are not in the state")
        }
    }
}

/// The plan for replacing a damaged log: what the state covers, and what can be salvaged.
#[derive(Debug)]
pub struct StartOverPlan {
    /// The last entry applied to the state.
    pub(crate) covered: LogId,
    pub(crate) salvage: Salvage,
}

/// Inspects a damaged log and the state, and plans the recovery. Changes nothing.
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

/// Returns whether this entry makes another node a voter, or cannot be decoded.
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

/// Replaces the log according to `plan`, even if the plan loses entries.
pub async fn carry_out(
    env: &Env,
    path: &Path,
    store: &Store,
    identity: Identity,
    plan: &StartOverPlan,
    old: Old<'_>,
) -> Result<(), CarryOutError> {
    // Sync the state first: what was read may exist only in the page cache, left by a killed
    // process.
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

/// The reason why a planned repair failed. The old log is still in place.
#[derive(Debug, Error)]
pub enum CarryOutError {
    /// The state could not be made durable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The new log could not be written.
    #[error(transparent)]
    Wal(#[from] wal::WalOpenError),
}

/// Logs that the log was replaced.
pub(crate) fn announce_started_over(path: &Path, plan: &StartOverPlan) {
    let covered = plan.covered.index;
    let kept = plan.salvage.entries.len();
    for damage in &plan.salvage.damage {
        announce!(
            EventId::LogStartedOver,
            { fields::PATH } = %log_dir(path).display(),
            { fields::INDEX } = covered.get(),
            { fields::REASON } = %damage,
            "the log was damaged ({damage}), but the state has everything up to entry \
             {covered}: started a new log after that entry with the {kept} entries that \
             follow; no data was lost"
        );
    }
}

/// Logs that the log is damaged and cannot be recovered locally.
pub(crate) fn announce_damaged(path: &Path, damage: &wal::Damage, why: &NoStartOver) {
    announce!(
        EventId::LogCorrupt,
        { fields::PATH } = %log_dir(path).display(),
        { fields::REASON } = %damage,
        "the log is damaged: {damage}; {why}"
    );
}
