//! Checks the datastore's backups by their results: the cluster, and each directory and bucket that
//! this server names, must have a recent one.

use std::path::Path;
use std::time::Duration;

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::overview::HealthOverview;
use crate::conditions::tracker::Finding;
use k3s_server_base::events::EventId;
use k3s_server_base::formatting::{one_line, size, span, to_the_minute};
use k3s_server_base::hardware::{self, Mount};
use k3s_server_base::metrics::backups::{BackupsSeen, LostBackup};
use k3s_server_base::timings::Timings;
use k3s_server_k3s::storage::disks;
use k3s_server_k3s::worker::link::firewall_fix;
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{BackupSettings, Config};

/// The delay after which an overdue scheduled backup raises `backup-old`.
const BACKUP_LATE: Duration = Duration::from_hours(2);

/// The number of backup scheduler intervals within which a new backup is normally copied.
const COPY_INTERVALS: u32 = 6;

/// The device that holds this server's backup directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DirectoryPlace {
    /// The device of the datastore, with which the backups would be lost.
    #[default]
    WithDatastore,
    OtherDevice,
}

impl DirectoryPlace {
    /// Looks the configured directory up. Blocks.
    pub(crate) fn of(config: &Config) -> Self {
        let Some(directory) = &config.backups.dir else { return Self::WithDatastore };
        Self::among(&hardware::host_mounts(), directory, &config.db_dir)
    }

    /// Decides from the table of mounts, because an access to a NAS may hang.
    fn among(mounts: &[Mount], directory: &Path, db_dir: &Path) -> Self {
        if device_of(mounts, directory) == device_of(mounts, db_dir) {
            Self::WithDatastore
        } else {
            Self::OtherDevice
        }
    }
}

fn device_of<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a str> {
    let mount = disks::mount_of(mounts, &disks::resolve_local(mounts, path))?;
    Some(&mount.source)
}

/// Returns the problem of this server's directory and bucket. A failure is reported at once, and
/// a target that stays behind without one after [`BACKUP_LATE`].
pub(crate) fn of_server(seen: &BackupsSeen, config: &Config) -> Option<Finding> {
    let name = &config.node_name;
    let failed = seen.trouble.as_ref().map(|error| {
        let sentence =
            format!("The last backup on {name} failed: {}", without_secrets(error, config));
        let remedy = format!(
            "fix the reported cause, then run `k3s-server etcd-snapshot save` on {name} to retry \
             immediately"
        );
        Finding::new(Kind::BackupFailed, sentence, &remedy)
    });
    Some(failed.or_else(|| late_target(seen, name))?.on(name))
}

/// Returns the problems of the cluster's backups.
pub(crate) fn of_cluster(
    seen: &BackupsSeen,
    settings: &BackupSettings,
    directory: DirectoryPlace,
    overview: &HealthOverview,
) -> Vec<Finding> {
    let found = [
        late_schedule(seen.overdue),
        copy(settings, directory, overview),
        seen.lost.as_ref().map(lost_cluster),
    ];
    found.into_iter().flatten().collect()
}

/// Removes the configured secrets from an error message. An S3 service may echo a key in its
/// errors.
fn without_secrets(text: &str, config: &Config) -> String {
    let secrets = KEYS.iter().filter(|key| key.is_secret()).flat_map(|key| config.texts(key.name));
    let secrets = secrets.filter(|secret| !secret.is_empty());
    one_line(&secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "(hidden)")))
}

fn late_target(seen: &BackupsSeen, name: &str) -> Option<Finding> {
    let (late, target) =
        (seen.bucket_late, "S3 bucket").max((seen.directory_late, "etcd-snapshot-dir"));
    // While the whole cluster has no backup, that is the one warning.
    let late = late.filter(|late| BACKUP_LATE <= *late && seen.overdue < BACKUP_LATE)?;
    let sentence = format!(
        "The {target} of {name} has lacked the scheduled backup for {}",
        span(late.as_secs())
    );
    let remedy = format!(
        "`journalctl -u k3s-server -g backup` on {name} shows the reason; the server retries by itself"
    );
    Some(Finding::new(Kind::BackupOld, sentence, &remedy))
}

fn late_schedule(overdue: Duration) -> Option<Finding> {
    (BACKUP_LATE <= overdue).then(|| {
        let sentence = format!("The scheduled backup is {} overdue", span(overdue.as_secs()));
        let remedy = EventId::BackupMissing.fix().unwrap_or_default();
        // After a power cut the leader takes the backup immediately, but the other servers only see
        // it at their next check.
        let grace_period = Timings::of_process().backup_settle * 3 / 2;
        Finding { grace_period, ..Finding::new(Kind::BackupOld, sentence, remedy) }
    })
}

