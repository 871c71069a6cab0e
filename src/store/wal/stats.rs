//! The log's I/O statistics.
//!
//! The counters are atomics, so the writer, `/metrics` and the stall watchdog never wait for each
//! other.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use k3s_server_base::metrics::{COUNTS, Histogram, MICROS, Observations};

/// The log's statistics since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    /// The number of records that were appended.
    pub records: u64,
    /// The size of the appended records, before compression and padding.
    pub record_bytes: u64,
    /// The number of completed fsyncs, one per frame.
    pub barriers: u64,
    /// The bytes that were written for frames and segment headers.
    pub bytes_written: u64,
    /// The bytes that were written to preallocate slots.
    pub fill_bytes: u64,
    /// The number of failed attempts to fill a slot, usually because the card is full.
    pub fill_failures: u64,
    /// The number of segments that were started.
    pub segments_started: u64,
    /// The number of records that waited to share an fsync instead of starting one.
    pub lingered: u64,
    /// The histogram of the number of records per frame.
    pub batch_records: Observations,
    /// The histogram of the microseconds from the start of a write to the return of its fsync.
    pub fsync_latency_micros: Observations,
    /// The time for which the running fsync has blocked all writes.
    pub stalled_for: Option<Duration>,
    /// The number of segments that hold live records.
    pub live_segments: usize,
    /// The number of slots that are ready for use.
    pub spare_slots: usize,
}

#[derive(Debug)]
pub(super) struct Counters {
    pub(super) records: AtomicU64,
    pub(super) record_bytes: AtomicU64,
    pub(super) barriers: AtomicU64,
    pub(super) bytes_written: AtomicU64,
    pub(super) fill_bytes: AtomicU64,
    pub(super) fill_failures: AtomicU64,
    pub(super) segments_started: AtomicU64,
    pub(super) lingered: AtomicU64,
    pub(super) batch_records: Histogram,
    pub(super) fsync_latency_micros: Histogram,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            records: AtomicU64::default(),
            record_bytes: AtomicU64::default(),
            barriers: AtomicU64::default(),
            bytes_written: AtomicU64::default(),
            fill_bytes: AtomicU64::default(),
            fill_failures: AtomicU64::default(),
            segments_started: AtomicU64::default(),
            lingered: AtomicU64::default(),
            batch_records: Histogram::new(&COUNTS),
            fsync_latency_micros: Histogram::new(&MICROS),
        }
    }
}

impl Counters {
    pub(super) fn snapshot(&self) -> WalStats {
        WalStats {
            records: self.records.load(Relaxed),
            record_bytes: self.record_bytes.load(Relaxed),
            barriers: self.barriers.load(Relaxed),
            bytes_written: self.bytes_written.load(Relaxed),
            fill_bytes: self.fill_bytes.load(Relaxed),
            fill_failures: self.fill_failures.load(Relaxed),
            segments_started: self.segments_started.load(Relaxed),
            lingered: self.lingered.load(Relaxed),
            batch_records: self.batch_records.snapshot(),
            fsync_latency_micros: self.fsync_latency_micros.snapshot(),
            ..WalStats::default()
        }
    }
}

pub(super) fn add(counter: &AtomicU64, value: u64) {
    counter.fetch_add(value, Relaxed);
}
