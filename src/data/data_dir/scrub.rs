//! Reads the whole state and the closed log segments once a week, to find bit rot while other
//! servers still have copies.
//!
//! Without this, damage in data that is never read would go unnoticed until it was the last copy.
//!
//! # Structure
//!
//! [`Schedule`] computes how long to wait from the last scrub and both clocks, without I/O. [`run`]
//! waits, reads slowly, logs the result, and records the time in a small file next to the log, once
//! a week.
//!
//! # Invariants
//!
//! - A scrub never reads faster than [`limits::SCRUB_BYTES_PER_SECOND`], and never runs in the
//!   first minutes after startup.
//! - Damage is reported with its location, but does not stop the server: most blocks are not needed
//!   now, and reading a damaged one fails anyway. `recovery::resync` resyncs the node if the other
//!   members can provide the data.
//!
//! # Out of scope
//!
//! The checks themselves: `mvcc::backend`, `wal::scrub`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::sync::watch;

use super::damage_record;
use super::stamp;
use k3s_server_base::announce;
use k3s_server_base::env::Env;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::metrics::Page;
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{Damage, unix_seconds};
use k3s_server_store::mvcc::{SCRUB_BLOCKS, Store, StoreError};
use k3s_server_store::wal::{Wal, WalOpenError};

/// The longest single sleep, because the wall clock may be set at any time.
const MAX_SLEEP: Duration = Duration::from_hours(1);

/// The maximum number of damaged locations that are logged individually. A failing card has
/// thousands.
const NAMED_MAX: usize = 16;

/// The number of bytes read at a time.
const STEP_BYTES: u64 = SCRUB_BLOCKS as u64 * limits::WAL_BLOCK_BYTES;

/// The time at which the last scrub completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastScrub {
    /// No scrub is on record.
    Never,
    /// The last scrub ran before this process started, at this wall-clock time.
    At(SystemTime),
    /// The last scrub ran in this process.
    InThisProcess(Instant),
}

/// The inputs for deciding when the next scrub is due.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    started: Instant,
    last: LastScrub,
    timings: Timings,
}

impl Schedule {
    /// Returns the time until the next scrub, or zero if it is due.
    fn wait(&self, now: Instant, wall: SystemTime) -> Duration {
        let Timings { scrub_interval: interval, scrub_settle: settle, .. } = self.timings;
        let up = now.saturating_duration_since(self.started);
        let settled = settle.saturating_sub(up);
        match self.last {
            LastScrub::Never => settled,
            LastScrub::InThisProcess(at) => {
                interval.saturating_sub(now.saturating_duration_since(at))
            }
            LastScrub::At(at) => match wall.duration_since(at) {
                Ok(age) => interval.saturating_sub(age).max(settled),
                // The wall clock is unset or was wrong at the last scrub, so use only the uptime.
                Err(_) => interval.saturating_sub(up),
            },
        }
    }
}

/// The scrub's counters, for the metrics page.
#[derive(Debug, Default)]
pub struct ScrubProgress {
    running: AtomicU64,
    completed: AtomicU64,
    read_bytes: AtomicU64,
    damaged: AtomicU64,
    has_stopped_server: AtomicBool,
    /// The time of the last scrub, in Unix seconds.
    last: AtomicU64,
}

impl ScrubProgress {
    /// Returns the damage that is known, which ends with a scrub that finds none.
    pub fn damage(&self) -> Damage {
        Damage {
            locations: self.damaged.load(Ordering::Relaxed),
            has_stopped_server: self.has_stopped_server.load(Ordering::Relaxed),
        }
    }

    fn set_damage(&self, damage: Damage) {
        self.damaged.store(damage.locations, Ordering::Relaxed);
        self.has_stopped_server.store(damage.has_stopped_server, Ordering::Relaxed);
    }
}

/// The collector that exports [`ScrubProgress`] as metrics.
#[derive(Clone, Debug)]
pub struct ScrubMetrics(pub Arc<ScrubProgress>);

