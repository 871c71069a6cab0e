//! Reads the memory counters of the pods and of the board, and sets the pods' limit.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::decision::MemoryUsage;
use super::kills::pod_uid;

/// The names of the memory controller's files and counters in one version of cgroups.
struct Controller {
    mount: &'static str,
    limit: &'static str,
    usage: &'static str,
    anonymous: &'static str,
    /// The counters of the page cache, without tmpfs.
    cache: [&'static str; 2],
    /// The counters of cached pages that cannot be dropped at once, or would be read again at once.
    busy_cache: [&'static str; 3],
}

static CONTROLLERS: [Controller; 2] = [
    Controller {
        mount: "sys/fs/cgroup",
        limit: "memory.max",
        usage: "memory.current",
        anonymous: "anon",
        cache: ["active_file", "inactive_file"],
        busy_cache: ["file_mapped", "file_dirty", "file_writeback"],
    },
    Controller {
        mount: "sys/fs/cgroup/memory",
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        anonymous: "total_rss",
        cache: ["total_active_file", "total_inactive_file"],
        busy_cache: ["total_mapped_file", "total_dirty", "total_writeback"],
    },
];

/// The cgroup of all pods, as the kubelet's drivers `systemd` and `cgroupfs` name it.
const PODS: [&str; 2] = ["kubepods.slice", "kubepods"];

/// The cgroup of the agent that copies volumes.
const VOLUME_AGENT: &str = "system.slice/k3s-server-volume-agent.service";

/// A cgroup with the memory controller.
pub(super) struct MemoryCgroup {
    directory: PathBuf,
    controller: &'static Controller,
}

/// The bytes that are charged to a cgroup.
#[derive(Default)]
struct Charges {
    /// The bytes that the kernel cannot reclaim without swap.
    pinned: u64,
    /// The bytes without the idle part of the page cache.
    needed: u64,
    anonymous: u64,
}

/// Returns the last number in the line of `text` that starts with the word `name`.
fn counter(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(name))?;
    line.split_whitespace().rev().find_map(|word| word.parse().ok())
}

impl MemoryCgroup {
    /// Returns the cgroup of all pods, once the kubelet has created it.
    pub(super) fn of_pods(root: &Path) -> Option<Self> {
        let mut candidates = CONTROLLERS.iter().flat_map(|controller| {
            PODS.map(|name| Self { directory: root.join(controller.mount).join(name), controller })
        });
        candidates.find(|cgroup| cgroup.directory.join(cgroup.controller.limit).exists())
    }

    fn bytes(&self, file: &str) -> io::Result<u64> {
        match fs::read_to_string(self.directory.join(file))?.trim() {
            "max" => Ok(u64::MAX),
            number => number.parse().map_err(io::Error::other),
        }
    }

    pub(super) fn limit(&self) -> io::Result<u64> {
        self.bytes(self.controller.limit)
    }

    /// Sets the limit in the kernel. systemd keeps the kubelet's value, and writes it again at a
    /// reload.
    pub(super) fn set_limit(&self, bytes: u64) -> io::Result<()> {
        fs::write(self.directory.join(self.controller.limit), bytes.to_string())
    }

    fn charges(&self) -> io::Result<Charges> {
        let stat = fs::read_to_string(self.directory.join("memory.stat"))?;
        let sum = |names: &[&str]| names.iter().filter_map(|name| counter(&stat, name)).sum();
        let usage = self.bytes(self.controller.usage)?.saturating_sub(sum(&["slab_reclaimable"]));
        let cache: u64 = sum(&self.controller.cache);
        let idle_cache = cache.saturating_sub(sum(&self.controller.busy_cache));
        Ok(Charges {
            pinned: usage.saturating_sub(cache),
            needed: usage.saturating_sub(idle_cache),
            anonymous: sum(&[self.controller.anonymous]),
        })
    }

    /// Returns the size of each pod below this cgroup in MiB, by UID, without its page cache.
    pub(super) fn pod_sizes(&self) -> BTreeMap<String, u64> {
        let mut sizes = BTreeMap::new();
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            let child = Self { directory: entry.path(), ..*self };
            match pod_uid(&child.directory.to_string_lossy()) {
                // A pod may be deleted at any moment.
                Some(uid) => sizes.extend(child.charges().map(|it| (uid, it.pinned >> 20))),
                None => sizes.extend(child.pod_sizes()),
            }
        }
        sizes
    }

    /// Measures the pods in this cgroup, and the board around them.
    pub(super) fn usage(&self, root: &Path) -> io::Result<MemoryUsage> {
        let Charges { pinned, needed, anonymous } = self.charges()?;
        let meminfo = fs::read_to_string(root.join("proc/meminfo"))?;
        // The agent stops when the pods need its memory, so a copy must not lower their limit.
        let agent =
            Self { directory: root.join(self.controller.mount).join(VOLUME_AGENT), ..*self };
        let agent = agent.charges().unwrap_or_default();
        let available = available(root, &meminfo)? + agent.pinned;
        let anonymous = anonymous + agent.anonymous;

        let bytes = |name| counter(&meminfo, name).unwrap_or(0) << 10;
        let swapped = bytes("SwapTotal:").saturating_sub(bytes("SwapFree:") + bytes("SwapCached:"));
        // Pods use swap only if the operator allows it, and their limit does not count it.
        let swapped = swapped.saturating_sub(self.bytes("memory.swap.current").unwrap_or(0));
        let freed = swapped.saturating_sub(zram_bytes(root) + bytes("Zswap:"));
        Ok(MemoryUsage {
            needed,
            unswapped: (pinned + available).saturating_sub(freed),
            swappable: (bytes("AnonPages:").saturating_sub(anonymous) + swapped)
                .min(bytes("SwapTotal:")),
        })
    }
}

/// Returns the memory that the board can give to a process without swapping.
pub fn available_bytes(root: &Path) -> io::Result<u64> {
    available(root, &fs::read_to_string(root.join("proc/meminfo"))?)
}

fn available(root: &Path, meminfo: &str) -> io::Result<u64> {
    let kib = counter(meminfo, "MemAvailable:")
        .ok_or_else(|| io::Error::other("/proc/meminfo has no MemAvailable"))?;
    let mut available = (kib << 10) + zfs_cache(root).unwrap_or(0);

    // In a container, /proc/meminfo describes the machine, and the top cgroup has a limit.
    for controller in &CONTROLLERS {
        let top = MemoryCgroup { directory: root.join(controller.mount), controller };
        if let Ok(limit) = top.limit() {
            available = available.min(limit.saturating_sub(top.charges()?.pinned));
        }
    }
    Ok(available)
}

/// Returns the memory that holds the compressed pages of all swap devices in zram.
fn zram_bytes(root: &Path) -> u64 {
    let swaps = fs::read_to_string(root.join("proc/swaps")).unwrap_or_default();
    let occupied = |line: &str| -> Option<u64> {
        let device = Path::new(line.split_whitespace().next()?).file_name()?;
        let stat = fs::read_to_string(root.join("sys/block").join(device).join("mm_stat")).ok()?;
        stat.split_whitespace().nth(2)?.parse().ok()
    };
    swaps.lines().skip(1).filter_map(occupied).sum()
}

/// Returns the bytes that ZFS gives back under pressure, which `MemAvailable` does not include.
fn zfs_cache(root: &Path) -> Option<u64> {
    let stats = fs::read_to_string(root.join("proc/spl/kstat/zfs/arcstats")).ok()?;
    counter(&stats, "size")?.checked_sub(counter(&stats, "c_min")?)
}
