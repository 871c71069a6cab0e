//! The exact cost of writes, measured with the block device's own counters.
//!
//! Each test creates an ext4 file system on a loop device, mounts it as the product's image does,
//! and reads `/sys/block/loopN/stat` before and after its writes. The tests need root, loop devices
//! and mkfs.ext4. They measure no times; `bench/` does that.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(clippy::print_stderr, reason = "the fixtures print the logs of a failed test")]
#![allow(clippy::print_stdout, reason = "a seed is printed so that a failure can be repeated")]
#![allow(clippy::let_underscore_must_use, reason = "a process that ended already cannot be killed")]

mod card;
#[path = "../support/mod.rs"]
mod support;

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use card::{Card, Counters};
use k3s_server::env::{Env, Open, host};
use k3s_server::layout::BALLAST;
use k3s_server::limits::BALLAST_BYTES;
use k3s_server::testkit::{ManualClock, Random};
use k3s_server::types::{ClusterId, LogId, LogIndex, NodeId, Term};
use k3s_server::wal::{LogIdentity, LogRecord, Urgency, Wal, WalOptions};
use support::machine::{Machine, until};
use tokio::sync::oneshot;

const BLOCK: u64 = 4_096;

fn card() -> Card {
    support::require::root();
    Card::make().expect("a file system on a loop device")
}

/// A write-ahead log on a device that has no other activity.
struct Log {
    wal: Wal,
    thread: std::thread::JoinHandle<()>,
    next: u64,
    random: Random,
    /// The last field, because the device cannot be unmounted while the log has open files.
    card: Card,
}

impl Log {
    async fn open(card: Card, env: &Env, linger: Duration) -> Self {
        let identity = LogIdentity { cluster: ClusterId::new(1), node: NodeId::new(1) };
        // The slots have their usual size. The spare slot is preallocated before the counting
        // starts.
        let options = WalOptions {
            linger,
            slots_min: 2,
            fill_pause: Duration::ZERO,
            ..WalOptions::default()
        };
        let path = card.mount_point().join("wal");
        let (wal, _, writer) = Wal::open(env, &path, identity, options).await.unwrap();
        let thread = writer.spawn_thread().unwrap();
        let mut log = Self { wal, thread, next: 1, random: Random::new(1), card };
        log.append(1, Urgency::Urgent).await.unwrap();
        let filled = async {
            while log.wal.stats().spare_slots == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), filled).await.unwrap();
        log.card.settle();
        log
    }

    /// Appends incompressible entries of 256 bytes. The receiver completes when they are durable.
    fn append(&mut self, count: u64, urgency: Urgency) -> oneshot::Receiver<()> {
        let records = (0..count).map(|_| self.entry()).collect();
        let (sender, receiver) = oneshot::channel();
        // After an error the sender is dropped, which fails the receiver.
        let done = move |result: Result<_, _>| {
            if result.is_ok() {
                sender.send(()).ok();
            }
        };
        self.wal.append(records, urgency, done).unwrap();
        receiver
    }

    fn entry(&mut self) -> LogRecord {
        let index = LogIndex::new(self.next);
        self.next += 1;
        let mut payload = vec![0; 256];
        self.random.fill(&mut payload);
        let id = LogId { term: Term::new(1), leader: NodeId::new(1), index };
        LogRecord::Entry { id, payload: payload.into() }
    }

    async fn close(self) {
        self.wal.close().await.unwrap();
        self.thread.join().unwrap();
    }
}

#[tokio::test]
async fn isolated_append_costs_one_block_and_one_flush() {
    let card = card();
    let mut log = Log::open(card, &host::env(), WalOptions::default().linger).await;

    const WRITES: u64 = 50;
    let before = log.card.counters();
    for _ in 0..WRITES {
        log.append(1, Urgency::Urgent).await.unwrap();
    }
    let cost = log.card.counters() - before;
    log.close().await;
    assert_eq!(cost, Counters { bytes: WRITES * BLOCK, flushes: WRITES });
}

/// A write through the page cache can wait for other programs' dirty pages. The log falls back to
/// such writes without an error, so only the cache shows which kind it has used.
#[tokio::test]
async fn appends_bypass_the_page_cache() {
    let mut log = Log::open(card(), &host::env(), WalOptions::default().linger).await;
    let directory = log.card.mount_point().join("wal");
    log.card.forget(&directory);
    let cached_before = card::cached_pages(&directory);

    for _ in 0..20 {
        log.append(1, Urgency::Urgent).await.unwrap();
    }

    let cached_after = card::cached_pages(&directory);
    log.close().await;
    assert!(cached_after <= cached_before, "{cached_after} pages after {cached_before}");
}

