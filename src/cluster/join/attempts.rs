//! Rate limits join attempts, and tracks the key exchanges in progress.
//!
//! An attempt costs the server a few elliptic curve multiplications and gives an attacker one guess
//! at the token. Attempts are limited before any work is done, both in total and per source, so
//! that one source cannot lock out the others.
//!
//! This module does no I/O. Callers pass in monotonic time.
//!
//! # Invariants
//!
//! - At most [`SESSIONS_MAX`] exchanges and [`SOURCES_MAX`] sources are tracked, however many
//!   clients connect.
//! - A session is used at most once, and not after [`SESSION_LIFETIME`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// The maximum number of key exchanges in progress. The global rate limit admits fewer than this
/// within a session's lifetime.
pub const SESSIONS_MAX: usize = 128;
/// The time after which an unfinished key exchange expires.
pub const SESSION_LIFETIME: Duration = Duration::from_secs(10);
/// The maximum number of tracked sources. The least recently active one is evicted first.
pub const SOURCES_MAX: usize = 1_024;
/// The minimum interval between log lines about rejected attempts.
pub const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The rate limit for one source.
const SOURCE: Rate = Rate { burst: 5, interval: Duration::from_secs(2) };
/// The rate limit for all sources together.
const GLOBAL: Rate = Rate { burst: 20, interval: Duration::from_millis(200) };

const _: () = {
    let per_lifetime =
        SESSION_LIFETIME.as_millis() / GLOBAL.interval.as_millis() + GLOBAL.burst as u128;
    assert!(per_lifetime < SESSIONS_MAX as u128);
};

/// The capacity of a token bucket and the interval at which it gains a token.
#[derive(Clone, Copy, Debug)]
struct Rate {
    burst: u32,
    interval: Duration,
}

/// A token bucket, kept as the instant at which it will be full.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    rate: Rate,
    full_at: Instant,
}

impl Bucket {
    const fn new(rate: Rate, now: Instant) -> Self {
        Self { rate, full_at: now }
    }

    /// Returns the time until a token is available, which is zero if one is available now.
    fn wait(&self, now: Instant) -> Duration {
        let after = self.full_at.max(now) + self.rate.interval;
        after.saturating_duration_since(now + self.rate.interval * self.rate.burst)
    }

    fn take(&mut self, now: Instant) {
        self.full_at = self.full_at.max(now) + self.rate.interval;
    }

    fn return_token(&mut self) {
        if let Some(full_at) = self.full_at.checked_sub(self.rate.interval) {
            self.full_at = full_at;
        }
    }
}

/// The unit of rate limiting: an IPv4 address or an IPv6 /64 network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source(IpAddr);

impl Source {
    fn of(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V4(address) => IpAddr::V4(address),
            IpAddr::V6(address) => {
                let mut octets = address.octets();
                octets[8..].fill(0);
                IpAddr::V6(Ipv6Addr::from(octets))
            }
        })
    }
}

/// The id of a key exchange in progress. It is random, so that it cannot be guessed.
pub type SessionId = [u8; 16];

struct OpenSession<T> {
    session: T,
    source: Source,
    expires: Instant,
}

/// The rate limiter for join attempts, with the open sessions. `T` is the state of one session.
pub struct Attempts<T> {
    global: Bucket,
    sources: BTreeMap<Source, Bucket>,
    sessions: BTreeMap<SessionId, OpenSession<T>>,
}

/// A proof that a join attempt is within the rate limits and has been counted.
#[must_use]
#[derive(Debug)]
pub struct Admitted(Source);

/// The error for an attempt that exceeds a rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimited {
    /// The time until the next attempt may succeed.
    pub wait: Duration,
}

impl<T> Attempts<T> {
    /// Creates a rate limiter with full buckets.
    pub const fn new(now: Instant) -> Self {
        let global = Bucket::new(GLOBAL, now);
        Self { global, sources: BTreeMap::new(), sessions: BTreeMap::new() }
    }

