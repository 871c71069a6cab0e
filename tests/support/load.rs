//! Limits the load of the tests that run at the same time.
//!
//! Tests mostly wait, so more of them run than there are cores. But a machine that is overloaded
//! stalls servers for longer than their election timeout. Each fixture therefore reserves permits
//! for its processes from one pool, whose size follows the number of cores. `TEST_PERMITS` sets
//! another size.
//!
//! A test holds its permits until its thread ends. Only its first reservation waits: two tests that
//! each held some permits and waited for more would deadlock.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Condvar, LazyLock, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use super::{evidence, test_name};

const PERMITS_PER_CORE: usize = 10;

/// A test starts anyway after this long, in case it holds a lock that the running tests wait for.
const WAIT_MAX: Duration = Duration::from_mins(15);

static CAPACITY: LazyLock<usize> = LazyLock::new(|| match std::env::var("TEST_PERMITS") {
    Ok(text) => text.parse().unwrap_or_else(|_| panic!("TEST_PERMITS={text} is not a number")),
    Err(_) => PERMITS_PER_CORE * thread::available_parallelism().map_or(1, usize::from),
});

static POOL: Mutex<Pool> = Mutex::new(Pool { taken: 0, queue: VecDeque::new() });
static CHANGED: Condvar = Condvar::new();

struct Pool {
    taken: usize,
    /// Tests start in the order of their arrival, so that small ones cannot starve a large one.
    queue: VecDeque<ThreadId>,
}

/// The permits of the current test.
struct Held(usize);

impl Drop for Held {
    fn drop(&mut self) {
        POOL.lock().unwrap().taken -= self.0;
        CHANGED.notify_all();
    }
}

thread_local!(static HELD: RefCell<Held> = const { RefCell::new(Held(0)) });

/// Makes the current test hold at least `count` permits. One permit stands for one server process.
/// Does nothing on a thread that a test has started.
pub fn reserve(count: usize) {
    let Some(test) = test_name() else { return };
    let count = count.min(*CAPACITY);
    HELD.with_borrow_mut(|held| {
        let mut pool = POOL.lock().unwrap();
        if held.0 == 0 {
            let (began, own) = (Instant::now(), thread::current().id());
            pool.queue.push_back(own);
            let must_wait = |pool: &mut Pool| {
                pool.queue.front() != Some(&own) || pool.taken + count > *CAPACITY
            };
            pool = CHANGED.wait_timeout_while(pool, WAIT_MAX, must_wait).unwrap().0;
            pool.queue.retain(|waiting| *waiting != own);
            CHANGED.notify_all();
            evidence::record_wait(&test, began.elapsed());
        }
        pool.taken += count.saturating_sub(held.0);
        held.0 = held.0.max(count);
    });
}

/// Waits until no other test runs a server, and keeps it that way until the current test ends.
/// A test whose subject is a time limit calls this before it creates any fixture.
#[track_caller]
pub fn alone() {
    assert!(HELD.with_borrow(|held| held.0 == 0), "call `alone` before the first fixture");
    reserve(usize::MAX);
}
