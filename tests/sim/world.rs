//! The state that all parts of a run share: simulated time, seeded randomness, the trace and the
//! first violation.
//!
//! # Invariants
//!
//! - Every event is a line of the trace, and the hash of all lines is the run's fingerprint. If two
//!   runs of one seed have different fingerprints, the simulator has a bug.
//! - The first violation ends the run, and its consequences are not reported.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use k3s_server::env::{BoxFuture, Clock};
use k3s_server::testkit::Random;
use tokio::sync::watch;

/// The shared state of one run. Clones refer to the same world.
#[derive(Clone)]
pub(crate) struct World(Arc<Inner>);

struct Inner {
    start: tokio::time::Instant,
    state: Mutex<State>,
    /// A flag that becomes true at the first violation.
    violated: watch::Sender<bool>,
}

struct State {
    random: Random,
    trace: Trace,
    violation: Option<String>,
    ended: Duration,
}

/// The running hash of the trace, and its text if that was requested.
struct Trace {
    hash: u64,
    lines: u64,
    kept: Option<String>,
    echo: bool,
}

impl World {
    /// Creates a world at time zero. `keep` stores the trace in memory, and `echo` prints it.
    pub(crate) fn new(seed: u64, keep: bool, echo: bool) -> Self {
        let trace =
            Trace { hash: 0xcbf2_9ce4_8422_2325, lines: 0, kept: keep.then(String::new), echo };
        Self(Arc::new(Inner {
            start: tokio::time::Instant::now(),
            state: Mutex::new(State {
                random: Random::new(seed),
                trace,
                violation: None,
                ended: Duration::ZERO,
            }),
            violated: watch::channel(false).0,
        }))
    }

    /// Returns the simulated time since the start of the run.
    pub(crate) fn elapsed(&self) -> Duration {
        self.0.start.elapsed()
    }

    /// Records the duration of the run, before the runtime and its clock are dropped.
    pub(crate) fn end(&self) {
        let elapsed = self.elapsed();
        self.lock().ended = elapsed;
    }

    /// Returns the duration that [`World::end`] has recorded.
    pub(crate) fn ended(&self) -> Duration {
        self.lock().ended
    }

    /// Returns a separate generator for one component, so that components do not affect each
    /// other's random numbers.
    pub(crate) fn random(&self) -> Random {
        Random::new(self.lock().random.next_u64())
    }

    /// Writes a line of the trace.
    pub(crate) fn trace(&self, line: impl FnOnce(&mut String)) {
        let mut text = format!("{:>12.6} ", self.elapsed().as_secs_f64());
        line(&mut text);
        text.push('\n');
        let mut state = self.lock();
        let trace = &mut state.trace;
        for byte in text.bytes() {
            trace.hash = (trace.hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        }
        trace.lines += 1;
        if trace.echo {
            eprint!("{text}");
        }
        if let Some(kept) = &mut trace.kept {
            kept.push_str(&text);
        }
    }

    /// Records the violation of an invariant. Only the first violation is kept.
    pub(crate) fn violation(&self, message: impl FnOnce() -> String) {
        if self.is_violated() {
            return;
        }
        let message = message();
        self.trace(|line| {
            write!(line, "VIOLATION {message}").ok();
        });
        self.lock().violation.get_or_insert(message);
        self.0.violated.send_replace(true);
    }

    /// Returns whether a violation has occurred.
    pub(crate) fn is_violated(&self) -> bool {
        *self.0.violated.borrow()
    }

    /// Waits until a violation has occurred.
    pub(crate) async fn violated(&self) {
        let mut violated = self.0.violated.subscribe();
        // The sender lives as long as this world.
        violated.wait_for(|violated| *violated).await.ok();
    }

    /// Returns the description of the first violation, if any.
    pub(crate) fn first_violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    /// Returns the hash of the trace and its number of lines.
    pub(crate) fn fingerprint(&self) -> (u64, u64) {
        let state = self.lock();
        (state.trace.hash, state.trace.lines)
    }

    /// Returns the text of the trace, if it was kept.
    pub(crate) fn kept_trace(&self) -> Option<String> {
        self.lock().trace.kept.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends a formatted line to the trace of a world: `trace!(world, "…")`.
macro_rules! trace {
    ($world:expr, $($text:tt)*) => {
        $world.trace(|line| {
            use std::fmt::Write as _;
            write!(line, $($text)*).ok();
        })
    };
}
pub(crate) use trace;

/// The clocks of one machine. Monotonic time is tokio's paused clock, which advances only when
/// every task sleeps. The wall clock can be stepped by a scenario.
#[derive(Clone)]
pub(crate) struct SimClock {
    start: tokio::time::Instant,
    wall_at_start: Arc<Mutex<SystemTime>>,
}

impl SimClock {
    /// Creates a clock whose wall time starts at a fixed date.
    pub(crate) fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_000_000);
        Self { start: tokio::time::Instant::now(), wall_at_start: Arc::new(Mutex::new(wall)) }
    }

    /// Steps the wall clock.
    pub(crate) fn step(&self, seconds: i64) {
        let mut wall = self.wall_at_start.lock().unwrap_or_else(PoisonError::into_inner);
        let by = Duration::from_secs(seconds.unsigned_abs());
        *wall = if seconds < 0 { *wall - by } else { *wall + by };
    }
}

impl Clock for SimClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        *self.wall_at_start.lock().unwrap_or_else(PoisonError::into_inner) + self.start.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}