impl Collector for ScrubMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = Page::new(encoder);
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        page.counters(&[
            (
                "k3s_server_scrub_completed",
                "Number of completed scrubs, which verify the whole state and the closed log \
                 segments",
                value(&self.0.completed),
            ),
            (
                "k3s_server_scrub_read_bytes",
                "Bytes read from the card by scrubs",
                value(&self.0.read_bytes),
            ),
        ])?;
        page.gauges(&[
            (
                "k3s_server_scrub_running",
                "Whether a scrub is running. 1 is yes, 0 is no",
                value(&self.0.running),
            ),
            (
                "k3s_server_scrub_damaged",
                "Number of damaged locations found by the last scrub",
                value(&self.0.damaged),
            ),
            (
                "k3s_server_scrub_last_timestamp_seconds",
                "Time of the last scrub in seconds since 1970, or 0 if there was none",
                value(&self.0.last),
            ),
        ])
    }
}

/// The inputs and outputs of the scrub task.
pub struct Scrubber {
    pub env: Env,
    pub store: Store,
    pub wal: Wal,
    /// The data directory.
    pub path: PathBuf,
    /// The counters that the metrics page reads.
    pub progress: Arc<ScrubProgress>,
    /// The scrub interval and the delay after startup.
    pub timings: Timings,
    /// The number of damaged locations that the last scrub found. `recovery::resync` acts on it.
    pub damaged: watch::Sender<u64>,
}

/// The result of one scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ScrubResult {
    state_bytes: u64,
    log_bytes: u64,
    damaged: u64,
}

/// Runs a scrub whenever one is due, until the store is closed.
pub async fn run(scrubber: Scrubber) {
    let clock = Arc::clone(&scrubber.env.clock);
    let last = match stamp::read(&scrubber.env, &record(&scrubber.path)) {
        Ok(Some(at)) => LastScrub::At(at),
        // An unreadable record only causes one extra scrub.
        Ok(None) | Err(_) => LastScrub::Never,
    };
    if let LastScrub::At(at) = last {
        scrubber.progress.last.store(unix_seconds(at), Ordering::Relaxed);
    }
    scrubber.progress.set_damage(damage_record::read(&scrubber.env, &scrubber.path));
    let mut schedule = Schedule { started: clock.now(), last, timings: scrubber.timings };
    while !scrubber.store.is_closed() {
        let wait = schedule.wait(clock.now(), clock.wall());
        if !wait.is_zero() {
            task_health::rest(&*clock, wait.min(MAX_SLEEP)).await;
            continue;
        }
        let result = scrubber.scrub().await;
        schedule.last = LastScrub::InThisProcess(clock.now());
        match result {
            Ok(found) => scrubber.complete(&found).await,
            // The store is closed or has failed, and has reported the reason itself.
            Err(error) => tracing::debug!(%error, "the scrub was interrupted"),
        }
    }
}

impl Scrubber {
    async fn scrub(&self) -> Result<ScrubResult, StoreError> {
        self.progress.running.store(1, Ordering::Relaxed);
        let mut found = ScrubResult::default();
        let result = match self.scrub_state(&mut found).await {
            Ok(()) => self.scrub_log(&mut found).await,
            Err(error) => Err(error),
        };
        self.progress.running.store(0, Ordering::Relaxed);
        result.map(|()| found)
    }

    async fn scrub_state(&self, found: &mut ScrubResult) -> Result<(), StoreError> {
        let mut next = Some(0);
        while let Some(from) = next {
            let store = self.store.clone();
            let scrubbed = blocking(move || store.scrub(from, SCRUB_BLOCKS)).await??;
            for failure in scrubbed.damaged {
                found.damaged += 1;
                if found.damaged <= NAMED_MAX as u64 {
                    announce!(
                        EventId::StateDamaged,
                        { fields::PATH } = %self.store.path().display(),
                        { fields::REASON } = %failure,
                        "the scrub found damage in the state: {failure}"
                    );
                }
            }
            let bytes = u64::from(scrubbed.checked) * limits::WAL_BLOCK_BYTES;
            found.state_bytes += bytes;
            self.pace(bytes).await;
            next = scrubbed.next;
        }
        Ok(())
    }

