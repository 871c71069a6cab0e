//! Inspects the file system and the block device below a directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use crate::model::failure::{Context as _, Result, VolumeFailureKind};
use k3s_server_base::hardware::{self, Mount};

/// The magic numbers of ext4, XFS, Btrfs, F2FS, ZFS and overlayfs.
const FILE_SYSTEMS: [u32; 6] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x794c_7630];

/// Fails unless the path is on a local file system whose ctimes show every change.
pub fn check_file_system(path: &Path) -> Result<()> {
    let found = rustix::fs::statfs(path).cannot(format!("inspect {}", path.display()))?;
    let magic = i128::from(found.f_type) & 0xffff_ffff;
    if FILE_SYSTEMS.iter().any(|known| i128::from(*known) == magic) {
        return Ok(());
    }
    let kind = mount_of(path).map_or(format!("{magic:#x}"), |mount| mount.kind);
    Err(VolumeFailureKind::UnsupportedFileSystem.because(format!(
        "{} is on a file system of type {kind}; expected ext4, XFS, Btrfs, F2FS or ZFS",
        path.display()
    )))
}

/// Returns the mount that holds a path.
pub fn mount_of(path: &Path) -> Option<Mount> {
    hardware::inspect(Path::new("/"), path).mount
}

/// Returns the directory of a block device in sysfs.
pub fn in_sysfs(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into()
}

/// Returns a text that changes at each boot, and whenever the file system of a path is mounted
/// anew. A new mount of ZFS or overlayfs is not detected.
///
/// Stamps can be compared only while it stays the same: a file system that was not unmounted
/// cleanly may have stored a file's new content without its new ctime, above all with `lazytime`.
pub fn mount_identity(path: &Path) -> Result<String> {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").cannot("read the boot id")?;
    let device = fs::metadata(path).cannot(format!("inspect {}", path.display()))?.dev();
    // The kernel creates a directory in /sys/fs for each mounted file system, with a new inode
    // number. A mount id would not do, because each mount namespace has its own.
    let mut directories: Vec<PathBuf> = match fs::read_link(in_sysfs(device)) {
        Ok(target) => {
            let name = target.file_name().unwrap_or_default();
            ["ext4", "xfs", "f2fs"].map(|kind| Path::new("/sys/fs").join(kind).join(name)).into()
        }
        Err(_) => {
            // Btrfs reports a device number that sysfs does not list, so all mounted Btrfs file
            // systems count.
            let all = fs::read_dir("/sys/fs/btrfs").into_iter().flatten().flatten();
            all.map(|entry| entry.path()).collect()
        }
    };
    directories.sort();
    let mut digest = Sha256::new_with_prefix(boot);
    for found in directories.iter().filter_map(|directory| fs::metadata(directory).ok()) {
        digest.update(found.ino().to_le_bytes());
    }
    Ok(hex::encode(&digest.finalize()[..8]))
}

/// Waits until a block device has no write in flight, for at most `limit`.
///
/// An asynchronous `O_DIRECT` write sets the ctime when it is submitted, holds no lock afterwards,
/// and continues while its process is frozen.
pub(super) fn wait_for_writes(device: u64, limit: Duration) {
    let counters = in_sysfs(device).join("inflight");
    let deadline = Instant::now() + limit;
    let is_writing = || {
        let text = fs::read_to_string(&counters).unwrap_or_default();
        text.split_whitespace().nth(1).is_some_and(|writes| writes != "0")
    };
    while is_writing() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

/// The capacity of a file system, and what is left of it for users other than root.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// The capacity in bytes.
    pub capacity: u64,
    /// The unit in which files take space.
    pub block: u64,
    pub(super) bytes: u64,
    /// The total and the free inodes; `None` if the file system has no fixed number.
    inodes: Option<(u64, u64)>,
}

impl FreeSpace {
    /// Reads the figures of the file system that has this path.
    pub fn of(path: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(path)?;
        Ok(Self {
            capacity: found.f_blocks * found.f_frsize,
            // ZFS reports its largest record size.
            block: found.f_frsize.clamp(1, 4096),
            bytes: found.f_bavail * found.f_frsize,
            inodes: (found.f_files > 0).then_some((found.f_files, found.f_favail)),
        })
    }

    /// Returns the free bytes beyond this percentage of the capacity.
    pub fn bytes_above(&self, percent: u64) -> u64 {
        self.bytes.saturating_sub(self.capacity / 100 * percent)
    }

    /// Returns the free inodes beyond this percentage of all inodes.
    pub fn inodes_above(&self, percent: u64) -> u64 {
        self.inodes.map_or(u64::MAX, |(all, free)| free.saturating_sub(all / 100 * percent))
    }
}

/// Removes one of the agent's own directories, if it exists.
pub fn remove_tree(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.cannot(format!("remove {}", directory.display())),
    }
}
