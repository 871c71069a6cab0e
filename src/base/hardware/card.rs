//! Identifies the block device under a directory, and reads its health registers.
//!
//! Most SD cards report only their name and their id. eMMC and newer cards also report their wear
//! in tenths, through the kernel's `life_time` and `pre_eol_info`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::mount::Mount;
use super::text;

/// The unit of the kernel's `size` files.
const SECTOR_BYTES: u64 = 512;

/// The type of a storage device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Medium {
    /// An SD card.
    SdCard,
    /// Soldered flash memory on the same bus as an SD card.
    Emmc,
    /// A card in a USB reader, or a USB stick.
    Removable,
    /// A rotating disk.
    Disk,
    /// Any other device, such as an SSD, NVMe or a virtual disk.
    SolidState,
}

impl Medium {
    /// Returns the name to display.
    pub const fn words(self) -> &'static str {
        match self {
            Self::SdCard => "SD card",
            Self::Emmc => "eMMC",
            Self::Removable => "USB card reader or stick",
            Self::Disk => "hard disk",
            Self::SolidState => "solid state disk",
        }
    }

    /// Returns whether writes wear the medium out noticeably.
    pub const fn wears(self) -> bool {
        matches!(self, Self::SdCard | Self::Emmc | Self::Removable)
    }
}

/// A block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Card {
    /// The kernel's name for the device, such as `mmcblk0`.
    pub device: String,
    /// The type of the device.
    pub medium: Medium,
    /// The product name that the device reports.
    pub name: Option<String>,
    /// The card identification (CID), which is unique.
    pub identity: Option<String>,
    /// The capacity of the device in bytes.
    pub bytes: Option<u64>,
    /// The lower and upper bound of the used lifetime in percent, for the more worn of the device's
    /// two memory areas.
    pub used: Option<(u8, u8)>,
    /// The state of the spare blocks: 1 is normal, 2 a warning, and 3 urgent.
    pub spare: Option<u8>,
}

impl Card {
    /// Returns a warning if the device should be replaced.
    pub fn warning(&self) -> Option<String> {
        let name = self.name.as_deref().unwrap_or(&self.device);
        match (self.spare, self.used) {
            (Some(3..), _) => Some(format!("{name} has used up its spare blocks")),
            (Some(2), _) => Some(format!("{name} has used 80 % of its spare blocks")),
            (_, Some((from, _))) if 90 <= from => {
                Some(format!("{name} has used {from} % or more of its life"))
            }
            _ => None,
        }
    }
}

/// Returns the major and minor number of the device that holds a directory. For a file system
/// without a device number of its own, such as btrfs, these are the numbers of the mount's source.
pub(super) fn number(directory: &Path, mount: Option<&Mount>) -> Option<(u64, u64)> {
    let split = |device: u64| (nix::sys::stat::major(device), nix::sys::stat::minor(device));
    let mounted = mount.and_then(|mount| fs::metadata(&mount.source).ok());
    let own = fs::metadata(directory).ok().map(|found| split(found.dev()));
    own.filter(|(major, _)| *major != 0)
        .or_else(|| mounted.map(|found| split(found.rdev())).filter(|(major, _)| *major != 0))
}

/// Returns the sysfs directory of the whole device. For a layer such as dm-crypt, it is the device
/// below it.
fn whole(entry: &Path) -> Option<PathBuf> {
    let mut path = fs::canonicalize(entry).ok()?;
    if path.join("partition").exists() {
        path.pop();
    }
    let lower: Vec<_> = fs::read_dir(path.join("slaves")).into_iter().flatten().flatten().collect();
    match &lower[..] {
        [only] => whole(&only.path()),
        _ => Some(path),
    }
}

