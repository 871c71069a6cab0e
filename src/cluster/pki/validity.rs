//! Certificate validity on boards whose clock may be wrong.
//!
//! A Raspberry Pi has no battery-backed clock. After a power cut its time is 1970, or that of the
//! last shutdown, until NTP corrects it, and the network may itself depend on the cluster.
//! Therefore:
//!
//! - Certificates are valid from [`NOT_BEFORE`], so a clock that is behind never makes one "not yet
//!   valid".
//! - Checks never use a time before [`RELEASED`], the date of this release ([`CertificateClock`]).
//!   While the clock is unset, an expired certificate may be accepted, provided that its key and CA
//!   are right. This lets a cluster start after a power cut, and ends when the clock is set.
//! - A certificate that is issued while the clock is unset counts from the release date. Renewal
//!   runs whenever the clock is stepped, so the certificate is replaced at once if necessary.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use super::Names;
use k3s_server_base::env::Clock;
use k3s_server_base::formatting;

const DAY: i64 = 24 * 60 * 60;

/// The release date, 2026-11-01, in Unix time. Advance it with every release. It is not the build
/// time, so that builds are reproducible.
pub const RELEASED: i64 = 1_793_491_200;

/// The start of every certificate's validity period, 2020-01-01, in Unix time.
pub const NOT_BEFORE: i64 = 1_577_836_800;

/// The lifetime of the CA in seconds, which is ten years.
pub const AUTHORITY_LIFE: i64 = 3_653 * DAY;

/// The lifetime of a node's certificates in seconds, which is one year.
pub const LEAF_LIFE: i64 = 365 * DAY;

/// The remaining validity, in seconds, below which a certificate is renewed.
pub const RENEWAL_WINDOW: i64 = 120 * DAY;

/// The remaining validity, in seconds, below which the CA is renewed. Clients read the CA when they
/// start, and K3s restarts at least once in this time to renew its own certificates.
pub const AUTHORITY_RENEWAL_WINDOW: i64 = 365 * DAY;

/// The interval between renewal checks while the clock is not stepped.
pub const CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// The interval at which the wall clock is compared with the monotonic clock.
pub(super) const STEP_POLL: Duration = Duration::from_secs(1);

/// The difference between the two clocks above which the wall clock counts as stepped.
const STEP_MIN: Duration = Duration::from_mins(1);

const _: () = {
    assert!(NOT_BEFORE < RELEASED);
    assert!(RENEWAL_WINDOW < LEAF_LIFE && LEAF_LIFE < AUTHORITY_LIFE);
};

/// Returns the Unix time for certificate checks: the wall clock, but never before this release.
pub fn certificate_time(wall: SystemTime) -> i64 {
    formatting::unix(wall).max(RELEASED)
}

/// Returns whether the wall clock is before the release date, and so certainly wrong.
pub fn clock_is_unset(wall: SystemTime) -> bool {
    formatting::unix(wall) < RELEASED
}

/// Returns whether the wall clock, which should show `expected`, was stepped in either direction.
pub(super) fn was_stepped(expected: SystemTime, found: SystemTime) -> bool {
    STEP_MIN < found.duration_since(expected).unwrap_or_else(|behind| behind.duration())
}

/// The clock with which rustls checks certificates. It never returns a time before the release
/// date.
#[derive(Clone)]
pub struct CertificateClock(Arc<dyn Clock>);

impl CertificateClock {
    /// Wraps `clock`, clamping its time to the release date or later.
    pub const fn new(clock: Arc<dyn Clock>) -> Self {
        Self(clock)
    }

    /// Returns the current Unix time for certificate checks.
    pub fn now(&self) -> i64 {
        certificate_time(self.0.wall())
    }
}

impl fmt::Debug for CertificateClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateClock")
    }
}

impl TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix(self.now()))
    }
}

pub(super) fn unix(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// The reason why a certificate has to be issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IssueReason {
    /// The certificate does not exist.
    Missing,
    /// The certificate has expired or expires soon.
    Ends {
        /// The number of whole days left; 0 if the certificate has expired.
        days_left: i64,
    },
    /// The node's names or addresses have changed.
    NamesChanged,
}

impl fmt::Display for IssueReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("the certificate did not exist"),
            Self::Ends { days_left: 0 } => f.write_str("the previous certificate had expired"),
            Self::Ends { days_left } => {
                write!(f, "the previous certificate would have expired in {days_left} days")
            }
            Self::NamesChanged => f.write_str("the names or addresses of this node have changed"),
        }
    }
}

/// The properties of a certificate that decide about renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CertificateFacts {
    /// The end of the validity period, in Unix time.
    pub(super) not_after: i64,
    /// The subject alternative names.
    pub(super) names: Names,
}

/// Returns the reason to renew a certificate, if any. A valid certificate that already lasts as
/// long as its CA is not renewed for its age, because a new one could not last longer.
pub(super) fn due(
    facts: &CertificateFacts,
    wanted: &Names,
    authority_ends: i64,
    now: i64,
) -> Option<IssueReason> {
    let left = facts.not_after.saturating_sub(now);
    if left < RENEWAL_WINDOW && (facts.not_after < authority_ends || left < 0) {
        return Some(IssueReason::Ends { days_left: left.max(0) / DAY });
    }
    (facts.names != *wanted).then_some(IssueReason::NamesChanged)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const FAR: i64 = RELEASED + AUTHORITY_LIFE;

    fn facts(left: i64) -> CertificateFacts {
        CertificateFacts { not_after: RELEASED + left, names: Names::loopback() }
    }

    #[test]
    fn unset_clock_counts_as_the_release_date() {
        assert_eq!(certificate_time(UNIX_EPOCH), RELEASED);
        assert_eq!(certificate_time(UNIX_EPOCH - Duration::from_secs(1)), RELEASED);
        assert!(clock_is_unset(UNIX_EPOCH));
        let later = UNIX_EPOCH + Duration::from_secs(RELEASED.unsigned_abs() + 5);
        assert_eq!(certificate_time(later), RELEASED + 5);
        assert!(!clock_is_unset(later));
    }

    #[test]
    fn renewal_begins_120_days_before_expiry() {
        let wanted = Names::loopback();
        assert_eq!(due(&facts(RENEWAL_WINDOW), &wanted, FAR, RELEASED), None);
        let soon = due(&facts(RENEWAL_WINDOW - 1), &wanted, FAR, RELEASED);
        assert_eq!(soon, Some(IssueReason::Ends { days_left: 119 }));
        let gone = due(&facts(-5 * DAY), &wanted, FAR, RELEASED);
        assert_eq!(gone, Some(IssueReason::Ends { days_left: 0 }));
    }

    #[test]
    fn changed_names_cause_an_immediate_renewal() {
        let mut wanted = Names::loopback();
        wanted.add("192.168.1.10").unwrap();
        assert_eq!(due(&facts(LEAF_LIFE), &wanted, FAR, RELEASED), Some(IssueReason::NamesChanged));
    }

    /// Without this rule, a new certificate would be issued every hour during a CA's last months.
    #[test]
    fn certificate_that_expires_with_its_ca_is_not_renewed() {
        let wanted = Names::loopback();
        let end = RELEASED + 10 * DAY;
        assert_eq!(due(&facts(10 * DAY), &wanted, end, RELEASED), None);
    }
}