    async fn scrub_log(&self, found: &mut ScrubResult) -> Result<(), StoreError> {
        let mut scrub = self.wal.scrub();
        loop {
            let step;
            (scrub, step) = blocking(move || {
                let step = scrub.step(STEP_BYTES);
                (scrub, step)
            })
            .await?;
            match step {
                Ok(None) => return Ok(()),
                Ok(Some(bytes)) => {
                    found.log_bytes += bytes;
                    self.pace(bytes).await;
                }
                Err(error) => {
                    found.damaged += 1;
                    self.announce_log(&error);
                    self.pace(0).await;
                }
            }
        }
    }

    fn announce_log(&self, error: &WalOpenError) {
        announce!(
            EventId::LogCorrupt,
            { fields::PATH } = %self.wal.dir().display(),
            { fields::REASON } = %error,
            "the scrub found damage in the log: {error}"
        );
    }

    /// Counts `bytes` as read, and sleeps long enough to keep to the rate limit.
    async fn pace(&self, bytes: u64) {
        self.progress.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        let millis = bytes * 1_000 / limits::SCRUB_BYTES_PER_SECOND;
        task_health::idle(self.env.clock.sleep(Duration::from_millis(millis))).await;
    }

    /// Logs and records the result of a completed scrub.
    async fn complete(&self, found: &ScrubResult) {
        let wall = self.env.clock.wall();
        self.progress.completed.fetch_add(1, Ordering::Relaxed);
        let has_stopped_server = found.damaged > 0 && self.progress.damage().has_stopped_server;
        let damage = Damage { locations: found.damaged, has_stopped_server };
        self.progress.set_damage(damage);
        self.progress.last.store(unix_seconds(wall), Ordering::Relaxed);
        let ScrubResult { state_bytes, log_bytes, damaged } = *found;
        announce!(
            EventId::ScrubCompleted,
            { fields::BYTES } = state_bytes + log_bytes,
            { fields::COUNT } = damaged,
            "scrub finished: checked {} KiB of state and {} KiB of log, and found {damaged} \
             damaged locations",
            state_bytes / 1024,
            log_bytes / 1024
        );
        self.damaged.send_replace(damaged);
        let written = match damaged {
            0 => stamp::write(&self.env, &record(&self.path), wall).await,
            _ => damage_record::write(&self.env, &self.path, damage).await,
        };
        if let Err(error) = written {
            // The only consequence is one extra scrub after the next start.
            tracing::warn!(%error, "cannot record the time of the scrub");
        }
    }
}

/// Runs `work` on a blocking thread, so that it does not delay clients.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    tokio::task::spawn_blocking(work).await.map_err(|_stopping| StoreError::Stopping)
}

