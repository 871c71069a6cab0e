//! Checks what K3s and the SD card need from the kernel, and names the file to edit if something is
//! missing.

use std::fs;
use std::path::{Path, PathBuf};

use super::card::Medium;
use super::first_existing;
use super::mount::Mount;

/// The default interval at which ext4 commits its journal.
const COMMIT_SECONDS_DEFAULT: u64 = 5;
const COMMIT_SECONDS_WANTED: u64 = 30;

const NO_MEMORY_CONTROLLER: &str =
    "the kernel's memory controller is off, and K3s does not start without it";

/// The importance of a missing prerequisite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Importance {
    /// K3s does not start, or the card is about to fail.
    Needed,
    /// The board works, but wears its card more than necessary or is short of memory.
    Advised,
}

/// A prerequisite that is not met.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// Whether the prerequisite is required or only advised.
    pub weight: Importance,
    /// The description of the problem.
    pub what: String,
    /// The advice for the operator, including the file to edit.
    pub fix: String,
}

impl Missing {
    /// Returns whether the memory controller is missing, without which K3s does not start.
    pub fn is_memory_controller(&self) -> bool {
        self.what == NO_MEMORY_CONTROLLER
    }
}

/// The inputs of [`missing`].
#[derive(Clone, Debug, Default)]
pub(super) struct KernelFacts<'a> {
    pub(super) memory_controller: Option<bool>,
    pub(super) command_line: Option<PathBuf>,
    pub(super) awaits_reboot: bool,
    pub(super) mount: Option<&'a Mount>,
    pub(super) medium: Option<Medium>,
    pub(super) worn: Option<String>,
    pub(super) memory_mib: Option<u64>,
}

/// Returns whether control groups can limit memory, or `None` if the kernel does not report it.
///
/// The controllers of the root group decide. A controller that is not listed there may still be
/// bound to the v1 hierarchy, which only `/proc/cgroups` shows. Current Raspberry Pi kernels have
/// no row for memory in that file, whether the controller is on or off.
pub(super) fn memory_controller(root: &Path) -> Option<bool> {
    let offered = fs::read_to_string(root.join("sys/fs/cgroup/cgroup.controllers")).ok();
    let offers = |text: &String| text.split_whitespace().any(|controller| controller == "memory");
    let table = fs::read_to_string(root.join("proc/cgroups")).unwrap_or_default();
    let row = table.lines().find(|line| line.split_whitespace().next() == Some("memory"));
    let old = row.map(|row| row.split_whitespace().last() == Some("1"));
    match (offered, old) {
        (Some(offered), _) if offers(&offered) => Some(true),
        (Some(_), None) => Some(false),
        (_, old) => old,
    }
}

/// A threshold between the usable memory of a 1 GB board and that of a 2 GB board.
const SERVER_MEMORY_MIB: u64 = 1_400;

/// Returns the total memory that the kernel manages.
pub(super) fn memory_mib(root: &Path) -> Option<u64> {
    let table = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = table.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total.trim().strip_suffix(" kB")?.parse::<u64>().ok()? / 1_024)
}

/// Returns the file with a Raspberry Pi's kernel command line. Its path depends on the OS release.
pub(super) fn command_line(root: &Path) -> Option<PathBuf> {
    if is_hidden(root) {
        return Some("/boot/firmware/cmdline.txt".into());
    }
    let slot = "boot/firmware/current/cmdline.txt";
    first_existing(root, &[slot, "boot/firmware/cmdline.txt", "boot/cmdline.txt"])
}