    /// Counts an attempt if the rate limits allow it. A rejected attempt does not count against
    /// other sources.
    pub fn admit(&mut self, now: Instant, address: IpAddr) -> Result<Admitted, RateLimited> {
        self.sessions.retain(|_, open| now < open.expires);
        let source = Source::of(address);
        let mut bucket =
            self.sources.get(&source).copied().unwrap_or_else(|| Bucket::new(SOURCE, now));
        let wait = bucket.wait(now).max(self.global.wait(now));
        if !wait.is_zero() {
            return Err(RateLimited { wait });
        }
        if SESSIONS_MAX <= self.sessions.len() {
            return Err(RateLimited { wait: SESSION_LIFETIME });
        }
        bucket.take(now);
        self.global.take(now);
        self.remember(now, source, bucket);
        Ok(Admitted(source))
    }

    fn remember(&mut self, now: Instant, source: Source, bucket: Bucket) {
        if SOURCES_MAX <= self.sources.len() && !self.sources.contains_key(&source) {
            // A full bucket is equivalent to a new one, so it can be dropped.
            self.sources.retain(|_, bucket| now < bucket.full_at);
            let oldest = self.sources.iter().min_by_key(|(_, bucket)| bucket.full_at);
            if SOURCES_MAX <= self.sources.len()
                && let Some(oldest) = oldest.map(|(source, _)| *source)
            {
                self.sources.remove(&oldest);
            }
        }
        self.sources.insert(source, bucket);
    }

    /// Stores the session of an admitted attempt.
    pub fn open(&mut self, now: Instant, admitted: Admitted, id: SessionId, session: T) {
        let open = OpenSession { session, source: admitted.0, expires: now + SESSION_LIFETIME };
        self.sessions.insert(id, open);
    }

    /// Removes a session, and returns it if it was opened by the same source and has not expired.
    pub fn take(&mut self, now: Instant, address: IpAddr, id: &[u8]) -> Option<T> {
        let id: SessionId = id.try_into().ok()?;
        let open = self.sessions.remove(&id)?;
        (now < open.expires && open.source == Source::of(address)).then_some(open.session)
    }

    /// Refunds a successful attempt, so that it does not count against the rate limits.
    pub fn refund(&mut self, address: IpAddr) {
        self.global.return_token();
        if let Some(bucket) = self.sources.get_mut(&Source::of(address)) {
            bucket.return_token();
        }
    }
}

/// Limits a log message to one line a second, and counts the suppressed lines.
#[derive(Debug, Default)]
pub struct LogLimiter {
    last: Option<Instant>,
    suppressed: u64,
}

