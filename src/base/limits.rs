//! Limits that several modules share, with the relations between them checked at compile time. A
//! limit of only one module is defined there.

use std::time::Duration;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// The leader's heartbeat interval, the same as K3s uses for embedded etcd.
pub const HEARTBEAT: Duration = Duration::from_millis(500);

/// The minimum election timeout. It is shorter than K3s' 5 s, which allows for stalling cards,
/// because no heartbeat here waits for a card.
///
/// A follower trusts a silent leader for the maximum election timeout ([`election_max`]), and then
/// waits a random time between the minimum and the maximum. A silence of 3.2 s therefore never
/// starts an election, and one of 3.4 s always does. docs/internals/decisions.md explains why.
pub const ELECTION_MIN: Duration = election_min(HEARTBEAT);

/// Returns the minimum election timeout for a heartbeat interval.
pub const fn election_min(heartbeat: Duration) -> Duration {
    heartbeat.saturating_mul(3)
}

/// Returns the maximum election timeout for a minimum one.
pub const fn election_max(election_min: Duration) -> Duration {
    match election_min.saturating_mul(17).checked_div(15) {
        Some(max) => max,
        None => election_min,
    }
}

/// Returns the time without leader contact after which a follower probes the leader's host. A host
/// that is off is then replaced sooner than [`leader_silent_max`], while a switch that restarts
/// within two seconds causes no election.
pub const fn host_silent(election_min: Duration) -> Duration {
    match election_min.saturating_mul(23).checked_div(15) {
        Some(silent) => silent,
        None => election_min,
    }
}

/// Returns the longest time without leader contact before a follower starts an election.
pub const fn leader_silent_max(election_max: Duration) -> Duration {
    election_max.saturating_mul(2)
}

/// The longest round trip between two boards with which every call succeeds.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// The time within which a board that is on accepts or refuses a connection. That takes one round
/// trip for ARP and one for TCP, and does not depend on the board's load.
pub const HOST_TIMEOUT: Duration = ROUND_TRIP_MAX.saturating_mul(3);

/// The time without progress after which a connection, a call or a stream to another board is given
/// up. The kernel closes a connection whose data stays unacknowledged for as long.
///
/// A shorter timeout would gain nothing. The retry would use the same connection, and on a slow
/// link it would fail in the same way. Code that must decide sooner stops waiting, but lets the
/// call go on.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a former leader waits for the members that hold entries which it has lost. It
/// exceeds a board's boot time.
pub const VOTE_GUARD_MAX: Duration = Duration::from_mins(1);

/// The size of the largest client request (`max-request-bytes`). It is etcd's default, which
/// clients expect.
pub const REQUEST_BYTES_MAX: u64 = 3 * MIB / 2;

/// The allowance for gRPC's framing on top of the request size, as in etcd.
pub const GRPC_OVERHEAD_BYTES: u64 = 512 * KIB;

/// The maximum number of operations in one transaction, including nested ones (`max-txn-ops`).
pub const TXN_OPS_MAX: usize = 128;

/// The maximum nesting depth of transactions, including the outermost one.
///
/// etcd has no explicit limit, but each level must hold an operation and counts against
/// `max-txn-ops`, which gives at most 129. This limit is that of the protobuf decoder, which stops
/// at 100 nested messages, two for each level. Without it, 2 MiB of nested prefixes would recurse
/// 250,000 times. No known client nests deeper than two or three levels.
pub const TXN_DEPTH_MAX: usize = 50;

/// The maximum number of open calls on one connection (`max-concurrent-streams`). etcd has no
/// limit, but each call costs 10 KiB even if only its headers arrive. A client that needs more
/// waits, or opens another connection.
pub const CONCURRENT_STREAMS_MAX: u32 = 4_096;

/// The memory budget, across all connections, for responses that are being built or are waiting for
/// their clients.
pub const RESPONSE_MEMORY_MAX: u64 = 64 * MIB;

/// The share of the response memory that one connection may hold: enough for ten of etcd's largest
/// values. A larger list is sent while it is read (`etcd::large_response`).
pub const RESPONSE_MEMORY_PER_CONNECTION_MAX: u64 = 16 * MIB;

/// The response memory guaranteed to each connection, enough for a few ordinary objects. All
/// possible connections together have 32 MiB of it.
pub const RESPONSE_MEMORY_PER_CONNECTION_MIN: u64 = 16 * KIB;

