//! The state of the memory reserve, which root publishes in `/run` and each board reports.

use std::fmt;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;

/// The unit that keeps the reserve.
pub const UNIT: &str = "k3s-server-memory.service";

/// The published state, relative to the root directory.
const STATE_FILE: &str = "run/k3s-server-memory/state";

/// The file that holds the size of a reserve that did not fit, relative to the root directory. It
/// is on the card, because every board looks empty after a reboot.
pub const TOO_FULL_FILE: &str = "var/lib/k3s-server-memory/too-full";

/// Whether a board keeps its reserve, or why it does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReserveState {
    Kept,
    TurnedOff,
    LeftToKubelet,
    /// The reserve has not started, because K3s or the board's earlier pods may still be starting.
    Observing,
    TooFull,
    /// The limit is in force, but the rest of the board has grown into the reserve.
    UsedUp,
    Stopped,
    /// The kubelet has not run. A state of a later release is also read as this one.
    #[default]
    #[serde(other)]
    NoPods,
}

impl fmt::Display for ReserveState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self {
            Self::Kept => return f.write_str("keeps a memory reserve from its pods"),
            Self::TurnedOff => "`memory-reserve` is 0",
            Self::LeftToKubelet => "your own settings for the pods' memory take precedence",
            Self::Observing => "K3s and the pods have not run for long enough to be measured",
            Self::TooFull => "its pods needed that memory",
            Self::UsedUp => "its pods and services have been using that memory for an hour",
            Self::Stopped => &format!("{UNIT} is not running"),
            Self::NoPods => "the pods have no memory cgroup yet",
        };
        write!(f, "keeps no memory reserve, because {reason}")
    }
}

impl ReserveState {
    /// Returns the fix for a state that the operator has not chosen.
    pub fn fix(self) -> Option<String> {
        match self {
            Self::TooFull => Some(format!(
                "move a pod to another board; the reserve starts when it has fitted for a day, or \
                 after `sudo rm /{TOO_FULL_FILE}` on the full board"
            )),
            Self::UsedUp => Some("move a pod to another board".to_owned()),
            Self::Stopped => Some(format!(
                "run `sudo systemctl restart {UNIT}` on that board; `journalctl -u {UNIT}` shows \
                 why it stopped"
            )),
            Self::Kept | Self::TurnedOff | Self::LeftToKubelet | Self::Observing | Self::NoPods => {
                None
            }
        }
    }
}

/// The part of the state that a board reports. Other releases read it, so a new field needs a
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryReport {
    pub reserve: ReserveState,
    /// The last pods that the kernel has killed for lack of memory within an hour, newest first.
    pub killed: Vec<String>,
    /// The state of the board at the last of those kills.
    pub shortage: Option<Shortage>,
}

/// The state of a board when the kernel killed a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shortage {
    /// The limit of all pods and the reserve in MiB, if the reserve was in force.
    pub limit_and_reserve: Option<(u64, u64)>,
    pub largest_growth: Option<PodGrowth>,
}

/// The growth of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodGrowth {
    pub pod: String,
    /// The size after the pod's start, or 0 if it was still starting.
    pub from_mib: u64,
    pub to_mib: u64,
    pub is_leak: bool,
}

impl MemoryReport {
    /// Returns the report of this board, if the package's unit has started this daemon.
    pub fn of_daemon() -> Option<Self> {
        run_dir::own().filter(|own| *own == Path::new(run_dir::DAEMON))?;
        Some(PublishedMemory::read(Path::new("/"))?.report)
    }
}

/// The content of the published file. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PublishedMemory {
    pub report: MemoryReport,
    /// The reserve that was found to fit in this boot.
    pub accepted_reserve: Option<u64>,
    /// The limit that the unit has set, or is about to set.
    pub limit: Option<u64>,
    /// The limit that `limit` replaces, which is still in force if the unit has crashed in between.
    pub(super) replaced_limit: Option<u64>,
}

impl PublishedMemory {
    /// Reads the state. `root` is `/`, except in tests.
    pub fn read(root: &Path) -> Option<Self> {
        small_file::read_json(&root.join(STATE_FILE))
    }

    pub(super) fn write(&self, root: &Path) -> io::Result<()> {
        small_file::publish_json(&root.join(STATE_FILE), Some(self), 0o644)
    }

    /// Returns whether the unit has set this limit.
    pub(super) fn has_set(&self, limit: u64) -> bool {
        [self.limit, self.replaced_limit].contains(&Some(limit))
    }
}
