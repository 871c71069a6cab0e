//! The simulated SD card of these tests: a [`FaultDisk`] whose fsyncs take a few polls but no time.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use k3s_server_base::env::{BoxFuture, Clock, Env};
use k3s_server_base::testkit::disk::{DiskOperation, FailureMode, Fault, polls, random};
use k3s_server_base::testkit::{FaultDisk, Random, SeededEntropy};
use tokio::sync::watch;

use crate::PATH;

pub fn new() -> FaultDisk {
    FaultDisk::with_dir(Path::new("db"))
}

/// Returns an environment in which each fsync takes three polls, so that the operations of redb and
/// of the drain interleave.
pub fn env(disk: &FaultDisk, seed: u64) -> Env {
    disk.set_sync_delay(Some(Arc::new(|_| polls(3))));
    Env { clock: Arc::new(InstantClock), entropy: Arc::new(SeededEntropy::new(seed)), ..disk.env() }
}

/// Blocks all fsyncs until the returned value is dropped.
pub fn stall(disk: &FaultDisk) -> watch::Sender<()> {
    let (stall, over) = watch::channel(());
    disk.set_sync_delay(Some(Arc::new(move |_| {
        let mut over = over.clone();
        Box::pin(async move {
            drop(over.changed().await);
            polls(3).await;
        })
    })));
    stall
}

/// Makes the card fail after `operations` more operations, once or permanently.
pub fn fail_after(disk: &FaultDisk, operations: u64, failure: FailureMode, permanent: bool) {
    let only = |operation| !matches!(operation, DiskOperation::Look | DiskOperation::CreateDir);
    disk.fail(Fault { nth: operations + 1, only, failure, permanent });
}

/// Cuts the power. Each unsynced sector is kept, lost, torn or garbled at random.
pub fn power_cut(disk: &FaultDisk, seed: u64) {
    disk.power_cut(random(Random::new(seed)));
}

pub fn flip(disk: &FaultDisk, bit: usize) {
    disk.flip(Path::new(PATH), bit as u64 / 8, bit as u8 % 8);
}

/// A clock whose sleeps complete immediately.
struct InstantClock;

impl Clock for InstantClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn sleep(&self, _duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}