/// The maximum number of connections that have a 64 KiB write buffer at the same time. No other
/// budget counts these 4 MiB, and clients that do not read can occupy all of them. The other
/// connections then write each frame separately.
pub const GATHERING_CONNECTIONS_MAX: usize = 64;

/// The memory for the one response at a time that exceeds a connection's share (`etcd::budget`),
/// such as the keys of a large list while they are sorted.
pub const RESPONSE_MEMORY_SINGLE_MAX: u64 = 24 * MIB;

/// The memory for the events of one revision. Only a bulk delete has more, and its watchers read
/// the events from the store while they send them.
pub const REVISION_EVENTS_BYTES_MAX: u64 = 4 * MIB;

/// The size of the cache of recent events, for watchers that are slightly behind.
pub const WATCH_CACHE_BYTES: u64 = 2 * MIB;

/// The size of the events that are queued for all watchers together.
pub const WATCH_QUEUES_BYTES_MAX: u64 = 16 * MIB;

/// The size up to which a request bypasses the request budget. This covers renewals, watches and
/// most reads, whose call overhead is larger than the request.
pub const REQUEST_BYTES_FREE: u64 = 4 * KIB;

/// The size up to which a request is ordinary. Larger ones have a separate budget, so they delay no
/// smaller one.
pub const REQUEST_BYTES_ORDINARY: u64 = 64 * KIB;

/// The budget for ordinary requests that are being received or executed, across all connections.
/// Each request is in memory about three times: as received, as proposed, and in the log's batch.
pub const ORDINARY_BYTES_MAX: u64 = 12 * MIB;
/// One connection's share of [`ORDINARY_BYTES_MAX`].
pub const ORDINARY_BYTES_PER_CONNECTION_MAX: u64 = 4 * MIB;

/// The budget for requests larger than [`REQUEST_BYTES_ORDINARY`], across all connections.
pub const BULK_BYTES_MAX: u64 = 24 * MIB;
/// One connection's share of [`BULK_BYTES_MAX`].
pub const BULK_BYTES_PER_CONNECTION_MAX: u64 = 8 * MIB;

/// The HTTP/2 window of one stream, which limits what a client can send before its request is read.
/// Waiting requests can never fill the connection's window, so other requests still proceed.
pub const STREAM_WINDOW_BYTES: u32 = 32 << 10;
/// The HTTP/2 window of one client connection; see [`STREAM_WINDOW_BYTES`].
pub const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// The maximum number of one connection's requests that may wait for budget. Further ones are
/// rejected.
pub const REQUESTS_WAITING_PER_CONNECTION_MAX: usize = 96;
/// The maximum number of requests that may wait for budget, across all connections.
pub const REQUESTS_WAITING_MAX: usize = 512;

/// The longest time that a request waits for budget, if its deadline allows.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(30);

/// The time within which a request must arrive once it has budget, or else lose it.
pub const REQUEST_ARRIVAL_MAX: Duration = Duration::from_secs(30);

/// The largest lease TTL in seconds, as in etcd.
pub const LEASE_TTL_SECS_MAX: i64 = 9_000_000_000;

/// The default for `quota-backend-bytes`, as in etcd.
pub const QUOTA_BACKEND_BYTES: u64 = 2 * 1024 * MIB;

/// The number of committed but unapplied entries at which new proposals wait. etcd rejects them
/// immediately instead.
pub const APPLY_BACKLOG_MAX: u64 = 5_000;

/// The size of a log block. Every frame starts and ends on a block boundary, so a torn write can
/// only damage a frame that was never acknowledged.
pub const WAL_BLOCK_BYTES: u64 = 4 * KIB;

/// The size to which a log file is preallocated, so that appending never changes file metadata.
pub const WAL_SEGMENT_BYTES: u64 = 8 * MIB;

/// The batch size at which an fsync starts without further waiting.
pub const WAL_BATCH_BYTES_MAX: u64 = 256 * KIB;

/// The size of the largest log record, which is one request plus the entry's own fields.
pub const WAL_RECORD_BYTES_MAX: u64 = 2 * MIB;

/// The size of the largest frame on disk, which is a full batch plus one record of the largest
/// size.
pub const WAL_FRAME_BYTES_MAX: u64 = 3 * MIB;

