//! Maintains the connections to one node: connects on demand, and reconnects after a failure. A
//! *lane* is the state of one such connection.
//!
//! # Invariants
//!
//! - Each lane has at most one connection attempt at a time. All waiting callers share it, and it
//!   continues if they give up.
//! - Failed attempts are followed by a backoff, which is skipped when the node's addresses change
//!   or the node connects to this one.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, Shared as SharedFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::address::{AddressBook, Location};
use super::dial::{self, DialError, Link, LocalInfo};
use super::names;
use super::traffic::Traffic;
use crate::pki::Pki;
use k3s_server_base::env::Entropy;
use k3s_server_base::events::fields;
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::mdns;
use k3s_server_base::types::NodeId;
use k3s_server_raft::transport::CallError;

/// The time that one address gets before the next one is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// The timeout of one connection attempt across all addresses.
const ATTEMPT_MAX: Duration = RESOLVE_TIMEOUT.saturating_add(PEER_TIMEOUT);

/// The timeout for resolving a host name. An mDNS lookup of an unknown name never ends sooner.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of addresses used from one host name.
const ADDRESSES_PER_NAME_MAX: usize = 4;

/// The initial backoff after a failure. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The interval between greetings, which measure the round-trip time and announce address changes.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// The purpose of a connection. Bulk transfers have their own, so that they never delay a
/// heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LanePurpose {
    /// The connection for calls, and for streams that do not use a raw stream.
    Calls,
    /// The connection for snapshots.
    Bulk,
}

/// The state that the lanes of all peers share.
pub(super) struct Dialer {
    pub(super) pki: Pki,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) own: Mutex<Arc<LocalInfo>>,
    /// Limits concurrent name lookups, because a hanging lookup cannot be cancelled.
    pub(super) resolving: Arc<Semaphore>,
    /// The addresses at which nodes responded while a different node was being dialled. DHCP may
    /// give one node the previous address of another.
    pub(super) sightings: Mutex<BTreeMap<NodeId, SocketAddr>>,
}

/// The maximum number of entries in [`Dialer::sightings`]. Only certificates of this cluster create
/// entries.
const SIGHTINGS_MAX: usize = 256;

impl Dialer {
    /// Returns this node's current call metadata and announcement.
    pub(super) fn own(&self) -> Arc<LocalInfo> {
        Arc::clone(&lock(&self.own))
    }

    fn sighted(&self, node: NodeId, address: SocketAddr) {
        let mut sightings = lock(&self.sightings);
        if sightings.len() < SIGHTINGS_MAX || sightings.contains_key(&node) {
            sightings.insert(node, address);
        }
    }
}

/// Another node, with its addresses, connections and traffic counters.
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) address_book: Mutex<AddressBook>,
    pub(super) traffic: Arc<Traffic>,
    dialer: Arc<Dialer>,
    calls: Mutex<Lane>,
    bulk: Mutex<Lane>,
    /// Notified when the node's addresses change, to end a backoff early.
    wakeup: Notify,
}

type Dialing = SharedFuture<BoxFuture<'static, Result<Arc<Link>, CallError>>>;

#[derive(Default)]
struct Lane {
    state: State,
    /// The number of attempts that have failed since the last successful connection.
    failures: u32,
    /// Whether the node has connected to this one since the last attempt, which skips the next
    /// backoff.
    was_contacted: bool,
}

