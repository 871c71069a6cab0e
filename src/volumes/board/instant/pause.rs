//! Freezes the cgroups of an app's pods for a moment.
//!
//! The agent never freezes anything itself. `guard.sh` does, in a process and a systemd scope of
//! its own, and thaws when the agent closes its input, dies or takes too long. The agent thaws if
//! the guard dies, and the unit's `ExecStopPost=` if both do.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::model::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};

/// The time after which the agent gives up a pause.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The seconds after which the guard ends a pause. No app may stay frozen for more than five.
const GUARD_SECONDS: &str = "4.5";

const CGROUPS: &str = "/sys/fs/cgroup";
const AGENT_UNIT: &str = "k3s-server-volume-agent.service";

/// The depth to which a hierarchy is searched. The kubelet's pods are at depth two or three.
const DEPTH_MAX: usize = 6;

/// The pods that write to a set of volumes.
#[derive(Clone, Debug)]
pub struct Pods<'a> {
    /// The UIDs of the pods.
    pub uids: BTreeSet<String>,
    /// Whether an annotation forbids pausing them.
    pub is_pause_forbidden: bool,
    /// The agent's private directory in memory.
    pub scratch: &'a Path,
}

/// Cgroups that are frozen until this value is dropped, or the guard's time has passed.
pub(super) struct Frozen {
    cgroups: Vec<PathBuf>,
    input: Option<ChildStdin>,
    output: Option<BufReader<ChildStdout>>,
    record: PathBuf,
    pub(super) since: Instant,
}

fn read(cgroup: &Path, file: &str) -> String {
    fs::read_to_string(cgroup.join(file)).unwrap_or_default()
}

fn is_frozen(cgroup: &Path) -> bool {
    read(cgroup, "cgroup.events").contains("frozen 1")
        || read(cgroup, "freezer.state") == "FROZEN\n"
}

fn is_freeze_requested(cgroup: &Path) -> bool {
    read(cgroup, "cgroup.freeze") == "1\n" || read(cgroup, "freezer.self_freezing") == "1\n"
}

/// Returns the cgroup hierarchies that can freeze: that of v2, or those of a v1 or hybrid system.
fn freezer_hierarchies() -> Vec<PathBuf> {
    let root = Path::new(CGROUPS);
    if root.join("cgroup.controllers").exists() {
        vec![root.to_owned()]
    } else {
        vec![root.join("freezer"), root.join("unified")]
    }
}

/// Returns the failure of a pause, after which the copy is attempted without one.
fn refusal(message: &str) -> VolumeFailure {
    VolumeFailureKind::Inconsistent.because(message)
}

/// Returns the cgroup of a pod in one hierarchy, as the kubelet's cgroupfs or systemd driver names
/// it.
fn find_pod(hierarchy: &Path, uid: &str) -> Option<PathBuf> {
    let plain = format!("pod{uid}");
    let slice = format!("-pod{}.slice", uid.replace('-', "_"));
    let is_pod = |path: &&PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        (name == plain || name.ends_with(&slice)) && path.to_string_lossy().contains("/kubepods")
    };
    let mut level = vec![hierarchy.to_owned()];
    for _ in 0..DEPTH_MAX {
        let entries = level.iter().filter_map(|it| fs::read_dir(it).ok()).flatten().flatten();
        let children = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
        level = children.map(|entry| entry.path()).collect();
        if let Some(found) = level.iter().find(is_pod) {
            return Some(found.clone());
        }
    }
    None
}

/// Returns the agent's cgroup below the root of cgroup v2, if systemd runs it as its unit.
fn own_unit() -> Option<String> {
    let all = fs::read_to_string("/proc/self/cgroup").ok()?;
    let paths = all.lines().filter_map(|line| line.splitn(3, ':').nth(2)?.strip_prefix('/'));
    paths.rev().find(|path| path.ends_with(AGENT_UNIT)).map(str::to_owned)
}

