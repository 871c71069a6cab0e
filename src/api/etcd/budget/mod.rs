//! Limits the memory of responses that are being built or are waiting to be sent.
//!
//! HTTP/2 allows a client to request 4,096 responses at once and read none of them. Without a
//! limit, 400 ranges of 4 MiB, which are a few kilobytes of requests, used 1.3 GiB. A call
//! therefore reserves memory before it builds its response. The reservation is released when the
//! last byte has been written to the socket, or when the call is cancelled.
//!
//! Responses of a few bytes, such as those of puts and lease renewals, reserve nothing. Such a call
//! uses more memory than its response, and [`k3s_server_base::limits::CONCURRENT_STREAMS_MAX`]
//! limits the number of calls.
//!
//! # Structure
//!
//! The process has one [`Budget`], and each connection has an [`Account`]. [`Account::reserve`]
//! waits for a [`Permit`], which can grow while the response is built ([`Permit::grow`]), and which
//! [`super::response_body`] ties to the response's bytes. `core` divides the memory among the
//! accounts. `activity` closes a connection that does not read while others wait for its
//! memory.
//!
//! # Invariants
//!
//! - A call waits for memory while holding some only for a bounded time, so there is no deadlock. A
//!   response that is too large for an account waits only for other such responses.
//! - A wait ends at its deadline, when its future is dropped, or when the server stops.
//! - One connection cannot starve the others. `core` explains the arithmetic.

mod activity;
mod core;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, oneshot};

use self::activity::Activity;
use self::core::{AccountKey, Core, Granted, Hold, Limits, Ticket};
use super::error::EtcdError;
use k3s_server_base::env::Clock;
use k3s_server_base::limits;

/// The maximum number of concurrent scans of many keys on one connection.
const SCANS_PER_ACCOUNT: usize = 4;

/// The interval at which a waiting call checks for stalled connections that hold memory.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time without progress after which a connection with pending responses counts as stalled. The
/// kernel allows a client with a full socket twice as long (`listen::USER_TIMEOUT`), but a stalled
/// connection keeps reserving memory meanwhile.
const STALLED: Duration = Duration::from_secs(5);

/// A memory budget that is shared by all connections. Clones refer to the same budget.
#[derive(Clone)]
pub(super) struct Budget(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
    /// Whether a stalled connection is closed when other connections wait for its memory.
    closes: bool,
}

struct State {
    core: Core,
    waiting: HashMap<Ticket, oneshot::Sender<Hold>>,
    accounts: HashMap<AccountKey, Weak<Activity>>,
    closed: bool,
}

impl State {
    /// Reserves memory immediately, or returns `None` if it is not available.
    fn take(&mut self, account: AccountKey, bytes: u64) -> Option<Hold> {
        let hold = self.core.take(account, bytes);
        self.touch_begun();
        hold
    }

    /// Resets the idle time of connections that have just received their first reservation, because
    /// they had nothing to read until now. This must happen at the grant and not when the waiting
    /// task wakes, because other waiters may check for stalled connections in between.
    fn touch_begun(&mut self) {
        for account in self.core.take_begun() {
            if let Some(activity) = self.accounts.get(&account).and_then(Weak::upgrade) {
                activity.touch();
            }
        }
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget").field("used", &self.lock().core.used()).finish_non_exhaustive()
    }
}

impl Budget {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let limits = Limits {
            total: limits::RESPONSE_MEMORY_MAX,
            account: limits::RESPONSE_MEMORY_PER_CONNECTION_MAX,
            account_min: limits::RESPONSE_MEMORY_PER_CONNECTION_MIN,
        };
        Self::with_limits(clock, limits, true)
    }

    /// Creates a budget for requests, with a total limit and a limit for each connection. Requests
    /// hold their memory while the server works on them, so this budget never closes a connection.
    pub(super) fn of_requests(clock: Arc<dyn Clock>, total: u64, account: u64) -> Self {
        Self::with_limits(clock, Limits { total, account, account_min: 0 }, false)
    }

    fn with_limits(clock: Arc<dyn Clock>, limits: Limits, closes: bool) -> Self {
        let state = State {
            core: Core::new(limits),
            waiting: HashMap::new(),
            accounts: HashMap::new(),
            closed: false,
        };
        Self(Arc::new(Shared { state: Mutex::new(state), clock, closes }))
    }

    /// Opens an account for a new connection.
    pub(super) fn open(&self) -> Account {
        let activity = Arc::new(Activity::new(Arc::clone(&self.0.clock)));
        let mut state = self.lock();
        let key = state.core.open();
        state.accounts.insert(key, Arc::downgrade(&activity));
        drop(state);
        let scans = Arc::new(Semaphore::new(SCANS_PER_ACCOUNT));
        Account(Arc::new(Inner { budget: self.clone(), key, scans, activity }))
    }

    /// Returns the number of bytes that all accounts hold, excluding the large slot.
    #[cfg(test)]
    pub(super) fn used(&self) -> u64 {
        self.lock().core.used()
    }

    /// Fails all current and future reservations, because the server is stopping.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        // Dropping the senders wakes the waiting calls with an error.
        state.waiting.clear();
    }

    /// Locks the state, ignoring poisoning. Each call leaves the allocator consistent, so a panic
    /// elsewhere cannot corrupt it.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn deliver(state: &mut State, granted: Granted) {
        state.touch_begun();
        for (ticket, hold) in granted {
            // A call that gives up still takes the reservation from its channel and releases it.
            // See `Wait`.
            if let Some(waiting) = state.waiting.remove(&ticket) {
                drop(waiting.send(hold));
            }
        }
    }

    /// Closes the connections that hold memory and do not read their responses.
    fn close_stalled(&self) {
        let state = self.lock();
        for (account, activity) in &state.accounts {
            if state.core.holds(*account)
                && let Some(activity) = activity.upgrade()
                && STALLED <= activity.idle()
                && activity.end()
            {
                tracing::info!(
                    "closing a client connection, because it does not read its responses while \
                     other clients wait for memory"
                );
            }
        }
    }

    /// Closes every connection, including those with calls in progress.
    pub(super) fn end_connections(&self) {
        for activity in self.lock().accounts.values().filter_map(Weak::upgrade) {
            activity.end();
        }
    }
}