/// Returns whether the boot partition is hidden. The board package hides it from the daemon after
/// it has edited the command line.
fn is_hidden(root: &Path) -> bool {
    let listed = fs::read_dir(root.join("boot/firmware"));
    listed.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Returns whether the command line file enables the memory controller, but the running kernel was
/// booted without that option.
pub(super) fn awaits_reboot(root: &Path) -> bool {
    let enables = |file: &Path| {
        let line = fs::read_to_string(root.join(file.strip_prefix("/").unwrap_or(file)));
        let line = line.unwrap_or_default();
        // The firmware reads the first line only.
        line.lines()
            .take(1)
            .flat_map(str::split_whitespace)
            .any(|word| word == "cgroup_enable=memory")
    };
    let is_written = is_hidden(root) || command_line(root).is_some_and(|file| enables(&file));
    is_written && !enables(Path::new("/proc/cmdline"))
}

/// Returns the prerequisites that are not met.
pub(super) fn missing(facts: &KernelFacts<'_>) -> Vec<Missing> {
    let mut missing = Vec::new();
    if facts.memory_controller == Some(false) {
        let fix = match &facts.command_line {
            Some(file) if facts.awaits_reboot => {
                format!("reboot, because {} already enables the memory controller", file.display())
            }
            Some(file) => format!(
                "add ` cgroup_enable=memory` to the end of the single line in {}, and reboot",
                file.display()
            ),
            None => {
                "add `cgroup_enable=memory` to the kernel's command line, and reboot".to_owned()
            }
        };
        missing.push(Missing {
            weight: Importance::Needed,
            what: NO_MEMORY_CONTROLLER.to_owned(),
            fix,
        });
    }
    if let Some(worn) = &facts.worn {
        let fix = "install a new card, and configure it as before, with `server` and the token";
        missing.push(Missing {
            weight: Importance::Needed,
            what: worn.clone(),
            fix: fix.to_owned(),
        });
    }
    if let Some(mib) = facts.memory_mib.filter(|mib| *mib < SERVER_MEMORY_MIB) {
        let what = format!(
            "this board has {mib} MiB of memory, but a server with K3s needs up to 1.2 GB \
             without any workloads"
        );
        let fix = "use a board with at least 2 GB as a server; this one can be a worker".to_owned();
        missing.push(Missing { weight: Importance::Advised, what, fix });
    }
    if let Some(mount) = facts.mount
        && facts.medium.is_some_and(Medium::wears)
    {
        missing.extend(mount_options(mount));
    }
    missing
}

fn mount_options(mount: &Mount) -> Option<Missing> {
    let mut wanted = Vec::new();
    if !mount.has("noatime") {
        wanted.push("noatime");
    }
    let commit = mount.number("commit").unwrap_or(COMMIT_SECONDS_DEFAULT);
    if mount.kind == "ext4" && commit < COMMIT_SECONDS_WANTED {
        wanted.push("commit=60");
    }
    let point = mount.point.display();
    (!wanted.is_empty()).then(|| Missing {
        weight: Importance::Advised,
        what: format!(
            "{point} is mounted without {}, which causes unnecessary wear on the card",
            wanted.join(",")
        ),
        fix: format!(
            "add {} to the options of {point} in /etc/fstab, and reboot",
            wanted.join(",")
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_controller_that_is_off_is_seen_on_old_and_new_kernels() {
        let with = "cpuset cpu io memory pids\n";
        let without = "cpuset cpu io pids\n";
        let old = |enabled| {
            format!("#subsys_name\thierarchy\tnum_cgroups\tenabled\nmemory\t0\t9\t{enabled}\n")
        };
        let new = "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpu\t0\t99\t1\n".to_owned();
        for (controllers, table, expected) in [
            (Some(with), Some(old(1)), Some(true)),
            (Some(with), Some(new.clone()), Some(true)),
            (Some(without), Some(old(0)), Some(false)),
            (Some(without), Some(new.clone()), Some(false)),
            (Some(without), None, Some(false)),
            // Bound to the old hierarchy, as in a container of a host that still uses it.
            (Some(without), Some(old(1)), Some(true)),
            (None, Some(old(0)), Some(false)),
            (None, Some(new), None),
            (None, None, None),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (file, text) in [
                ("sys/fs/cgroup/cgroup.controllers", controllers.map(str::to_owned)),
                ("proc/cgroups", table.clone()),
            ] {
                let Some(text) = text else { continue };
                let path = root.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(memory_controller(root.path()), expected, "{controllers:?} {table:?}");
        }
    }

    #[test]
    fn fix_for_a_missing_prerequisite_names_the_file_to_edit() {
        let bare = Mount { kind: "ext4".to_owned(), point: "/".into(), ..Mount::default() };
        let good =
            Mount { options: vec!["noatime".to_owned(), "commit=60".to_owned()], ..bare.clone() };
        let fixes = |facts: &KernelFacts<'_>| -> Vec<String> {
            missing(facts).into_iter().map(|missing| missing.fix).collect()
        };
        let card = Some(Medium::SdCard);
        let memory = KernelFacts { memory_controller: Some(false), ..KernelFacts::default() };
        assert!(fixes(&memory)[0].contains("kernel's command line"));
        let file = Some(PathBuf::from("/boot/cmdline.txt"));
        assert!(
            fixes(&KernelFacts { command_line: file, ..memory })[0].contains("/boot/cmdline.txt")
        );
        let options = KernelFacts { mount: Some(&bare), medium: card, ..KernelFacts::default() };
        assert_eq!(
            fixes(&options),
            ["add noatime,commit=60 to the options of / in /etc/fstab, and reboot"]
        );
        assert!(fixes(&KernelFacts { mount: Some(&good), ..options.clone() }).is_empty());
        let disk = KernelFacts { medium: Some(Medium::SolidState), ..options };
        assert!(fixes(&disk).is_empty(), "an SSD needs no mount options");
    }

    #[test]
    fn board_of_one_gigabyte_is_too_small_for_a_server() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        for (kib, advice) in [(928_000, 1), (1_890_000, 0)] {
            fs::write(
                root.path().join("proc/meminfo"),
                format!("MemTotal:  {kib} kB\nMemFree: 1 kB\n"),
            )
            .unwrap();
            let facts =
                KernelFacts { memory_mib: memory_mib(root.path()), ..KernelFacts::default() };
            assert_eq!(missing(&facts).len(), advice);
        }
    }
}