/// The number of recent segments that are kept although a checkpoint covers them, so that a lagging
/// follower needs no snapshot.
pub const WAL_SEGMENTS_KEPT: usize = 4;

/// The number of slots that the log preallocates: the kept segments, those that fill until a
/// checkpoint is durable, and a spare. With fewer, a burst of writes would have to wait for slots
/// to be filled.
pub const WAL_SLOTS_MIN: usize = 9;

/// The number of slots that are kept for reuse. More exist only while their entries cannot be
/// purged.
pub const WAL_SLOTS_MAX: usize = 16;

/// The size of the memory cache of recent entries, for replication and applying. Entries that are
/// not durable yet stay cached even above this size. It holds about 5,000 small writes. For a
/// follower that lags further, the leader reads the log's files.
pub const WAL_CACHE_BYTES: u64 = 2 * MIB;

/// The amount of log that may wait for a leader's card before further writes wait too. It is in
/// memory twice: as entries and as frames.
pub const WAL_UNSYNCED_BYTES_MAX: u64 = 12 * MIB;

/// The time that lease renewals may wait to share an fsync with other entries (`wal-linger`).
pub const WAL_LINGER: Duration = Duration::from_millis(250);

/// The longest `wal-linger`. With [`WAL_GRACE`] it stays below one second, above which Kubernetes'
/// latency objective counts a write as failed.
pub const WAL_LINGER_MAX: Duration = Duration::from_millis(700);

const _: () = assert!(WAL_LINGER_MAX.as_millis() + WAL_GRACE.as_millis() < 1_000);

/// The time by which a leader delays a lease renewal's fsync beyond that of its followers. They
/// normally store the renewal within this time, even on slow cards.
pub const WAL_GRACE: Duration = Duration::from_millis(250);

/// The longest time for which a leader defers writing a lease renewal that a majority has already
/// stored. Memory use is bounded separately, because a full batch never waits.
pub const WAL_DEFERRAL_MAX: Duration = Duration::from_secs(5);

/// The amount of new log at which a checkpoint is due.
pub const CHECKPOINT_LOG_BYTES: u64 = 16 * MIB;

/// The longest time between checkpoints while there are changes. An idle cluster rewrites the same
/// few objects, so a checkpoint writes as much after half an hour as after five minutes. The replay
/// after a power cut is bounded by [`CHECKPOINT_LOG_BYTES`].
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(30);

/// The page cache of the state machine on a board with little memory. redb's own default of 1 GiB
/// is too large for a Pi.
pub const STATE_CACHE_BYTES: usize = 16 << 20;

/// The page cache of the state machine on a board with ample memory. It holds 5,000 objects of 2
/// KiB, one per page. Listing them from the file takes twice as long.
pub const STATE_CACHE_BYTES_MAX: usize = 24 << 20;

/// The memory size from which a board counts as having ample memory. It is below 4 GB, because such
/// a board reserves some memory for graphics.
pub const MEMORY_AMPLE_BYTES: u64 = 3 << 30;

/// Returns the page cache size for a board with `memory` bytes of RAM.
pub const fn state_cache_bytes(memory: u64) -> usize {
    if MEMORY_AMPLE_BYTES <= memory { STATE_CACHE_BYTES_MAX } else { STATE_CACHE_BYTES }
}

/// The maximum rate at which a snapshot is sent. It is half of what a Pi's card can write, which
/// leaves the other half for the log.
pub const SNAPSHOT_BYTES_PER_SECOND: u64 = 8 * MIB;

/// The size of the ballast, a file that is deleted when the card is full so that deletes and
/// compaction still work.
pub const BALLAST_BYTES: u64 = 32 * MIB;

/// Returns the free space below which a file system of this size has the condition `card-full`. The
/// kubelet starts evicting pods at a twentieth.
pub fn nearly_full_below(capacity: u64) -> u64 {
    (capacity / 10).min(4 << 30)
}

/// The free space below which puts are rejected. The rest is reserved for deletes and compaction.
pub const SPACE_LOW_BYTES: u64 = 32 * MIB;

/// The free space, not counting the ballast, at which puts are allowed again.
pub const SPACE_ENOUGH_BYTES: u64 = 96 * MIB;

