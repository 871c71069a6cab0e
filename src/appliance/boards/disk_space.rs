//! Finds the file systems of this board that are nearly full.
//!
//! The datastore's is only one of them. log2ram keeps `/var/log` in a small one, without which the
//! kubelet starts no container, and volumes often have a disk of their own.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use k3s_server_base::env::threads::blocking;
use k3s_server_base::hardware::{self, Mount};
use k3s_server_base::run_dir;
use k3s_server_base::timings::Timings;
use k3s_server_settings::config::Config;

const INTERVAL: Duration = Duration::from_secs(20);

/// The free space below which a file system is nearly full, unless a tenth of it is less.
const LOW_SPACE_BYTES: u64 = 4 << 30;

/// The types of file systems on a local disk. The kernel has their usage in memory, while a query
/// of a network file system can block.
const ON_DISK: [&str; 9] =
    ["ext4", "ext3", "xfs", "btrfs", "f2fs", "zfs", "exfat", "ntfs3", "vfat"];
const IN_MEMORY: [&str; 2] = ["tmpfs", "overlay"];

/// The directory below which the kubelet mounts the volumes of each pod again.
const POD_MOUNTS: &str = "/var/lib/kubelet/pods";

/// The longest list in a report. A worker's whole report must stay below 8 KiB.
const REPORTED_MAX: usize = 4;

/// A file system with little free space. It has no figures, because each change is a new report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LowFileSystem {
    /// The mount point.
    pub point: PathBuf,
    /// Whether no space or no inode is left.
    pub is_full: bool,
    /// Whether it holds the datastore's directory.
    pub has_datastore: bool,
    /// The directories on it that every board with K3s needs.
    pub directories: Vec<PathBuf>,
    /// The mount points of other disks below it.
    pub nested: Vec<PathBuf>,
}

impl LowFileSystem {
    /// Returns whether a path is on this file system.
    pub fn holds(&self, path: &Path) -> bool {
        path.starts_with(&self.point) && !self.nested.iter().any(|other| path.starts_with(other))
    }
}

/// The watched directories of a board, and the last measurement.
#[derive(Debug)]
pub struct SpaceWatch {
    datastore: PathBuf,
    others: Vec<PathBuf>,
    measured_at: Option<Instant>,
    low: Vec<LowFileSystem>,
}

/// Returns `Some(is_full)` if space is short. The limit is higher for leaving that state.
fn shortage(free: u64, total: u64, was_low: bool) -> Option<bool> {
    let limit = (total / 10).min(LOW_SPACE_BYTES);
    (free < if was_low { limit + limit / 4 } else { limit }).then_some(free <= limit / 100)
}

/// Returns the mount that holds a directory, if it is local.
fn mount_of<'a>(mounts: &'a [Mount], directory: &Path) -> Option<&'a Mount> {
    let deepest = |path: &Path| {
        let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
        let found = above.max_by_key(|mount| mount.point.components().count());
        found.filter(|it| ON_DISK.contains(&&*it.kind) || IN_MEMORY.contains(&&*it.kind))
    };
    deepest(directory)?;
    deepest(&directory.ancestors().find_map(|path| path.canonicalize().ok())?)
}

impl SpaceWatch {
    /// Returns the watch for a daemon that systemd has started. Any other has no board of its own.
    pub fn of_daemon(config: &Config) -> Option<Self> {
        run_dir::of_handover()?;
        let storage = match config.text("default-local-storage-path") {
            "" => config.data_dir.join("storage"),
            configured => configured.into(),
        };
        let others = vec!["/".into(), "/var/log/pods".into(), config.data_dir.clone(), storage];
        Some(Self { datastore: config.db_dir.clone(), others, measured_at: None, low: Vec::new() })
    }

    /// Returns the file systems that are short of space, and measures them again when that is due.
    pub fn low(&mut self, now: Instant) -> Vec<LowFileSystem> {
        if self.measured_at.is_none_or(|at| at + Timings::of_process().pause(INTERVAL) <= now) {
            (self.low, self.measured_at) = (blocking(|| self.measure()), Some(now));
        }
        self.low.clone()
    }

    /// Measures the file systems of the watched directories, and all other disks, because only the
    /// servers know which of those hold a volume.
    fn measure(&self) -> Vec<LowFileSystem> {
        let mounts = hardware::host_mounts();
        let device = |mount: &Mount| mount.point.metadata().ok().map(|found| found.dev());
        let datastore = mount_of(&mounts, &self.datastore).and_then(device);
        let watched = self.others.iter().filter_map(|it| Some((it, mount_of(&mounts, it)?)));
        let watched: Vec<_> = watched.collect();
        let disks = mounts.iter().filter(|mount| {
            ON_DISK.contains(&&*mount.kind) && !mount.point.starts_with(POD_MOUNTS)
        });
        let (mut low, mut seen) = (Vec::new(), Vec::new());
        for mount in watched.iter().map(|(_, mount)| *mount).chain(disks.clone()) {
            let Some(usage) = statvfs(&mount.point).ok().filter(|_| !seen.contains(&mount)) else {
                continue;
            };
            seen.push(mount);
            let was_low = self.low.iter().any(|known| known.point == mount.point);
            let [free, total] =
                [usage.blocks_available(), usage.blocks()].map(|it| it * usage.fragment_size());
            let lacks_inodes = 0 < usage.files() && usage.files_available() == 0;
            let found = lacks_inodes.then_some(true).or(shortage(free, total, was_low));
            let Some(is_full) = found else { continue };
            let own = device(mount);
            let directories = watched.iter().filter(|(_, it)| *it == mount).map(|it| it.0.clone());
            let nested = disks.clone().filter(|other| other.point.starts_with(&mount.point));
            let nested = nested.filter(|other| device(other) != own).map(|it| it.point.clone());
            let entry = LowFileSystem {
                point: mount.point.clone(),
                is_full,
                has_datastore: own == datastore,
                directories: directories.collect(),
                nested: nested.take(REPORTED_MAX).collect(),
            };
            // A unit's sandbox mounts parts of a file system again.
            let is_repeated = |(known, other): &(LowFileSystem, _)| {
                *other == own && mount.point.starts_with(&known.point)
            };
            if !low.iter().any(is_repeated) {
                low.push((entry, own));
            }
        }
        low.into_iter().map(|(entry, _)| entry).take(REPORTED_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_short_below_a_tenth_or_4_gib_and_until_a_quarter_more_is_free() {
        for (free_mib, total_mib, was_low, expected) in [
            (13, 128, false, None),
            (12, 128, false, Some(false)),
            (13, 128, true, Some(false)),
            (0, 128, false, Some(true)),
            (5_000, 1_000_000, false, None),
            (4_000, 1_000_000, false, Some(false)),
            (0, 0, false, None),
        ] {
            assert_eq!(shortage(free_mib << 20, total_mib << 20, was_low), expected, "{free_mib}");
        }
    }
}
