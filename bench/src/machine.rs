//! Describes the machine and the time of a run.

use std::fs;

use crate::rig;

/// Returns the time in UTC in a format of `date`, or an empty string if that fails.
pub fn now(format: &str) -> String {
    let output = rig::run("date", &["-u", &format!("+{format}")]).unwrap_or_default();
    output.trim().to_owned()
}

/// Describes the processor, the kernel and the load.
pub fn description() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let field = |name: &str| {
        let line = cpu.lines().find(|line| line.starts_with(name));
        line.and_then(|line| line.split_once(':')).map_or("", |(_, value)| value.trim()).to_owned()
    };
    let model = if field("Model").is_empty() { field("model name") } else { field("Model") };
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!(
        "{model}, {cores} cores, Linux {}; load at the start {}",
        read("/proc/sys/kernel/osrelease").trim(),
        read("/proc/loadavg").split_whitespace().next().unwrap_or_default(),
    )
}