/// Returns the bytes that this thread has read from devices. A device's own counter would also
/// include ext4's read-ahead.
fn read_by_this_thread() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io")
        .expect("this test needs a kernel with CONFIG_TASK_IO_ACCOUNTING");
    counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

/// Returns whether the kernel reads a file's inode to overwrite a block, as Linux 6.18 does even
/// with `lazytime`.
fn overwrite_reads_the_inode(card: &Card) -> bool {
    let block = vec![7; BLOCK.try_into().unwrap()];
    let file = std::fs::File::create(card.mount_point().join("control")).unwrap();
    file.write_all_at(&block, 0).unwrap();
    card.forget(&card.mount_point().join("wal"));

    let before = read_by_this_thread();
    file.write_all_at(&block, 0).unwrap();
    read_by_this_thread() > before
}

/// Without `lazytime`, the first append reads the inode's block to journal the new modification
/// time. On a kernel that does so for every file, the append may read that one block.
#[tokio::test]
async fn append_reads_nothing_after_others_have_flooded_the_page_cache() {
    let card = card();
    card.remount_lazytime();
    let mut log = Log::open(card, &host::env(), WalOptions::default().linger).await;
    let allowed = if overwrite_reads_the_inode(&log.card) { BLOCK } else { 0 };
    // The callback runs on the writer's thread.
    let read_by_writer = async |log: &mut Log| {
        let (sender, count) = oneshot::channel();
        let done = move |_| sender.send(read_by_this_thread()).unwrap();
        let entry = log.entry();
        log.wal.append(vec![entry], Urgency::Urgent, done).unwrap();
        count.await.unwrap()
    };

    let before = read_by_writer(&mut log).await;
    log.card.forget(&log.card.mount_point().join("wal"));
    let read = read_by_writer(&mut log).await - before;
    log.close().await;

    assert!(read <= allowed, "the append read {read} bytes, expected at most {allowed}");
}

#[tokio::test]
async fn a_batch_of_64_costs_its_bytes_in_whole_blocks_and_one_flush() {
    let card = card();
    let mut log = Log::open(card, &host::env(), WalOptions::default().linger).await;

    const BATCHES: u64 = 20;
    let before = log.card.counters();
    for _ in 0..BATCHES {
        log.append(64, Urgency::Urgent).await.unwrap();
    }
    let cost = log.card.counters() - before;
    log.close().await;
    // 64 payloads of 256 bytes fill four blocks. Their framing may need at most one more.
    assert_eq!(cost, Counters { bytes: BATCHES * 5 * BLOCK, flushes: BATCHES });
}

#[tokio::test]
async fn replicated_renewals_share_the_leaders_next_flush() {
    let card = card();
    // The clock does not advance, so the linger never expires.
    let env = Env { clock: std::sync::Arc::new(ManualClock::new()), ..host::env() };
    let mut log = Log::open(card, &env, WalOptions::default().linger).await;
    log.wal.set_backed(true);

    const ROUNDS: u64 = 10;
    let before = log.card.counters();
    for _ in 0..ROUNDS {
        let mut renewals = Vec::new();
        for _ in 0..8 {
            renewals.push(log.append(1, Urgency::Lease));
            let last = log.wal.hard_state().last.unwrap();
            log.wal.append(vec![LogRecord::Committed(last)], Urgency::RideAlong, |_| ()).unwrap();
        }
        log.append(1, Urgency::Urgent).await.unwrap();
        for renewal in renewals {
            renewal.await.unwrap();
        }
    }
    let cost = log.card.counters() - before;
    log.close().await;
    assert_eq!(cost, Counters { bytes: ROUNDS * BLOCK, flushes: ROUNDS });
}

#[tokio::test]
async fn a_piece_of_a_growing_file_is_written_out_without_the_journal_that_a_barrier_costs() {
    let card = card();
    let file = host::env().disk.open(&card.mount_point().join("grows"), Open::Create).unwrap();
    card.settle();

    const PIECE: u64 = 8 * BLOCK;
    let before = card.counters();
    for done in 1..=20 {
        file.write_at(&vec![7; PIECE.try_into().unwrap()], (done - 1) * PIECE).unwrap();
        file.write_out().await.unwrap();
        assert_eq!(card.counters() - before, Counters { bytes: done * PIECE, flushes: 0 });
    }
    let before = card.counters();
    file.sync().await.unwrap();
    let journal = card.counters() - before;
    assert!(3 * BLOCK <= journal.bytes && 0 < journal.flushes, "{journal:?}");
}

