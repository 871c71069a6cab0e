//! Parses a cron schedule as K3s does (`etcd-snapshot-schedule-cron`), and computes when it is next
//! due.
//!
//! A schedule has five fields (minute, hour, day of the month, month, day of the week), or is a
//! descriptor such as `@daily` or `@every 6h`. Times are local, unless the schedule begins with a
//! zone such as `CRON_TZ=Europe/Berlin `.
//!
//! If K3s cannot parse the schedule, it silently takes no backups. Here a warning names the invalid
//! field, and the default schedule is used. A time that daylight saving skips runs an hour later,
//! whereas K3s omits it.

use std::time::{Duration, SystemTime};

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use super::primitives::{self, ParseProblem};
use super::problem::ProblemSeverity;

/// The number of days to search. 29 February can be eight years away at the turn of a century.
const DAYS_MAX: u32 = 366 * 8;

const MONTHS: &[&str] =
    &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The descriptors that stand for whole schedules.
const WORDS: &[(&str, &str)] = &[
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

const WRONG: &str = "is not a valid schedule, so the default (every noon and midnight) is used";

const EXPECTED: &str = "minute, hour, day of the month, month and day of the week, such as \"0 */12 * * *\", or a word such as @daily";

/// A parsed cron schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CronSchedule(Kind);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// Due this long after the previous time.
    Every(Duration),
    /// Due at these times in this zone, or in the host's zone if it is `None`.
    At(Fields, Option<TimeZone>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether both day fields must match, which is the case if one of them is `*`. Otherwise
    /// either is enough, as in cron.
    both: bool,
}

/// The values that one field allows.
struct Bounds {
    what: &'static str,
    min: u8,
    max: u8,
    names: &'static [&'static str],
}

const BOUNDS: [Bounds; 5] = [
    Bounds { what: "a minute from 0 to 59 in its first field", min: 0, max: 59, names: &[] },
    Bounds { what: "an hour from 0 to 23 in its second field", min: 0, max: 23, names: &[] },
    Bounds { what: "a day from 1 to 31 in its third field", min: 1, max: 31, names: &[] },
    Bounds {
        what: "a month from 1 to 12, or jan to dec, in its fourth field",
        min: 1,
        max: 12,
        names: MONTHS,
    },
    Bounds {
        what: "a day of the week from 0 (Sunday) to 6, or sun to sat, in its fifth field",
        min: 0,
        max: 6,
        names: DAYS,
    },
];

impl CronSchedule {
    /// Parses a schedule.
    pub fn parse(text: &str) -> Result<Self, ParseProblem> {
        parse(text).map_err(|expected| {
            let wrong = ParseProblem::new(WRONG, expected).tolerated(ProblemSeverity::Warning);
            match meant(text) {
                Some(meant) => wrong.value(format!("\"{meant}\"")),
                None => wrong.advice("write `etcd-snapshot-schedule-cron: \"0 */12 * * *\"` for every noon and midnight"),
            }
        })
    }

    /// Returns the time zone that the schedule names, or else the host's.
    pub(super) fn zone(&self) -> TimeZone {
        match &self.0 {
            Kind::At(_, Some(zone)) => zone.clone(),
            Kind::At(_, None) | Kind::Every(_) => TimeZone::system(),
        }
    }

    /// Returns the first scheduled time after `time`, or `None` beyond the end of the calendar.
    pub fn after(&self, time: SystemTime) -> Option<SystemTime> {
        match &self.0 {
            Kind::Every(pause) => time.checked_add(*pause),
            Kind::At(fields, _) => {
                let zone = self.zone();
                let time = Timestamp::try_from(time).ok()?;
                let mut from = time.to_zoned_datetime(zone.clone()).datetime();
                loop {
                    from = fields.after(from)?;
                    let found = zone.to_zoned_datetime(from).ok()?.timestamp();
                    // An hour that is repeated when daylight saving ends is due only once.
                    if time < found {
                        return SystemTime::try_from(found).ok();
                    }
                }
            }
        }
    }
}

/// Looks up a time zone. As in K3s, `UTC` also works on a host without a time zone database.
fn time_zone(name: &str) -> Result<TimeZone, jiff::Error> {
    if name.eq_ignore_ascii_case("UTC") { Ok(TimeZone::UTC) } else { TimeZone::get(name) }
}

