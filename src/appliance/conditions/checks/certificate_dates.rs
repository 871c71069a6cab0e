//! Finds CAs of K3s that expire within a year, and certificates of K3s that are not valid yet.

use std::time::Duration;

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use crate::rollout::board::certificates::{day, ends_within};
use k3s_server_base::formatting::{one_line, to_the_minute};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::pki::validity::{AUTHORITY_RENEWAL_WINDOW, RELEASED};

/// The remaining lifetime, in seconds, below which an expiring certificate is critical.
pub(crate) const CRITICAL_EXPIRY_SECONDS: i64 = 7 * 86_400;

/// The time that a board's clock has after a boot to be set by a time server.
const CLOCK_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Returns the finding for CAs that expire at `end`.
pub(crate) fn authority_ending(end: i64, wall: i64) -> Option<Finding> {
    ends_within(end, wall, AUTHORITY_RENEWAL_WINDOW).then(|| {
        let ends = if end <= wall { "expired" } else { "expire" };
        let remedy = "run `k3s-server k3s renew-ca` on a server; for a CA of your own, use `k3s \
                      certificate rotate-ca`";
        let is_close = end.saturating_sub(wall) < CRITICAL_EXPIRY_SECONDS;
        Finding::new(Kind::CertificateEnding, format!("K3s' CAs {ends} on {}", day(end)), remedy)
            .with(if is_close { Severity::Critical } else { Severity::Warning })
    })
}

/// Returns a finding for each board with certificates from the future. `clock` returns the time on
/// the named board. A clock that is not set has its own condition.
pub(crate) fn not_yet_valid(boards: &[RolloutBoard], clock: impl Fn(&str) -> i64) -> Vec<Finding> {
    boards
        .iter()
        .filter_map(|board| not_yet_valid_on(board, clock(&one_line(&board.name))))
        .collect()
}

/// Returns a finding if the certificates of `board` begin after `now`, the time on that board.
fn not_yet_valid_on(board: &RolloutBoard, now: i64) -> Option<Finding> {
    let facts = &board.state.as_ref()?.facts;
    let latest_start = facts.certificates_start.max(facts.authority_start)?;
    let is_clock_set = now > RELEASED;
    if !is_clock_set || latest_start <= now {
        return None;
    }

    let name = one_line(&board.name);
    let sentence = format!(
        "K3s' certificates on {name} are not valid before {}: the clock is behind, or was ahead \
         when they were issued",
        to_the_minute(latest_start)
    );

    let mut fix = format!(
        "check the clock of {name} with `timedatectl`; once it is synchronized, K3s is restarted \
         with new certificates. Without a time server, set the clock and run "
    );
    if facts.authority_start.is_some_and(|start| start > now) {
        fix += "`k3s-server k3s renew-ca` on a server, and then ";
    }
    if board.is_worker {
        fix += "`systemctl restart k3s-agent` on that board";
    } else {
        fix += "`k3s certificate rotate && systemctl restart k3s` on that board";
    }

    let finding = Finding::new(Kind::CertificateNotYetValid, sentence, &fix).on(&name);
    Some(Finding { grace_period: Timings::of_process().pause(CLOCK_GRACE_PERIOD), ..finding })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::examples::WALL;
    use crate::rollout::BoardState;

    #[test]
    fn cas_are_reported_a_year_before_they_expire() {
        let severity = |days: i64| Some(authority_ending(WALL + days * 86_400, WALL)?.severity);
        let warning = Some(Severity::Warning);
        let critical = Some(Severity::Critical);
        assert_eq!([366, 364, 6, -1].map(severity), [None, warning, critical, critical]);
    }

    #[test]
    fn certificate_or_ca_from_the_future_is_reported_unless_the_clock_is_unset() {
        let remedy = |leaf: i64, authority: i64, now: i64| {
            let mut state = BoardState::default();
            state.facts.certificates_start = Some(WALL + leaf);
            state.facts.authority_start = Some(WALL + authority);
            let board = RolloutBoard { state: Some(state), ..RolloutBoard::default() };
            Some(not_yet_valid(&[board], |_| now).pop()?.remedy)
        };
        assert_eq!(remedy(0, -9, WALL), None);
        assert_eq!(remedy(9, 9, 0), None);
        assert!(!remedy(9, -9, WALL).unwrap().contains("renew-ca"));
        assert!(remedy(-9, 9, WALL).unwrap().contains("renew-ca"));
    }
}
