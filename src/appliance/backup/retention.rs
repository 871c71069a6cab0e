//! Names of backups, which of them may go, and when the next one is due.
//!
//! A backup's name ends with the second in which it was made, as in K3s:
//! `etcd-snapshot-pi-1-1800000000`, and `.zip` if it is compressed. So a list of names is enough to
//! decide everything here.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k3s_server_settings::config::Schedule;

/// Ends the name of a compressed backup.
pub const ZIP: &str = ".zip";

/// A clock may have been ahead by so much when a backup was made. One from later is not believed.
const AHEAD_MAX: Duration = Duration::from_secs(3_600);

/// The name of a backup of this server.
pub fn name(prefix: &str, server: &str, made: SystemTime, compressed: bool) -> String {
    let seconds = made.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let ending = if compressed { ZIP } else { "" };
    format!("{prefix}-{server}-{seconds}{ending}")
}

/// When a backup was made; `None` if its name does not say so.
pub fn made(name: &str) -> Option<SystemTime> {
    let (_, seconds) = name.strip_suffix(ZIP).unwrap_or(name).rsplit_once('-')?;
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))
}

/// Which of these servers has made it, by its name. `None`: it is called as somebody wanted it, or
/// made by a server that has left.
///
/// Of `1` and `pi-1`, which both end `s-pi-1-1800000000` without its time, the longer one is meant.
pub fn maker<'a>(name: &str, servers: &'a BTreeSet<String>) -> Option<&'a str> {
    let _time = made(name)?;
    let (rest, _) = name.strip_suffix(ZIP).unwrap_or(name).rsplit_once('-')?;
    let has_made =
        |server: &&str| rest.strip_suffix(server).is_some_and(|prefix| prefix.ends_with('-'));
    servers.iter().map(String::as_str).filter(has_made).max_by_key(|server| server.len())
}

/// Whether a backup is one of this prefix that one of these servers has made.
/// `etcd-snapshot-pi-1-1800000000` is none of the prefix `etcd`.
fn belongs(name: &str, prefix: &str, servers: &BTreeSet<String>) -> bool {
    made(name).is_some()
        && servers.iter().any(|server| {
            let rest = name.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('-'));
            let rest = rest.and_then(|rest| rest.strip_prefix(server.as_str()));
            rest.and_then(|rest| rest.strip_prefix('-')).is_some_and(|rest| !rest.contains('-'))
        })
}

/// The newest of these backups, but for those from the future.
pub fn newest<'a>(
    names: impl IntoIterator<Item = &'a str>,
    prefix: &str,
    servers: &BTreeSet<String>,
    now: SystemTime,
) -> Option<SystemTime> {
    let all = names.into_iter().filter(|name| belongs(name, prefix, servers)).filter_map(made);
    all.filter(|made| *made <= now + AHEAD_MAX).max()
}

/// The backups of this prefix that these servers have made, by time.
pub fn scheduled<'a>(names: &[&'a str], prefix: &str, servers: &BTreeSet<String>) -> Vec<&'a str> {
    let mut all: Vec<&str> =
        names.iter().copied().filter(|name| belongs(name, prefix, servers)).collect();
    all.sort_by_key(|name| (made(name), *name));
    all
}

/// What has to go so that so many of these backups stay, the newest ones. 0 keeps all.
pub fn surplus<'a>(
    names: &[&'a str],
    prefix: &str,
    servers: &BTreeSet<String>,
    retention: usize,
) -> Vec<&'a str> {
    if retention == 0 {
        return Vec::new();
    }
    let mut all = scheduled(names, prefix, servers);
    all.truncate(all.len().saturating_sub(retention));
    all
}

/// For how long a backup has been missing: since the first time of the schedule after the newest
/// one.
/// `None`: it is not due yet. Without any backup the first one is due at once.
pub fn overdue(
    schedule: &Schedule,
    newest: Option<SystemTime>,
    now: SystemTime,
) -> Option<Duration> {
    let Some(newest) = newest else { return Some(Duration::ZERO) };
    now.duration_since(schedule.after(newest)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers() -> BTreeSet<String> {
        ["pi-1", "pi-2", "pi-3"].map(str::to_owned).into()
    }

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn names_are_those_of_k3s_and_tell_when() {
        let plain = name("etcd-snapshot", "pi-1", at(1_800_000_000), false);
        assert_eq!(plain, "etcd-snapshot-pi-1-1800000000");
        let packed = name("on-demand", "pi-1", at(1_800_000_000), true);
        assert_eq!(packed, "on-demand-pi-1-1800000000.zip");
        for name in [&plain, &packed] {
            assert_eq!(made(name), Some(at(1_800_000_000)));
        }
        assert_eq!(made("before-update"), None);
        let beside: BTreeSet<String> = ["1", "pi-1", "pi-11"].map(str::to_owned).into();
        assert_eq!(maker(&packed, &beside), Some("pi-1"));
        assert_eq!(maker("s-1-1800000000", &beside), Some("1"));
        assert_eq!(maker("s-pi-2-1800000000", &beside), None, "it has left");
        assert_eq!(maker("s-pi-1", &beside), None, "no time");
        let belongs = |name: &str, prefix: &str| belongs(name, prefix, &servers());
        assert!(belongs(&plain, "etcd-snapshot") && !belongs(&plain, "etcd"));
        assert!(belongs(&packed, "on-demand") && !belongs(&packed, "on"));
        assert!(!belongs("etcd-snapshot-old", "etcd-snapshot"), "somebody's own file");
    }

    #[test]
    fn the_newest_stay_whoever_made_them() {
        let names =
            ["s-pi-1-30", "s-pi-2-40", "s-pi-1-10.zip", "other-pi-1-5", "s-pi-3-20", "s-own"];
        assert_eq!(surplus(&names, "s", &servers(), 2), ["s-pi-1-10.zip", "s-pi-3-20"]);
        assert_eq!(surplus(&names, "s", &servers(), 4), [""; 0]);
        assert_eq!(surplus(&names, "s", &servers(), 0), [""; 0]);
    }

    #[test]
    fn a_backup_is_due_when_a_time_of_the_schedule_has_passed_since_the_last_one() {
        let schedule = Schedule::parse("CRON_TZ=UTC 0 * * * *").unwrap();
        let overdue = |newest: Option<u64>, now| {
            overdue(&schedule, newest.map(at), at(now)).map(|since| since.as_secs())
        };
        assert_eq!(overdue(None, 5), Some(0));
        assert_eq!(overdue(Some(3_600), 7_199), None);
        assert_eq!(overdue(Some(3_599), 3_600), Some(0));
        assert_eq!(
            overdue(Some(3_600), 20_000),
            Some(20_000 - 7_200),
            "after a night without power"
        );
    }

    #[test]
    fn a_backup_from_the_future_does_not_put_off_the_next_one() {
        let names = ["s-pi-1-30", "s-pi-1-999999999"];
        assert_eq!(newest(names, "s", &servers(), at(100)), Some(at(30)));
        assert_eq!(newest(["s-pi-1-999999999"], "s", &servers(), at(100)), None);
    }
}
