//! Decides which backups may be deleted, and when the next one is due.
//!
//! Backups are ordered by their serial number rather than the time in their names. A Pi has no
//! real-time clock, so its time may have been wrong in either direction.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::proto::node::BackupFile;
use k3s_server_settings::config::CronSchedule;

use super::{continuity, name};

/// The tolerated difference between the clocks of two servers.
const AHEAD_MAX: Duration = Duration::from_mins(10);

/// Returns a sort key that puts the oldest backup first.
pub(super) fn order(file: &BackupFile) -> (u64, i64, &str) {
    (file.serial, file.made, &file.name)
}

/// Returns the newest backup of this cluster.
pub(super) fn newest<'a>(files: impl Iterator<Item = &'a BackupFile>) -> Option<&'a BackupFile> {
    files.filter(|file| file.ours()).max_by_key(|file| order(file))
}

/// Returns the creation time in a backup's name, unless that time is in the future.
pub(super) fn made_before(file: &BackupFile, now: SystemTime) -> Option<SystemTime> {
    name::made(&file.name).filter(|made| is_past(*made, now))
}

pub(super) fn is_past(time: SystemTime, now: SystemTime) -> bool {
    time <= now + AHEAD_MAX
}

/// A backup that may be deleted, with the reason for the log.
#[derive(Debug, PartialEq)]
pub(super) struct Deletable<'a> {
    file: &'a BackupFile,
    reason: String,
}

impl<'a> Deletable<'a> {
    pub(super) const fn file(&self) -> &'a BackupFile {
        self.file
    }

    pub(super) fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns those of the `own` backups that are [`surplus`] among all backups in their place.
    pub(super) fn continued(
        own: &'a [BackupFile],
        place: impl Iterator<Item = &'a BackupFile>,
        series: &str,
        retention: usize,
    ) -> Vec<Self> {
        Self::all(own, &surplus(place, series, retention), &reason(series, retention))
    }

    /// Returns a copy that exceeds `backup-copies`, if its place also has the original, or if the
    /// next backup there continues it.
    pub(super) fn over_quota(
        file: &'a BackupFile,
        place: impl Iterator<Item = &'a BackupFile>,
    ) -> Option<Self> {
        let is_original = |it: &BackupFile| it.original && it.name == file.name;
        let later = place.filter(|it| is_original(it) || (it.ours() && order(file) < order(it)));
        let next = later.min_by_key(|it| order(it))?;
        if continuity::is_shrink(file.bytes, next.bytes) {
            return None;
        }

        let reason = "newer copies need the space allowed by `backup-copies`, and another server \
                      has the original";
        Some(Self { file, reason: reason.to_owned() })
    }

    /// Returns the files that the operator has named.
    pub(super) fn named(files: &'a [BackupFile]) -> Vec<Self> {
        let reason = "requested with `etcd-snapshot delete`";
        files.iter().map(|file| Self { file, reason: reason.to_owned() }).collect()
    }

    /// Returns the backups that the operator's `etcd-snapshot prune` deletes: all but the newest.
    pub(super) fn pruned(files: &'a [BackupFile], series: &str, retention: usize) -> Vec<Self> {
        let all = counted(files.iter(), series, retention);
        let names = all.iter().rev().skip(retention).map(|file| &*file.name).collect();
        Self::all(files, &names, &reason(series, retention))
    }

    fn all(files: &'a [BackupFile], names: &BTreeSet<&str>, reason: &str) -> Vec<Self> {
        let named = files.iter().filter(|file| file.ours() && names.contains(&*file.name));
        named.map(|file| Self { file, reason: reason.to_owned() }).collect()
    }
}

/// Returns the backups to which a retention applies, oldest first: those of `series` that provably
/// belong to this cluster, each once. A retention of 0 applies to none.
fn counted<'a>(
    files: impl Iterator<Item = &'a BackupFile>,
    series: &str,
    retention: usize,
) -> Vec<&'a BackupFile> {
    if retention == 0 || series.is_empty() {
        return Vec::new();
    }
    let mut files: Vec<_> = files.filter(|file| file.ours() && file.series == series).collect();
    files.sort_by_key(|file| std::cmp::Reverse(order(file)));
    let mut seen = BTreeSet::new();
    files.retain(|file| seen.insert(&file.name));
    files.reverse();
    files
}

/// Returns the names of the backups that a newer one continues, except for the newest `retention`.
fn surplus<'a>(
    files: impl Iterator<Item = &'a BackupFile>,
    series: &str,
    retention: usize,
) -> BTreeSet<&'a str> {
    let all = counted(files, series, retention);
    let mut names: BTreeSet<_> = all.iter().rev().skip(retention).map(|it| &*it.name).collect();
    // The size of a compressed backup can only be compared with that of another.
    for is_zip in [false, true] {
        let alike: Vec<_> =
            all.iter().filter(|it| it.name.ends_with(name::ZIP) == is_zip).collect();
        let mut kept = (0..alike.len()).filter(|at| !names.contains(&*alike[*at].name)).collect();
        continuity::keep_before_shrinks(
            &Vec::from_iter(alike.iter().map(|it| it.bytes)),
            &mut kept,
        );
        for at in kept {
            names.remove(&*alike[at].name);
        }
    }
    names
}

/// Returns the serial number below which a backup of `series` is too old to copy. A server that
/// was off may still have such a backup, and a copy of it would be deleted immediately.
pub(super) fn oldest_kept<'a>(
    files: impl Iterator<Item = &'a BackupFile>,
    series: &str,
    retention: usize,
) -> Option<u64> {
    let proven = files.filter(|file| file.ours() && file.series == series);
    let serials: BTreeSet<_> = proven.map(|file| (file.serial, &file.name)).collect();
    serials.into_iter().nth_back(retention.checked_sub(1)?).map(|(serial, _)| serial)
}