#[derive(Default)]
enum State {
    #[default]
    Down,
    Dialing(Dialing),
    Up(Arc<Link>),
    /// The node was removed, so no further connection is made.
    Forgotten,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Peer {
    pub(super) fn new(node: NodeId, dialer: Arc<Dialer>) -> Self {
        Self {
            node,
            address_book: Mutex::default(),
            traffic: Arc::default(),
            dialer,
            calls: Mutex::default(),
            bulk: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    pub(super) fn own(&self) -> Arc<LocalInfo> {
        self.dialer.own()
    }

    /// Returns a TLS configuration that only accepts this node's certificate.
    pub(super) fn tls(&self) -> Result<Arc<rustls::ClientConfig>, CallError> {
        self.dialer.pki.call_peer(self.node).map_err(|error| self.unreachable(&error.to_string()))
    }

    fn lane(&self, purpose: LanePurpose) -> MutexGuard<'_, Lane> {
        lock(match purpose {
            LanePurpose::Calls => &self.calls,
            LanePurpose::Bulk => &self.bulk,
        })
    }

    /// Returns the open connection for `purpose`, connecting first if there is none.
    pub(super) async fn link(
        self: &Arc<Self>,
        purpose: LanePurpose,
    ) -> Result<Arc<Link>, CallError> {
        let dialing = {
            let mut lane = self.lane(purpose);
            match &lane.state {
                State::Up(link) if !link.has_ended() => return Ok(Arc::clone(link)),
                State::Forgotten => {
                    return Err(self.unreachable("the node was removed from the cluster"));
                }
                State::Dialing(dialing) => dialing.clone(),
                State::Up(_) | State::Down => {
                    let was_contacted = std::mem::take(&mut lane.was_contacted);
                    let dialing =
                        self.start(purpose, if was_contacted { 0 } else { lane.failures });
                    lane.state = State::Dialing(dialing.clone());
                    dialing
                }
            }
        };
        dialing.await
    }

    /// Returns whether the node was removed from the cluster.
    pub(super) fn is_forgotten(&self) -> bool {
        matches!(self.lane(LanePurpose::Calls).state, State::Forgotten)
    }

    /// Returns whether the connection for calls is open.
    pub(super) fn is_connected(&self) -> bool {
        matches!(&self.lane(LanePurpose::Calls).state, State::Up(link) if !link.has_ended())
    }

    /// Returns whether the last connection attempt failed.
    pub(super) fn is_lost(&self) -> bool {
        let lane = self.lane(LanePurpose::Calls);
        0 < lane.failures && !matches!(lane.state, State::Forgotten)
    }

    /// Ends any backoff, so that a pending connection attempt starts now.
    pub(super) fn wake(&self) {
        self.wakeup.notify_waiters();
    }

    /// Sends a greeting if the connection for calls is open.
    pub(super) async fn greet(&self) {
        let link = match &self.lane(LanePurpose::Calls).state {
            State::Up(link) if !link.has_ended() => Arc::clone(link),
            State::Up(_) | State::Down | State::Dialing(_) | State::Forgotten => return,
        };
        self.greet_over(&link).await;
    }

    async fn greet_over(&self, link: &Link) {
        match timeout(PROBE_INTERVAL, link.greet(&self.own())).await {
            Ok(Ok(took)) => self.traffic.round_trip(took),
            Ok(Err(miss)) => tracing::debug!(node = %self.node, %miss, "probe failed"),
            Err(_) => tracing::debug!(node = %self.node, "probe timed out"),
        }
    }

    /// Records that the node connected to this one, and ends any backoff.
    pub(super) fn has_called(&self) {
        for purpose in [LanePurpose::Calls, LanePurpose::Bulk] {
            self.lane(purpose).was_contacted = true;
        }
        self.wake();
    }

    /// Closes the open connections. The next call reconnects.
    pub(super) fn hang_up(&self) {
        for purpose in [LanePurpose::Calls, LanePurpose::Bulk] {
            if let State::Up(link) = &self.lane(purpose).state {
                link.cut();
            }
        }
    }

    /// Closes the connections and prevents new ones.
    pub(super) fn forget(&self) {
        for purpose in [LanePurpose::Calls, LanePurpose::Bulk] {
            // Hold the lock throughout, so that no call can reconnect in between.
            let mut lane = self.lane(purpose);
            if let State::Up(link) = std::mem::replace(&mut lane.state, State::Forgotten) {
                link.cut();
            }
        }
        self.wake();
    }

    fn start(self: &Arc<Self>, purpose: LanePurpose, failures: u32) -> Dialing {
        let peer = Arc::clone(self);
        let pause = pause(failures, self.dialer.entropy.next_u64());
        let task = tokio::spawn(async move {
            tokio::select! {
                () = sleep(pause) => {}
                () = peer.wakeup.notified() => {}
            }
            let dialed = timeout(ATTEMPT_MAX, peer.dial()).await;
            let dialed = dialed.unwrap_or_else(|_| Err(peer.unreachable("timed out")));
            peer.finished(purpose, dialed)
        });
        let stopped = self.unreachable("this process is stopping");
        async move { task.await.unwrap_or(Err(stopped)) }.boxed().shared()
    }

    /// Stores the result of a connection attempt in the lane, and logs it.
    fn finished(
        self: &Arc<Self>,
        purpose: LanePurpose,
        dialed: Result<Link, CallError>,
    ) -> Result<Arc<Link>, CallError> {
        let mut lane = self.lane(purpose);
        if matches!(lane.state, State::Forgotten) {
            return Err(self.unreachable("the node was removed from the cluster"));
        }
        match dialed {
            Ok(link) => {
                let link = Arc::new(link);
                let failures = std::mem::take(&mut lane.failures);
                lane.state = State::Up(Arc::clone(&link));
                if purpose == LanePurpose::Calls {
                    let name = self.name();
                    let address = link.address;
                    let version = link.version;
                    tracing::info!(node = %self.node, %address, failures, version, "connected to {name}");
                    tokio::spawn(probe(Arc::downgrade(self), Arc::downgrade(&link)));
                }
                Ok(link)
            }
            Err(error) => {
                lane.failures = lane.failures.saturating_add(1);
                lane.state = State::Down;
                // Warn once per outage. Further attempts fail for the same reason every two
                // seconds.
                if lane.failures == 1 && purpose == LanePurpose::Calls {
                    tracing::warn!(
                        { fields::CODE } = "peer-unreachable",
                        node = %self.node,
                        %error,
                        "{} cannot be reached",
                        self.name()
                    );
                } else {
                    tracing::debug!(node = %self.node, %error, "{} cannot be reached", self.name());
                }
                Err(error)
            }
        }
    }

    fn name(&self) -> String {
        let name = lock(&self.address_book).name().to_owned();
        if name.is_empty() { format!("node {}", self.node) } else { name }
    }

    fn unreachable(&self, why: &str) -> CallError {
        CallError::Unreachable(format!("{}: {why}", self.name()))
    }

    /// Tries the candidate addresses with staggered starts, and returns the first connection that
    /// authenticates as the node.
    async fn dial(&self) -> Result<Link, CallError> {
        let config = self.tls()?;
        let own = self.own();
        if let Some(address) = lock(&self.dialer.sightings).remove(&self.node) {
            lock(&self.address_book).learn([Location::Address(address)]);
        }

        let mut waiting: VecDeque<Location> = lock(&self.address_book).candidates().into();
        let mut racing = FuturesUnordered::new();
        let mut tried = HashSet::new();
        let mut failed_attempts = Vec::new();
        let mut next_start = Instant::now();

        loop {
            tokio::select! {
                () = sleep_until(next_start), if !waiting.is_empty() => {
                    let Some(location) = waiting.pop_front() else { continue };
                    if let Location::Address(address) = location && !tried.insert(address) {
                        continue;
                    }
                    next_start = Instant::now() + HEAD_START;
                    racing.push(self.try_one(location, Arc::clone(&config), Arc::clone(&own)));
                }
                Some(outcome) = racing.next(), if !racing.is_empty() => match outcome {
                    DialOutcome::Reached(link) => {
                        lock(&self.address_book).record_success(link.address);
                        return Ok(link);
                    }
                    DialOutcome::Resolved(addresses) => {
                        next_start = Instant::now();
                        for address in addresses.into_iter().rev() {
                            waiting.push_front(Location::Address(address));
                        }
                    }
                    DialOutcome::Failed(_, DialError::Refused(refused)) => {
                        return Err(refused.into());
                    }
                    DialOutcome::Failed(location, miss) => {
                        next_start = Instant::now();
                        self.note(&location, &miss);
                        failed_attempts.push(format!("{location}: {miss}"));
                    }
                },
                else => break,
            }
        }

        if failed_attempts.is_empty() {
            failed_attempts.push("no address is known".to_owned());
        }
        Err(self.unreachable(&failed_attempts.join("; ")))
    }

    /// Returns whether the node's process with this incarnation responds at one of the locations.
    pub(super) async fn runs_at(&self, locations: HashSet<Location>, incarnation: u64) -> bool {
        let Ok(config) = self.tls() else { return false };
        let own = self.own();
        let attempt = |location| self.try_one(location, Arc::clone(&config), Arc::clone(&own));
        let mut attempts: FuturesUnordered<_> = locations.into_iter().map(attempt).collect();
        while let Some(outcome) = attempts.next().await {
            match outcome {
                DialOutcome::Reached(link) if link.incarnation == incarnation => return true,
                DialOutcome::Resolved(found) => {
                    attempts.extend(found.into_iter().map(Location::Address).map(attempt));
                }
                DialOutcome::Reached(_) | DialOutcome::Failed(..) => {}
            }
        }
        false
    }

    async fn try_one(
        &self,
        location: Location,
        config: Arc<rustls::ClientConfig>,
        own: Arc<LocalInfo>,
    ) -> DialOutcome {
        match location {
            Location::Address(address) => {
                match dial::connect(address, config, &own, &self.traffic).await {
                    Ok(link) => DialOutcome::Reached(link),
                    Err(miss) => DialOutcome::Failed(location, miss),
                }
            }
            Location::Name(ref host, port) => match self.resolve(host, port).await {
                Ok(addresses) => DialOutcome::Resolved(addresses),
                Err(error) => DialOutcome::Failed(location, DialError::Failed(error)),
            },
        }
    }

    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
        // This needs no permit: lookups that wait for a DNS server that is down may hold them all.
        if let Some(address) = mdns::socket_address(host, port).await {
            return Ok(vec![address]);
        }
        let Ok(permit) = Arc::clone(&self.dialer.resolving).try_acquire_owned() else {
            return Err("too many host name lookups are in progress".to_owned());
        };
        let host = host.to_owned();
        let looking_up = tokio::spawn(async move {
            let found = names::from_c_library(&host, port).await;
            // Hold the permit until the resolver returns, even if the caller has stopped waiting.
            drop(permit);
            found.map(|mut addresses| {
                addresses.truncate(ADDRESSES_PER_NAME_MAX);
                addresses
            })
        });
        match timeout(RESOLVE_TIMEOUT, looking_up).await {
            Ok(Ok(Ok(addresses))) => Ok(addresses),
            Ok(Ok(Err(error))) => Err(error.to_string()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the name lookup timed out".to_owned()),
        }
    }

    /// Records that a different node responded at an address, and logs this once.
    fn note(&self, location: &Location, miss: &DialError) {
        if let (Location::Address(address), DialError::WrongServer(who, node)) = (location, miss) {
            self.traffic.wrong_server();
            if let Some(node) = node {
                self.dialer.sighted(*node, *address);
            }
            if lock(&self.address_book).record_wrong_server(*address, who) {
                let name = self.name();
                tracing::info!(
                    node = %self.node,
                    %address,
                    "{name} is not at {address}: a different server responded ({who})"
                );
            }
        }
    }
}

/// The result of trying one location.
enum DialOutcome {
    Reached(Link),
    Resolved(Vec<SocketAddr>),
    Failed(Location, DialError),
}

/// Sends a greeting every [`PROBE_INTERVAL`] until the connection closes.
async fn probe(peer: Weak<Peer>, link: Weak<Link>) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let (Some(peer), Some(link)) = (peer.upgrade(), link.upgrade()) else { return };
        if link.has_ended() {
            return;
        }
        peer.greet_over(&link).await;
    }
}

/// Returns the backoff after a number of failures. It doubles with each failure and has 50 %
/// jitter, so that nodes that lost contact at the same moment do not retry in lockstep.
fn pause(failures: u32, random: u64) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
    let whole = BACKOFF_MIN.saturating_mul(1_u32.checked_shl(doublings).unwrap_or(u32::MAX));
    let half = whole.min(BACKOFF_MAX) / 2;
    let micros = u64::try_from(half.as_micros()).unwrap_or(u64::MAX);
    half + Duration::from_micros(random % micros.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_two_seconds_with_jitter() {
        assert_eq!(pause(0, u64::MAX), Duration::ZERO);
        for (failures, whole) in [(1, 100), (2, 200), (5, 1_600), (6, 2_000), (u32::MAX, 2_000)] {
            let whole = Duration::from_millis(whole);
            let pauses: HashSet<_> = (0..50).map(|seed| pause(failures, seed * 7_919)).collect();
            assert!(pauses.iter().all(|pause| (whole / 2..=whole).contains(pause)), "{pauses:?}");
            assert!(40 < pauses.len());
        }
    }
}
