//! The loop that sets the pods' memory limit, and the step that lifts it again.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::cgroup::MemoryCgroup;
use super::decision::{LimitHistory, MemoryUsage};
use super::growth::GrowthHistory;
use super::kills::{KernelLog, KilledPod, pod_name};
use super::report::{
    MemoryReport, PodGrowth, PublishedMemory, ReserveState, Shortage, TOO_FULL_FILE,
};
use super::settings::ReserveSetting;
use crate::service::runs;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::{hardware, run_dir};

/// The interval between two measurements. The limit is in force meanwhile, so the speed of a leak
/// does not matter.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the settings are read again.
const SETTINGS_INTERVAL: Duration = Duration::from_mins(1);

/// The interval at which each pod's size is recorded.
const SIZES_INTERVAL: Duration = Duration::from_secs(5);

/// The time in which a ready K3s starts its controllers, and reaches its usual size.
const K3S_GROWS_FOR: Duration = Duration::from_mins(2);

/// The time for which a full board must have the reserve to spare. It outlasts a drain,
/// and includes the nightly jobs.
const FITS_FOR: Duration = Duration::from_hours(24);

/// The time for which a board's earlier pods are observed before its first reserve, because they
/// may be starting or drained at that moment.
const OBSERVED_FOR: Duration = Duration::from_mins(10);

/// The file that exists once a reserve has fitted on this board, relative to the root directory.
const FITTED_FILE: &str = "var/lib/k3s-server-memory/fitted";

/// The time for which half of the reserve may be in use, as in a backup, before that is reported.
const USED_FOR: Duration = Duration::from_hours(1);

/// The time for which a killed pod is reported, and the number of such pods.
const KILL_REPORTED_FOR: Duration = Duration::from_hours(1);
const KILLS_REPORTED_MAX: usize = 3;

/// Keeps the reserve until the process is stopped. [`release`] must follow.
pub async fn run(env: &Env, settings: impl Fn() -> ReserveSetting) -> io::Result<Infallible> {
    let root = Path::new("/");
    let mut keeper = Keeper::new(env, root);
    let mut log = KernelLog::open(root).inspect_err(|error| {
        tracing::info!("killed pods are not reported, because /dev/kmsg is unreadable: {error}");
    });
    // A new run of K3s may have other kubelet settings.
    let handover = Path::new(run_dir::HANDOVER);
    let k3s_run = || runs::current(handover).unwrap_or_default();
    loop {
        let run = k3s_run();
        let setting = settings();
        let until = env.clock.now() + SETTINGS_INTERVAL;
        while env.clock.now() < until && k3s_run() == run {
            keeper.record_kills(log.iter_mut().flat_map(|log| log.killed_pods(root)));
            keeper.is_k3s_ready = !run.is_empty() && !runs::is_starting(handover);
            keeper.step(setting).await?;
            env.clock.sleep(INTERVAL).await;
        }
    }
}

/// Gives the pods the kubelet's limit back, after [`run`] has ended in any way.
pub fn release(root: &Path) -> io::Result<()> {
    let mut published = PublishedMemory::read(root).unwrap_or_default();
    lift_limit(root, &mut published)?;
    published.report = MemoryReport { reserve: ReserveState::Stopped, ..MemoryReport::default() };
    published.write(root)
}

/// Returns the limit that the kubelet sets if nothing is reserved.
fn capacity(root: &Path) -> io::Result<u64> {
    hardware::memory_bytes(root).ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))
}

fn lift_limit(root: &Path, published: &mut PublishedMemory) -> io::Result<()> {
    if let Some(pods) = MemoryCgroup::of_pods(root)
        && published.has_set(pods.limit()?)
    {
        pods.set_limit(capacity(root)?)?;
    }
    published.limit = None;
    published.replaced_limit = None;
    Ok(())
}

struct Keeper<'a> {
    env: &'a Env,
    root: &'a Path,
    published: PublishedMemory,
    history: LimitHistory,
    /// The last time at which the reserve did not fit, or else the start of this process.
    last_too_full: Instant,
    /// The last time at which at least half of the reserve was unused.
    last_spare: Instant,
    /// Whether the board has had pods, but never a reserve.
    has_earlier_pods: bool,
    /// Whether K3s has its memory. Otherwise the board looks emptier than it is.
    is_k3s_ready: bool,
    /// The time until which the limit stays as it is, because K3s is restarting.
    held_until: Instant,
    /// The killed pods, newest first.
    kills: Vec<(String, Instant)>,
    /// The state of the board at the newest kill.
    shortage: Option<Shortage>,
    growth: GrowthHistory,
    sizes_due: Instant,
}

impl<'a> Keeper<'a> {
    fn new(env: &'a Env, root: &'a Path) -> Self {
        let mut pods = fs::read_dir(root.join("var/lib/kubelet/pods")).into_iter().flatten();
        Self {
            env,
            root,
            published: PublishedMemory::read(root).unwrap_or_default(),
            history: LimitHistory::default(),
            last_too_full: env.clock.now(),
            last_spare: env.clock.now(),
            has_earlier_pods: pods.next().is_some() && !root.join(FITTED_FILE).exists(),
            is_k3s_ready: true,
            held_until: env.clock.now(),
            kills: Vec::new(),
            shortage: None,
            growth: GrowthHistory::default(),
            sizes_due: env.clock.now(),
        }
    }

