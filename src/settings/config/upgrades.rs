//! Parses the upgrade keys: the window of `auto-upgrade`, and `k3s-mirror`.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;

use super::primitives::ParseProblem;
use super::schedule::CronSchedule;

const EXPECTED: &str = "days, a time and a time zone that this host knows, such as \"Sun 03:00 \
                        Europe/Berlin\", \"Mon-Fri 4:30 UTC\", \"03:00 UTC\" for every day, or never";

/// The times of the week at which an upgrade may begin, in this host's time zone or a named one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeWindow(CronSchedule);

impl UpgradeWindow {
    /// Parses `[DAYS] HH:MM [ZONE]`.
    pub fn parse(text: &str) -> Result<Self, ParseProblem> {
        let schedule = as_cron(text).and_then(|cron| CronSchedule::parse(&cron).ok());
        schedule.map(Self).ok_or_else(|| ParseProblem::new("is not a time of the week", EXPECTED))
    }

    /// Returns the time at which the window last opened, if that was less than `length` ago.
    pub fn opened(&self, now: SystemTime, length: Duration) -> Option<SystemTime> {
        self.next(now.checked_sub(length)?).filter(|opened| *opened <= now)
    }

    /// Returns the time at which the window next opens.
    pub fn next(&self, now: SystemTime) -> Option<SystemTime> {
        self.0.after(now)
    }

    /// Formats a time in the window's zone, such as `Sun 2027-01-03 03:00 Europe/Berlin`.
    pub fn format(&self, time: SystemTime) -> Option<String> {
        let local = Timestamp::try_from(time).ok()?.to_zoned_datetime(self.0.zone());
        Some(local.strftime("%a %Y-%m-%d %H:%M %:Q").to_string())
    }
}

/// Converts `[DAYS] HOUR:MINUTE [ZONE]` into a cron schedule.
fn as_cron(text: &str) -> Option<String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let time_index = words.iter().position(|word| word.contains(':'))?;

    let time = cron_time(words[time_index])?;
    let days = match words[..time_index] {
        [] => "*".to_owned(),
        [days] => cron_days(days)?,
        _ => return None,
    };
    let zone = match words[time_index + 1..] {
        [] => String::new(),
        [zone] => format!("CRON_TZ={zone} "),
        _ => return None,
    };

    Some(format!("{zone}{time} * * {days}"))
}

fn cron_time(time: &str) -> Option<String> {
    let (hour, minute) = time.split_once(':')?;
    if minute.len() != 2 || !hour.chars().chain(minute.chars()).all(|c| c.is_ascii_digit()) {
        return None;
    }
    Some(format!("{minute} {hour}"))
}

fn cron_days(days: &str) -> Option<String> {
    if !days.chars().all(|c| c.is_ascii_alphabetic() || ",-".contains(c)) {
        return None;
    }
    Some(days.split(',').map(across_sunday).collect::<Vec<_>>().join(","))
}

/// Splits a range of days that wraps past Saturday, because cron's ranges cannot wrap.
fn across_sunday(days: &str) -> String {
    const WEEK: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
    let position = |day: &str| WEEK.iter().position(|name| name.eq_ignore_ascii_case(day));
    match days.split_once('-') {
        Some((from, to)) if position(to) < position(from) => format!("{from}-sat,sun-{to}"),
        Some(_) | None => days.to_owned(),
    }
}

/// Validates `auto-upgrade`, which is a window or a word such as `never`.
pub(super) fn window_or_never(text: &str) -> Result<(), ParseProblem> {
    let is_off = ["never", "false", "no", "off"].iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_off { Ok(()) } else { UpgradeWindow::parse(text).map(drop) }
}

/// Validates a mirror URL. It must not contain a password, because the value is not treated as a
/// secret.
pub(super) fn mirror(text: &str) -> Result<(), ParseProblem> {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_plain = |c: char| c.is_ascii_graphic() && !"@?#".contains(c);
    if rest.and_then(|rest| rest.split('/').next()).is_some_and(|host| !host.is_empty())
        && text.chars().all(is_plain)
    {
        return Ok(());
    }
    Err(ParseProblem::new("is not the URL of a directory", "a URL such as https://mirror.lan/k3s"))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    /// Returns the time that is `minutes` after the start of Sunday, 4 January 1970.
    fn at(minutes: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(60 * (3 * 24 * 60 + minutes))
    }

    #[test]
    fn window_is_open_from_its_time_for_its_length() {
        const DAY: u64 = 24 * 60;
        for (text, now, expected) in [
            ("Sun 03:00 UTC", 179, None),
            ("Sun 03:00 UTC", 180, Some(180)),
            ("sun 3:00 UTC", 299, Some(180)),
            ("Sun 03:00 UTC", 300, None),
            ("Sun 03:00 UTC", DAY + 180, None),
            ("03:00 UTC", DAY + 181, Some(DAY + 180)),
            ("Sat,Sun 23:30 UTC", DAY + 30, Some(DAY - 30)),
            ("Sat-Sun 03:00 UTC", 180, Some(180)),
            ("Sat-Sun 03:00 UTC", DAY + 180, None),
            ("Fri-Mon 03:00 UTC", DAY + 180, Some(DAY + 180)),
            ("Mon-Fri 00:05 UTC", 2 * DAY + 5, Some(2 * DAY + 5)),
        ] {
            let opened =
                UpgradeWindow::parse(text).unwrap().opened(at(now), Duration::from_hours(2));
            assert_eq!(opened, expected.map(at), "{text} at {now}");
        }
    }

    #[test]
    fn invalid_windows_are_refused() {
        let texts = ["true", "Sun", "Sun 24:00", "Sun 3:5", "Sun *:00", "0 03:00", "Sonntag 03:00"];
        for text in texts.into_iter().chain(["Sun 03:00 Nowhere", "Sun :00", "Sat Sun 03:00"]) {
            assert!(UpgradeWindow::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn upgrades_are_turned_off_in_plain_words() {
        for text in ["never", "false", "Off"] {
            assert!(window_or_never(text).is_ok() && UpgradeWindow::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn mirror_is_a_plain_url() {
        assert_eq!(mirror("http://10.0.0.5:8080/k3s/"), Ok(()));
        for text in ["mirror.lan", "https://", "ftp://a", "https://u:p@a/", "https://a/?b"] {
            assert!(mirror(text).is_err(), "{text}");
        }
    }

    #[test]
    #[ignore = "needs tzdata: make test-system"]
    fn next_window_is_formatted_in_its_own_zone() {
        for zone in ["Australia/Sydney", "UTC"] {
            let window = UpgradeWindow::parse(&format!("Sun 03:00 {zone}")).unwrap();
            let next = window.next(UNIX_EPOCH).unwrap();
            assert_eq!(window.format(next), Some(format!("Sun 1970-01-04 03:00 {zone}")));
        }
    }
}
