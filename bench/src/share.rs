//! Limits a server's CPU time with a cgroup quota, to imitate a small board that also runs K3s.
//!
//! Dropping a [`Share`] removes its cgroup, once its process has exited.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::sys;

/// The period to which the quota applies.
const PERIOD_US: u64 = 20_000;

/// A cgroup that limits the CPU time of one process.
pub struct Share {
    group: PathBuf,
}

impl Share {
    /// Moves a process into a new cgroup with a quota of this many cores.
    pub fn new(name: &str, cores: f64, process: u32) -> Result<Self, Box<dyn Error>> {
        let root = Path::new("/sys/fs/cgroup");
        let group = format!("bench-sd-{}-{name}", std::process::id());
        let quota = (cores * PERIOD_US as f64) as u64;
        // cgroup v1 has a separate hierarchy for each controller.
        let old = root.join("cpu");
        let share = if old.join("tasks").exists() {
            let share = Self { group: old.join(group) };
            fs::create_dir_all(&share.group)?;
            fs::write(share.group.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(share.group.join("cpu.cfs_quota_us"), quota.to_string())?;
            share
        } else {
            let share = Self { group: root.join(group) };
            // Enable the controller, unless systemd has already done so.
            drop(fs::write(root.join("cgroup.subtree_control"), "+cpu"));
            fs::create_dir_all(&share.group)?;
            fs::write(share.group.join("cpu.max"), format!("{quota} {PERIOD_US}"))?;
            share
        };
        fs::write(share.group.join("cgroup.procs"), process.to_string())?;
        Ok(share)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // The kernel removes a process from its cgroup shortly after it exits.
        sys::wait_while(Duration::from_secs(2), || fs::remove_dir(&self.group).is_err());
    }
}