/// The interval between scrubs, which read and verify all stored data.
pub const SCRUB_INTERVAL: Duration = Duration::from_hours(7 * 24);

/// The delay between a start and the first scrub, which leaves the card to client requests.
pub const SCRUB_SETTLE: Duration = Duration::from_mins(10);

/// The delay before a scheduled backup after a start or a failed backup. It leaves the card to
/// client requests and gives the clock time to be set.
pub const BACKUP_SETTLE: Duration = Duration::from_mins(10);

/// The minimum time between two resyncs for card damage. A card that is damaged again sooner is
/// failing.
pub const RESYNC_INTERVAL_MIN: Duration = Duration::from_hours(21 * 24);

/// The retry interval for resyncing a server with a damaged card while the cluster cannot spare it.
pub const RESYNC_RETRY: Duration = Duration::from_mins(10);

/// The read rate of a scrub, about a twentieth of a card's speed.
pub const SCRUB_BYTES_PER_SECOND: u64 = MIB;

/// The size of the state file's write buffer, which fills while the card is slow or full. A buffer
/// that is 50 % larger does not improve the p99 latency of writes.
pub const STATE_HELD_BYTES_MAX: usize = 2 * STATE_CACHE_BYTES;

/// The maximum number of learners. Each receives its data from the leader's card.
pub const LEARNERS_MAX: usize = 4;

/// The time after which an unresponsive learner is removed.
pub const LEARNER_SILENT_MAX: Duration = Duration::from_mins(5);

/// The time after which a learner that responds but makes no progress is removed. It exceeds any
/// snapshot transfer.
pub const LEARNER_STUCK_MAX: Duration = Duration::from_mins(30);

/// The fsync latency at which a card is considered too slow for a leader.
pub const CARD_SLOW: Duration = Duration::from_secs(1);

/// The fsync stall after which a leader transfers leadership. The followers' cards bridge shorter
/// stalls, and the transfer must finish before [`CARD_HUNG_EXIT`].
pub const HAND_OVER_STALL: Duration = Duration::from_secs(15);

/// The shorter stall after which a leader transfers leadership if [`WAL_UNSYNCED_BYTES_MAX`] delays
/// its writes.
pub const HAND_OVER_STALL_MIN: Duration = Duration::from_secs(3);

/// The minimum interval between attempts to transfer leadership.
pub const HAND_OVER_COOLDOWN: Duration = Duration::from_mins(1);

/// The longest card stall that only delays writes, without failing any of them or stopping a server
/// or K3s.
pub const CARD_PAUSE_MAX: Duration = Duration::from_secs(25);

/// The longest time that a write waits for a quorum's cards, if the client's deadline allows.
/// Kubernetes' API server allows 34 s.
pub const WRITE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The fsync stall after which the card is considered hung. The node then exits, and systemd
/// restarts it.
pub const CARD_HUNG_EXIT: Duration = Duration::from_secs(30);

/// The unit's `MemoryMax`, at which the kernel kills the server. A Pi has 1 to 4 GiB, which it
/// shares with Kubernetes.
///
/// The unit has no `MemoryHigh`. Without swap, the kernel cannot reclaim a heap above that limit,
/// and throttles the process instead, which would stall Raft on a leader that still looks alive.
pub const MEMORY_MAX: u64 = 384 * MIB;

/// The memory that the server needs if all its caches and budgets are full at the same time.
/// Nothing else grows with the size of the data or of a response.
pub const MEMORY_BUDGETED: u64 = {
    let program_and_threads = 40 * MIB;
    // Each 4 KiB of the state file take 12 bytes, and the file may have four times the quota's
    // size.
    let block_map = 4 * QUOTA_BACKEND_BYTES / (4 * KIB) * 12;
    let state = (STATE_CACHE_BYTES_MAX + STATE_HELD_BYTES_MAX) as u64 + block_map;
    // A follower may fill a second state file, and a leader instead holds unsynced entries.
    assert!(2 * WAL_UNSYNCED_BYTES_MAX <= STATE_HELD_BYTES_MAX as u64);
    let log = WAL_CACHE_BYTES + STATE_HELD_BYTES_MAX as u64;
    let requests = 3 * (ORDINARY_BYTES_MAX + BULK_BYTES_MAX);
    let write_buffers = GATHERING_CONNECTIONS_MAX as u64 * 64 * KIB;
    let responses = RESPONSE_MEMORY_MAX + RESPONSE_MEMORY_SINGLE_MAX + write_buffers;
    let watchers = WATCH_CACHE_BYTES + WATCH_QUEUES_BYTES_MAX + REVISION_EVENTS_BYTES_MAX;
    // scrypt, which derives the key of a backup. Only one backup is made at a time.
    let backup_key = 8 * MIB;
    program_and_threads + state + log + requests + responses + watchers + backup_key
};