    /// Records the size of each pod. A killed pod counts with its size before the kill.
    fn record_sizes(&mut self, killed: &[KilledPod]) {
        let now = self.env.clock.now();
        let mut sizes =
            MemoryCgroup::of_pods(self.root).map(|it| it.pod_sizes()).unwrap_or_default();
        for pod in killed {
            sizes.insert(pod.uid.clone(), pod.mib.max(self.growth.size_of(&pod.uid)));
        }
        self.growth.record(now, sizes);
        self.sizes_due = now + SIZES_INTERVAL;
    }

    fn shortage_at(&self, victim: &KilledPod) -> Shortage {
        let mut largest_growth = self.growth.largest_growth(&victim.uid);
        if let Some(PodGrowth { pod, .. }) = &mut largest_growth {
            *pod = pod_name(self.root, pod).unwrap_or_else(|| format!("with the UID {pod}"));
        }
        let bytes = self.published.limit.zip(self.published.accepted_reserve);
        let limit_and_reserve = bytes.map(|(limit, reserve)| (limit >> 20, reserve >> 20));
        Shortage { limit_and_reserve, largest_growth }
    }

    fn record_kills(&mut self, pods: impl IntoIterator<Item = KilledPod>) {
        let now = self.env.clock.now();
        let pods = Vec::from_iter(pods);
        if !pods.is_empty() || self.sizes_due <= now {
            self.record_sizes(&pods);
        }
        for pod in pods {
            tracing::warn!(
                "the pods ran out of memory, and the kernel killed the pod {}",
                pod.name
            );
            self.shortage = Some(self.shortage_at(&pod));
            self.history.forget_peak();
            self.kills.retain(|(known, _)| *known != pod.name);
            self.kills.insert(0, (pod.name, now));
        }
        self.kills.retain(|(_, at)| now < *at + KILL_REPORTED_FOR);
        self.kills.truncate(KILLS_REPORTED_MAX);
        self.shortage.take_if(|_| self.kills.is_empty());
    }

    async fn step(&mut self, setting: ReserveSetting) -> io::Result<()> {
        let state = match (setting, MemoryCgroup::of_pods(self.root)) {
            (ReserveSetting::TurnedOff, _) => ReserveState::TurnedOff,
            (ReserveSetting::LeftToKubelet, _) => ReserveState::LeftToKubelet,
            (ReserveSetting::Bytes(_), None) => ReserveState::NoPods,
            (ReserveSetting::Bytes(reserve), Some(pods)) => self.keep(&pods, reserve).await?,
        };
        if !matches!(state, ReserveState::Kept | ReserveState::UsedUp) {
            lift_limit(self.root, &mut self.published)?;
            self.published.accepted_reserve = None;
            self.history = LimitHistory::default();
        }
        if state != self.published.report.reserve {
            tracing::info!("this board {state}");
        }
        let killed = self.kills.iter().map(|(pod, _)| pod.clone()).collect();
        self.published.report =
            MemoryReport { reserve: state, killed, shortage: self.shortage.clone() };
        self.published.write(self.root)
    }

    async fn keep(&mut self, pods: &MemoryCgroup, reserve: u64) -> io::Result<ReserveState> {
        let found = pods.limit()?;
        if found < capacity(self.root)? && !self.published.has_set(found) {
            return Ok(ReserveState::LeftToKubelet);
        }
        let now = self.env.clock.now();
        let usage = pods.usage(self.root)?;
        // An accepted reserve is not checked again, because a leak also looks like a full board.
        if self.published.accepted_reserve != Some(reserve)
            && let Some(refusal) = self.refusal(usage, reserve).await?
        {
            return Ok(refusal);
        }
        if self.published.accepted_reserve.replace(reserve) != Some(reserve) {
            self.held_until = now;
        } else if !self.is_k3s_ready {
            self.held_until = now + K3S_GROWS_FOR;
        }
        let limit = match self.published.limit {
            Some(last) if now < self.held_until => last,
            Some(_) | None => self.history.next(usage, reserve),
        };
        if limit != found {
            self.published.limit = Some(limit);
            self.published.replaced_limit = Some(found);
            self.published.write(self.root)?;
            pods.set_limit(limit)?;
            self.published.replaced_limit = None;
        }
        if limit + reserve / 2 <= usage.obtainable() {
            self.last_spare = now;
        }
        Ok(if now < self.last_spare + USED_FOR { ReserveState::Kept } else { ReserveState::UsedUp })
    }

    /// Returns why a new reserve cannot start without harm to the pods, and stores that decision.
    async fn refusal(
        &mut self,
        usage: MemoryUsage,
        reserve: u64,
    ) -> io::Result<Option<ReserveState>> {
        let now = self.env.clock.now();
        let file = self.root.join(TOO_FULL_FILE);
        let content = format!("{reserve}\n");
        let was_refused = fs::read_to_string(&file).is_ok_and(|stored| stored == content);
        if !usage.fits(reserve) {
            self.last_too_full = now;
            if !was_refused {
                small_file::replace(self.env, &file, content.as_bytes()).await?;
            }
            return Ok(Some(ReserveState::TooFull));
        }
        let fitted_for = now - self.last_too_full;
        if was_refused && fitted_for < FITS_FOR {
            return Ok(Some(ReserveState::TooFull));
        } else if !self.is_k3s_ready || (self.has_earlier_pods && fitted_for < OBSERVED_FOR) {
            return Ok(Some(ReserveState::Observing));
        }
        if !self.root.join(FITTED_FILE).exists() {
            small_file::replace(self.env, &self.root.join(FITTED_FILE), b"").await?;
        }
        small_file::withdraw(&file)?;
        Ok(None)
    }
}

#[cfg(test)]
#[path = "keeper_tests.rs"]
mod tests;