impl LogLimiter {
    /// Returns the number of lines suppressed since the last one if a line may be logged now, and
    /// `None` otherwise.
    pub fn allow(&mut self, now: Instant) -> Option<u64> {
        let due = |last| LOG_INTERVAL <= now.saturating_duration_since(last);
        if !self.last.is_none_or(due) {
            self.suppressed += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The addresses that have caused a log message within the last [`Self::INTERVAL`].
#[derive(Debug, Default)]
pub struct RecentCallers(BTreeMap<IpAddr, Instant>);

impl RecentCallers {
    const INTERVAL: Duration = Duration::from_mins(10);
    const ADDRESSES_MAX: usize = 64;

    /// Returns whether `address` is among the recent callers, and adds it otherwise.
    pub fn is_repeated(&mut self, now: Instant, address: IpAddr) -> bool {
        self.0.retain(|_, added| now.saturating_duration_since(*added) < Self::INTERVAL);
        if self.0.contains_key(&address) {
            return true;
        }

        if self.0.len() < Self::ADDRESSES_MAX {
            self.0.insert(address, now);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 168, 1, last])
    }

    #[test]
    fn caller_is_logged_again_after_ten_minutes() {
        let start = Instant::now();
        let mut callers = RecentCallers::default();
        for (seconds, caller, is_repeated) in
            [(0, 1, false), (5, 1, true), (5, 2, false), (599, 1, true), (600, 1, false)]
        {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(callers.is_repeated(now, address(caller)), is_repeated, "{seconds} s");
        }
    }

    #[test]
    fn source_gets_a_burst_of_five_and_then_one_attempt_every_two_seconds() {
        let mut now = Instant::now();
        let mut attempts = Attempts::<()>::new(now);
        let mut admitted = |now| attempts.admit(now, address(1)).is_ok();
        assert_eq!((0..100).filter(|_| admitted(now)).count(), 5);
        now += Duration::from_secs(2);
        assert_eq!((0..100).filter(|_| admitted(now)).count(), 1);
        now += Duration::from_hours(1);
        assert_eq!(
            (0..100).filter(|_| admitted(now)).count(),
            5,
            "an idle hour must not raise the burst"
        );
    }

    #[test]
    fn retry_succeeds_after_the_reported_wait() {
        let mut now = Instant::now();
        let mut attempts = Attempts::<()>::new(now);
        for _ in 0..50 {
            if let Err(RateLimited { wait }) = attempts.admit(now, address(1)) {
                now += wait;
                assert!(attempts.admit(now, address(1)).is_ok());
            }
        }
    }

    #[test]
    fn one_source_does_not_lock_out_another() {
        let now = Instant::now();
        let mut attempts = Attempts::<()>::new(now);
        for _ in 0..100_000 {
            attempts.admit(now, address(1)).ok();
        }
        assert!(attempts.admit(now, address(2)).is_ok());
    }

    #[test]
    fn addresses_of_one_ipv6_network_count_as_one() {
        let now = Instant::now();
        let mut attempts = Attempts::<()>::new(now);
        let many = (0..1_000u16).map(|host| IpAddr::from([0xfd00, 0, 0, 1, host, 2, 3, 4]));
        assert_eq!(many.filter(|address| attempts.admit(now, *address).is_ok()).count(), 5);
        let mapped: IpAddr = "::ffff:192.168.1.9".parse().unwrap();
        assert_eq!(Source::of(mapped), Source::of(address(9)));
    }

    #[test]
    fn distributed_flood_is_bounded_in_memory_and_rate() {
        let begun = Instant::now();
        let mut attempts = Attempts::new(begun);
        let mut admitted = 0;
        // 100,000 attempts from as many addresses within ten seconds.
        for attempt in 0..100_000u32 {
            let now = begun + Duration::from_micros(u64::from(attempt) * 100);
            let source = IpAddr::from((0x0a00_0000 + attempt).to_be_bytes());
            if let Ok(proof) = attempts.admit(now, source) {
                admitted += 1;
                let mut id = [0; 16];
                id[..4].copy_from_slice(&attempt.to_be_bytes());
                attempts.open(now, proof, id, ());
            }
            assert!(
                attempts.sources.len() <= SOURCES_MAX && attempts.sessions.len() <= SESSIONS_MAX
            );
        }
        assert_eq!(admitted, 20 + 49, "20 at once, and 5 a second in not quite ten seconds");
    }

    #[test]
    fn session_is_single_use_and_expires() {
        let now = Instant::now();
        let mut attempts = Attempts::new(now);
        for (id, later, from, expected) in [
            ([1; 16], Duration::ZERO, address(1), Some("first")),
            ([2; 16], SESSION_LIFETIME, address(1), None),
            ([3; 16], Duration::ZERO, address(2), None),
        ] {
            let proof = attempts.admit(now, address(1)).unwrap();
            attempts.open(now, proof, id, "first");
            assert_eq!(attempts.take(now, address(1), &id[..15]), None, "a truncated session id");
            assert_eq!(attempts.take(now + later, from, &id), expected);
            assert_eq!(attempts.take(now, address(1), &id), None, "used twice");
        }
    }

    #[test]
    fn successful_attempts_are_refunded() {
        let now = Instant::now();
        let mut attempts = Attempts::<()>::new(now);
        for _ in 0..100 {
            drop(attempts.admit(now, address(1)).unwrap());
            attempts.refund(address(1));
        }
    }

    #[test]
    fn rejections_are_logged_once_a_second_with_a_count() {
        let now = Instant::now();
        let mut log_limiter = LogLimiter::default();
        assert_eq!(log_limiter.allow(now), Some(0));
        for _ in 0..9 {
            assert_eq!(log_limiter.allow(now), None);
        }
        assert_eq!(log_limiter.allow(now + LOG_INTERVAL), Some(9));
    }
}