/// Returns the reason that is logged when a [`surplus`] backup is deleted.
fn reason(series: &str, retention: usize) -> String {
    format!("the retention policy keeps only the newest {retention} of the backups named {series}")
}

/// Returns how long the next backup is overdue, measured from the first scheduled time after the
/// `newest` one, or `None` if it is not due yet. If there is no backup, one is due immediately.
pub(super) fn overdue(
    schedule: &CronSchedule,
    newest: Option<SystemTime>,
    now: SystemTime,
) -> Option<Duration> {
    let Some(newest) = newest else { return Some(Duration::ZERO) };
    now.duration_since(schedule.after(newest)?).ok()
}

/// The time for which a directory or a bucket has lacked a backup that is due.
#[derive(Debug, Default)]
pub(super) struct TargetAge {
    /// The creation time of the newest scheduled backup in the last listing.
    newest: Option<SystemTime>,
    late_since: Option<Instant>,
}

impl TargetAge {
    /// Records the scheduled backups that a listing has found.
    pub(super) fn record<'a>(
        &mut self,
        files: impl Iterator<Item = &'a BackupFile>,
        wall: SystemTime,
    ) {
        let newest = files.filter_map(|file| made_before(file, wall)).max();
        if self.newest < newest {
            self.late_since = None;
        }
        self.newest = newest;
    }

    /// Returns the time since a call first found a backup due, or `None` if none is due. The time
    /// for which the server was off does not count.
    pub(super) fn late_for(
        &mut self,
        schedule: &CronSchedule,
        wall: SystemTime,
        now: Instant,
    ) -> Option<Duration> {
        self.late_since =
            overdue(schedule, self.newest, wall).map(|_| self.late_since.unwrap_or(now));
        self.late_since.map(|since| now - since)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn file(name: &str, serial: u64, ours: Option<bool>) -> BackupFile {
        let series = name.split('-').next().unwrap().to_owned();
        BackupFile { name: name.to_owned(), series, serial, ours, ..BackupFile::default() }
    }

    #[test]
    fn newest_serials_are_kept_regardless_of_clocks_and_servers() {
        let files = [
            file("s-cellar-100", 100, Some(true)),
            file("s-attic-99999", 99_999, Some(true)),
            file("s-attic-300", 100_000, Some(true)),
            file("s-attic-5.zip", 100_001, Some(true)),
            file("s-attic-5.zip", 100_001, Some(true)),
            file("other-attic-1", 1, Some(true)),
        ];
        let gone = |retention| Vec::from_iter(surplus(files.iter(), "s", retention));
        assert_eq!(gone(2), ["s-attic-99999", "s-cellar-100"]);
        assert_eq!(gone(4), [""; 0]);
        assert_eq!(gone(0), [""; 0]);
        let oldest = [2, 5, 0].map(|retention| oldest_kept(files.iter(), "s", retention));
        assert_eq!(oldest, [Some(100_000), None, None]);
    }

    #[test]
    fn files_not_proven_to_be_ours_are_neither_deleted_nor_counted() {
        let files = [
            file("s-pi-1", 1, Some(false)),
            file("s-pi-2", 2, None),
            file("s-pi-3", 3, Some(true)),
            file("s-pi-4", 4, None),
            file("s-pi-5", 5, Some(false)),
        ];
        assert_eq!(surplus(files.iter(), "s", 1), BTreeSet::new());
        assert_eq!(newest(files.iter()), Some(&files[2]));
    }

    #[test]
    fn backup_is_due_once_a_scheduled_time_has_passed_since_the_last_one() {
        let schedule = CronSchedule::parse("CRON_TZ=UTC 0 * * * *").unwrap();
        let overdue = |newest: Option<u64>, now| {
            overdue(&schedule, newest.map(at), at(now)).map(|since| since.as_secs())
        };
        assert_eq!(overdue(None, 5), Some(0));
        assert_eq!(overdue(Some(3_600), 7_199), None);
        assert_eq!(overdue(Some(3_599), 3_600), Some(0));
        assert_eq!(overdue(Some(3_600), 20_000), Some(12_800), "after a night without power");
    }

    #[test]
    fn target_is_late_until_a_listing_shows_a_newer_backup() {
        let schedule = CronSchedule::parse("CRON_TZ=UTC 0 * * * *").unwrap();
        let start = Instant::now();
        let mut age = TargetAge::default();
        for (seconds, listed, expected) in [
            (100, None, Some(0)),
            (9_000, None, Some(8_900)),
            (9_100, Some("s-pi-9050"), None),
            (11_000, Some("s-pi-9050"), Some(0)),
            (12_000, Some("s-pi-9050"), Some(1_000)),
            (12_100, Some("s-pi-12050"), None),
            // The target was emptied.
            (12_200, None, Some(0)),
        ] {
            age.record(listed.map(|name| file(name, 1, Some(true))).iter(), at(seconds));
            let late = age.late_for(&schedule, at(seconds), start + Duration::from_secs(seconds));
            assert_eq!(late, expected.map(Duration::from_secs), "at {seconds}");
        }
    }

    #[test]
    fn backup_dated_in_the_future_does_not_delay_the_next_one() {
        assert_eq!(made_before(&file("s-pi-130", 1, None), at(100)), Some(at(130)));
        assert_eq!(made_before(&file("s-pi-99999", 1, None), at(100)), None);
    }
}
