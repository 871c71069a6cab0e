//! Decides when K3s must be restarted to renew its certificates.
//!
//! The certificates are valid for 365 days. K3s renews them only when it starts, and only if they
//! have less than 120 days left. `k3s before-start` renews the CAs at the same moment.

use crate::rollout::record::action::{ActionHandler, FollowUp, JobContext};
use crate::rollout::record::job::RootFacts;
use k3s_server_cluster::pki::validity::{RELEASED, certificate_time};
use k3s_server_k3s::pki::authorities::{AUTOMATIC_WINDOW, pinned_hash};
use k3s_server_k3s::pki::certificates::{CertificateDates, authorities, latest_start, leaves};
use k3s_server_settings::config::Config;

const DAY: i64 = 24 * 60 * 60;

/// Returns whether `end` is less than `seconds` away. `now` is a [`certificate_time`], and the
/// result is `false` while the clock is unset.
pub const fn ends_within(end: i64, now: i64, seconds: i64) -> bool {
    RELEASED < now && end.saturating_sub(now) < seconds
}

/// Returns whether certificates that expire at `end` should be renewed by a rollout.
pub const fn is_due(end: i64, now: i64) -> bool {
    ends_within(end, now, AUTOMATIC_WINDOW)
}

/// Returns whether renewal is so late that the operator should be warned.
pub const fn is_overdue(end: i64, now: i64) -> bool {
    ends_within(end, now, 80 * DAY)
}

/// Returns whether the node should restart K3s even without a rollout. A node that stays down, or a
/// rollout that stays stopped, must not let the certificates expire.
pub(crate) const fn is_urgent(end: i64, now: i64) -> bool {
    ends_within(end, now, 14 * DAY)
}

/// Formats Unix seconds as a date.
pub fn day(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d").to_string()
}

/// The state of K3s' certificates at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    Valid,
    Expired,
    NotYetValid,
    /// The dates are missing, or the clock may be the one that is wrong.
    Unknown,
}

/// Returns the state of K3s' certificates. Without a time server, one that is not valid yet may
/// only mean that the clock is behind.
pub(crate) fn validity(facts: &RootFacts, now: i64, is_synchronized: bool) -> Validity {
    let start = facts.certificates_start.max(facts.authority_start);
    let begins_later = start.is_some_and(|start| now < start);

    if facts.certificates_end.is_some_and(|end| ends_within(end, now, 0)) {
        Validity::Expired
    } else if begins_later && is_synchronized {
        Validity::NotYetValid
    } else if begins_later || facts.certificates_start.is_none() {
        Validity::Unknown
    } else {
        Validity::Valid
    }
}

/// Returns the facts about the certificates of the local K3s. Needs root.
pub(crate) fn with_dates(config: &Config, facts: RootFacts) -> RootFacts {
    let leaves = leaves(config);
    let mut authorities = authorities(config);
    let of_authorities = CertificateDates::common(&authorities);

    authorities.retain(|authority| authority.is_renewable_authority);
    RootFacts {
        certificates_start: latest_start(config),
        certificates_end: CertificateDates::common(&[leaves, authorities].concat())
            .map(|it| it.end),
        authority_start: of_authorities.map(|dates| dates.start),
        authority_end: of_authorities.map(|dates| dates.end),
        authority_hash: pinned_hash(&config.data_dir).filter(|_| !config.boolean("agent")),
        ..facts
    }
}

/// The handler of [`crate::rollout::RolloutAction::RenewCertificates`].
#[derive(Clone, Copy, Debug)]
pub struct RenewCertificatesHandler;

fn due_end(context: &JobContext<'_>) -> Option<i64> {
    let now = certificate_time(context.env.clock.wall());
    with_dates(context.config, RootFacts::default())
        .certificates_end
        .filter(|end| is_due(*end, now))
}

impl ActionHandler for RenewCertificatesHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        Ok(if due_end(context).is_some() { FollowUp::RestartK3s } else { FollowUp::Nothing })
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        let Some(end) = due_end(context) else { return Ok(()) };
        Err(format!("K3s was restarted, but its certificates still expire on {}", day(end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_then_overdue_then_urgent_but_never_on_an_unset_clock() {
        let now = RELEASED + DAY;
        let state = |end, now| (is_due(end, now), is_overdue(end, now), is_urgent(end, now));
        for (days, expected) in [
            (91, (false, false, false)),
            (89, (true, false, false)),
            (17, (true, true, false)),
            (13, (true, true, true)),
            (-400, (true, true, true)),
        ] {
            assert_eq!(state(now + days * DAY, now), expected, "{days} days");
        }
        let unset = certificate_time(std::time::UNIX_EPOCH);
        assert_eq!(state(unset + DAY, unset), (false, false, false));
    }
}