/// Checks that the newest backup has a copy. A missing copy is a warning only if one was expected.
fn copy(
    settings: &BackupSettings,
    directory: DirectoryPlace,
    overview: &HealthOverview,
) -> Option<Finding> {
    if overview.is_backup_in_s3 {
        return None;
    }
    let [server] = overview.backup.as_ref()?.servers.as_slice() else { return None };

    let servers_copy = settings.schedule.is_some() && settings.copies_quota_bytes > 0;
    let (severity, remedy) = if servers_copy && overview.boards.len() > 1 {
        let remedy = format!(
            "free up space on the other servers' cards, and check that `backup-copies` is large \
             enough\nor, {}",
            firewall_fix(2379)
        );
        // If no other server is reachable, no copy can be made, and `server-away` is the warning.
        let has_others =
            overview.boards.iter().any(|board| board.name != *server && board.is_reachable());
        (if has_others { Severity::Warning } else { Severity::Notice }, remedy)
    } else if directory == DirectoryPlace::OtherDevice {
        return None;
    } else if settings.dir.is_some() {
        let remedy = "`etcd-snapshot-dir` is on the same device as the datastore; mount a disk \
                      there, or set `etcd-s3`";
        (Severity::Notice, remedy.to_owned())
    } else {
        let remedy = "set `etcd-s3`, or `etcd-snapshot-dir` to a directory on another device";
        (Severity::Notice, remedy.to_owned())
    };

    let sentence = format!("The newest backup has no copy: it exists only on {server}");
    let finding = Finding::new(Kind::BackupWithoutCopy, sentence, &remedy);
    Some(Finding {
        grace_period: Timings::of_process().backup_settle * COPY_INTERVALS,
        ..finding.with(severity)
    })
}

/// Offers the restore of another cluster's backup. This is only a notice, because the operator may
/// have started afresh on purpose.
fn lost_cluster(LostBackup { name, made, bytes, clusters }: &LostBackup) -> Finding {
    let whose = if *clusters == 1 {
        "another cluster".to_owned()
    } else {
        format!("{clusters} other clusters")
    };
    let sentence = format!(
        "There are backups of {whose}; the newest is from {}, and has {}",
        to_the_minute(*made),
        size(*bytes)
    );
    let remedy = format!(
        "if this cluster replaces a lost one, run `k3s-server restore {name}` to bring its data \
         back; `k3s-server etcd-snapshot ls` lists all backups"
    );
    Finding::new(Kind::BackupsOfOtherCluster, sentence, &remedy).with(Severity::Notice)
}

#[cfg(test)]
mod tests {
    use k3s_server_settings::config::{CronSchedule, S3Texts};

    use super::*;
    use crate::conditions::examples::board;
    use crate::conditions::sections::BackupSummary;

    #[test]
    fn late_target_is_reported_unless_the_whole_schedule_is_late() {
        let soon = BACKUP_LATE / 2;
        for (overdue, directory_late, bucket_late, expected) in [
            (soon, Some(soon), Some(soon), None),
            (soon, None, Some(BACKUP_LATE), Some("S3")),
            (soon, Some(BACKUP_LATE), Some(soon), Some("etcd-snapshot-dir")),
            (BACKUP_LATE, Some(BACKUP_LATE), None, Some("overdue")),
        ] {
            let seen =
                BackupsSeen { overdue, directory_late, bucket_late, ..BackupsSeen::default() };
            let found = Vec::from_iter(
                late_target(&seen, "pi-1").into_iter().chain(late_schedule(overdue)),
            );
            assert_eq!(found.len(), expected.iter().len(), "{seen:?}");
            for (finding, word) in found.iter().zip(expected) {
                assert!(
                    finding.kind == Kind::BackupOld && finding.sentence.contains(word),
                    "{finding:?}"
                );
            }
        }
    }

    #[test]
    fn backup_without_a_copy_is_a_warning_only_if_a_copy_is_expected() {
        for (servers, holders, in_s3, dir, expected) in [
            (3, 1, false, None, Some(Severity::Warning)),
            (3, 2, false, None, None),
            (3, 1, true, None, None),
            (1, 1, false, None, Some(Severity::Notice)),
            (1, 1, false, Some("/mnt/usb"), None),
            (1, 1, false, Some("/mnt/unmounted"), Some(Severity::Notice)),
        ] {
            let settings = BackupSettings {
                schedule: CronSchedule::parse("@daily").ok(),
                name: "etcd-snapshot".to_owned(),
                retention: 5,
                dir: dir.map(Into::into),
                compress: false,
                copies_quota_bytes: 1,
                compare_every: Duration::ZERO,
                s3: S3Texts::default(),
            };
            let overview = HealthOverview {
                backup: Some(BackupSummary {
                    servers: vec!["pi-1".to_owned(); holders],
                    ..BackupSummary::default()
                }),
                is_backup_in_s3: in_s3,
                ..HealthOverview::of(&Vec::from_iter((1..=servers).map(board)))
            };
            let directory = match dir {
                Some("/mnt/usb") => DirectoryPlace::OtherDevice,
                Some(_) | None => DirectoryPlace::WithDatastore,
            };
            let found = copy(&settings, directory, &overview);
            let severity = found.as_ref().map(|finding| finding.severity);
            assert_eq!(severity, expected, "{servers} {holders} {in_s3} {dir:?}");

            let names_ports = found.is_some_and(|it| it.remedy.contains("2379,2380,2382/tcp"));
            assert_eq!(names_ports, expected == Some(Severity::Warning));
        }
    }
}
