//! Checks one file system. Every function here may block for as long as that file system hangs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::files::WriteFault;
use super::mounts::UsedMount;
use k3s_server_base::limits::nearly_full_below;
use k3s_server_k3s::storage::disks;
use k3s_server_k3s::storage::disks::is_local;

/// The interval between two test writes.
const WRITE_INTERVAL: Duration = Duration::from_mins(15);

/// The result of the latest check of a file system, and what the next check needs to know of it.
#[derive(Clone, Debug, Default)]
pub(super) struct FileSystemState {
    pub(super) shortage: Option<Shortage>,
    pub(super) fault: Option<WriteFault>,
    /// The mount point of a disk that should cover some of the directories, but is not mounted.
    pub(super) missing_mount: Option<PathBuf>,
    /// The time of the last test write that has succeeded.
    written_at: Option<Instant>,
    /// The number of reads and writes that the disk has completed.
    disk_requests: Option<u64>,
    /// Whether the disk has completed a request between the last two checks.
    is_disk_active: bool,
}

/// The degree to which a file system lacks space or inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    NearlyFull,
    Full,
}

/// Returns whether space is short. The limit is higher for leaving that state.
fn shortage(free: u64, total: u64, was_short: bool) -> Option<Shortage> {
    let limit = nearly_full_below(total);
    let degree = if free <= limit / 100 { Shortage::Full } else { Shortage::NearlyFull };
    (free < if was_short { limit + limit / 4 } else { limit }).then_some(degree)
}

impl FileSystemState {
    /// Returns whether the next check includes a test write, which must not wake a sleeping disk.
    pub(super) fn is_write_due(&self, used: &UsedMount, now: Instant) -> bool {
        (used.is_always_active || self.is_disk_active || self.fault.is_some())
            && self.written_at.is_none_or(|at| at + WRITE_INTERVAL <= now)
    }

    /// Checks the file system again.
    pub(super) fn check(mut self, used: &UsedMount, now: Instant) -> Self {
        self.fault = self.try_check(used, now).err().map(|error| match error {
            Errno::ROFS | Errno::PERM => WriteFault::ReadOnly,
            _ => WriteFault::Failing,
        });
        let requests = disk_requests(&used.mount.point);
        self.is_disk_active = self.disk_requests.is_some() && self.disk_requests != requests;
        self.disk_requests = requests;
        // The directories of a disk that is not mounted are on the root file system.
        if used.mount.point == Path::new("/") {
            let directories: Vec<_> = used.usage.directories.iter().map(PathBuf::as_path).collect();
            self.missing_mount =
                disks::find_missing(&directories).map(|it| it.mount_point().into());
        }
        self
    }

    fn try_check(&mut self, used: &UsedMount, now: Instant) -> Result<(), Errno> {
        let UsedMount { mount, usage, .. } = used;
        let unless_harmless = |error| match error {
            Errno::NOENT
            | Errno::NOTDIR
            | Errno::NODATA
            | Errno::NOTSUP
            | Errno::NOSYS
            | Errno::INVAL => Ok(()),
            // A lack of space has its own condition.
            Errno::NOSPC => Ok(()),
            // A server may give root fewer rights than the apps.
            Errno::PERM | Errno::ACCESS if !is_local(mount) => Ok(()),
            _ => Err(error),
        };

        self.measure_space(&mount.point).or_else(unless_harmless)?;
        // Since Linux 6.15, an ext4 that an error has made read-only keeps the option `rw`.
        if mount.has("emergency_ro") || mount.has("ro") {
            return Err(Errno::ROFS);
        }

        for directory in &usage.directories {
            // No file system has this namespace, so nothing changes. But the kernel first gets
            // write access, which fails for an immutable directory and waits on a frozen disk.
            rustix::fs::lremovexattr(directory, "k3s-server.probe").or_else(unless_harmless)?;
        }

        // ext4 and XFS fail this call after an error has shut them down.
        let read = rustix::fs::getxattr(&mount.point, "user.k3s-server", &mut [0_u8; 0]);
        read.map(drop).or_else(unless_harmless)?;

        if self.is_write_due(used, now) {
            write_unnamed_file(&mount.point).or_else(unless_harmless)?;
            self.written_at = Some(now);
        }
        Ok(())
    }

    fn measure_space(&mut self, point: &Path) -> Result<(), Errno> {
        let usage = rustix::fs::statvfs(point)?;
        let [free, total] =
            [usage.f_bavail, usage.f_blocks].map(|it| it.saturating_mul(usage.f_frsize));
        self.shortage = match 0 < usage.f_files && usage.f_favail == 0 {
            true => Some(Shortage::Full),
            false => shortage(free, total, self.shortage.is_some()),
        };
        Ok(())
    }
}

/// Writes one block through to the disk. Not even a power cut leaves the file behind.
fn write_unnamed_file(directory: &Path) -> Result<(), Errno> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::DSYNC | OFlags::CLOEXEC;
    rustix::io::write(rustix::fs::open(directory, flags, Mode::empty())?, &[1; 4096]).map(drop)
}

/// Returns the number of reads and writes that the block device of a mount has completed.
fn disk_requests(point: &Path) -> Option<u64> {
    let device = point.metadata().ok()?.dev();
    let path =
        format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let statistics = fs::read_to_string(path).ok()?;
    let field = |index| statistics.split_whitespace().nth(index)?.parse::<u64>().ok();
    Some(field(0)? + field(4)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_write_is_rare_and_skips_an_idle_disk_of_volumes() {
        let start = Instant::now();
        for (is_always_active, is_disk_active, minutes, expected) in [
            (true, false, 14, false),
            (true, false, 15, true),
            (false, true, 15, true),
            (false, false, 600, false),
        ] {
            let used = UsedMount { is_always_active, ..UsedMount::default() };
            let state =
                FileSystemState { written_at: Some(start), is_disk_active, ..Default::default() };
            assert_eq!(state.is_write_due(&used, start + Duration::from_mins(minutes)), expected);
        }
    }

    #[test]
    fn space_is_short_below_a_tenth_or_4_gib_and_until_a_quarter_more_is_free() {
        for (free_mib, total_mib, was_low, expected) in [
            (13, 128, false, None),
            (12, 128, false, Some(Shortage::NearlyFull)),
            (13, 128, true, Some(Shortage::NearlyFull)),
            (0, 128, false, Some(Shortage::Full)),
            (5_000, 1_000_000, false, None),
            (4_000, 1_000_000, false, Some(Shortage::NearlyFull)),
            (0, 0, false, None),
        ] {
            assert_eq!(shortage(free_mib << 20, total_mib << 20, was_low), expected, "{free_mib}");
        }
    }
}
