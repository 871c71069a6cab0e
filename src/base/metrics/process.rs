//! Reports the memory, file descriptors and CPU time of this process, read from the kernel at each
//! scrape.
//!
//! It uses only what an unprivileged process may read about itself, so it works in the unit's
//! sandbox (`ProtectProc=`, `ProcSubset=pid`). Values that cannot be read are omitted.

use std::fs;
use std::time::SystemTime;

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::page::Page;
use crate::types::unix_seconds;

/// The collector for this process's use of memory, file descriptors and CPU time.
#[derive(Debug)]
pub struct Process {
    started: SystemTime,
}

/// The resource usage of this process at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUsage {
    /// The resident memory size.
    pub resident_bytes: Option<u64>,
    /// The size of the virtual address space.
    pub virtual_bytes: Option<u64>,
    /// The number of open file descriptors.
    pub open_fds: Option<u64>,
    /// The soft limit for open file descriptors.
    pub max_fds: Option<u64>,
    /// The sum of user and system CPU time.
    pub cpu_seconds: Option<f64>,
}

impl Process {
    /// Creates a collector for a process that started at `started`.
    pub const fn new(started: SystemTime) -> Self {
        Self { started }
    }
}

/// Reads the current resource usage of this process from the kernel.
pub fn read() -> ProcessUsage {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    ProcessUsage {
        resident_bytes: field_bytes(&status, "VmRSS:"),
        virtual_bytes: field_bytes(&status, "VmSize:"),
        // The directory handle used for counting is one of the entries.
        open_fds: fs::read_dir("/proc/self/fd")
            .ok()
            .map(|dir| (dir.count() as u64).saturating_sub(1)),
        max_fds: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft),
        cpu_seconds: getrusage(UsageWho::RUSAGE_SELF)
            .ok()
            .map(|usage| seconds(usage.user_time()) + seconds(usage.system_time())),
    }
}

/// Returns the rest of the line that starts with `name`.
fn field<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Parses a line such as `VmRSS:    1234 kB` into bytes. The kernel's "kB" always means 1,024
/// bytes.
fn field_bytes(status: &str, name: &str) -> Option<u64> {
    let kib: u64 = field(status, name)?.strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[allow(clippy::cast_precision_loss, reason = "processor time is far below 2^52 microseconds")]
fn seconds(time: nix::sys::time::TimeVal) -> f64 {
    time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6
}

impl Collector for Process {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let mut page = Page::new(encoder);
        let reading = read();
        let started = unix_seconds(self.started);
        let gauges = [
            (
                "process_resident_memory_bytes",
                "Resident memory size in bytes",
                reading.resident_bytes,
            ),
            ("process_virtual_memory_bytes", "Virtual memory size in bytes", reading.virtual_bytes),
            ("process_open_fds", "Number of open file descriptors", reading.open_fds),
            ("process_max_fds", "Maximum number of open file descriptors", reading.max_fds),
            (
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds",
                Some(started),
            ),
        ];
        for (name, help, value) in gauges {
            if let Some(value) = value {
                page.gauges(&[(name, help, value)])?;
            }
        }
        if let Some(seconds) = reading.cpu_seconds {
            let help = "Total user and system CPU time spent in seconds";
            page.seconds_counter(("process_cpu_seconds", help, seconds))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_process_is_readable() {
        let reading = read();
        assert!(reading.resident_bytes.unwrap() > 100_000);
        assert!(reading.virtual_bytes.unwrap() >= reading.resident_bytes.unwrap());
        assert!(reading.open_fds.unwrap() >= 3);
        assert!(reading.max_fds.unwrap() >= reading.open_fds.unwrap());
        assert!(reading.cpu_seconds.unwrap() > 0.0);
    }

    #[test]
    fn a_field_with_an_unknown_unit_is_left_out() {
        assert_eq!(field_bytes("VmRSS:\t  12 kB\n", "VmRSS:"), Some(12 * 1024));
        assert_eq!(field_bytes("VmRSS:\t  12 pages\n", "VmRSS:"), None);
        assert_eq!(field_bytes("Name:\tx\n", "VmRSS:"), None);
    }
}
