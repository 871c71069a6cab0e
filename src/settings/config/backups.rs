//! The keys about backups, as typed values (`etcd-snapshot-*`).

use std::path::PathBuf;
use std::time::Duration;

use super::check::Check;
use super::keys::find;
use super::kinds;
use super::problem::Problem;
use super::s3::S3Texts;
use super::schedule::CronSchedule;

const SCHEDULE: &str = "etcd-snapshot-schedule-cron";

/// Longest name; server, time and ending are added to it.
const NAME_BYTES_MAX: usize = 128;

/// When backups are made, and where they are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSettings {
    /// `etcd-snapshot-schedule-cron`; `None` with `etcd-disable-snapshots`.
    pub schedule: Option<CronSchedule>,
    /// `etcd-snapshot-name`
    pub name: String,
    /// `etcd-snapshot-retention`; 0 keeps all.
    pub retention: usize,
    /// `etcd-snapshot-dir`; `None`: below the data directory.
    pub dir: Option<PathBuf>,
    /// `etcd-snapshot-compress`
    pub compress: bool,
    /// `backup-copies`, in bytes.
    pub copies_room: u64,
    /// `etcd-snapshot-reconcile-interval`
    pub compare_every: Duration,
    /// `etcd-s3*`
    pub s3: S3Texts,
}

/// Whether a file can have this name on every card, and no other place is meant by it.
pub fn is_file_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.chars().all(plain)
        && !text.starts_with(['.', '-'])
}

impl Check<'_> {
    pub(super) fn backups(&mut self) -> BackupSettings {
        // A wrong one has had its warning.
        let texts = [Some(self.text(SCHEDULE)), find(SCHEDULE).map(|key| key.default)];
        let schedule = texts.into_iter().flatten().find_map(|text| CronSchedule::parse(text).ok());
        let name = self.text("etcd-snapshot-name").to_owned();
        if !is_file_name(&name) {
            self.problems.push(
                Problem::error(
                    self.settings.origin("etcd-snapshot-name"),
                    "etcd-snapshot-name cannot begin a file's name",
                )
                .found(&name)
                .expected("letters, digits, `.`, `-` and `_`, not beginning with `.` or `-`")
                .fix("write such a name, or remove `etcd-snapshot-name`"),
            );
        }
        let number = |name| {
            let number = kinds::integer(self.text(name), 0, i64::MAX).unwrap_or_default();
            u64::try_from(number).unwrap_or_default()
        };
        let retention = usize::try_from(number("etcd-snapshot-retention")).unwrap_or(usize::MAX);
        let copies_room = number("backup-copies") << 20;
        let has_dir =
            self.settings.one("etcd-snapshot-dir").is_some_and(|dir| !dir.text.is_empty());
        BackupSettings {
            schedule: schedule.filter(|_| !self.boolean("etcd-disable-snapshots")),
            name,
            retention,
            copies_room,
            dir: has_dir.then(|| self.directory("etcd-snapshot-dir")),
            compress: self.boolean("etcd-snapshot-compress"),
            compare_every: kinds::duration(self.text("etcd-snapshot-reconcile-interval"))
                .unwrap_or_default(),
            s3: self.s3(),
        }
    }
}
