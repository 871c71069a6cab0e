//! Counts open connections and decides whether to accept another one.
//!
//! This module only does bookkeeping: it has no sockets, and callers pass in the time. Unfinished
//! handshakes are counted separately from established connections, so that unauthenticated callers
//! only compete with each other. Loopback is exempt from the per-address limits, because all local
//! clients share one address and the API server alone opens a hundred connections.
//!
//! # Invariants
//!
//! - An established connection is never evicted, however many handshakes are open. The exception is
//!   a port whose handshake authenticates no caller ([`ConnectionLimits::evictable_after`]): there
//!   the network with the most connections loses its oldest one.
//! - When too many handshakes are open, the oldest is aborted in favour of the newest. A fast
//!   client therefore gets in even during a connection flood.
//! - Memory is bounded by the caps.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// The limits on concurrent connections of one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The maximum number of established connections.
    pub total: usize,
    /// The share of `total` that is reserved for loopback.
    pub for_loopback: usize,
    /// The maximum number of established connections from one address other than loopback.
    pub per_address: usize,
    /// The maximum number of unfinished handshakes.
    pub handshakes: usize,
    /// The maximum number of unfinished handshakes from one address other than loopback, so that
    /// idle connections cannot lock others out.
    pub handshakes_per_address: usize,
    /// The age at which a connection may be evicted for a new one when all slots are taken. Set
    /// this for ports with unauthenticated callers. An IPv6 /64 network then counts as one address.
    pub evictable_after: Option<Duration>,
}

impl ConnectionLimits {
    /// The limits of the etcd API: more than any cluster of Pis needs, and well below the file
    /// descriptor limit.
    pub const CLIENTS: Self = Self {
        total: 2_048,
        for_loopback: 0,
        per_address: 512,
        handshakes: 512,
        handshakes_per_address: 32,
        evictable_after: None,
    };
    /// The limits for peers. They are separate, so that clients cannot exhaust them.
    pub const PEERS: Self = Self {
        total: 256,
        for_loopback: 0,
        per_address: 64,
        handshakes: 128,
        handshakes_per_address: 16,
        evictable_after: None,
    };
    /// The limits for joining nodes, which each need one connection for a second or two.
    pub const JOINERS: Self = Self {
        total: 16,
        for_loopback: 0,
        per_address: 4,
        handshakes: 16,
        handshakes_per_address: 4,
        evictable_after: Some(Duration::from_secs(5)),
    };
    /// The limits of the metrics and health port.
    pub const OBSERVERS: Self = Self {
        total: 64,
        for_loopback: 16,
        per_address: 16,
        handshakes: 64,
        handshakes_per_address: 16,
        evictable_after: None,
    };

    const fn total_for(&self, address: IpAddr) -> usize {
        if address.is_loopback() { self.total } else { self.total - self.for_loopback }
    }
}

/// The number of handshakes that one address may fail before it is throttled to one per
/// [`FAILURE_DECAY_INTERVAL`]. Each handshake costs this node a signature. Successful ones are not
/// counted.
const FAILURES_MAX: u32 = 64;
const FAILURE_DECAY_INTERVAL: Duration = Duration::from_millis(125);

/// The number of failure counters. Addresses are hashed onto them, so callers cannot grow the
/// table.
const BUCKETS: usize = 512;

/// The connections of one port. Clones share the counts.
#[derive(Clone, Debug)]
pub struct ConnectionSlots {
    caps: ConnectionLimits,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug)]
struct Counts {
    established: usize,
    by_address: HashMap<IpAddr, AddressCounts>,
    /// The unfinished handshakes, oldest first, each with the sender that aborts it.
    handshakes: BTreeMap<u64, oneshot::Sender<()>>,
    next_handshake: u64,
    /// The established connections that may be evicted, oldest first.
    evictable: BTreeMap<u64, EvictableConnection>,
    failures: Failures,
}

/// An established but unauthenticated connection, which may be evicted.
#[derive(Debug)]
struct EvictableConnection {
    address: IpAddr,
    since: Instant,
    end: oneshot::Sender<()>,
}

