//! Reports what keeps the boards' operating system from getting updates: the end of its support, a
//! failing repository, and a path unit that passes no jobs to root.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::civil::Date;
use jiff::tz::TimeZone;

use super::k3s_support;
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::servers::BoardOverview;
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::formatting::one_line;
use k3s_server_base::timings::Timings;
use k3s_server_settings::config::Config;

/// One release of Debian, and the year in whose June its long-term support ends.
const KNOWN_END: (i16, i16) = (12, 2028);
const YEARS_PER_RELEASE: i16 = 2;

/// The time in which the probe starts a unit again, and sees that it works.
const UNIT_GRACE_PERIOD: Duration = Duration::from_mins(3);

pub(crate) fn evaluate(
    boards: &[RolloutBoard],
    servers: &[BoardOverview],
    config: &Config,
) -> Vec<Finding> {
    let mut findings: Vec<_> = boards.iter().filter_map(failed_units).collect();
    findings.extend(failing_repositories(boards));
    if config.boolean("warn-end-of-support") {
        findings.extend(ending_support(boards, k3s_support::clocks(servers)));
    }
    findings
}

fn failed_units(board: &RolloutBoard) -> Option<Finding> {
    let unit = one_line(board.state.as_ref()?.probe.failed_units.first()?);
    let name = one_line(&board.name);

    let sentence = format!("{unit} keeps failing on {name}, so its service does not start");
    let fix = format!(
        "correct the cause that `journalctl -u {unit}` shows there; for \"too many open files\", \
         raise the sysctl fs.inotify.max_user_instances; the unit is started again every minute"
    );
    let grace_period = Timings::of_process().pause(UNIT_GRACE_PERIOD);
    Some(Finding { grace_period, ..Finding::new(Kind::UnitFailed, sentence, &fix) }.on(&name))
}

/// Returns one notice for all boards, which usually have the same repositories. If it lasts,
/// `auto-upgrade-overdue` warns.
pub(crate) fn failing_repositories<'b>(
    boards: impl IntoIterator<Item = &'b RolloutBoard>,
) -> Option<Finding> {
    let mut names = Vec::new();
    let mut urls = BTreeSet::new();
    for board in boards {
        let Some(state) = &board.state else { continue };
        if !state.facts.failing_repositories.is_empty() {
            names.push(board.name.as_str());
            urls.extend(state.facts.failing_repositories.iter().map(String::as_str));
        }
    }
    if names.is_empty() {
        return None;
    }

    let sentence = one_line(&format!(
        "The last upgrade got no updates from {} on {}",
        Vec::from_iter(urls).join(", "),
        names.join(", ")
    ));
    let fix = "`apt update` shows the cause there; correct or remove the entry in \
         /etc/apt/sources.list or sources.list.d, and run `k3s-server upgrade`";
    Some(Finding::new(Kind::RepositoryFailing, sentence, fix).with(Severity::Notice))
}

/// Checks the oldest release of Debian that a board reports.
fn ending_support(boards: &[RolloutBoard], clocks: Vec<(i64, bool)>) -> Option<Finding> {
    let oldest = boards.iter().filter_map(debian_of).min()?;
    let affected = boards.iter().filter(|board| debian_of(board) == Some(oldest));
    let names: Vec<_> = affected.map(|board| one_line(&board.name)).collect();

    let subject = format!("Debian {oldest} on {}", names.join(", "));
    let fix = "give one board at a time a card with a newer system; see \"The next release of \
         Debian\" in /usr/share/doc/k3s-server/docs/upgrade.md";
    k3s_support::ending(Kind::DebianEndOfSupport, &subject, end_of_support(oldest)?, fix, clocks)
}

fn debian_of(board: &RolloutBoard) -> Option<u8> {
    board.state.as_ref()?.facts.debian
}

/// Returns the estimated end of a release's long-term support, in Unix seconds.
fn end_of_support(release: u8) -> Option<i64> {
    let (known_release, known_year) = KNOWN_END;
    let year = known_year + (i16::from(release) - known_release) * YEARS_PER_RELEASE;
    let end = Date::new(year, 6, 30).ok()?.to_zoned_datetime(TimeZone::UTC).ok()?;
    Some(end.timestamp().as_second())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::BoardState;

    #[test]
    fn boards_with_the_oldest_debian_are_named_before_its_support_ends() {
        let boards = [("a", Some(12)), ("b", Some(13)), ("c", None)].map(|(name, debian)| {
            let mut state = BoardState::default();
            state.facts.debian = debian;
            RolloutBoard { name: name.to_owned(), state: Some(state), ..RolloutBoard::default() }
        });
        let sentence = |boards: &[RolloutBoard], days: i64| {
            let now = end_of_support(12).unwrap() + days * 86_400;
            ending_support(boards, vec![(now, true)]).map(|it| it.sentence).unwrap_or_default()
        };

        assert_eq!(sentence(&boards, -91), "");
        assert_eq!(
            sentence(&boards, -90),
            "Debian 12 on a gets security fixes only until about 2028-06-30"
        );
        assert_eq!(sentence(&boards[1..], 1), "");
        assert_eq!(
            sentence(&boards[1..], 800),
            "Debian 13 on b has had no security fixes since about 2030-06-30"
        );
        assert_eq!(sentence(&boards[2..], 800), "");
    }
}