fn record(path: &Path) -> PathBuf {
    path.join(damage_record::FILE)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use k3s_server_base::env::host;
    use k3s_server_base::metrics::{Metrics, Versions};
    use k3s_server_base::testkit::{FaultDisk, Random};
    use k3s_server_base::types::{LogId, LogIndex, NodeId, Term};
    use k3s_server_store::mvcc::{self, DrainOn};
    use k3s_server_store::wal::{self, LogRecord, Urgency};

    const WEEK: Duration = limits::SCRUB_INTERVAL;
    const SETTLE: Duration = limits::SCRUB_SETTLE;
    const HOUR: Duration = Duration::from_hours(1);

    fn wall(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn scrub_is_due_a_week_after_the_last_and_never_right_after_startup() {
        let started = Instant::now();
        let now = wall(1_800_000_000);
        let timings = Timings::usual();
        let wait =
            |last, up: Duration, wall| Schedule { started, last, timings }.wait(started + up, wall);
        for (last, up, wall, expected) in [
            (LastScrub::Never, Duration::ZERO, now, SETTLE),
            (LastScrub::Never, SETTLE, now, Duration::ZERO),
            (LastScrub::At(now - HOUR), SETTLE, now, WEEK - HOUR),
            (LastScrub::At(now - 2 * WEEK), Duration::ZERO, now, SETTLE),
            (LastScrub::At(now - 2 * WEEK), SETTLE * 2, now, Duration::ZERO),
            // A Pi has no real-time clock, so it is 1970 again until the time is set.
            (LastScrub::At(now - 2 * WEEK), HOUR, wall(5), WEEK - HOUR),
            (LastScrub::At(now - 2 * WEEK), WEEK, wall(5), Duration::ZERO),
            // Within one process only monotonic time counts, however the wall clock jumps.
            (LastScrub::InThisProcess(started + HOUR), HOUR * 2, wall(5), WEEK - HOUR),
            (LastScrub::InThisProcess(started + HOUR), HOUR + WEEK, now + 9 * WEEK, Duration::ZERO),
        ] {
            assert_eq!(wait(last, up, wall), expected, "{last:?} {up:?}");
        }
    }

    async fn scrubber(disk: &FaultDisk) -> Scrubber {
        let env = Env { disk: Arc::new(disk.clone()), ..host::env() };
        let path = PathBuf::from("/db");
        let options = mvcc::StoreOptions { cache_bytes: 64 << 10, drain: DrainOn::Task };
        let store = Store::open(&env, &path.join("state.redb"), &options).unwrap();
        let options = wal::WalOptions {
            segment_bytes: 64 << 10,
            slots_min: 1,
            cache_bytes: 0,
            ..wal::WalOptions::default()
        };
        let owner = wal::LogIdentity::default();
        let (wal, _, writer) = Wal::open(&env, &path.join("wal"), owner, options).await.unwrap();
        tokio::spawn(writer.run());
        let timings = Timings::usual();
        let damaged = watch::Sender::default();
        Scrubber { env, store, wal, path, progress: Arc::default(), timings, damaged }
    }

    /// Returns an incompressible value.
    fn value_of(n: u64) -> Vec<u8> {
        Random::new(n).noise(3_000)
    }

    async fn fill(scrubber: &Scrubber) {
        for index in 1..=40 {
            let id =
                LogId { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
            let entry = LogRecord::Entry { id, payload: vec![7; 900].into() };
            scrubber.wal.append(vec![entry], Urgency::Urgent, |_| ()).unwrap();
            scrubber.wal.flush().await.map(|_durable| ()).unwrap();
        }
        let put = |n: u64| {
            scrubber.store.write(|txn| {
                txn.put(&format!("key{n}").into(), &value_of(n).into(), 0)?;
                txn.end_revision();
                Ok(())
            })
        };
        (0..100).for_each(|n| put(n).unwrap());
        scrubber.store.checkpoint().unwrap().durable().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn flipped_bits_in_cold_data_are_found_without_stopping_the_store() {
        let disk = FaultDisk::with_dir(Path::new("/db"));
        let scrubber = scrubber(&disk).await;
        fill(&scrubber).await;
        let whole = scrubber.scrub().await.unwrap();
        assert_eq!(whole.damaged, 0);
        assert!(300_000 < whole.state_bytes && 60_000 < whole.log_bytes, "{whole:?}");

        let state = disk.content(Path::new("/db/state.redb")).unwrap();
        let value = state.windows(100).position(|bytes| *bytes == value_of(7)[..100]).unwrap();
        disk.flip(Path::new("/db/state.redb"), value as u64, 3);
        disk.flip(Path::new("/db/wal/slot-00.wal"), 7 * 4096 + 99, 3);
        let failed = scrubber.store.failed();
        let found = scrubber.scrub().await.unwrap();

        assert_eq!((found.damaged, found.state_bytes), (2, whole.state_bytes));
        assert!(scrubber.store.read().is_ok() && scrubber.wal.failed().is_none());
        assert!(
            tokio::time::timeout(HOUR, failed).await.is_err(),
            "damage found by a scrub does not fail the store"
        );
        scrubber.complete(&found).await;
        let versions = Versions { server: "", cluster: "", daemon: "" };
        let mut metrics = Metrics::new(versions, UNIX_EPOCH);
        metrics.collect(ScrubMetrics(Arc::clone(&scrubber.progress)));
        let page = metrics.text();
        let read = 2 * whole.state_bytes + whole.log_bytes + found.log_bytes;
        for line in [
            "k3s_server_scrub_completed_total 1\n".to_owned(),
            "k3s_server_scrub_running 0\n".to_owned(),
            "k3s_server_scrub_damaged 2\n".to_owned(),
            format!("k3s_server_scrub_read_bytes_total {read}\n"),
            "k3s_server_scrub_last_timestamp_seconds 1".to_owned(),
        ] {
            assert!(page.contains(&line), "no `{line}` in\n{page}");
        }

        let progress = Arc::<ScrubProgress>::default();
        let restarted = run(Scrubber { progress: Arc::clone(&progress), ..scrubber });
        assert!(tokio::time::timeout(Duration::from_secs(1), restarted).await.is_err());
        assert_eq!(progress.damage().locations, 2, "the damage count survives a restart");
    }

    #[tokio::test(start_paused = true)]
    async fn scrub_is_rate_limited_weekly_and_recorded() {
        let disk = FaultDisk::with_dir(Path::new("/db"));
        let first = scrubber(&disk).await;
        fill(&first).await;
        let before = first.env.clock.now();
        let found = first.scrub().await.unwrap();
        let took = first.env.clock.now() - before;
        let bytes = found.state_bytes + found.log_bytes;
        let seconds = bytes as f64 / limits::SCRUB_BYTES_PER_SECOND as f64;
        assert!(seconds * 0.9 < took.as_secs_f64(), "{bytes} bytes in {took:?}");

        let progress = Arc::clone(&first.progress);
        let store = first.store.clone();
        let env = first.env.clone();
        let completed = || progress.completed.load(Ordering::Relaxed);
        let running = tokio::spawn(run(first));
        tokio::time::sleep(SETTLE + HOUR).await;
        assert_eq!(completed(), 1);
        let at = stamp::read(&env, Path::new("/db/scrubbed")).unwrap().unwrap();
        assert!(at <= env.clock.wall() && env.clock.wall() < at + HOUR);
        tokio::time::sleep(WEEK).await;
        assert_eq!(completed(), 2);
        store.close().await.unwrap();
        tokio::time::sleep(WEEK * 2).await;
        running.await.unwrap();
        assert_eq!(completed(), 2);
    }

    #[tokio::test]
    async fn corrupt_scrub_record_is_ignored() {
        let disk = FaultDisk::with_dir(Path::new("/db"));
        let env = Env { disk: Arc::new(disk.clone()), ..host::env() };
        let dir = Path::new("/db");
        assert_eq!(stamp::read(&env, &record(dir)).unwrap(), None);
        for seconds in [5, 1_800_000_000] {
            stamp::write(&env, &record(dir), wall(seconds)).await.unwrap();
            disk.power_cut(|_| k3s_server_base::testkit::disk::Fate::LOST);
            assert_eq!(stamp::read(&env, &record(dir)).unwrap(), Some(wall(seconds)));
        }
        disk.overwrite(&record(dir), 0, b"x");
        assert_eq!(stamp::read(&env, &record(dir)).unwrap(), None);
        disk.overwrite(&record(dir), 0, &[0xff; 11]);
        assert_eq!(stamp::read(&env, &record(dir)).unwrap(), None);
    }
}
