//! Runs the lease timers. This module passes applied changes to the lessor, and proposes the
//! revocations and checkpoints that are due.
//!
//! # Why no lease expires early
//!
//! Renewals are not written to the log, so only the leader of a term knows about the renewals that
//! it has served. Only that leader can therefore decide that a lease has expired, and only during
//! that term. Let A be the leader of term T, and B the next leader.
//!
//! - *A's decisions enter the log from A in T, or not at all.* [`Node::propose_in_term`] checks the
//!   term when the entry is appended. An ordinary proposal would be forwarded to the current
//!   leader, which may have renewed the lease. If A's entry is ever committed, it precedes every
//!   later leader's first entry in the log.
//! - *A leader serves a renewal only after its term was confirmed following the request*
//!   ([`Node::leads_in`], which also waits until all earlier commits are applied). A renewal by a
//!   later leader therefore follows any revocation that A has logged, in which case the lease is
//!   gone and the response is 0. Every renewal by A precedes the election of B.
//! - *B restarts every timer when it is elected*, with the lease's full TTL or that of its last
//!   checkpoint, plus one election timeout for clients that were looking for the leader. The client
//!   of A's last renewal started counting before its request, and thus before B's election, so B's
//!   timer expires after the client's.
//! - *A checkpoint shortens the time with which B starts*, so it too enters the log only from A in
//!   T. A does not renew a lease whose checkpoint is in flight or in the log, but clears the
//!   checkpoint first.
//!
//! This module learns of leadership changes with a delay, which is harmless. If it starts the
//! timers late, leases expire late. If it stops them late, its proposals are refused and its
//! renewals are not confirmed.
//!
//! # Invariants
//!
//! - An expiry is proposed only by a leader that has just confirmed its leadership, and only in the
//!   term in which it detected the expiry.
//! - At most [`REVOCATIONS_MAX`] revocations are in flight, and at most one for each lease.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::ApiSettings;
use k3s_server_base::env::Clock;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::task_health;
use k3s_server_base::types::{LeaseId, Term};
use k3s_server_raft::{Node, ProposeError, Role, Status};
use k3s_server_store::apply::{LeaseChange, Outcome, Refusal};
use k3s_server_store::command::{Class, Command};
use k3s_server_store::lease::{self, Lease, Lessor, RenewError};
use k3s_server_store::mvcc::{Store, StoreError};

/// The maximum number of revocations in flight. It is large enough for them to share fsyncs, and
/// small enough not to delay clients.
const REVOCATIONS_MAX: usize = 16;

/// The maximum number of lease checkpoints in one log entry.
const CHECKPOINTS_MAX: usize = 1_000;

/// The longest time that the expiry task sleeps. Every change wakes the task, so this is only a
/// fallback.
const IDLE: Duration = Duration::from_mins(1);

/// The node operations that lease expiry needs. [`Node`] implements this, and so does a test fake.
pub(super) trait Leadership: Clone + Send + Sync + 'static {
    /// Subscribes to the node's status, which may be slightly out of date.
    fn watch_status(&self) -> watch::Receiver<Status>;
    /// Returns whether a quorum confirms that this node was the leader of `term` at some moment
    /// after the call.
    fn leads_in(&self, term: Term, deadline: Instant) -> impl Future<Output = bool> + Send;
    /// Proposes a command only if this node is the leader of `term`.
    fn propose_in_term(
        &self,
        command: Command,
        class: Class,
        term: Term,
        deadline: Instant,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + Send;
}

impl Leadership for Node {
    fn watch_status(&self) -> watch::Receiver<Status> {
        Self::watch_status(self)
    }

    async fn leads_in(&self, term: Term, deadline: Instant) -> bool {
        Self::leads_in(self, term, deadline).await.is_ok()
    }

    async fn propose_in_term(
        &self,
        command: Command,
        class: Class,
        term: Term,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        Self::propose_in_term(self, command, class, term, deadline).await
    }
}