/// The counts of one address. The entry is removed with its last connection, so the caps bound the
/// map.
#[derive(Clone, Copy, Debug, Default)]
struct AddressCounts {
    established: usize,
    handshakes: usize,
}

/// A permit for one connection, which is released on drop.
#[derive(Debug)]
#[must_use = "the connection's slot is released when this is dropped"]
pub struct ConnectionSlot {
    slots: ConnectionSlots,
    address: IpAddr,
    /// The sequence number, in order of arrival.
    number: u64,
    /// Whether the handshake is still in progress.
    in_handshake: bool,
    evicted: Option<oneshot::Receiver<()>>,
}

impl ConnectionSlots {
    /// Creates the counts for a port without connections.
    pub fn new(caps: ConnectionLimits) -> Self {
        let counts = Counts {
            established: 0,
            by_address: HashMap::new(),
            handshakes: BTreeMap::new(),
            next_handshake: 0,
            evictable: BTreeMap::new(),
            failures: Failures::default(),
        };
        Self { caps, counts: Arc::new(Mutex::new(counts)) }
    }

    /// Acquires a slot for a new connection's handshake. Returns `None` if a limit is reached.
    pub fn enter(&self, address: IpAddr, now: Instant) -> Option<ConnectionSlot> {
        // An IPv4 caller on an IPv6 socket is the same caller.
        let address = self.caps.counted(address.to_canonical());
        let mut counts = self.lock();
        let address_counts = counts.by_address.get(&address).copied().unwrap_or_default();
        if self.caps.total_for(address) <= counts.established && !counts.can_evict(self.caps, now) {
            return None;
        }
        if !address.is_loopback()
            && (self.caps.per_address <= address_counts.established
                || self.caps.handshakes_per_address <= address_counts.handshakes
                || !counts.failures.may_try(address, now))
        {
            return None;
        }
        if self.caps.handshakes <= counts.handshakes.len()
            && let Some((_, oldest)) = counts.handshakes.pop_first()
        {
            // The send only fails if that handshake has already ended.
            oldest.send(()).ok();
        }
        let (sender, evicted) = oneshot::channel();
        let number = counts.next_handshake;
        counts.next_handshake += 1;
        counts.handshakes.insert(number, sender);
        counts.by_address.entry(address).or_default().handshakes += 1;
        drop(counts);
        let slots = self.clone();
        let evicted = Some(evicted);
        Some(ConnectionSlot { slots, address, number, in_handshake: true, evicted })
    }

