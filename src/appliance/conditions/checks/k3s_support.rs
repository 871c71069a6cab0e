//! Reports that the cluster's minor version of K3s gets no more security fixes.
//!
//! The date follows from the version, so the check needs neither a network nor a new release of
//! k3s-server. Kubernetes releases a minor version every four months, and supports each for 14.

use jiff::civil::{Date, date};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span};

use crate::boards::ReportedBoard;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::servers::BoardOverview;
use crate::conditions::tracker::Finding;
use crate::k3s_version;
use crate::rollout::board::certificates::day;
use k3s_server_base::fix_steps;
use k3s_server_base::timings::Timings;
use k3s_server_k3s::release::K3sVersion;
use k3s_server_settings::config::Config;

/// One version, and its end according to Kubernetes' release schedule.
const KNOWN_END: (&str, Date) = ("v1.36", date(2027, 6, 28));
const MONTHS_PER_MINOR: i64 = 4;

const NOTICE_BEFORE: SignedDuration = SignedDuration::from_hours(90 * 24);
const WARNING_BEFORE: SignedDuration = SignedDuration::from_hours(30 * 24);

pub(crate) fn evaluate(
    reports: &[ReportedBoard],
    boards: &[BoardOverview],
    config: &Config,
) -> Option<Finding> {
    let is_wanted = config.boolean("warn-end-of-support");
    let version = k3s_version::of_servers(reports).filter(|_| is_wanted)?;
    finding(version, clocks(boards))
}

/// Returns each server's time, and whether that time comes from a time server.
pub(crate) fn clocks(boards: &[BoardOverview]) -> Vec<(i64, bool)> {
    let measured = boards.iter().filter_map(|board| board.measurements.as_ref());
    match Timings::of_process().support_clock {
        Some(fixed) => vec![(fixed, true)],
        None => measured.map(|it| (it.clock, it.is_synchronized)).collect(),
    }
}

/// Returns the estimated end of a version's support, in Unix seconds.
fn end_of_support(version: K3sVersion) -> Option<i64> {
    let ahead = version.minors_ahead_of(K3sVersion::first_of(KNOWN_END.0)?)?;
    let end = KNOWN_END.1.checked_add(Span::new().try_months(ahead * MONTHS_PER_MINOR).ok()?);
    Some(end.ok()?.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp().as_second())
}

/// Returns a finding about `subject` if its support ends soon, according to the [`clocks`]. Without
/// a time server, the earliest clock counts, and it raises only a notice.
pub(crate) fn ending(
    kind: Kind,
    subject: &str,
    end: i64,
    fix: &str,
    clocks: Vec<(i64, bool)>,
) -> Option<Finding> {
    let (now, is_trusted) =
        clocks.into_iter().min_by_key(|(now, is_trusted)| (!is_trusted, *now))?;
    let left = SignedDuration::from_secs(end.saturating_sub(now));
    if left > NOTICE_BEFORE {
        return None;
    }

    let sentence = if now < end {
        format!("{subject} gets security fixes only until about {}", day(end))
    } else {
        format!("{subject} has had no security fixes since about {}", day(end))
    };
    let fix = fix_steps::numbered([
        fix,
        "or stay on this version: add `warn-end-of-support: false` to the configuration, and run \
         `k3s-server config apply`",
    ]);

    let is_urgent = is_trusted && left <= WARNING_BEFORE;
    let severity = if is_urgent { Severity::Warning } else { Severity::Notice };
    Some(Finding::new(kind, sentence, &fix).with(severity))
}

fn finding(version: K3sVersion, clocks: Vec<(i64, bool)>) -> Option<Finding> {
    let subject = format!("K3s {}", version.channel());
    let next = version.next_minor().channel();
    let fix =
        format!("read K3s' release notes for {next}, and run `k3s-server upgrade --k3s {next}`");
    ending(Kind::K3sEndOfSupport, &subject, end_of_support(version)?, &fix, clocks)
}

#[cfg(test)]
mod tests {
    use super::Severity::{Notice, Warning};
    use super::*;

    fn end(channel: &str) -> Option<i64> {
        end_of_support(K3sVersion::first_of(channel).unwrap())
    }

    #[test]
    fn end_follows_the_release_schedule_of_kubernetes() {
        let ends = ["v1.35", "v1.36", "v1.37"].map(|channel| day(end(channel).unwrap()));
        assert_eq!(ends, ["2027-02-28", "2027-06-28", "2027-10-28"]);
        assert_eq!([end("v2.0"), end("v1.4000000000")], [None; 2]);
    }

    #[test]
    fn notice_comes_first_and_only_a_synchronized_clock_raises_the_warning() {
        let before = |days: i64| end("v1.36").unwrap() - days * 86_400;
        for (clocks, expected) in [
            (vec![(before(91), true)], None),
            (vec![(before(90), true)], Some(Notice)),
            (vec![(before(30), true)], Some(Warning)),
            (vec![(0, false), (before(-400), true)], Some(Warning)),
            (vec![(0, false)], None),
            (vec![(before(-400), false)], Some(Notice)),
            (vec![(before(-400), false), (before(200), false)], None),
        ] {
            let found = finding("v1.36.3+k3s1".parse().unwrap(), clocks.clone());
            assert_eq!(found.map(|it| it.severity), expected, "{clocks:?}");
        }
    }
}
