//! Limits the load of the tests that run at the same time.
//!
//! Tests mostly wait, so more of them run than there are cores. But a machine that is overloaded
//! stalls servers for longer than their election timeout. Each fixture therefore reserves permits
//! for its processes from one pool. The first few permits for each core are granted at once, and
//! the others only while the machine is not busy. They must also fit into the MiB of
//! `TEST_MEMORY`, which .ci/test sets. `TEST_PERMITS` sets a fixed size instead.
//!
//! A test holds its permits until its thread ends. Only its first reservation waits: two tests that
//! each held some permits and waited for more would deadlock.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs;
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use super::{evidence, test_name};

/// A server that waits still uses the processor for its short test timers, so more tests on a busy
/// machine finish later in total.
const PERMITS_PER_BUSY_CORE: usize = 4;
const PERMITS_PER_IDLE_CORE: usize = 28;

/// The memory of one permit, and the memory for the compiler or the suites that run beside these.
const MIB_PER_PERMIT: usize = 80;
const MIB_FOR_OTHERS: usize = 3_072;

/// The machine is busy if the last [`SAMPLES`] average more active threads than this.
const ACTIVE_THREADS_PER_CORE: usize = 2;
const SAMPLES: usize = 16;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// A host's systemd and path units use up to 16 inotify instances, and the rest is left to this
/// machine's own services. All hosts share root's limit, which is 128 by default.
const INOTIFY_INSTANCES_PER_HOST: usize = 21;

/// A test starts anyway after this long, in case it holds a lock that the running tests wait for.
const WAIT_MAX: Duration = Duration::from_mins(15);

static LIMITS: LazyLock<Limits> = LazyLock::new(Limits::of_this_machine);
static POOL: Mutex<Pool> = Mutex::new(Pool { taken: Load::NONE, queue: VecDeque::new() });
static CHANGED: Condvar = Condvar::new();

/// What one test or all running tests have reserved.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Load {
    permits: usize,
    hosts: usize,
}

impl Load {
    const NONE: Self = Self { permits: 0, hosts: 0 };
}

struct Limits {
    permits_when_busy: usize,
    permits_when_idle: usize,
    active_threads: usize,
    hosts: usize,
}

impl Limits {
    fn of_this_machine() -> Self {
        let fixed = std::env::var("TEST_PERMITS").ok().map(|text| {
            let size = text.parse().ok().filter(|size| *size != 0);
            size.unwrap_or_else(|| panic!("TEST_PERMITS={text} is not a positive number"))
        });
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let instances = fs::read_to_string("/proc/sys/fs/inotify/max_user_instances").unwrap();
        let memory = std::env::var("TEST_MEMORY").ok().and_then(|text| text.parse().ok());
        let fitting = (memory.unwrap_or(usize::MAX).saturating_sub(MIB_FOR_OTHERS)
            / MIB_PER_PERMIT)
            .max(PERMITS_PER_BUSY_CORE);
        Self {
            permits_when_busy: fixed.unwrap_or(fitting.min(PERMITS_PER_BUSY_CORE * cores)),
            permits_when_idle: fixed.unwrap_or(fitting.min(PERMITS_PER_IDLE_CORE * cores)),
            active_threads: ACTIVE_THREADS_PER_CORE * cores,
            hosts: instances.trim().parse::<usize>().unwrap() / INOTIFY_INSTANCES_PER_HOST,
        }
    }

    /// Returns whether a test may start. One that exceeds the limits by itself runs alone.
    fn admits(&self, taken: Load, wanted: Load, samples: &[usize]) -> bool {
        let recent = samples.last_chunk::<SAMPLES>().map(|it| it.iter().sum::<usize>());
        let is_idle = recent.is_some_and(|sum| sum <= SAMPLES * self.active_threads);
        let permits = if is_idle { self.permits_when_idle } else { self.permits_when_busy };
        taken == Load::NONE
            || taken.permits + wanted.permits <= permits && taken.hosts + wanted.hosts <= self.hosts
    }
}

struct Pool {
    taken: Load,
    /// Tests start in the order of their arrival, so that small ones cannot starve a large one.
    queue: VecDeque<ThreadId>,
}

/// The reservation of the current test.
struct Held(Load);

impl Drop for Held {
    fn drop(&mut self) {
        let taken = &mut POOL.lock().unwrap().taken;
        taken.permits -= self.0.permits;
        taken.hosts -= self.0.hosts;
        CHANGED.notify_all();
    }
}

thread_local!(static HELD: RefCell<Held> = const { RefCell::new(Held(Load::NONE)) });

/// Makes the current test hold at least `count` permits. One permit stands for one server process.
/// Does nothing on a thread that a test has started.
pub fn reserve(count: usize) {
    hold(Load { permits: count, hosts: 0 });
}

/// Reserves like [`reserve`] for hosts with their own systemd.
pub fn reserve_hosts(count: usize) {
    // A host costs about twice as much as a server process, and the test's own commands count too.
    hold(Load { permits: 2 * count + 1, hosts: count });
}

/// Waits until no other test runs a server, and keeps it that way until the current test ends.
/// A test whose subject is a time limit calls this before it creates any fixture.
#[track_caller]
pub fn alone() {
    assert!(HELD.with_borrow(|held| held.0 == Load::NONE), "call `alone` before the first fixture");
    reserve(LIMITS.permits_when_idle);
}

fn hold(wanted: Load) {
    let Some(test) = test_name() else { return };
    HELD.with_borrow_mut(|Held(held)| {
        let mut pool =
            if *held == Load::NONE { wait_in_queue(&test, wanted) } else { POOL.lock().unwrap() };
        pool.taken.permits += wanted.permits.saturating_sub(held.permits);
        pool.taken.hosts += wanted.hosts.saturating_sub(held.hosts);
        held.permits = held.permits.max(wanted.permits);
        held.hosts = held.hosts.max(wanted.hosts);
    });
}

/// Waits until the test may start. Only the first test in the queue measures the machine's load, so
/// each measurement includes the test that started before it.
fn wait_in_queue(test: &str, wanted: Load) -> MutexGuard<'static, Pool> {
    let (began, own, limits) = (Instant::now(), thread::current().id(), &*LIMITS);
    let mut pool = POOL.lock().unwrap();
    pool.queue.push_back(own);
    pool = CHANGED.wait_while(pool, |pool| pool.queue.front() != Some(&own)).unwrap();
    let (first_since, mut samples) = (Instant::now(), Vec::new());
    while !limits.admits(pool.taken, wanted, &samples) && first_since.elapsed() < WAIT_MAX {
        pool = CHANGED.wait_timeout(pool, SAMPLE_INTERVAL).unwrap().0;
        samples.push(active_threads());
    }
    pool.queue.pop_front();
    CHANGED.notify_all();
    evidence::record_wait(test, began.elapsed());
    pool
}

/// Returns how many other threads of the machine are runnable or wait for a disk. The load average
/// counts the same threads, but takes a minute to follow a change.
fn active_threads() -> usize {
    let stat = fs::read_to_string("/proc/stat").unwrap();
    let count = |name| stat.lines().find_map(|line| line.strip_prefix(name)?.parse::<usize>().ok());
    (count("procs_running ").unwrap() + count("procs_blocked ").unwrap()).saturating_sub(1)
}
