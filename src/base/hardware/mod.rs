//! Reads what the kernel reports about this board: the device that holds the data, how it is
//! mounted, and whether the prerequisites of K3s are met.
//!
//! Everything comes from `/sys` and `/proc`, which stay readable in the unit's sandbox. No device
//! is opened. A value that the kernel does not report is omitted.

mod card;
mod mount;
mod prerequisites;
mod sensors;
mod volatile;

use std::path::{Path, PathBuf};

pub use card::{Card, Medium};
pub use mount::Mount;
pub use prerequisites::{Importance, Missing};
pub use sensors::{THROTTLING_CELSIUS, VoltageAlarm, temperature};
pub use volatile::is_volatile;

/// The hardware of a board.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardHardware {
    /// The model, such as "Raspberry Pi 4 Model B Rev 1.4".
    pub model: Option<String>,
    /// The device that holds the directory.
    pub card: Option<Card>,
    /// The mount that holds the directory.
    pub mount: Option<Mount>,
    /// The prerequisites that are not met.
    pub missing: Vec<Missing>,
}

/// Inspects the board for a datastore in `directory`. `root` is `/`, except in tests.
pub fn inspect(root: &Path, directory: &Path) -> BoardHardware {
    let mount = mount::of(root, directory);
    let card = card_under(root, directory, mount.as_ref());
    let missing = prerequisites::missing(&prerequisites::KernelFacts {
        memory_mib: prerequisites::memory_mib(root),
        memory_controller: prerequisites::memory_controller(root),
        command_line: prerequisites::command_line(root),
        awaits_reboot: prerequisites::awaits_reboot(root),
        mount: mount.as_ref(),
        medium: card.as_ref().map(|card| card.medium),
        worn: card.as_ref().and_then(Card::warning),
    });
    BoardHardware { model: text(&root.join("proc/device-tree/model")), card, mount, missing }
}

/// Returns the device that holds `directory`.
pub fn card(root: &Path, directory: &Path) -> Option<Card> {
    card_under(root, directory, mount::of(root, directory).as_ref())
}

fn card_under(root: &Path, directory: &Path, mount: Option<&Mount>) -> Option<Card> {
    card::number(directory, mount).and_then(|number| card::of(root, number))
}

/// Returns the mounts of the host. A unit's sandbox adds mounts of its own, so this prefers the
/// table of the init process.
pub fn host_mounts() -> Vec<Mount> {
    let mut tables = ["1", "self"].into_iter().map(|process| mount::all(Path::new("/"), process));
    tables.find(|mounts| !mounts.is_empty()).unwrap_or_default()
}

/// Returns the serial number of a Raspberry Pi.
pub fn serial(root: &Path) -> Option<String> {
    text(&root.join("proc/device-tree/serial-number"))
}

/// Returns the total memory that the kernel manages.
pub fn memory_bytes(root: &Path) -> Option<u64> {
    memory_total(&text(&root.join("proc/meminfo"))?)
}

fn memory_total(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Reads a small kernel file, without surrounding white space and NUL bytes.
fn text(path: &Path) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\0');
    (!text.is_empty()).then(|| text.to_owned())
}

/// Returns the first of these paths that exists below `root`.
fn first_existing(root: &Path, names: &[&str]) -> Option<PathBuf> {
    names
        .iter()
        .map(|name| Path::new("/").join(name))
        .find(|path| path.strip_prefix("/").is_ok_and(|below| root.join(below).exists()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// Creates the kernel files of a Raspberry Pi with an SD card.
    fn pi() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/device-tree/model", "Raspberry Pi 4 Model B Rev 1.4\0");
        write("proc/device-tree/serial-number", "10000000a1b2c3d4\0");
        write(
            "proc/cgroups",
            "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpu\t0\t9\t1\nmemory\t0\t9\t0\n",
        );
        write("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io pids\n");
        write("boot/firmware/cmdline.txt", "console=tty1 root=PARTUUID=1\n");
        write(
            "proc/self/mountinfo",
            "22 1 179:2 / / rw,relatime shared:1 - ext4 /dev/mmcblk0p2 rw,commit=30\n\
             23 22 0:5 / /dev rw - devtmpfs udev rw\n",
        );
        let block = "sys/devices/platform/emmc2/mmc_host/mmc0/mmc0:aaaa/block/mmcblk0";
        write(&format!("{block}/size"), "62333952\n");
        write(&format!("{block}/mmcblk0p2/partition"), "2\n");
        let device = "sys/devices/platform/emmc2/mmc_host/mmc0/mmc0:aaaa";
        write(&format!("{device}/name"), "SC32G\n");
        write(&format!("{device}/type"), "SD\n");
        write(&format!("{device}/cid"), "035344534333324780abcdef0123456b\n");
        symlink("../..", root.path().join(block).join("device")).unwrap();
        fs::create_dir_all(root.path().join("sys/dev/block")).unwrap();
        symlink(format!("../../../{block}/mmcblk0p2"), root.path().join("sys/dev/block/179:2"))
            .unwrap();
        root
    }

    #[test]
    fn card_below_a_partition_is_found_and_fixes_name_the_file() {
        let root = pi();
        let mount = mount::of(root.path(), Path::new("/var/lib/k3s-server")).unwrap();
        assert_eq!((mount.source.as_str(), mount.kind.as_str()), ("/dev/mmcblk0p2", "ext4"));
        let card = card::of(root.path(), (179, 2)).unwrap();
        assert_eq!(card.name.as_deref(), Some("SC32G"));
        assert_eq!((card.medium, card.bytes), (Medium::SdCard, Some(62_333_952 * 512)));
        assert_eq!(card.identity.as_deref(), Some("035344534333324780abcdef0123456b"));

        let board = inspect(root.path(), Path::new("/var/lib/k3s-server"));
        assert_eq!(board.model.as_deref(), Some("Raspberry Pi 4 Model B Rev 1.4"));
        assert_eq!(serial(root.path()).as_deref(), Some("10000000a1b2c3d4"));
        let memory = &board.missing[0];
        assert_eq!(memory.weight, Importance::Needed);
        assert!(memory.fix.contains("/boot/firmware/cmdline.txt"), "{}", memory.fix);
        assert!(memory.fix.contains("cgroup_enable=memory"), "{}", memory.fix);

        let line = "console=tty1 root=PARTUUID=1 cgroup_enable=memory\n";
        fs::write(root.path().join("boot/firmware/cmdline.txt"), line).unwrap();
        let memory = &inspect(root.path(), Path::new("/")).missing[0];
        assert!(memory.is_memory_controller() && memory.fix.starts_with("reboot"), "{memory:?}");
    }

    #[test]
    fn empty_root_yields_no_hardware_and_no_advice() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(inspect(root.path(), Path::new("/nowhere")), BoardHardware::default());
    }

    #[test]
    fn total_memory_is_parsed_from_meminfo() {
        let pi = pi();
        assert_eq!(memory_bytes(pi.path()), None);
        let meminfo = "MemTotal:        3884388 kB\nMemFree:          102400 kB\n";
        fs::write(pi.path().join("proc/meminfo"), meminfo).unwrap();
        assert_eq!(memory_bytes(pi.path()), Some(3_884_388 << 10));
        assert_eq!(memory_total("MemTotal: much"), None);
    }
}