fn parse(text: &str) -> Result<CronSchedule, String> {
    let (zone, text) = match text.strip_prefix("CRON_TZ=").or_else(|| text.strip_prefix("TZ=")) {
        None => (None, text),
        Some(rest) => {
            let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let zone = time_zone(name).map_err(|_| {
                "the name of a time zone that this host knows, such as Europe/Berlin, after \
                 `CRON_TZ=`"
            })?;
            (Some(zone), rest)
        }
    };
    let text = text.trim();
    if let Some(pause) = text.strip_prefix("@every ") {
        let pause = primitives::duration(pause.trim()).map_err(|wrong| wrong.expected)?;
        // As in K3s, round down to whole seconds, but to at least one.
        return Ok(CronSchedule(Kind::Every(Duration::from_secs(pause.as_secs().max(1)))));
    }
    let text = match WORDS.iter().find(|(word, _)| *word == text) {
        Some((_, fields)) => fields,
        None if text.starts_with('@') => {
            let words: Vec<&str> = WORDS.iter().map(|(word, _)| *word).collect();
            return Err(format!("{} or @every 6h", words.join(", ")));
        }
        None => text,
    };
    let fields = Fields::parse(text)?;
    let begin = DateTime::constant(2024, 1, 1, 0, 0, 0, 0);
    if fields.after(begin).is_none() {
        return Err("a date that exists, unlike 31 February".to_owned());
    }
    Ok(CronSchedule(Kind::At(fields, zone)))
}

/// Guesses the intended schedule for one in another cron dialect, or one whose asterisks a shell
/// script has escaped.
fn meant(text: &str) -> Option<String> {
    let lower = text.trim().to_ascii_lowercase();
    let fields: Vec<&str> = lower.split_whitespace().collect();
    let every = lower.trim_prefix("every").trim().replace(' ', "");
    let mut ways = vec![format!("@{lower}"), format!("@every {every}"), text.replace('\\', "")];
    if let [seconds, rest @ ..] = fields.as_slice()
        && rest.len() == 5
        && !seconds.contains('=')
    {
        ways.push(rest.join(" "));
    }
    if let [first @ .., "7"] = fields.as_slice() {
        ways.push(format!("{} 0", first.join(" ")));
    }
    ways.into_iter().find(|way| parse(way).is_ok())
}

impl Fields {
    fn parse(text: &str) -> Result<Self, String> {
        let texts: Vec<&str> = text.split_whitespace().collect();
        let Ok(texts) = <[&str; 5]>::try_from(texts) else { return Err(EXPECTED.to_owned()) };
        let mut bits = [0; 5];
        for ((text, bounds), bits) in texts.iter().zip(&BOUNDS).zip(&mut bits) {
            *bits = field(text, bounds).ok_or(bounds.what)?;
        }
        let [minutes, hours, days, months, weekdays] = bits;
        let is_open = |text: &str| text.split(',').any(|part| matches!(part, "*" | "?" | "*/1"));
        let both = is_open(texts[2]) || is_open(texts[4]);
        Ok(Self { minutes, hours, days, months, weekdays, both })
    }

    fn has_day(&self, date: Date) -> bool {
        let has = |bits: u64, number: i8| bits & 1 << number != 0;
        let day = has(self.days, date.day());
        let weekday = has(self.weekdays, date.weekday().to_sunday_zero_offset());
        has(self.months, date.month()) && if self.both { day && weekday } else { day || weekday }
    }

    /// Returns the first scheduled time of day at or after `from`.
    fn time_from(&self, from: Time) -> Option<Time> {
        (from.hour()..24).find_map(|hour| {
            let first = if hour == from.hour() { from.minute() } else { 0 };
            let minute = (first..60).find(|minute| self.minutes & 1 << minute != 0)?;
            (self.hours & 1 << hour != 0).then_some(Time::constant(hour, minute, 0, 0))
        })
    }

    fn after(&self, from: DateTime) -> Option<DateTime> {
        let minute = Time::constant(from.hour(), from.minute(), 0, 0);
        let mut from = from.date().to_datetime(minute).checked_add(1.minute()).ok()?;
        for _ in 0..DAYS_MAX {
            if self.has_day(from.date())
                && let Some(time) = self.time_from(from.time())
            {
                return Some(from.date().to_datetime(time));
            }
            from = from.date().tomorrow().ok()?.to_datetime(Time::midnight());
        }
        None
    }
}

