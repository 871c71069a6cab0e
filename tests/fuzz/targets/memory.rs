//! The environment of the fuzz targets: an in-memory disk, a fixed wall clock and deterministic
//! random numbers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use k3s_server::env::{BoxFuture, Clock, Entropy, Env};
use k3s_server::testkit::FaultDisk;

/// The contents of files by path.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

pub fn env(disk: &FaultDisk) -> Env {
    Env { clock: Arc::new(FixedWall), entropy: Arc::new(Counter(AtomicU64::new(1))), ..disk.env() }
}

/// The fixed wall time, which lies within the validity of a newly issued certificate.
const WALL: Duration = Duration::from_secs(1_800_000_000);

struct FixedWall;

impl Clock for FixedWall {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + WALL
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A predictable source of entropy. The targets only need numbers that differ from each other.
struct Counter(AtomicU64);

impl Entropy for Counter {
    fn fill(&self, buffer: &mut [u8]) {
        for byte in buffer {
            let count = self.0.fetch_add(1, Ordering::Relaxed);
            *byte = count.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()[0];
        }
    }
}