const _: () = {
    assert!(MEMORY_BUDGETED <= MEMORY_MAX);
    assert!(RESPONSE_MEMORY_PER_CONNECTION_MAX < RESPONSE_MEMORY_SINGLE_MAX);
    assert!(WAL_RECORD_BYTES_MAX < REVISION_EVENTS_BYTES_MAX);
    // A leader may stall for 2.7 s, starting anywhere in its heartbeat interval, without causing an
    // election.
    let silence = ELECTION_MIN.as_millis() + election_max(ELECTION_MIN).as_millis();
    assert!(2_700 <= silence - HEARTBEAT.as_millis());
    // No follower votes while it trusts the leader.
    assert!(election_max(ELECTION_MIN).as_millis() < host_silent(ELECTION_MIN).as_millis());
    assert!(HAND_OVER_STALL_MIN.as_secs() < HAND_OVER_STALL.as_secs());
    // Allow for one check a second, and for the pre-vote and vote of two elections.
    assert!(HAND_OVER_STALL.as_secs() + 3 <= CARD_HUNG_EXIT.as_secs());
    assert!(CARD_PAUSE_MAX.as_secs() + 5 <= CARD_HUNG_EXIT.as_secs());
    assert!(CARD_PAUSE_MAX.as_secs() + 5 <= WRITE_WAIT_MAX.as_secs());
    assert!(LEARNER_SILENT_MAX.as_secs() < LEARNER_STUCK_MAX.as_secs());
    // The first scrub after a resync must not trigger another resync.
    assert!(SCRUB_INTERVAL.as_secs() < RESYNC_INTERVAL_MIN.as_secs());
    assert!(REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES <= WAL_RECORD_BYTES_MAX);
    // Two connections that never read must leave at least half of the budget to the others.
    assert!(2 * RESPONSE_MEMORY_PER_CONNECTION_MAX <= RESPONSE_MEMORY_MAX / 2);
    // Waiting requests must leave a quarter of the connection's window to other requests.
    assert!(
        REQUESTS_WAITING_PER_CONNECTION_MAX as u64 * STREAM_WINDOW_BYTES as u64
            <= 3 * CONNECTION_WINDOW_BYTES as u64 / 4
    );
    assert!(REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES <= BULK_BYTES_PER_CONNECTION_MAX);
    // A response must be able to hold a value and its previous value, each both decoded and
    // encoded.
    assert!(4 * REQUEST_BYTES_MAX <= RESPONSE_MEMORY_PER_CONNECTION_MAX);
    assert!(WAL_BATCH_BYTES_MAX + WAL_RECORD_BYTES_MAX + WAL_BLOCK_BYTES <= WAL_FRAME_BYTES_MAX);
    assert!(WAL_FRAME_BYTES_MAX * 2 <= WAL_SEGMENT_BYTES);
    assert!(WAL_SEGMENT_BYTES.is_multiple_of(WAL_BLOCK_BYTES));
    // A member lets 50 % more log accumulate while it waits for its turn to checkpoint; see
    // `raft::storage::checkpoint`.
    assert!(
        WAL_SEGMENTS_KEPT as u64 + (CHECKPOINT_LOG_BYTES * 3 / 2).div_ceil(WAL_SEGMENT_BYTES) + 2
            <= WAL_SLOTS_MIN as u64
    );
    assert!(WAL_SLOTS_MIN <= WAL_SLOTS_MAX);
    // Releasing the ballast must not be enough to allow puts again, but must free enough space for
    // the write buffer.
    assert!(SPACE_LOW_BYTES + BALLAST_BYTES < SPACE_ENOUGH_BYTES);
    assert!(STATE_HELD_BYTES_MAX as u64 <= BALLAST_BYTES);
};
