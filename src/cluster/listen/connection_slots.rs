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
//!   the network with the most connections loses its oldest one that has not authenticated.
//! - When too many handshakes are open, the oldest is aborted in favour of the newest. A fast
//!   client therefore gets in even during a connection flood.
//! - The same holds within the share of one address. A pod reaches other hosts from its board's
//!   address, so its idle connections would otherwise lock that board out.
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
    /// The age at which a connection may be evicted for a new one when all slots, or all of its
    /// address, are taken. Set this for ports with unauthenticated callers. An IPv6 /64 network
    /// then counts as one address.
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
    /// The limits for authenticated workers, which keep their connections. There are two for each
    /// of 64 workers, which may share one address behind a router.
    pub const WORKERS: Self = Self {
        total: 128,
        for_loopback: 0,
        per_address: 128,
        handshakes: 1,
        handshakes_per_address: 1,
        evictable_after: None,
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

/// The age from which a handshake may be aborted for a newer one from the same address. Without
/// it, a caller that reopens each aborted connection would abort all others within milliseconds.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);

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
    /// The established connections of each address. An entry is removed with its last connection,
    /// so the caps bound the map.
    by_address: HashMap<IpAddr, usize>,
    /// The unfinished handshakes, oldest first.
    handshakes: BTreeMap<u64, EvictableConnection>,
    next_handshake: u64,
    /// The established connections that may be evicted, oldest first.
    evictable: BTreeMap<u64, EvictableConnection>,
    failures: Failures,
}

/// An unauthenticated connection, with the sender that evicts it.
#[derive(Debug)]
struct EvictableConnection {
    address: IpAddr,
    since: Instant,
    end: oneshot::Sender<()>,
}

/// The progress of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Handshake,
    /// Established, and in [`Counts::evictable`] unless it was evicted.
    Evictable,
    Permanent,
}

/// A permit for one connection, which is released on drop.
#[derive(Debug)]
#[must_use = "the connection's slot is released when this is dropped"]
pub struct ConnectionSlot {
    slots: ConnectionSlots,
    address: IpAddr,
    /// The sequence number, in order of arrival.
    number: u64,
    stage: Stage,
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
        counts.capacity(self.caps, address, now)?;

        // At a limit, an older handshake is aborted in favour of the new one.
        let mut aborted = None;
        if !address.is_loopback() {
            let mut of_address = counts.handshakes.iter().filter(|(_, it)| it.address == address);
            if of_address.clone().count() >= self.caps.handshakes_per_address {
                let (stalled, _) =
                    of_address.find(|(_, it)| it.has_lasted(HANDSHAKE_GRACE, now))?;
                aborted = Some(*stalled);
            }
            if !counts.failures.may_try(address, now) {
                return None;
            }
        }
        if counts.handshakes.len() >= self.caps.handshakes {
            aborted = aborted.or(counts.handshakes.keys().next().copied());
        }
        if let Some(oldest) = aborted.and_then(|number| counts.handshakes.remove(&number)) {
            // The send only fails if that handshake has already ended.
            oldest.end.send(()).ok();
        }

        let (end, evicted) = oneshot::channel();
        let number = counts.next_handshake;
        counts.next_handshake += 1;
        counts.handshakes.insert(number, EvictableConnection { address, since: now, end });
        drop(counts);

        let slots = self.clone();
        let evicted = Some(evicted);
        Some(ConnectionSlot { slots, address, number, stage: Stage::Handshake, evicted })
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
        if self.stage != Stage::Handshake {
            return true;
        }