/// Returns the time in milliseconds and the urgency of each write in one minute of an idle cluster
/// with three servers and five nodes.
fn idle_minute() -> Vec<(u64, Urgency)> {
    let every = |period: u64, phase: u64, urgency| {
        (0..60_000 / period).map(move |round| (round * period + phase, urgency))
    };
    let mut writes = Vec::new();
    for controller in 0..3 {
        writes.extend(every(2_000, 600 * controller, Urgency::Lease));
    }
    for node in 0..5 {
        writes.extend(every(10_000, 2_000 * node + 50, Urgency::Lease));
    }
    for server in 0..3 {
        writes.extend(every(10_000, 3_300 * server + 100, Urgency::Lease));
        // Each server also grants a lease, writes its key under that lease, and lets the previous
        // lease expire.
        writes.extend(every(10_000, 3_300 * server + 700, Urgency::Lease));
        writes.extend(every(10_000, 3_300 * server + 960, Urgency::Lease));
        writes.extend(every(10_000, (3_300 * server + 5_960) % 10_000, Urgency::Lease));
    }
    writes.extend(every(20_000, 1_000, Urgency::Urgent));
    writes.sort_by_key(|(at, _)| *at);
    writes
}

/// Groups the writes into windows of `linger` milliseconds. An urgent write closes its window.
fn windows(writes: &[(u64, Urgency)], linger: u64) -> Vec<Vec<Urgency>> {
    let mut windows: Vec<(u64, Vec<Urgency>)> = Vec::new();
    for (at, urgency) in writes {
        match windows.last_mut() {
            Some((begin, open))
                if *at < *begin + linger && open.last() != Some(&Urgency::Urgent) =>
            {
                open.push(*urgency);
            }
            _ => windows.push((*at, vec![*urgency])),
        }
    }
    windows.into_iter().map(|(_, window)| window).collect()
}

/// Replays the idle minute on a log with a manual clock, and returns its cost.
async fn cost_of_idle_minute(linger: Duration) -> Counters {
    let clock = ManualClock::new();
    let env = Env { clock: std::sync::Arc::new(clock.clone()), ..host::env() };
    let mut log = Log::open(card(), &env, linger).await;
    let before = log.card.counters();
    for window in windows(&idle_minute(), u64::try_from(linger.as_millis()).unwrap()) {
        let pending: Vec<_> = window.iter().map(|urgency| log.append(1, *urgency)).collect();
        let mut durable = std::pin::pin!(futures_util::future::try_join_all(pending));
        // Without an urgent write, the writer sleeps until the linger of the first write expires.
        // It sleeps a second time if the clock advances just after it has read it.
        loop {
            match tokio::time::timeout(Duration::from_millis(5), &mut durable).await {
                Ok(all) => break drop(all.unwrap()),
                Err(_) if window.last() == Some(&Urgency::Urgent) => {}
                Err(_) => _ = clock.advance_to_next(),
            }
        }
    }
    let cost = log.card.counters() - before;
    log.close().await;
    cost
}

#[tokio::test]
async fn an_idle_minute_costs_one_block_and_one_flush_per_linger() {
    let minute = idle_minute();
    assert_eq!(minute.len(), 90 + 30 + 72 + 3, "3.25 writes a second");
    for (linger_ms, flushes) in [(250, 105), (1_000, 48)] {
        let cost = cost_of_idle_minute(Duration::from_millis(linger_ms)).await;
        assert_eq!(cost, Counters { bytes: flushes * BLOCK, flushes }, "{linger_ms} ms");
    }
}

/// This test covers the whole daemon, from the gRPC call to the device.
#[tokio::test]
async fn an_isolated_put_costs_one_block_and_one_flush() {
    let card = card();
    let mut server = Machine::like_etcd(&support::Options::default());
    server.insert(card.mount_point().join("db"));
    server.real_timings = true;
    server.up();
    let endpoint = server.endpoint();
    let mut client = etcd_client::Client::connect([endpoint.url()], None).await.unwrap();
    client.put("first", "write", None).await.unwrap();
    wait_for_filled_slots(&endpoint.metrics_address).await;
    let ballast = server.db_dir().join(BALLAST);
    until("the ballast is written", || {
        ballast.metadata().is_ok_and(|it| it.len() == BALLAST_BYTES)
    });
    card.settle();

    const PUTS: u64 = 30;
    let before = card.counters();
    for number in 0..PUTS {
        client.put(format!("key-{number}"), [b'x'; 400], None).await.unwrap();
    }
    let cost = card.counters() - before;
    drop(server);
    assert_eq!(cost, Counters { bytes: PUTS * BLOCK, flushes: PUTS });
}

/// Waits until the log has preallocated its segments, which must not be counted.
async fn wait_for_filled_slots(metrics: &str) {
    let wanted = format!("k3s_server_wal_segments_spare {}", WalOptions::default().slots_min - 1);
    let limit = std::time::Instant::now() + Duration::from_secs(120);
    while std::time::Instant::now() < limit {
        let page = support::etcd::http_get(metrics, "/metrics").unwrap_or_default();
        if page.lines().any(|line| line.trim_end() == wanted) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the log did not fill its segments");
}