impl Pods<'_> {
    /// Freezes the pods, and waits until all their processes have stopped.
    pub(super) fn freeze(&self) -> Result<Frozen> {
        if self.is_pause_forbidden {
            return Err(refusal("an annotation forbids pausing the app"));
        }

        let hierarchies = freezer_hierarchies();
        let mut cgroups: Vec<_> = self
            .uids
            .iter()
            .filter_map(|uid| hierarchies.iter().find_map(|hierarchy| find_pod(hierarchy, uid)))
            .collect();
        if cgroups.is_empty() {
            return Err(refusal("no running pod of the claim was found that could be paused"));
        }
        // A pod that another program has frozen must stay frozen.
        cgroups.retain(|cgroup| !is_freeze_requested(cgroup));

        let frozen = Frozen::start(cgroups, self.scratch).map_err(|it| refusal(&it.message))?;
        while !frozen.holds() {
            if frozen.since.elapsed() > PAUSE_MAX / 2 {
                return Err(refusal("the app's processes did not stop within two seconds"));
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(frozen)
    }
}

fn guard_command(script: &Path, record: &Path, cgroups: &[PathBuf]) -> Command {
    let mut command = Command::new("env");
    if own_unit().is_some() {
        // The scope is outside of the agent's limits, and is not killed with the agent.
        command.args(["systemd-run", "--scope", "--quiet", "--collect"]);
        command.args(["--description=Pause of an app for a volume backup"]);
        command.args(["--property=CPUWeight=10000", "--property=RuntimeMaxSec=30"]);
    }

    command.args(["setsid", "--fork", "bash"]).args([script, record]);
    command.arg(GUARD_SECONDS).args(cgroups).stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

impl Frozen {
    /// Starts the guard, and waits until it has ordered the cgroups to freeze.
    fn start(cgroups: Vec<PathBuf>, scratch: &Path) -> Result<Self> {
        let script = scratch.join("guard.sh");
        let record = scratch.join("frozen");
        let action = "start the process that pauses the app";
        fs::write(&script, include_str!("guard.sh")).cannot(action)?;

        let mut child = guard_command(&script, &record, &cgroups).spawn().cannot(action)?;
        let input = child.stdin.take();
        let output = child.stdout.take().map(BufReader::new);
        // From here on, an error drops this value, which thaws the pods.
        let mut frozen = Self { cgroups, input, output, record, since: Instant::now() };

        // The child is `setsid`, which exits as soon as it has started the guard.
        let status = child.wait().cannot(action)?;
        frozen.since = Instant::now();

        let mut line = String::new();
        if let Some(output) = &mut frozen.output {
            output.read_line(&mut line).cannot(action)?;
        }
        if line == "frozen\n" { Ok(frozen) } else { Err(status).cannot(action) }
    }

    /// Returns whether the pods are frozen now. They are never frozen again after a thaw, so they
    /// have then been frozen all the time.
    pub(super) fn holds(&self) -> bool {
        self.cgroups.iter().all(|cgroup| is_frozen(cgroup) || !cgroup.exists())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for cgroup in &self.cgroups {
            // Only one of the two files exists, and neither does if the pod has ended.
            drop(fs::write(cgroup.join("cgroup.freeze"), "0"));
            drop(fs::write(cgroup.join("freezer.state"), "THAWED"));
        }
        drop(self.input.take());
        // The guard must have ended before another pause begins, because it thaws once more.
        if let Some(output) = &mut self.output {
            drop(output.read_to_end(&mut Vec::new()));
        }
        drop(fs::remove_file(&self.record));
    }
}

/// The limits of the agent's unit, lifted until this value is dropped.
///
/// A pause is short only if the changed files are in the page cache, which the memory limits would
/// prevent for large files, and if the agent does not wait for a processor.
pub(super) struct LiftedLimits(Vec<(PathBuf, String)>);

impl LiftedLimits {
    pub(super) fn new() -> Self {
        let Some(unit) = own_unit() else { return Self(Vec::new()) };
        let lift = |(name, value): (&str, &str)| {
            let file = Path::new(CGROUPS).join(&unit).join(name);
            let before = fs::read_to_string(&file).ok()?;
            fs::write(&file, value).ok().map(|()| (file, before))
        };
        let limits = [("memory.high", "max"), ("memory.max", "max"), ("cpu.weight", "200")];
        Self(limits.into_iter().filter_map(lift).collect())
    }
}

impl Drop for LiftedLimits {
    fn drop(&mut self) {
        for (file, before) in &self.0 {
            if let Err(error) = fs::write(file, before) {
                tracing::warn!("cannot set {} again: {error}", file.display());
            }
        }
    }
}
