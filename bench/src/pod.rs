//! A light workload that measures what a pod sees of the card: small uncached reads, and small
//! writes that are each followed by an fsync.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::rig::Medium;
use crate::sys;

/// The number of reads per second, and also of fsyncs per second.
const RATE: u32 = 30;

const BLOCK_BYTES: u64 = 4096;
const BLOCKS: u64 = 1024;

/// A prime number of blocks between two reads, so that the kernel does not read ahead.
const STRIDE: u64 = 379;

/// The pod's two files on a card: one that it reads, and one that it writes.
#[derive(Clone)]
pub struct Pod([PathBuf; 2]);

/// A measurement in progress.
pub struct Measurement {
    began: Instant,
    is_over: Arc<AtomicBool>,
    threads: [JoinHandle<io::Result<Vec<Duration>>>; 2],
}

/// The result of a measurement. Each pair has the reads first, then the fsyncs.
#[derive(Clone, Debug, Default)]
pub struct Latencies {
    pub seconds: f64,
    pub p50_ms: [f64; 2],
    pub p99_ms: [f64; 2],
}

impl Pod {
    pub fn new(card: &Medium) -> io::Result<Self> {
        let paths = ["pod-reads", "pod-writes"].map(|name| card.path().join(name));
        for path in &paths {
            let file = File::create(path)?;
            (0..BLOCKS).try_for_each(|block| write_block(&file, block))?;
            file.sync_all()?;
        }
        Ok(Self(paths))
    }

    pub fn start(&self) -> Measurement {
        let is_over = Arc::new(AtomicBool::new(false));
        let spawn = |path: &PathBuf, operation: fn(&File, u64) -> io::Result<()>| {
            let (path, is_over) = (path.clone(), Arc::clone(&is_over));
            thread::spawn(move || {
                let file = File::options().read(true).write(true).open(path)?;
                timed(|| is_over.load(Ordering::Relaxed), |number| operation(&file, number))
            })
        };
        let reader = spawn(&self.0[0], |file, number| {
            sys::forget_pages(file, 0, 0);
            let offset = number * STRIDE % BLOCKS * BLOCK_BYTES;
            file.read_exact_at(&mut [0; BLOCK_BYTES as usize], offset)
        });
        let writer = spawn(&self.0[1], |file, number| {
            write_block(file, number % BLOCKS).and_then(|()| file.sync_data())
        });
        Measurement { began: Instant::now(), is_over, threads: [reader, writer] }
    }

    /// Measures for as long as `job` takes.
    pub async fn during(
        &self,
        job: impl Future<Output = Result<(), Box<dyn Error>>>,
    ) -> Result<Latencies, Box<dyn Error>> {
        let measurement = self.start();
        let result = job.await;
        result.and(measurement.stop())
    }
}

impl Measurement {
    pub fn stop(self) -> Result<Latencies, Box<dyn Error>> {
        self.is_over.store(true, Ordering::Relaxed);
        let seconds = self.began.elapsed().as_secs_f64();
        let mut latencies = Latencies { seconds, ..Latencies::default() };
        for (kind, thread) in self.threads.into_iter().enumerate() {
            let waits = thread.join().map_err(|_| "the pod panicked")??;
            latencies.p50_ms[kind] = percentile_ms(&waits, 50);
            latencies.p99_ms[kind] = percentile_ms(&waits, 99);
        }
        Ok(latencies)
    }
}

fn write_block(file: &File, block: u64) -> io::Result<()> {
    file.write_all_at(&[5; BLOCK_BYTES as usize], block * BLOCK_BYTES)
}

/// Serves requests that arrive at a fixed rate, with one `operation` for all that are due, and
/// returns their sorted latencies. Each counts from when it was due, so a stall is not
/// under-reported.
pub fn timed(
    is_over: impl Fn() -> bool,
    mut operation: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<Vec<Duration>> {
    let (began, mut waits) = (Instant::now(), Vec::new());
    let due = |number: usize| began + Duration::from_secs(1) * number as u32 / RATE;
    for number in 0.. {
        // One more operation after the end serves the requests that arrived during a stall.
        let is_last = is_over();
        sys::sleep_until(due(waits.len()));
        let start = Instant::now();
        operation(number)?;
        while due(waits.len()) <= start {
            waits.push(due(waits.len()).elapsed());
        }
        if is_last {
            break;
        }
    }
    waits.sort_unstable();
    Ok(waits)
}

pub fn percentile_ms(sorted: &[Duration], percent: usize) -> f64 {
    sorted.get(sorted.len() * percent / 100).map_or(f64::NAN, |wait| wait.as_secs_f64() * 1e3)
}