/// Parses a list of `*`, `n` and `n-m`, each with an optional `/step`, into a bit set.
fn field(text: &str, bounds: &Bounds) -> Option<u64> {
    let number = |text: &str| -> Option<u8> {
        let named = bounds.names.iter().position(|name| text.eq_ignore_ascii_case(name));
        let number = match named {
            Some(at) => u8::try_from(at).ok()? + bounds.min,
            None if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok()?,
            None => return None,
        };
        (bounds.min..=bounds.max).contains(&number).then_some(number)
    };
    let mut bits = 0;
    for part in text.split(',') {
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, Some(step.parse::<u8>().ok().filter(|step| 0 < *step)?)),
            None => (part, None),
        };
        let (first, last) = match range.split_once('-') {
            _ if matches!(range, "*" | "?") => (bounds.min, bounds.max),
            Some((first, last)) => (number(first)?, number(last)?),
            // `5/15` runs from 5 to the field's maximum.
            None if step.is_some() => (number(range)?, bounds.max),
            None => (number(range)?, number(range)?),
        };
        if last < first {
            return None;
        }
        for number in (first..=last).step_by(usize::from(step.unwrap_or(1))) {
            bits |= 1 << number;
        }
    }
    Some(bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SystemTime {
        text.parse::<Timestamp>().unwrap().try_into().unwrap()
    }

    fn next(schedule: &str, from: &str, times: usize) -> Vec<String> {
        let schedule = CronSchedule::parse(schedule).unwrap();
        let mut time = at(from);
        let mut next = || {
            time = schedule.after(time).unwrap();
            Timestamp::try_from(time).unwrap().to_string()
        };
        (0..times).map(|_| next()).collect()
    }

    #[test]
    fn schedules_mean_what_they_mean_in_k3s() {
        for (schedule, from, expected) in [
            (
                "0 */12 * * *",
                "2026-01-01T00:00:00Z",
                ["2026-01-01T12:00:00Z", "2026-01-02T00:00:00Z"],
            ),
            (
                "*/15 3 * * *",
                "2026-01-01T03:20:59Z",
                ["2026-01-01T03:30:00Z", "2026-01-01T03:45:00Z"],
            ),
            (
                "5/25 3 * * ?",
                "2026-01-01T03:20:59Z",
                ["2026-01-01T03:30:00Z", "2026-01-01T03:55:00Z"],
            ),
            (
                "0 0 29 feb *",
                "2026-01-01T00:00:00Z",
                ["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"],
            ),
            // If both day fields are restricted, either is enough. If one is `*`, both must match.
            (
                "0 0 13 * fri",
                "2026-02-01T00:00:00Z",
                ["2026-02-06T00:00:00Z", "2026-02-13T00:00:00Z"],
            ),
            (
                "0 0 */2 * MON",
                "2026-02-01T00:00:00Z",
                ["2026-02-02T00:00:00Z", "2026-02-03T00:00:00Z"],
            ),
            ("@weekly", "2026-02-01T00:00:00Z", ["2026-02-08T00:00:00Z", "2026-02-15T00:00:00Z"]),
            (
                "@every 90m",
                "2026-02-01T00:00:00Z",
                ["2026-02-01T01:30:00Z", "2026-02-01T03:00:00Z"],
            ),
        ] {
            let schedule = if schedule.starts_with("@every") {
                schedule.to_owned()
            } else {
                format!("CRON_TZ=UTC {schedule}")
            };
            assert_eq!(next(&schedule, from, 2), expected, "{schedule}");
        }
    }

    #[test]
    #[ignore = "needs tzdata: make test-system"]
    fn an_hour_that_is_skipped_or_repeated_counts_once() {
        let nightly = "CRON_TZ=Europe/Berlin 30 2 * * *";
        let spring = ["2026-03-28T01:30:00Z", "2026-03-29T01:30:00Z", "2026-03-30T00:30:00Z"];
        assert_eq!(next(nightly, "2026-03-27T12:00:00Z", 3), spring);
        let autumn = ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"];
        assert_eq!(next(nightly, "2026-10-24T12:00:00Z", 2), autumn);
    }

    #[test]
    fn invalid_schedule_names_its_field_and_suggests_a_fix() {
        for (text, expected, meant) in [
            ("", "minute, hour", None),
            ("0 12 * *", "minute, hour", None),
            ("60 * * * *", "a minute from 0 to 59", None),
            ("0 24 * * *", "an hour from 0 to 23", None),
            ("0 0 0 * *", "a day from 1 to 31", None),
            ("0 0 31 2 *", "a date that exists", None),
            ("0 0 5-1 * *", "a day from 1 to 31", None),
            ("*/0 * * * *", "a minute", None),
            ("0 0 * * 7", "a day of the week from 0 (Sunday)", Some("\"0 0 * * 0\"")),
            ("0 0 */12 * * *", "minute, hour", Some("\"0 */12 * * *\"")),
            ("0 \\*/6 \\* \\* \\*", "an hour", Some("\"0 */6 * * *\"")),
            ("daily", "minute, hour", Some("\"@daily\"")),
            ("every 12h", "minute, hour", Some("\"@every 12h\"")),
            ("@dayly", "@yearly", None),
            ("@every day", "a number with a unit", None),
            ("CRON_TZ=Mars/Base 0 0 * * *", "time zone", None),
        ] {
            let wrong = CronSchedule::parse(text).unwrap_err();
            assert!(wrong.expected.contains(expected), "{text}: {wrong:?}");
            assert_eq!(
                (wrong.value.as_deref(), wrong.severity),
                (meant, ProblemSeverity::Warning),
                "{text}"
            );
        }
    }
}