/// The node's lease timers. The apply path updates them, and is never blocked by them.
pub struct Leases {
    lessor: Mutex<LessorState>,
    clock: Arc<dyn Clock>,
    /// Wakes the expiry task.
    due: Notify,
    /// Notifies the calls that wait for a revocation or a checkpoint to finish.
    changes: watch::Sender<()>,
    counters: Counters,
}

/// The lessor, and the term in which its timers run if this node is the leader.
#[derive(Debug)]
struct LessorState {
    lessor: Lessor,
    term: Option<Term>,
}

impl Deref for LessorState {
    type Target = Lessor;

    fn deref(&self) -> &Lessor {
        &self.lessor
    }
}

impl DerefMut for LessorState {
    fn deref_mut(&mut self) -> &mut Lessor {
        &mut self.lessor
    }
}

#[derive(Debug, Default)]
struct Counters {
    granted: AtomicU64,
    revoked: AtomicU64,
    renewed: AtomicU64,
    expired: AtomicU64,
}

/// The number of leases, and the lease counters since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseStatistics {
    /// The number of leases that currently exist.
    pub alive: usize,
    /// The number of lease grants that were applied.
    pub granted: u64,
    /// The number of revocations that were applied, including those of expired leases.
    pub revoked: u64,
    /// The number of renewals that this node has served as the leader.
    pub renewed: u64,
    /// The number of leases that expired while this node was the leader.
    pub expired: u64,
}

impl std::fmt::Debug for Leases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leases").field("led", &*self.lock()).finish_non_exhaustive()
    }
}

impl Leases {
    /// Loads the leases from the store. The timers do not run until this node becomes the leader.
    pub fn new(clock: Arc<dyn Clock>, store: &Store) -> Result<Self, StoreError> {
        let leases = Self {
            lessor: Mutex::new(LessorState {
                lessor: Lessor::new(lease::LessorSettings::default()),
                term: None,
            }),
            clock,
            due: Notify::new(),
            changes: watch::Sender::new(()),
            counters: Counters::default(),
        };
        leases.restored(store)?;
        Ok(leases)
    }

    /// Updates the lease timers with applied changes.
    pub fn applied(&self, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let now = self.clock.now();
        let mut lessor = self.lock();
        for change in changes {
            match change {
                LeaseChange::Granted { id, ttl_secs } => {
                    lessor.granted(now, *id, *ttl_secs);
                    self.counters.granted.fetch_add(1, Relaxed);
                }
                LeaseChange::Revoked(id) => {
                    lessor.revoked(*id);
                    self.counters.revoked.fetch_add(1, Relaxed);
                }
                LeaseChange::Checkpointed { id, remaining_secs } => {
                    lessor.checkpointed(now, *id, *remaining_secs);
                }
            }
        }
        drop(lessor);
        self.wake();
    }

    /// Reloads the leases after a snapshot has replaced the store.
    pub fn restored(&self, store: &Store) -> Result<(), StoreError> {
        let records = store.read()?.leases()?;
        let records = records.into_iter().map(|record| lease::ReplicatedLease {
            id: record.id,
            ttl_secs: record.ttl_secs,
            checkpoint_secs: record.remaining_secs,
        });
        self.lock().restore(self.clock.now(), records);
        self.wake();
        Ok(())
    }

    /// Returns the number of leases and their event counters.
    pub fn statistics(&self) -> LeaseStatistics {
        let Counters { granted, revoked, renewed, expired } = &self.counters;
        LeaseStatistics {
            alive: self.lock().count(),
            granted: granted.load(Relaxed),
            revoked: revoked.load(Relaxed),
            renewed: renewed.load(Relaxed),
            expired: expired.load(Relaxed),
        }
    }