    /// Returns the number of open connections, including unfinished handshakes.
    pub fn open(&self) -> usize {
        let counts = self.lock();
        counts.established + counts.handshakes.len()
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConnectionSlot {
    /// Completes when this handshake or connection is evicted in favour of another one.
    pub fn evicted(&mut self) -> impl Future<Output = ()> + Send + 'static {
        let evicted = self.evicted.take();
        async move {
            let was_evicted = match evicted {
                Some(receiver) => receiver.await.is_ok(),
                None => false,
            };
            if !was_evicted {
                // The handshake has already succeeded or failed.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Marks the handshake as successful. Returns false if no slot for an established connection is
    /// left.
    #[must_use]
    pub fn established(&mut self, now: Instant) -> bool {
        if !self.in_handshake {
            return true;
        }
        let caps = self.slots.caps;
        let mut counts = self.slots.lock();
        let counts = &mut *counts;
        counts.failures.succeeded(self.address);
        let own = counts.by_address.get(&self.address).copied().unwrap_or_default();
        if caps.per_address <= own.established && !self.address.is_loopback() {
            return false;
        }
        if caps.total_for(self.address) <= counts.established && !counts.evict_one(caps, now) {
            return false;
        }
        self.in_handshake = false;
        counts.handshakes.remove(&self.number);
        counts.established += 1;
        let address_counts = counts.by_address.entry(self.address).or_default();
        address_counts.handshakes = address_counts.handshakes.saturating_sub(1);
        address_counts.established += 1;
        if caps.evictable_after.is_some() {
            let (end, evicted) = oneshot::channel();
            self.evicted = Some(evicted);
            counts.evictable.insert(
                self.number,
                EvictableConnection { address: self.address, since: now, end },
            );
        }
        true
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.slots.lock();
        let counts = &mut *counts;
        if self.in_handshake {
            counts.handshakes.remove(&self.number);
            counts.left(self.address, |address_counts| &mut address_counts.handshakes);
        } else if self.slots.caps.evictable_after.is_none()
            || counts.evictable.remove(&self.number).is_some()
        {
            counts.established -= 1;
            counts.left(self.address, |address_counts| &mut address_counts.established);
        }
    }
}

impl ConnectionLimits {
    /// Returns the address under which a connection is counted: its /64 network where that applies.
    fn counted(&self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V6(six) if self.evictable_after.is_some() && !six.is_loopback() => {
                IpAddr::V6((six.to_bits() >> 64 << 64).into())
            }
            IpAddr::V4(_) | IpAddr::V6(_) => address,
        }
    }
}

impl Counts {
    /// Decrements an address's count of connections or handshakes.
    fn left(&mut self, address: IpAddr, which: fn(&mut AddressCounts) -> &mut usize) {
        let Some(address_counts) = self.by_address.get_mut(&address) else { return };
        let count = which(address_counts);
        *count = count.saturating_sub(1);
        if address_counts.established + address_counts.handshakes == 0 {
            self.by_address.remove(&address);
        }
    }

    /// Selects the connection to evict. Among those that are old enough, it is the oldest of the
    /// network with the most connections.
    fn eviction_candidate(&self, caps: ConnectionLimits, now: Instant) -> Option<u64> {
        let old = caps.evictable_after?;
        let is_old_enough =
            |evictable: &EvictableConnection| old <= now.saturating_duration_since(evictable.since);
        let holds = |address: &IpAddr| self.by_address.get(address).map_or(0, |of| of.established);
        let oldest = self.evictable.iter().filter(|(_, one)| is_old_enough(one));
        oldest
            .max_by_key(|(number, one)| (holds(&one.address), std::cmp::Reverse(**number)))
            .map(|(number, _)| *number)
    }

    fn can_evict(&self, caps: ConnectionLimits, now: Instant) -> bool {
        self.eviction_candidate(caps, now).is_some()
    }

    /// Evicts a connection and frees its slot at once. Returns false if none can be evicted.
    fn evict_one(&mut self, caps: ConnectionLimits, now: Instant) -> bool {
        let Some(gone) =
            self.eviction_candidate(caps, now).and_then(|gone| self.evictable.remove(&gone))
        else {
            return false;
        };
        self.established -= 1;
        self.left(gone.address, |address_counts| &mut address_counts.established);
        // The send only fails if that connection has already ended.
        gone.end.send(()).ok();
        true
    }
}

/// Leaky buckets that count the recently failed handshakes of each address.
#[derive(Debug)]
struct Failures {
    hasher: RandomState,
    buckets: Vec<Bucket>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    failures: u32,
    counted_at: Option<Instant>,
}

impl Default for Failures {
    fn default() -> Self {
        Self { hasher: RandomState::new(), buckets: vec![Bucket::default(); BUCKETS] }
    }
}

impl Failures {
    /// Returns whether `address` may start a handshake, which then counts as failed until
    /// [`Failures::succeeded`] is called.
    fn may_try(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(bucket) = self.bucket(address) else { return true };
        if let Some(counted_at) = bucket.counted_at {
            let passed = now.saturating_duration_since(counted_at).as_millis();
            let decayed = passed / FAILURE_DECAY_INTERVAL.as_millis();
            bucket.failures =
                bucket.failures.saturating_sub(decayed.try_into().unwrap_or(u32::MAX));
            if 0 < decayed {
                bucket.counted_at = Some(now);
            }
        } else {
            bucket.counted_at = Some(now);
        }
        if FAILURES_MAX <= bucket.failures {
            return false;
        }
        bucket.failures += 1;
        true
    }

    fn succeeded(&mut self, address: IpAddr) {
        if let Some(bucket) = self.bucket(address).filter(|_| !address.is_loopback()) {
            bucket.failures = bucket.failures.saturating_sub(1);
        }
    }

    /// Returns the bucket of an address. An IPv6 /64 network shares one, because a host can use any
    /// number of its addresses.
    fn bucket(&mut self, address: IpAddr) -> Option<&mut Bucket> {
        let network = match address {
            IpAddr::V4(address) => u64::from(address.to_bits()),
            IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
        };
        let index = self.hasher.hash_one(network) % (BUCKETS as u64);
        self.buckets.get_mut(usize::try_from(index).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPS: ConnectionLimits = ConnectionLimits {
        for_loopback: 0,
        total: 5,
        per_address: 3,
        handshakes: 4,
        handshakes_per_address: 2,
        evictable_after: None,
    };

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn enter(slots: &ConnectionSlots, from: &str) -> Option<ConnectionSlot> {
        slots.enter(address(from), Instant::now())
    }

    fn established_slot(slots: &ConnectionSlots, from: &str) -> Option<ConnectionSlot> {
        let mut slot = enter(slots, from)?;
        slot.established(Instant::now()).then_some(slot)
    }

    #[test]
    fn one_address_cannot_take_every_slot() {
        let slots = ConnectionSlots::new(CAPS);
        let taken: Vec<_> = (0..3).map(|_| established_slot(&slots, "10.0.0.1").unwrap()).collect();
        assert!(enter(&slots, "10.0.0.1").is_none());
        assert!(enter(&slots, "::ffff:10.0.0.1").is_none(), "same caller over IPv6");
        assert!(established_slot(&slots, "10.0.0.2").is_some());
        drop(taken);
        assert!(established_slot(&slots, "10.0.0.1").is_some());
    }

    #[test]
    fn stalled_handshakes_of_one_address_are_capped_before_its_connections_are() {
        let slots = ConnectionSlots::new(CAPS);
        let mut first = enter(&slots, "10.0.0.1").unwrap();
        let _second = enter(&slots, "10.0.0.1").unwrap();
        assert!(enter(&slots, "10.0.0.1").is_none());
        assert!(first.established(Instant::now()));
        assert!(enter(&slots, "10.0.0.1").is_some());
    }

    #[tokio::test]
    async fn oldest_handshake_is_evicted_for_the_newest() {
        let slots = ConnectionSlots::new(CAPS);
        let mut open: Vec<_> = (0..4).map(|_| enter(&slots, "127.0.0.1").unwrap()).collect();
        let newest = enter(&slots, "10.0.0.9").unwrap();
        open.remove(0).evicted().await;
        let second = open[0].evicted();
        tokio::select! {
            biased;
            () = second => panic!("exactly one connection is evicted"),
            () = tokio::task::yield_now() => {}
        }
        drop(newest);
        assert_eq!(slots.open(), 3);
    }

    #[test]
    fn handshakes_do_not_use_the_slots_of_established_connections() {
        let slots = ConnectionSlots::new(CAPS);
        let stalled: Vec<_> = (0..9).map(|_| enter(&slots, "127.0.0.1").unwrap()).collect();
        let members: Vec<_> =
            (0..5).map(|_| established_slot(&slots, "127.0.0.1").unwrap()).collect();
        assert!(enter(&slots, "127.0.0.1").is_none(), "the port is full");
        drop((stalled, members));
        assert_eq!(slots.open(), 0);
    }

    #[test]
    fn finished_handshake_is_refused_when_all_slots_are_taken() {
        let slots = ConnectionSlots::new(CAPS);
        let mut late = enter(&slots, "127.0.0.1").unwrap();
        let _members: Vec<_> =
            (0..5).map(|_| established_slot(&slots, "127.0.0.1").unwrap()).collect();
        assert!(!late.established(Instant::now()));
        drop(late);
        assert_eq!(slots.open(), 5);
    }

    #[test]
    fn only_failed_handshakes_throttle_an_address() {
        let slots = ConnectionSlots::new(CAPS);
        let mut now = Instant::now();
        for _ in 0..FAILURES_MAX {
            assert!(slots.enter(address("10.0.0.1"), now).is_some());
        }
        assert!(slots.enter(address("10.0.0.1"), now).is_none());
        assert!(slots.enter(address("127.0.0.1"), now).is_some(), "loopback is exempt");
        now += FAILURE_DECAY_INTERVAL;
        assert!(slots.enter(address("10.0.0.1"), now).is_some());
        assert!(slots.enter(address("10.0.0.1"), now).is_none());

        let slots = ConnectionSlots::new(CAPS);
        for _ in 0..4 * FAILURES_MAX {
            let mut slot = slots.enter(address("10.0.0.1"), now).unwrap();
            assert!(slot.established(now));
        }
    }

    #[test]
    fn one_ipv6_network_counts_as_one_address() {
        let slots = ConnectionSlots::new(CAPS);
        let now = Instant::now();
        for host in 0..FAILURES_MAX {
            let from = address(&format!("2001:db8:1:2::{host:x}"));
            assert!(slots.enter(from, now).is_some());
        }
        assert!(slots.enter(address("2001:db8:1:2:ffff::1"), now).is_none());
    }

    fn held(slots: &ConnectionSlots, from: &str, now: Instant) -> Option<ConnectionSlot> {
        let mut slot = slots.enter(address(from), now)?;
        slot.established(now).then_some(slot)
    }

    async fn is_evicted(slot: &mut ConnectionSlot) -> bool {
        let evicted = slot.evicted();
        tokio::time::timeout(Duration::ZERO, evicted).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn old_joiners_are_evicted_from_the_busiest_network_first() {
        let caps = ConnectionLimits { evictable_after: Some(Duration::from_secs(5)), ..CAPS };
        let (slots, start) = (ConnectionSlots::new(caps), Instant::now());
        let one = held(&slots, "10.0.0.1", start).unwrap();
        let mut many: Vec<_> = (0..3).map(|_| held(&slots, "10.0.0.2", start).unwrap()).collect();
        let third = held(&slots, "10.0.0.3", start).unwrap();
        let soon = start + Duration::from_secs(4);
        assert!(held(&slots, "10.0.0.4", soon).is_none(), "recent connections are not evicted");
        let late = start + Duration::from_secs(5);
        assert!(
            held(&slots, "10.0.0.2", late).is_none(),
            "further connections from that network are refused"
        );
        let mut new = held(&slots, "10.0.0.4", late).unwrap();
        assert!(is_evicted(&mut many[0]).await);
        assert!(!is_evicted(&mut many[1]).await && !is_evicted(&mut new).await);
        assert_eq!(slots.open(), 5);
        drop((one, many, third, new));
        assert_eq!(slots.open(), 0);
        assert!(slots.lock().by_address.is_empty() && slots.lock().evictable.is_empty());
    }

    #[test]
    fn joiners_from_one_ipv6_network_share_its_slots() {
        let caps = ConnectionLimits { evictable_after: Some(Duration::from_secs(5)), ..CAPS };
        let (slots, now) = (ConnectionSlots::new(caps), Instant::now());
        let from = |host: u16| format!("2001:db8:1:2::{host:x}");
        let taken: Vec<_> = (0..9).filter_map(|host| held(&slots, &from(host), now)).collect();
        assert_eq!(taken.len(), 3);
        assert!(held(&slots, "2001:db8:1:3::1", now).is_some());
    }

    #[test]
    fn counts_are_removed_when_callers_disconnect() {
        let slots = ConnectionSlots::new(CAPS);
        for last in 0..=255 {
            drop(enter(&slots, &format!("10.0.0.{last}")).unwrap());
        }
        assert_eq!(slots.open(), 0);
        assert!(slots.lock().by_address.is_empty());
    }

    #[test]
    fn slots_are_reserved_for_loopback() {
        let (slots, now) = (ConnectionSlots::new(ConnectionLimits::OBSERVERS), Instant::now());
        let connect = |address: [u8; 4]| {
            let mut slot = slots.enter(address.into(), now)?;
            slot.established(now).then_some(slot)
        };
        let held: Vec<ConnectionSlot> =
            (0..=255).filter_map(|host| connect([10, 0, 0, host])).collect();
        assert_eq!(held.len(), 48);
        assert!(connect([127, 0, 0, 1]).is_some());
    }
}
