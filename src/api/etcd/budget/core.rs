//! Decides how many bytes of responses each connection may hold.
//!
//! Each connection has an account. An account may hold no more than its own maximum, and no more
//! than would remain free afterwards. The more memory other accounts hold, the less each one can
//! get, and no single account can take the last of it. Every account is guaranteed a small minimum,
//! so a client that reads its responses is served however many others do not.
//!
//! A response that exceeds an account's maximum takes the single *large slot* instead. It waits
//! only for other such responses, so small ones cannot starve it.
//!
//! # Structure
//!
//! This module neither reads a clock nor waits. [`Core::take`] succeeds or fails immediately, and
//! [`Core::wait`] queues a request. Every method that releases memory returns the queued requests
//! that it has granted. The queue is in order of arrival, but a request that fits overtakes one
//! that does not.
//!
//! # Invariants
//!
//! - `used` is the sum of all held parts. It exceeds the total by at most the minimum of each
//!   account, unless [`Core::force`] was used.
//! - No queued request fits. A call that makes one fit also grants it.

use std::collections::{HashMap, VecDeque};

/// The id of an account, which is unique for the lifetime of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct AccountKey(u64);

/// The id of a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// The total limit, and the maximum and guaranteed minimum of each account, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) total: u64,
    pub(super) account: u64,
    pub(super) account_min: u64,
}

/// A reservation of memory. It is not `Clone`, because it must be released exactly once.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// This many bytes of the account's share.
    Part(u64),
    /// The single slot for large responses, which covers any number of bytes.
    Large,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    ticket: Ticket,
    account: AccountKey,
    bytes: u64,
}

/// The queued requests that have been granted, with their reservations.
pub(super) type Granted = Vec<(Ticket, Hold)>;

/// The allocator that divides a memory budget among the accounts of connections.
#[derive(Debug)]
pub(super) struct Core {
    limits: Limits,
    used: u64,
    /// The account that holds the large slot.
    large: Option<AccountKey>,
    held: HashMap<AccountKey, u64>,
    begun: Vec<AccountKey>,
    queue: VecDeque<Waiting>,
    keys_made: u64,
}