/// A connection's share of a memory budget. Clones refer to the same account.
#[derive(Clone)]
pub(super) struct Account(Arc<Inner>);

struct Inner {
    budget: Budget,
    key: AccountKey,
    scans: Arc<Semaphore>,
    activity: Arc<Activity>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.budget.lock().accounts.remove(&self.key);
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("key", &self.0.key).finish_non_exhaustive()
    }
}

impl Account {
    /// Returns the record of the connection's progress.
    pub(super) fn activity(&self) -> &Activity {
        &self.0.activity
    }

    /// Reserves `bytes` immediately, or returns `None` if they are not available.
    pub(super) fn try_reserve(&self, bytes: u64) -> Option<Permit> {
        let mut state = self.0.budget.lock();
        if state.closed {
            return None;
        }
        let hold = state.take(self.0.key, bytes)?;
        Some(self.permit(hold))
    }

    /// Waits until `bytes` can be reserved. Without a deadline, it waits until the caller is
    /// cancelled or the server stops.
    pub(super) async fn reserve(
        &self,
        bytes: u64,
        deadline: Option<Instant>,
    ) -> Result<Permit, EtcdError> {
        let budget = &self.0.budget;
        let mut wait = {
            let mut state = budget.lock();
            if state.closed {
                return Err(EtcdError::Stopped);
            }
            if let Some(hold) = state.take(self.0.key, bytes) {
                return Ok(self.permit(hold));
            }
            let (sender, grant) = oneshot::channel();
            let ticket = state.core.wait(self.0.key, bytes);
            state.waiting.insert(ticket, sender);
            Wait { account: self, ticket, grant }
        };
        let clock = &budget.0.clock;
        loop {
            let left = deadline.map(|deadline| deadline.saturating_duration_since(clock.now()));
            if left.is_some_and(|left| left.is_zero()) {
                return Err(EtcdError::TooManyRequests);
            }
            let delay = left.map_or(STALL_CHECK_INTERVAL, |left| left.min(STALL_CHECK_INTERVAL));
            tokio::select! {
                hold = &mut wait.grant => {
                    let hold = hold.map_err(|_closed| EtcdError::Stopped)?;
                    return Ok(self.permit(hold));
                }
                () = clock.sleep(delay) => {}
            }
            if budget.0.closes && budget.lock().core.is_kept_waiting(self.0.key, bytes) {
                budget.close_stalled();
            }
        }
    }

    /// Returns the semaphore that limits this connection's concurrent scans.
    pub(super) fn scans(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.scans)
    }

    fn permit(&self, hold: Hold) -> Permit {
        Permit { account: self.clone(), hold: Some(hold) }
    }
}

/// A queued request for memory. Dropping it leaves the queue, and releases any reservation that was
/// granted meanwhile.
struct Wait<'a> {
    account: &'a Account,
    ticket: Ticket,
    grant: oneshot::Receiver<Hold>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let mut state = self.account.0.budget.lock();
        state.core.leave(self.ticket);
        state.waiting.remove(&self.ticket);
        // Grants are sent under the same lock, so none can arrive after this check.
        if let Ok(hold) = self.grant.try_recv() {
            let granted = state.core.release(self.account.0.key, hold);
            Budget::deliver(&mut state, granted);
        }
    }
}

/// A reservation of memory, which is released when it is dropped.
#[derive(Debug)]
pub(super) struct Permit {
    account: Account,
    /// The reservation. It is `None` only while the permit is being dropped.
    hold: Option<Hold>,
}

impl Permit {
    /// Grows the permit to at least `bytes`. Returns `false` and changes nothing if the memory is
    /// not available.
    pub(super) fn grow(&mut self, bytes: u64) -> bool {
        let Some(hold) = &mut self.hold else { return false };
        let mut state = self.account.0.budget.lock();
        let Some(granted) = state.core.grow(self.account.0.key, hold, bytes) else { return false };
        Budget::deliver(&mut state, granted);
        true
    }

    /// Records progress on the connection, because the response has been sent or cancelled.
    pub(super) fn delivered(&self) {
        self.account.0.activity.touch();
    }

    /// Resizes the permit to the actual size of the response. A surplus is released for other
    /// calls. A shortfall is charged even beyond the limits, and delays the connection's next
    /// reservations.
    pub(super) fn settle(&mut self, bytes: u64) {
        let Some(hold) = &mut self.hold else { return };
        let mut state = self.account.0.budget.lock();
        let granted = state.core.force(self.account.0.key, hold, bytes);
        Budget::deliver(&mut state, granted);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(hold) = self.hold.take() else { return };
        let mut state = self.account.0.budget.lock();
        let granted = state.core.release(self.account.0.key, hold);
        Budget::deliver(&mut state, granted);
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