        let caps = self.slots.caps;
        let address = self.address;
        let mut counts = self.slots.lock();
        counts.failures.succeeded(address);
        match counts.capacity(caps, address, now) {
            Some(Capacity::Free) => {}
            Some(Capacity::AfterEvicting(number)) => counts.evict(number),
            None => return false,
        }
        self.stage = Stage::Permanent;
        counts.handshakes.remove(&self.number);
        counts.established += 1;
        *counts.by_address.entry(address).or_default() += 1;
        if caps.evictable_after.is_some() {
            let (end, evicted) = oneshot::channel();
            (self.stage, self.evicted) = (Stage::Evictable, Some(evicted));
            counts.evictable.insert(self.number, EvictableConnection { address, since: now, end });
        }
        true
    }

    /// Exchanges the slot of an established connection for one of `slots`, if one is free.
    pub fn move_to(&mut self, slots: &ConnectionSlots, now: Instant) {
        if let Some(mut slot) = slots.enter(self.address, now)
            && slot.established(now)
        {
            *self = slot;
        }
    }

    /// Exempts an established connection from eviction, because its caller has authenticated.
    pub fn authenticated(&mut self) {
        if self.slots.lock().evictable.remove(&self.number).is_some() {
            self.stage = Stage::Permanent;
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.slots.lock();
        match self.stage {
            Stage::Handshake => drop(counts.handshakes.remove(&self.number)),
            Stage::Evictable if counts.evictable.remove(&self.number).is_none() => {}
            Stage::Evictable | Stage::Permanent => counts.release(self.address),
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

/// The way in which a new connection can get a slot.
enum Capacity {
    Free,
    /// The connection with this number has to be evicted first.
    AfterEvicting(u64),
}

impl EvictableConnection {
    fn has_lasted(&self, age: Duration, now: Instant) -> bool {
        age <= now.saturating_duration_since(self.since)
    }
}

impl Counts {
    /// Frees the slot of an established connection.
    fn release(&mut self, address: IpAddr) {
        self.established -= 1;
        let Some(count) = self.by_address.get_mut(&address) else { return };
        *count -= 1;
        if *count == 0 {
            self.by_address.remove(&address);
        }
    }

    /// Returns how an address can get another established connection, if it can.
    ///
    /// An address that has used its share can only replace one of its own. Otherwise, among those
    /// that are old enough, the oldest of the network with the most connections is evicted.
    fn capacity(&self, caps: ConnectionLimits, address: IpAddr, now: Instant) -> Option<Capacity> {
        let holds = |address: IpAddr| self.by_address.get(&address).copied().unwrap_or(0);
        let has_used_share = caps.per_address <= holds(address) && !address.is_loopback();
        if !has_used_share && self.established < caps.total_for(address) {
            return Some(Capacity::Free);
        }
        let age = caps.evictable_after?;
        let old = self.evictable.iter().filter(|(_, one)| one.has_lasted(age, now));
        old.filter(|(_, one)| !has_used_share || one.address == address)
            .max_by_key(|(number, one)| (holds(one.address), std::cmp::Reverse(**number)))
            .map(|(number, _)| Capacity::AfterEvicting(*number))
    }

    /// Evicts a connection, and frees its slot at once.
    fn evict(&mut self, number: u64) {
        let Some(gone) = self.evictable.remove(&number) else { return };
        self.release(gone.address);
        // The send only fails if that connection has already ended.
        gone.end.send(()).ok();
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
        let mut new = held(&slots, "10.0.0.4", late).unwrap();
        assert!(is_evicted(&mut many[0]).await);
        assert!(!is_evicted(&mut many[1]).await && !is_evicted(&mut new).await);
        assert_eq!(slots.open(), 5);
        drop((one, many, third, new));
        assert_eq!(slots.open(), 0);
        assert!(slots.lock().by_address.is_empty() && slots.lock().evictable.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_handshakes_of_a_pod_do_not_lock_out_its_board() {
        let (slots, start) = (ConnectionSlots::new(CAPS), Instant::now());
        let (board, later) = (address("10.0.0.1"), start + HANDSHAKE_GRACE);
        let mut other = slots.enter(address("10.0.0.2"), start).unwrap();
        let mut idle = [(); 2].map(|()| slots.enter(board, start).unwrap());
        let mut own = slots.enter(board, later).unwrap();
        assert!(is_evicted(&mut idle[0]).await && !is_evicted(&mut other).await);
        // The pod reopens each connection that it loses.
        let _reopened = slots.enter(board, later).unwrap();
        assert!(is_evicted(&mut idle[1]).await && slots.enter(board, later).is_none());
        assert!(!is_evicted(&mut own).await && own.established(later));
    }

    #[tokio::test(start_paused = true)]
    async fn address_at_its_limit_replaces_its_oldest_unauthenticated_connection() {
        let caps = ConnectionLimits { evictable_after: Some(Duration::from_secs(5)), ..CAPS };
        let (slots, start) = (ConnectionSlots::new(caps), Instant::now());
        let mut other = held(&slots, "10.0.0.2", start).unwrap();
        let mut own = [(); 3].map(|()| held(&slots, "10.0.0.1", start).unwrap());
        own[0].authenticated();
        assert!(held(&slots, "10.0.0.1", start).is_none(), "recent connections are not evicted");
        let new = held(&slots, "10.0.0.1", start + Duration::from_secs(5)).unwrap();
        assert!(is_evicted(&mut own[1]).await);
        assert!(!is_evicted(&mut own[0]).await && !is_evicted(&mut other).await);
        own[1].authenticated();
        assert_eq!(slots.open(), 4);
        drop((other, own, new));
        assert!(slots.open() == 0 && slots.lock().by_address.is_empty());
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
