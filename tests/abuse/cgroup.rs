//! A cgroup with a memory limit, in the hierarchy of either version that has the memory controller.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use crate::support::require;

/// The names of the memory controller's files and fields.
struct Version {
    limit: &'static str,
    /// The file and the value that forbid swapping.
    no_swap: (&'static str, &'static str),
    /// The file that counts the processes that the kernel has killed.
    events: &'static str,
    /// The field of `memory.stat` for anonymous memory.
    anonymous: &'static str,
}

const V1: Version = Version {
    limit: "memory.limit_in_bytes",
    no_swap: ("memory.swappiness", "0"),
    events: "memory.oom_control",
    anonymous: "total_rss",
};

const V2: Version = Version {
    limit: "memory.max",
    no_swap: ("memory.swap.max", "0"),
    events: "memory.events",
    anonymous: "anon",
};

/// A new cgroup, which is removed when it is dropped. Its processes must have ended by then.
pub struct Cgroup {
    dir: PathBuf,
    version: &'static Version,
    anonymous_peak: Arc<AtomicU64>,
}

impl Cgroup {
    pub fn with_memory_limit(bytes: u64) -> Self {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        require::root();
        let (parent, version) = parent();
        let number = CREATED.fetch_add(1, Relaxed);
        let dir = parent.join(format!("k3s-server-test-{}-{number}", std::process::id()));
        fs::create_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        let cgroup = Self { dir, version, anonymous_peak: Arc::default() };
        fs::write(cgroup.dir.join(version.limit), bytes.to_string()).unwrap();
        // A kernel without swap lacks the file.
        drop(fs::write(cgroup.dir.join(version.no_swap.0), version.no_swap.1));
        let (stat, peak) = (cgroup.dir.join("memory.stat"), Arc::downgrade(&cgroup.anonymous_peak));
        // The kernel's own peak includes the page cache, which always grows to the limit.
        thread::spawn(move || {
            while let Some(peak) = peak.upgrade() {
                peak.fetch_max(field(&stat, version.anonymous).unwrap_or(0), Relaxed);
                thread::sleep(Duration::from_millis(20));
            }
        });
        cgroup
    }

    /// Returns a shell line that moves the shell into this cgroup.
    pub fn enter(&self) -> String {
        format!("echo $$ >'{}/cgroup.procs' || exit", self.dir.display())
    }

    /// Returns the most anonymous memory that was seen since the last call.
    pub fn take_anonymous_peak(&self) -> u64 {
        let now = field(&self.dir.join("memory.stat"), self.version.anonymous).unwrap();
        self.anonymous_peak.swap(0, Relaxed).max(now)
    }

    /// Returns the number of processes that the kernel has killed at the limit.
    pub fn kills(&self) -> u64 {
        field(&self.dir.join(self.version.events), "oom_kill").unwrap()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // A process leaves its cgroup a moment after it has ended.
        for _ in 0..100 {
            if fs::remove_dir(&self.dir).is_ok() {
                return;
            }
            thread::sleep(Duration::from_millis(50));
        }
    }
}

fn field(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the cgroup nearest to this process in which a child can have a memory limit.
fn parent() -> (PathBuf, &'static Version) {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap();
    let path = |marker: &str| own.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let root = Path::new("/sys/fs/cgroup");
    if let Some(path) = path(":memory:/") {
        // A container may have its own cgroup mounted as the root of the hierarchy.
        let nested = Some(root.join("memory").join(path)).filter(|dir| dir.exists());
        return (nested.unwrap_or_else(|| root.join("memory")), &V1);
    }
    let own = root.join(path("0::/").expect("a cgroup with the memory controller"));
    let delegates = |dir: &&Path| {
        let controllers = fs::read_to_string(dir.join("cgroup.subtree_control"));
        controllers.is_ok_and(|names| names.split_whitespace().any(|name| name == "memory"))
    };
    if let Some(dir) = own.ancestors().find(delegates) {
        return (dir.to_owned(), &V2);
    }
    fs::write(root.join("cgroup.subtree_control"), "+memory")
        .expect("the memory controller, which a container gets with --cgroupns=host");
    (root.to_owned(), &V2)
}
