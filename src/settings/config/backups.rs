//! Parses the backup keys (`etcd-snapshot-*`) into typed values.

use std::path::PathBuf;
use std::time::Duration;

use super::check::Validator;
use super::keys::find;
use super::kinds;
use super::problem::Problem;
use super::s3::S3Texts;
use super::schedule::CronSchedule;

const SCHEDULE: &str = "etcd-snapshot-schedule-cron";

/// The maximum length of a backup name, before the server name, time and extension are appended.
const NAME_BYTES_MAX: usize = 128;

/// The schedule, location and retention of backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSettings {
    /// The schedule (`etcd-snapshot-schedule-cron`), or `None` if `etcd-disable-snapshots` is set.
    pub schedule: Option<CronSchedule>,
    /// The file name prefix of scheduled backups (`etcd-snapshot-name`).
    pub name: String,
    /// The number of scheduled backups to keep (`etcd-snapshot-retention`); 0 keeps all.
    pub retention: usize,
    /// The backup directory (`etcd-snapshot-dir`), or `None` for the default in the data directory.
    pub dir: Option<PathBuf>,
    /// Whether backups are compressed (`etcd-snapshot-compress`).
    pub compress: bool,
    /// The disk space in bytes for copies of other servers' backups (`backup-copies`).
    pub copies_quota_bytes: u64,
    /// The interval at which servers compare their backups (`etcd-snapshot-reconcile-interval`).
    pub compare_every: Duration,
    /// The S3 settings (`etcd-s3*`).
    pub s3: S3Texts,
}

/// Returns whether the text is a file name that is valid on any file system and cannot refer to
/// another directory.
pub fn is_file_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.chars().all(plain)
        && !text.starts_with(['.', '-'])
}

impl Validator<'_> {
    pub(super) fn backups(&mut self) -> BackupSettings {
        let name = self.backup_name();
        let dir = if self.settings.one("etcd-snapshot-dir").is_some() {
            Some(self.directory("etcd-snapshot-dir"))
        } else {
            None
        };

        BackupSettings {
            schedule: self.backup_schedule(),
            name,
            retention: usize::try_from(self.number("etcd-snapshot-retention"))
                .unwrap_or(usize::MAX),
            copies_quota_bytes: self.number("backup-copies") << 20,
            dir,
            compress: self.boolean("etcd-snapshot-compress"),
            compare_every: kinds::duration(self.text("etcd-snapshot-reconcile-interval"))
                .unwrap_or_default(),
            s3: self.s3(),
        }
    }

    fn number(&self, name: &'static str) -> u64 {
        kinds::integer(self.text(name), 0, i64::MAX).unwrap_or_default().unsigned_abs()
    }

    fn backup_schedule(&self) -> Option<CronSchedule> {
        if self.boolean("etcd-disable-snapshots") {
            return None;
        }

        // An invalid schedule was already reported, so fall back to the default.
        let default = find(SCHEDULE)?.default;
        CronSchedule::parse(self.text(SCHEDULE)).or_else(|_| CronSchedule::parse(default)).ok()
    }

    fn backup_name(&mut self) -> String {
        let name = self.text("etcd-snapshot-name").to_owned();
        if !is_file_name(&name) {
            self.problems.push(
                Problem::error(
                    self.settings.origin("etcd-snapshot-name"),
                    "etcd-snapshot-name is not a valid file name prefix",
                )
                .found(&name)
                .expected("letters, digits, `.`, `-` and `_`, not beginning with `.` or `-`")
                .fix("write such a name, or remove `etcd-snapshot-name`"),
            );
        }
        name
    }
}
