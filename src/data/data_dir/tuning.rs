//! Detects the storage medium, and derives the write timings from it.
//!
//! # Structure
//!
//! [`medium_of`] looks up the block device in sysfs, and [`tuning`] maps the medium to timings. A
//! value that the operator set takes precedence.
//!
//! # Invariants
//!
//! No medium weakens durability: an acknowledged write is always durable on a quorum. The timings
//! differ only in how long work may be delayed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::{major, minor};

use k3s_server_base::limits;
use k3s_server_base::types::ByteCount;
use k3s_server_raft::storage::checkpoint::CheckpointPolicy;
use k3s_server_settings::config::StorageMedium;

/// The detected type of a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectedMedium {
    /// An SD card, eMMC or USB stick, which wears out quickly and stalls.
    Card,
    /// An SSD or a hard disk.
    Drive,
    /// A device whose type is hidden, for example by virtualization.
    Unknown,
}

/// The times for which writes may be delayed so that they can be batched.
#[derive(Clone, Copy, Debug)]
pub struct BatchTuning {
    /// The time for which a lease renewal waits to share an fsync with other writes.
    pub linger: Duration,
    /// The pause between pieces when new log segments are zero-filled while clients write.
    pub fill_pause: Duration,
    /// The policy for when the state is made durable.
    pub checkpoint: CheckpointPolicy,
}

/// Returns the timings to use. `configured` and `linger` come from the configuration, and `found`
/// from detection.
pub fn tuning(
    configured: StorageMedium,
    found: DetectedMedium,
    linger: Option<Duration>,
) -> BatchTuning {
    let medium = match configured {
        StorageMedium::Auto => found,
        StorageMedium::Sd => DetectedMedium::Card,
        StorageMedium::Ssd => DetectedMedium::Drive,
    };
    let (default_linger, fill_pause_ms) = match medium {
        // On an idle cluster, the longest wait saves two of three fsyncs.
        DetectedMedium::Card => (limits::WAL_LINGER_MAX, 500),
        DetectedMedium::Drive => (Duration::from_millis(50), 5),
        DetectedMedium::Unknown => (Duration::from_millis(250), 500),
    };
    BatchTuning {
        linger: linger.unwrap_or(default_linger),
        fill_pause: Duration::from_millis(fill_pause_ms),
        checkpoint: CheckpointPolicy {
            interval: limits::CHECKPOINT_INTERVAL,
            log_bytes: ByteCount::new(limits::CHECKPOINT_LOG_BYTES),
        },
    }
}

/// Detects the medium that holds `dir`, which must exist.
pub fn medium_of(dir: &Path) -> DetectedMedium {
    let Ok(metadata) = fs::metadata(dir) else { return DetectedMedium::Unknown };
    let device = metadata.dev();
    let number = format!("{}:{}", major(device), minor(device));
    device_at(Path::new("/sys"), &PathBuf::from("dev/block").join(number))
}

/// Classifies the device at `path` below `sysfs`. A layered device, such as dm-crypt, is classified
/// by the device under it.
fn device_at(sysfs: &Path, path: &Path) -> DetectedMedium {
    let Ok(entry) = fs::canonicalize(sysfs.join(path)) else { return DetectedMedium::Unknown };
    let device = match entry.parent() {
        Some(whole) if entry.join("partition").exists() => whole.to_owned(),
        _ => entry,
    };
    let under: Vec<PathBuf> = fs::read_dir(device.join("slaves"))
        .map(|slaves| slaves.flatten().map(|slave| slave.path()).collect())
        .unwrap_or_default();
    if let [only] = under.as_slice() {
        return device_at(sysfs, only);
    }
    let name = device.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_removable = fs::read_to_string(device.join("removable")).is_ok_and(|r| r.trim() == "1");
    if name.starts_with("mmcblk") || (name.starts_with("sd") && is_removable) {
        DetectedMedium::Card
    } else if name.starts_with("nvme") || name.starts_with("sd") {
        DetectedMedium::Drive
    } else {
        DetectedMedium::Unknown
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Builds a sysfs with one device at 8:1. `attributes` are files of the whole device.
    fn sysfs(
        device: &str,
        partition: Option<&str>,
        attributes: &[(&str, &str)],
    ) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let whole = root.path().join("devices/bus").join(device);
        let entry = partition.map_or(whole.clone(), |name| whole.join(name));
        fs::create_dir_all(&entry).unwrap();
        if partition.is_some() {
            fs::write(entry.join("partition"), "1\n").unwrap();
        }
        for (name, value) in attributes {
            fs::write(whole.join(name), value).unwrap();
        }
        fs::create_dir_all(root.path().join("dev/block")).unwrap();
        symlink(entry, root.path().join("dev/block/8:1")).unwrap();
        root
    }

    fn found(device: &str, partition: Option<&str>, attributes: &[(&str, &str)]) -> DetectedMedium {
        let root = sysfs(device, partition, attributes);
        device_at(root.path(), Path::new("dev/block/8:1"))
    }

    #[test]
    fn configured_medium_overrides_the_detected_one() {
        let linger = |configured, found, set| tuning(configured, found, set).linger.as_millis();

        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Card, None), 700);
        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Drive, None), 50);
        assert_eq!(linger(StorageMedium::Auto, DetectedMedium::Unknown, None), 250);
        assert_eq!(linger(StorageMedium::Ssd, DetectedMedium::Card, None), 50);
        assert_eq!(linger(StorageMedium::Sd, DetectedMedium::Drive, None), 700);
        let set = Some(Duration::from_millis(5));
        assert_eq!(linger(StorageMedium::Sd, DetectedMedium::Card, set), 5);
    }

    #[test]
    fn a_partition_of_a_card_is_a_card() {
        assert_eq!(
            found("mmcblk0", Some("mmcblk0p2"), &[("removable", "0\n")]),
            DetectedMedium::Card
        );
        assert_eq!(found("mmcblk0", None, &[]), DetectedMedium::Card);
    }

    #[test]
    fn a_usb_stick_is_a_card_and_a_usb_disk_is_a_drive() {
        assert_eq!(found("sda", Some("sda1"), &[("removable", "1\n")]), DetectedMedium::Card);
        assert_eq!(found("sda", Some("sda1"), &[("removable", "0\n")]), DetectedMedium::Drive);
        assert_eq!(found("nvme0n1", Some("nvme0n1p2"), &[]), DetectedMedium::Drive);
    }

    #[test]
    fn encryption_on_a_card_is_a_card() {
        let root = sysfs("mmcblk0", Some("mmcblk0p2"), &[]);
        let mapped = root.path().join("devices/virtual/dm-0/slaves");
        fs::create_dir_all(&mapped).unwrap();
        symlink(root.path().join("devices/bus/mmcblk0/mmcblk0p2"), mapped.join("mmcblk0p2"))
            .unwrap();
        symlink(root.path().join("devices/virtual/dm-0"), root.path().join("dev/block/253:0"))
            .unwrap();

        assert_eq!(device_at(root.path(), Path::new("dev/block/253:0")), DetectedMedium::Card);
    }

    #[test]
    fn virtual_device_is_unknown() {
        assert_eq!(found("vda", Some("vda1"), &[]), DetectedMedium::Unknown);
        assert_eq!(found("loop0", None, &[]), DetectedMedium::Unknown);
        let root = sysfs("mmcblk0", None, &[]);
        assert_eq!(device_at(root.path(), Path::new("dev/block/0:42")), DetectedMedium::Unknown);
    }
}
