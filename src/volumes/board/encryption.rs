//! Detects a volume on an encrypted device, whose copy on a plain card would lie beside its
//! password.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use super::ancestry;
use crate::board::instant;
use crate::model::failure::{Result, VolumeFailureKind};
use crate::model::protocol::{BackupTask, VolumeJob};

/// cryptsetup begins the UUID of each of its devices with this; see its `lib/libdevmapper.c`.
const CRYPTSETUP: &str = "CRYPT-";

/// The types of cryptsetup's devices that only detect changes.
const UNENCRYPTED_TYPES: [&str; 3] = ["VERITY", "INTEGRITY", "SUBDEV"];

/// Returns whether a path, or its nearest parent that exists, is encrypted by dm-crypt or fscrypt.
pub(super) fn is_encrypted(path: &Path) -> bool {
    let Some(existing) = path.ancestors().find(|ancestor| ancestor.exists()) else { return false };
    let details = rustix::fs::statx(CWD, existing, AtFlags::empty(), StatxFlags::empty());
    details.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::ENCRYPTED))
        || device_in_sysfs(existing).is_some_and(|device| is_on_dm_crypt(&device))
}

fn device_in_sysfs(path: &Path) -> Option<PathBuf> {
    let device = instant::in_sysfs(fs::metadata(path).ok()?.dev());
    if device.exists() {
        return Some(device);
    }

    // Btrfs reports a device number that sysfs does not list.
    let source = fs::metadata(instant::mount_of(path)?.source).ok()?;
    Some(instant::in_sysfs(source.rdev()))
}

/// Returns whether a device in sysfs is encrypted, or is built on one that is, as with LVM or RAID.
fn is_on_dm_crypt(device: &Path) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if let Some(kind) = uuid.strip_prefix(CRYPTSETUP)
        && !UNENCRYPTED_TYPES.iter().any(|unencrypted| kind.starts_with(unencrypted))
    {
        return true;
    }

    if device.join("partition").exists() {
        return is_on_dm_crypt(&device.join(".."));
    }
    let mut lower = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    lower.any(|entry| is_on_dm_crypt(&entry.path()))
}

/// Fails if a backup would put files of an encrypted volume on a card without the owner's consent.
pub(super) fn check(job: &VolumeJob, task: &BackupTask) -> Result<()> {
    if task.options.are_plain_cards_allowed || !is_encrypted(&job.path) {
        return Ok(());
    }

    if task.target.is_card() {
        return Err(VolumeFailureKind::Encrypted.because("it is on an encrypted device"));
    }
    let staging = ancestry::state_directory(job);
    if !is_encrypted(&staging) {
        return Err(VolumeFailureKind::Encrypted.because(format!(
            "it is on an encrypted device, and a backup would keep its busy files in {}, which is not",
            staging.display()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn encryption_is_found_below_lvm_and_below_a_partition_of_a_raid() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = |name: &str, uuid: &str, lower: Option<&Path>| {
            let path = sysfs.path().join(name);
            fs::create_dir_all(path.join("dm")).unwrap();
            fs::create_dir(path.join("slaves")).unwrap();
            fs::write(path.join("dm/uuid"), uuid).unwrap();
            if let Some(lower) = lower {
                symlink(lower, path.join("slaves/lower")).unwrap();
            }
            path
        };

        let disk = device("sda", "", None);
        let luks = device("dm-0", "CRYPT-LUKS2-5d1c-data\n", Some(&disk));
        let on_luks = device("dm-1", "LVM-Xb3\n", Some(&luks));
        let on_disk = device("dm-2", "LVM-Qa7\n", Some(&disk));
        let checked = device("dm-3", "CRYPT-INTEGRITY-data\n", Some(&disk));
        device("md0", "", Some(&luks));
        let partition = device("md0/md0p1", "", None);
        fs::write(partition.join("partition"), "1\n").unwrap();

        assert!([luks, on_luks, partition].iter().all(|it| is_on_dm_crypt(it)));
        assert!(![disk, on_disk, checked].iter().any(|it| is_on_dm_crypt(it)));
    }
}
