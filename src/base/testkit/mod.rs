//! Test doubles for the environment: a disk that injects faults, a manual clock, and seeded random
//! numbers.
//!
//! Only tests, benchmarks and fuzz targets see this module (feature `testkit`). Every double
//! implements a trait of [`crate::env`], so the code under test is the production code.

mod chance;
mod clock;
pub mod disk;
mod watched;

pub mod rerun;

use std::future::Future;
use std::sync::Arc;

use crate::env::Env;

pub use chance::{Random, SeededEntropy};
pub use clock::ManualClock;
pub use disk::FaultDisk;
pub use watched::WatchedDisk;

/// Returns an environment with this disk, this clock, and random numbers from this seed.
pub fn env(disk: &FaultDisk, clock: &ManualClock, seed: u64) -> Env {
    Env {
        disk: Arc::new(disk.clone()),
        clock: Arc::new(clock.clone()),
        entropy: Arc::new(SeededEntropy::new(seed)),
    }
}

/// Runs a future to completion on this thread, for synchronous tests.
pub fn wait<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime {
        Ok(runtime) => runtime.block_on(future),
        Err(error) => panic!("cannot create a tokio runtime: {error}"),
    }
}