    /// Renews a lease, and returns its TTL. Fails unless the timers run in `term`, whose leadership
    /// the caller must have confirmed.
    pub(super) fn renew(&self, id: LeaseId, term: Term) -> Result<i64, RenewError> {
        let now = self.clock.now();
        let mut state = self.lock();
        if state.term != Some(term) {
            return Err(RenewError::NotLeader);
        }
        let renewed = state.renew(now, id);
        drop(state);
        if renewed.is_ok() {
            self.counters.renewed.fetch_add(1, Relaxed);
        }
        renewed
    }

    /// Returns a lease, if it exists. Fails unless the timers run in `term`.
    pub(super) fn lease(&self, id: LeaseId, term: Term) -> Result<Option<Lease>, RenewError> {
        let now = self.clock.now();
        let state = self.lock();
        if state.term != Some(term) {
            return Err(RenewError::NotLeader);
        }
        Ok(state.lease(now, id))
    }

    /// Returns the term in which the timers run, or `None` if this node is not the leader.
    pub(super) fn term(&self) -> Option<Term> {
        self.lock().term
    }

    pub(super) fn leases(&self) -> Vec<LeaseId> {
        self.lock().leases()
    }

    pub(super) fn watch_changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn wake(&self) {
        self.due.notify_one();
        self.changes.send_replace(());
    }

    /// Locks the lessor, ignoring poisoning. Each call leaves the lessor consistent, so a panic
    /// elsewhere cannot corrupt it.
    fn lock(&self) -> MutexGuard<'_, LessorState> {
        self.lessor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the timers while this node is the leader, and proposes the revocations and checkpoints
    /// that are due, until `stop` completes.
    pub async fn run(
        self: Arc<Self>,
        node: Node,
        settings: ApiSettings,
        stop: impl Future<Output = ()>,
    ) {
        self.run_with(node, settings, stop).await;
    }

    async fn run_with(
        self: Arc<Self>,
        node: impl Leadership,
        settings: ApiSettings,
        stop: impl Future<Output = ()>,
    ) {
        let mut task = ExpiryTask {
            status: node.watch_status(),
            node,
            settings,
            leases: self,
            revocations: JoinSet::new(),
        };
        tokio::pin!(stop);
        loop {
            task.follow();
            task.propose_due().await;
            let sleep = task.sleep();
            tokio::select! {
                () = &mut stop => break,
                () = task.leases.due.notified() => {}
                () = task_health::idle(task.leases.clock.sleep(sleep)) => {}
                Some(_) = task.revocations.join_next() => {}
                changed = task.status.changed() => {
                    if changed.is_err() {
                        break;
                    }
                }
            }
        }
        task.lead(None);
    }
}

struct ExpiryTask<L> {
    node: L,
    settings: ApiSettings,
    status: watch::Receiver<Status>,
    leases: Arc<Leases>,
    revocations: JoinSet<()>,
}

impl<L: Leadership> ExpiryTask<L> {
    /// Starts or stops the timers, depending on whether this node is the leader.
    fn follow(&mut self) {
        let leads = {
            let status = self.status.borrow_and_update();
            (status.role == Role::Leader).then_some(status.term)
        };
        self.lead(leads);
    }

    /// Restarts the timers for `term`, or stops them if it is `None`. They restart in every term,
    /// even if this node also led the previous one.
    fn lead(&self, term: Option<Term>) {
        let now = self.leases.clock.now();
        let mut state = self.leases.lock();
        if state.term == term {
            return;
        }
        state.demote();
        if term.is_some() {
            state.promote(now, self.settings.election_timeout);
        }
        state.term = term;
        drop(state);
        self.leases.changes.send_replace(());
    }

    fn sleep(&self) -> Duration {
        let now = self.leases.clock.now();
        let at = self.leases.lock().wake_at();
        let wait = at.map_or(IDLE, |at| at.saturating_duration_since(now));
        // At the limit of revocations, the next one waits for another to finish instead of for its
        // due time.
        if self.revocations.len() < REVOCATIONS_MAX { wait.min(IDLE) } else { IDLE }
    }

