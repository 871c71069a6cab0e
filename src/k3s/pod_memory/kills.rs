//! Finds the pods that the kernel has killed because the board's memory was used up.
//!
//! The kernel's log is the source, because a cgroup's counters disappear with its pod.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::fcntl::OFlag;

/// The size of the longest record. The kernel refuses a read that is shorter than the record.
const RECORD_BYTES_MAX: usize = 8192;

/// A pod in which the kernel has killed a process.
#[derive(Clone, Debug, Default)]
pub(super) struct KilledPod {
    /// `NAMESPACE/NAME`.
    pub(super) name: String,
    pub(super) uid: String,
    /// The size of that process, which a fast leak reaches between two measurements.
    pub(super) mib: u64,
}

/// A reader of the kernel's new log records.
pub(super) struct KernelLog(File);

impl KernelLog {
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        let flags = OFlag::O_NONBLOCK.bits();
        let mut file =
            File::options().read(true).custom_flags(flags).open(root.join("dev/kmsg"))?;
        file.seek(SeekFrom::End(0))?;
        Ok(Self(file))
    }

    /// Returns the pods that were killed since the last call.
    pub(super) fn killed_pods(&mut self, root: &Path) -> Vec<KilledPod> {
        let mut buffer = [0; RECORD_BYTES_MAX];
        let mut pods: Vec<KilledPod> = Vec::new();
        // After the error for overwritten records, the next call continues with the oldest one.
        while let Ok(length @ 1..) = self.0.read(&mut buffer) {
            let record = String::from_utf8_lossy(&buffer[..length]);
            pods.extend(victim(&record).and_then(|cgroup| killed_pod(root, cgroup)));
            if let Some(pod) = pods.last_mut().filter(|pod| pod.mib == 0) {
                pod.mib = killed_mib(&record).unwrap_or(0);
            }
        }
        pods
    }
}

/// Returns the cgroup of the process whose kill this record reports, unless a pod has only reached
/// its own limit.
fn victim(record: &str) -> Option<&str> {
    let fields = record.split_once(';')?.1.strip_prefix("oom-kill:")?;
    let field = |name| fields.split(',').find_map(|field| field.strip_prefix(name));
    let is_own_limit = field("oom_memcg=").and_then(pod_uid).is_some();
    field("task_memcg=").filter(|_| !is_own_limit)
}

/// Returns the size of the process from the record that follows the report of its kill.
fn killed_mib(record: &str) -> Option<u64> {
    let kib: u64 = record.rsplit_once(" anon-rss:")?.1.split_once("kB")?.0.parse().ok()?;
    Some(kib >> 10)
}

/// Returns the UID of the pod to which a cgroup belongs.
pub(super) fn pod_uid(cgroup: &str) -> Option<String> {
    let mut names = cgroup.split_once("/kubepods")?.1.split('/');
    names.find_map(|name| match name.strip_suffix(".slice") {
        Some(slice) => Some(slice.rsplit_once("-pod")?.1.replace('_', "-")),
        None => name.strip_prefix("pod").map(str::to_owned),
    })
}

/// Names a pod after its log directory, `NAMESPACE_NAME_UID`, which needs no API server.
pub(super) fn pod_name(root: &Path, uid: &str) -> Option<String> {
    let mut logs = fs::read_dir(root.join("var/log/pods")).into_iter().flatten().flatten();
    logs.find_map(|entry| {
        Some(entry.file_name().to_str()?.strip_suffix(uid)?.strip_suffix('_')?.replace('_', "/"))
    })
}

fn killed_pod(root: &Path, cgroup: &str) -> Option<KilledPod> {
    let uid = pod_uid(cgroup)?;
    // Another path may belong to another container on the same kernel.
    let unnamed = || cgroup.starts_with("/kubepods").then(|| format!("with the UID {uid}"));
    Some(KilledPod { name: pod_name(root, &uid).or_else(unnamed)?, uid, mib: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_is_reported_only_for_a_local_pod_that_has_not_reached_its_own_limit() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("var/log/pods/home_photos-0_1a-2b")).unwrap();
        let pod = "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1a_2b.slice";
        for (cause, cgroup, expected) in [
            ("oom_memcg=/kubepods.slice", pod, Some("home/photos-0")),
            ("global_oom", pod, Some("home/photos-0")),
            ("oom_memcg=/a/kubepods", "/a/kubepods/besteffort/pod1a-2b", Some("home/photos-0")),
            ("global_oom", "/kubepods.slice/kubepods-pod3c.slice", Some("with the UID 3c")),
            ("global_oom", "/other/kubepods/pod3c", None),
            ("global_oom", "/system.slice/podman.service", None),
            (&format!("oom_memcg={pod}"), pod, None),
        ] {
            let record = format!(
                "6,812,9000,-;oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=/,\
                 mems_allowed=0,{cause},task_memcg={cgroup}/app.scope,task=app,pid=7,uid=0\n"
            );
            let name = victim(&record)
                .and_then(|cgroup| killed_pod(root.path(), cgroup))
                .map(|pod| pod.name);
            assert_eq!(name.as_deref(), expected, "{record}");
        }
    }

    #[test]
    fn size_of_the_victim_is_its_anonymous_memory() {
        let record = "3,813,9001,-;Memory cgroup out of memory: Killed process 7 (app) \
                      total-vm:636120kB, anon-rss:614420kB, file-rss:516kB, shmem-rss:0kB, UID:0";
        assert_eq!(killed_mib(record), Some(600));
    }
}