/// Returns the whole device that holds the device with this number. `k3s-server-card` recognizes a
/// card by the same rules.
pub(super) fn of(root: &Path, (major, minor): (u64, u64)) -> Option<Card> {
    let path = whole(&root.join(format!("sys/dev/block/{major}:{minor}")))?;
    let device = path.file_name()?.to_str()?.to_owned();
    let below = |name: &str| text(&path.join("device").join(name));
    let is_set = |name: &str| text(&path.join(name)).as_deref() == Some("1");
    let medium = match below("type").as_deref() {
        Some("MMC") => Medium::Emmc,
        _ if device.starts_with("mmcblk") => Medium::SdCard,
        // Most readers also claim to rotate.
        _ if device.starts_with("sd") && is_set("removable") => Medium::Removable,
        _ if is_set("queue/rotational") => Medium::Disk,
        _ => Medium::SolidState,
    };
    let sectors: Option<u64> = text(&path.join("size")).and_then(|text| text.parse().ok());
    Some(Card {
        medium,
        name: below("name").or_else(|| below("model")),
        identity: below("cid"),
        bytes: sectors.map(|sectors| sectors * SECTOR_BYTES),
        used: below("life_time").and_then(|text| life(&text)),
        spare: below("pre_eol_info").and_then(|text| hexadecimal(&text)),
        device,
    })
}

fn hexadecimal(text: &str) -> Option<u8> {
    u8::from_str_radix(text.trim().trim_start_matches("0x"), 16).ok()
}

/// Parses `life_time`, such as `0x02 0x01`, which gives the current tenth of the lifetime for each
/// memory area. 0 means unknown, and 11 means that the lifetime is exceeded.
fn life(text: &str) -> Option<(u8, u8)> {
    let worst = text.split_whitespace().filter_map(hexadecimal).max()?;
    match worst {
        0 => None,
        tenths @ 1..=10 => Some(((tenths - 1) * 10, tenths * 10)),
        _ => Some((100, 100)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medium_is_recognized_below_a_partition_and_below_dm_crypt() {
        for (device, flags, expected) in [
            ("mmcblk0", &[][..], Medium::SdCard),
            ("sda", &["removable", "queue/rotational"], Medium::Removable),
            ("sda", &["queue/rotational"], Medium::Disk),
            ("nvme0n1", &[], Medium::SolidState),
        ] {
            let root = tempfile::tempdir().unwrap();
            let disk = root.path().join(device);
            for flag in flags.iter().chain(&["p1/partition"]).map(|name| disk.join(name)) {
                fs::create_dir_all(flag.parent().unwrap()).unwrap();
                fs::write(flag, "1\n").unwrap();
            }
            let numbers = root.path().join("sys/dev/block");
            fs::create_dir_all(numbers.join("253:0/slaves")).unwrap();
            for link in ["8:1", "253:0/slaves/p1"] {
                std::os::unix::fs::symlink(disk.join("p1"), numbers.join(link)).unwrap();
            }
            for number in [(8, 1), (253, 0)] {
                let card = of(root.path(), number).unwrap();
                assert_eq!((&*card.device, card.medium), (device, expected));
            }
        }
    }

    #[test]
    fn lifetime_is_reported_in_tenths_and_the_more_worn_area_counts() {
        for (text, expected) in [
            ("0x01 0x01", Some((0, 10))),
            ("0x02 0x0a", Some((90, 100))),
            ("0x0b 0x01", Some((100, 100))),
            ("0x00 0x00", None),
            ("", None),
            ("unknown", None),
        ] {
            assert_eq!(life(text), expected, "{text:?}");
        }
    }

    #[test]
    fn worn_card_produces_a_warning() {
        let card = |used, spare| Card {
            device: "mmcblk0".to_owned(),
            medium: Medium::Emmc,
            name: Some("BJTD4R".to_owned()),
            identity: None,
            bytes: None,
            used,
            spare,
        };
        assert_eq!(card(Some((0, 10)), Some(1)).warning(), None);
        assert_eq!(card(Some((80, 90)), None).warning(), None);
        assert!(card(Some((90, 100)), Some(1)).warning().unwrap().contains("BJTD4R"));
        assert!(card(None, Some(2)).warning().unwrap().contains("80 %"));
        assert!(card(None, Some(3)).warning().unwrap().contains("used up"));
    }
}