    async fn propose_due(&mut self) {
        while self.revocations.try_join_next().is_some() {}
        let now = self.leases.clock.now();
        let capacity = REVOCATIONS_MAX.saturating_sub(self.revocations.len());
        let (term, expired, checkpoints) = {
            let mut state = self.leases.lock();
            let Some(term) = state.term else { return };
            (term, state.take_expired(now, capacity), state.take_checkpoints(now, CHECKPOINTS_MAX))
        };
        if expired.is_empty() && checkpoints.is_empty() {
            return;
        }
        // A leader without a quorum would only fill its log with entries that will be discarded.
        if !self.node.leads_in(term, self.deadline()).await {
            let ids = checkpoints.iter().map(|(id, _)| *id);
            // Nothing was proposed, so no checkpoint can still be applied.
            let is_outcome_known = true;
            self.leases.lock().checkpoints_ended(ids, is_outcome_known);
            return;
        }
        // No client waits for an expiry, so it is urgent only if more leases are due than can be
        // revoked at once.
        let class = if expired.len() < capacity { Class::Lease } else { Class::Urgent };
        for id in expired {
            let decided = self.decided(term);
            self.revocations.spawn(async move { decided.revoke(id, class).await });
        }
        if !checkpoints.is_empty() {
            let decided = self.decided(term);
            self.revocations.spawn(async move { decided.checkpoint(checkpoints).await });
        }
    }

    fn decided(&self, term: Term) -> Decided<L> {
        Decided {
            node: self.node.clone(),
            leases: Arc::clone(&self.leases),
            term,
            deadline: self.deadline(),
        }
    }

    fn deadline(&self) -> Instant {
        self.leases.clock.now() + self.settings.request_timeout()
    }
}

/// A lease decision that the leader of a term has yet to write to the log.
struct Decided<L> {
    node: L,
    leases: Arc<Leases>,
    term: Term,
    deadline: Instant,
}

impl<L: Leadership> Decided<L> {
    async fn propose(&self, command: Command, class: Class) -> Result<Outcome, ProposeError> {
        self.node.propose_in_term(command, class, self.term, self.deadline).await
    }

    async fn revoke(self, id: LeaseId, class: Class) {
        let command = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: id.get() });
        match self.propose(command, class).await {
            Ok(outcome) if outcome.reply == Err(Refusal::LeaseNotFound) => {
                self.leases.lock().revoked(id);
                self.leases.wake();
            }
            Ok(_) => {
                self.leases.counters.expired.fetch_add(1, Relaxed);
                tracing::debug!(lease = %id.get(), "lease expired");
            }
            Err(error) => {
                tracing::debug!(
                    lease = %id.get(),
                    %error,
                    "failed to revoke an expired lease; will retry"
                );
                let now = self.leases.clock.now();
                self.leases.lock().revoke_failed(now, id);
                self.leases.due.notify_one();
            }
        }
    }

    /// Writes the remaining TTLs of leases to the log. A lost checkpoint only gives the lease more
    /// time after a leader change.
    async fn checkpoint(self, remaining: Vec<(LeaseId, i64)>) {
        let ids: Vec<_> = remaining.iter().map(|(id, _)| *id).collect();
        let checkpoints = remaining
            .into_iter()
            .map(|(id, remaining_ttl)| pb::LeaseCheckpoint { id: id.get(), remaining_ttl })
            .collect();
        let command = Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints });
        let written = self.propose(command, Class::Lease).await;
        if let Err(error) = &written {
            tracing::debug!(%error, "failed to write a lease checkpoint");
        }
        // A checkpoint that has certainly entered no log is settled too.
        let settled = matches!(written, Ok(_) | Err(ProposeError::NoLeader));
        self.leases.lock().checkpoints_ended(ids, settled);
        self.leases.wake();
    }
}

#[cfg(test)]
#[path = "expiry_tests.rs"]
mod tests;