impl Core {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            used: 0,
            large: None,
            held: HashMap::new(),
            begun: Vec::new(),
            queue: VecDeque::new(),
            keys_made: 0,
        }
    }

    pub(super) fn open(&mut self) -> AccountKey {
        self.keys_made += 1;
        AccountKey(self.keys_made)
    }

    pub(super) const fn used(&self) -> u64 {
        self.used
    }

    /// Returns whether an account holds any reservation.
    pub(super) fn holds(&self, account: AccountKey) -> bool {
        0 < self.held(account) || self.large == Some(account)
    }

    /// Returns the accounts that have gone from holding nothing to holding a reservation since the
    /// last call.
    pub(super) fn take_begun(&mut self) -> impl Iterator<Item = AccountKey> {
        self.begun.drain(..)
    }

    /// Returns the number of bytes that an account holds, excluding the large slot.
    fn held(&self, account: AccountKey) -> u64 {
        self.held.get(&account).copied().unwrap_or(0)
    }

    /// Reserves memory immediately, or returns `None` if it is not available.
    pub(super) fn take(&mut self, account: AccountKey, bytes: u64) -> Option<Hold> {
        let begins = !self.holds(account);
        let hold = if self.limits.account < bytes {
            if self.large.is_some() {
                return None;
            }
            self.large = Some(account);
            Hold::Large
        } else {
            if !self.fits(account, bytes) {
                return None;
            }
            self.add(account, bytes);
            Hold::Part(bytes)
        };
        if begins {
            self.begun.push(account);
        }
        Some(hold)
    }

    /// Queues a request that [`Core::take`] has just refused.
    pub(super) fn wait(&mut self, account: AccountKey, bytes: u64) -> Ticket {
        self.keys_made += 1;
        let ticket = Ticket(self.keys_made);
        self.queue.push_back(Waiting { ticket, account, bytes });
        ticket
    }

    /// Removes a request from the queue.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.queue.retain(|waiting| waiting.ticket != ticket);
    }

    /// Returns whether a request is blocked by other accounts, which means that it would fit if
    /// they held nothing.
    pub(super) fn is_kept_waiting(&self, account: AccountKey, bytes: u64) -> bool {
        let held = self.held(account);
        self.limits.account < bytes || held + bytes <= self.limits.account
    }

    /// Grows a reservation to at least `bytes`. Returns `None` if the memory is not available.
    pub(super) fn grow(
        &mut self,
        account: AccountKey,
        hold: &mut Hold,
        bytes: u64,
    ) -> Option<Granted> {
        let part = match *hold {
            Hold::Large => return Some(Granted::new()),
            Hold::Part(part) if bytes <= part => return Some(Granted::new()),
            Hold::Part(part) => part,
        };
        if bytes <= self.limits.account {
            let more = bytes - part;
            if !self.fits(account, more) {
                return None;
            }
            self.add(account, more);
            *hold = Hold::Part(bytes);
            return Some(Granted::new());
        }
        if self.large.is_some() {
            return None;
        }
        self.large = Some(account);
        self.subtract(account, part);
        *hold = Hold::Large;
        Some(self.grant_queued())
    }

    /// Resizes a reservation to exactly `bytes`, even beyond the limits, because the memory is
    /// already allocated.
    #[must_use]
    pub(super) fn force(&mut self, account: AccountKey, hold: &mut Hold, bytes: u64) -> Granted {
        match *hold {
            Hold::Part(part) if part < bytes => self.add(account, bytes - part),
            Hold::Part(part) => self.subtract(account, part - bytes),
            // Keep the large slot only if the response needs it, because others may be waiting for
            // it.
            Hold::Large if self.limits.account < bytes || !self.fits(account, bytes) => {
                return Granted::new();
            }
            Hold::Large => {
                self.add(account, bytes);
                self.large = None;
            }
        }
        *hold = Hold::Part(bytes);
        self.grant_queued()
    }

    /// Releases a reservation, and returns the queued requests that are granted as a result.
    #[must_use]
    pub(super) fn release(&mut self, account: AccountKey, hold: Hold) -> Granted {
        match hold {
            Hold::Part(bytes) => self.subtract(account, bytes),
            Hold::Large => self.large = None,
        }
        self.grant_queued()
    }

    fn grant_queued(&mut self) -> Granted {
        let mut granted = Granted::new();
        let waiting = std::mem::take(&mut self.queue);
        for one in waiting {
            match self.take(one.account, one.bytes) {
                Some(hold) => granted.push((one.ticket, hold)),
                None => self.queue.push_back(one),
            }
        }
        granted
    }

    /// Returns whether an account may reserve `bytes` more, given what it would then hold and what
    /// would remain free.
    fn fits(&self, account: AccountKey, bytes: u64) -> bool {
        let held = self.held(account) + bytes;
        let free = self.limits.total.saturating_sub(self.used + bytes);
        held <= self.limits.account_min || held <= self.limits.account.min(free)
    }

    fn add(&mut self, account: AccountKey, bytes: u64) {
        self.used += bytes;
        *self.held.entry(account).or_default() += bytes;
    }

    fn subtract(&mut self, account: AccountKey, bytes: u64) {
        self.used -= bytes;
        if let Some(held) = self.held.get_mut(&account) {
            *held -= bytes;
            if *held == 0 {
                self.held.remove(&account);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const LIMITS: Limits = Limits { total: 64, account: 16, account_min: 0 };

    fn part(hold: Option<Hold>) -> u64 {
        match hold {
            Some(Hold::Part(bytes)) => bytes,
            other => panic!("expected a part, found {other:?}"),
        }
    }

    /// Reserves memory until a request is refused.
    fn hog(core: &mut Core, account: AccountKey, bytes: u64) -> u64 {
        std::iter::from_fn(|| core.take(account, bytes)).map(|hold| part(Some(hold))).sum()
    }

    #[test]
    fn one_account_gets_its_maximum_and_leaves_the_rest() {
        let mut core = Core::new(LIMITS);
        let (greedy, modest) = (core.open(), core.open());
        assert_eq!(hog(&mut core, greedy, 4), 16);
        assert_eq!(hog(&mut core, modest, 4), 16);
        assert_eq!((core.used(), core.held(greedy)), (32, 16));
    }

    #[test]
    fn shares_shrink_with_more_accounts_and_none_takes_the_last_memory() {
        let limits = Limits { total: 64 << 10, account: 16 << 10, account_min: 0 };
        let mut core = Core::new(limits);
        let accounts: Vec<_> = (0..9).map(|_| core.open()).collect();
        let got: Vec<_> =
            accounts.iter().map(|account| hog(&mut core, *account, 1 << 10)).collect();
        assert_eq!(got, [16, 16, 16, 8, 4, 2, 1, 0, 0].map(|kib| kib << 10));
    }

    #[test]
    fn every_account_gets_the_minimum_however_much_others_hold() {
        let limits = Limits { total: 64 << 10, account: 16 << 10, account_min: 16 };
        let mut core = Core::new(limits);
        for hogs in 0..3_000 {
            let account = core.open();
            assert!(16 <= hog(&mut core, account, 16), "number {hogs} got nothing");
        }
        assert!(core.used() <= limits.total + 3_000 * limits.account_min, "{}", core.used());
    }

    #[test]
    fn released_memory_goes_to_requests_that_fit_in_arrival_order() {
        let mut core = Core::new(LIMITS);
        let (a, b) = (core.open(), core.open());
        let first = core.take(a, 10).unwrap();
        let second = core.take(a, 6).unwrap();
        assert_eq!(core.take(a, 8), None);
        let [large, small, tiny] = [8, 5, 2].map(|bytes| core.wait(a, bytes));
        let other = core.wait(b, 1);

        let granted = core.release(a, second);
        assert_eq!(granted, [(small, Hold::Part(5)), (other, Hold::Part(1))]);
        core.leave(tiny);
        assert_eq!(core.release(a, first), [(large, Hold::Part(8))]);
        assert_eq!(core.held(a), 13);
    }

    #[test]
    fn large_responses_are_granted_one_at_a_time_regardless_of_other_reservations() {
        let mut core = Core::new(LIMITS);
        let accounts: Vec<_> = (0..9).map(|_| core.open()).collect();
        for account in &accounts {
            hog(&mut core, *account, 1);
        }
        let used = core.used();
        let first = core.take(accounts[0], 1_000_000).unwrap();
        assert_eq!((&first, core.used()), (&Hold::Large, used));
        assert_eq!(core.take(accounts[1], 17), None);
        let next = core.wait(accounts[1], 17);
        assert!(core.is_kept_waiting(accounts[1], 17));
        assert_eq!(core.release(accounts[0], first), [(next, Hold::Large)]);
    }

    #[test]
    fn growing_takes_the_large_slot_and_shrinking_releases_it() {
        let mut core = Core::new(LIMITS);
        let account = core.open();
        let mut hold = core.take(account, 4).unwrap();
        for bytes in [12, 3] {
            assert_eq!(core.grow(account, &mut hold, bytes), Some(vec![]));
            assert_eq!(hold, Hold::Part(12));
        }
        let waiting = core.wait(account, 9);
        assert_eq!(core.grow(account, &mut hold, 40), Some(vec![(waiting, Hold::Part(9))]));
        drop(core.release(account, Hold::Part(9)));
        assert_eq!((&hold, core.used()), (&Hold::Large, 0));
        let mut second = core.take(account, 10).unwrap();
        assert_eq!(core.grow(account, &mut second, 17), None);
        let waiting = core.wait(account, 20);

        assert_eq!(core.force(account, &mut hold, 5), [(waiting, Hold::Large)]);
        assert_eq!((hold, core.used()), (Hold::Part(5), 15));
    }

    #[test]
    fn allocated_memory_is_charged_even_above_the_limit() {
        let mut core = Core::new(LIMITS);
        let account = core.open();
        let mut hold = core.take(account, 16).unwrap();
        assert_eq!(core.force(account, &mut hold, 30), []);
        assert_eq!((core.held(account), core.take(account, 1)), (30, None));
        assert!(!core.is_kept_waiting(account, 1), "the account is blocked only by itself");
        let waiting = core.wait(account, 1);
        assert_eq!(core.release(account, hold), [(waiting, Hold::Part(1))]);
    }

    #[test]
    fn random_histories_keep_the_sums_and_grant_every_request_that_fits() {
        let mut state = 11_u64;
        let mut random = move |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
            (state >> 33) % below
        };
        let mut core = Core::new(LIMITS);
        let accounts: Vec<_> = (0..5).map(|_| core.open()).collect();
        let mut holds: Vec<(AccountKey, Hold)> = Vec::new();
        let mut waiting: BTreeMap<Ticket, AccountKey> = BTreeMap::new();
        for _ in 0..20_000 {
            let account = accounts[usize::try_from(random(5)).unwrap()];
            let picked = usize::try_from(random(holds.len().max(1) as u64)).unwrap();
            let granted = match random(5) {
                _ if 30 < waiting.len() => {
                    let given_up = *waiting.keys().next().unwrap();
                    waiting.remove(&given_up);
                    core.leave(given_up);
                    Granted::new()
                }
                0 | 1 => {
                    let bytes = random(24);
                    match core.take(account, bytes) {
                        Some(hold) => holds.push((account, hold)),
                        None => {
                            waiting.insert(core.wait(account, bytes), account);
                        }
                    }
                    Granted::new()
                }
                2 if picked < holds.len() => {
                    let (account, hold) = &mut holds[picked];
                    core.grow(*account, hold, random(24)).unwrap_or_default()
                }
                3 if picked < holds.len() => {
                    let (account, hold) = &mut holds[picked];
                    core.force(*account, hold, random(12))
                }
                _ if picked < holds.len() => {
                    let (account, hold) = holds.swap_remove(picked);
                    core.release(account, hold)
                }
                _ => Granted::new(),
            };
            for (ticket, hold) in granted {
                holds.push((waiting.remove(&ticket).unwrap(), hold));
            }
            let parts = |of: Option<AccountKey>| -> u64 {
                let mine = holds.iter().filter(|(account, _)| of.is_none_or(|of| of == *account));
                mine.map(|(_, hold)| if let Hold::Part(bytes) = hold { *bytes } else { 0 }).sum()
            };
            assert_eq!(core.used(), parts(None));
            assert!(accounts.iter().all(|account| core.held(*account) == parts(Some(*account))));
            assert!(holds.iter().filter(|(_, hold)| *hold == Hold::Large).count() <= 1);
            assert_eq!(core.queue.len(), waiting.len());
            assert!(core.queue.iter().all(|one| match one.bytes {
                17.. => core.large.is_some(),
                bytes => !core.fits(one.account, bytes),
            }));
        }
        while let Some((account, hold)) = holds.pop() {
            for (ticket, hold) in core.release(account, hold) {
                holds.push((waiting.remove(&ticket).unwrap(), hold));
            }
        }
        assert_eq!((core.used(), waiting.len(), core.held.len()), (0, 0, 0));
    }
}
