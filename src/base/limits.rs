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
/// starts an election, and one of 3.4 s always does. docs/decisions.md explains the narrow range.
pub const ELECTION_MIN: Duration = election_min(HEARTBEAT);

/// The shortest election timeout that goes with a heartbeat interval.
pub const fn election_min(heartbeat: Duration) -> Duration {
    heartbeat.saturating_mul(3)
}

/// The longest election timeout that goes with a shortest one.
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

/// The time that a former leader waits for the members that hold entries which it has lost. It
/// exceeds a board's boot time.
pub const VOTE_GUARD_MAX: Duration = Duration::from_secs(60);

/// Largest client request: etcd's default, which clients have been built against
/// (`max-request-bytes`).
pub const REQUEST_BYTES_MAX: u64 = 3 * MIB / 2;

/// What etcd allows above the request for gRPC's own framing.
pub const GRPC_OVERHEAD_BYTES: u64 = 512 * KIB;

/// Most operations in one transaction, nested ones included (`max-txn-ops`).
pub const TXN_OPS_MAX: usize = 128;

/// Deepest nesting of transactions, the outermost one included. etcd has no limit of its own: each
/// level must hold an operation, and nested levels get what is left of `max-txn-ops`, so there it
/// is 129 at most. Here it is what the protobuf decoder accepts, which stops at 100 messages within
/// each other, two of them for a level: without that limit, 2 MiB of nested prefixes would be
/// 250,000 calls of it on one stack. No client is known to nest deeper than two or three.
pub const TXN_DEPTH_MAX: usize = 50;

/// Calls that one connection may have open (`max-concurrent-streams`). etcd has no limit; but each
/// costs 10 KiB even when nothing follows its headers. A client that wants more waits, or opens
/// another connection.
pub const CONCURRENT_STREAMS_MAX: u32 = 4_096;

/// Memory for answers that are being made or wait for their clients, of all connections. A Pi has 1
/// to 4 GiB and shares it with Kubernetes; the unit's `MemoryHigh` is 256 MiB, and caches, log and
/// watchers need about as much as is left. One answer larger than a connection's share may be in
/// memory besides (`etcd::budget`).
pub const ANSWER_BYTES_MAX: u64 = 64 * MIB;

/// The share of the response memory that one connection may hold: enough to encode a list of 8 MiB,
/// or a dozen of etcd's largest values.
pub const ANSWER_BYTES_PER_CONNECTION_MAX: u64 = 16 * MIB;

/// The response memory guaranteed to each connection, enough for a few ordinary objects. All
/// possible connections together have 32 MiB of it.
pub const ANSWER_BYTES_PER_CONNECTION_MIN: u64 = 16 * KIB;

/// Connections that may gather what they write in 64 KiB each, at a time. No other budget counts
/// these 4 MiB, and clients that do not read can take them up. The other connections then write
/// frame by frame.
pub const GATHERING_CONNECTIONS_MAX: usize = 64;

/// A single answer may take this much while it is made; the message is about half of it. gRPC stops
/// at 2 GiB, but a transaction may ask 128 times for everything there is.
pub const ANSWER_BYTES_LARGEST: u64 = 1024 * MIB;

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

/// Largest lease TTL in seconds that etcd accepts.
pub const LEASE_TTL_SECS_MAX: i64 = 9_000_000_000;

/// Default for `quota-backend-bytes`: etcd's.
pub const QUOTA_BACKEND_BYTES: u64 = 2 * 1024 * MIB;

/// Entries that may be committed but not applied before new proposals wait, where etcd refuses them
/// at once.
pub const APPLY_BACKLOG_MAX: u64 = 5_000;

/// One card block. Every frame starts and ends on this boundary, so a torn write can only hurt a
/// frame that was never acknowledged.
pub const WAL_BLOCK_BYTES: u64 = 4 * KIB;

/// Size a segment file is preallocated to, so that appending never changes file metadata.
pub const WAL_SEGMENT_BYTES: u64 = 8 * MIB;

/// Largest gathered batch before an fsync starts at once.
pub const WAL_BATCH_BYTES_MAX: u64 = 256 * KIB;

/// Largest record: one request plus the entry's own fields.
pub const WAL_RECORD_BYTES_MAX: u64 = 2 * MIB;

/// Largest frame on disk: a full batch and one more record of the largest size.
pub const WAL_FRAME_BYTES_MAX: u64 = 3 * MIB;

/// Newest segments that stay although a checkpoint covers them, so that a follower that lags needs
/// no snapshot.
pub const WAL_SEGMENTS_KEPT: usize = 4;

/// Slots the log fills ahead: those kept, what piles up until a checkpoint is on the card, and a
/// spare. With fewer, a burst of writes would have to wait for slots that are filled in a hurry.
pub const WAL_SLOTS_MIN: usize = 9;

/// Slots kept for reuse. More exist only while their entries may not be purged.
pub const WAL_SLOTS_MAX: usize = 16;

/// Newest entries kept in memory for followers and for applying, beside those not yet durable.
pub const WAL_CACHE_BYTES: u64 = 8 * MIB;

/// The time that lease renewals may wait to share an fsync with other entries (`wal-linger`).
pub const WAL_LINGER: Duration = Duration::from_millis(250);

/// The longest `wal-linger`. With [`WAL_GRACE`] it stays below one second, above which Kubernetes'
/// latency objective counts a write as failed.
pub const WAL_LINGER_MAX: Duration = Duration::from_millis(700);

const _: () = assert!(WAL_LINGER_MAX.as_millis() + WAL_GRACE.as_millis() < 1_000);

/// How much longer a leader's own card waits than those of its followers, which normally have a
/// renewal before that, also on slow cards.
pub const WAL_GRACE: Duration = Duration::from_millis(250);

/// Longest time for which a renewal that a majority of cards has may be missing on the leader's.
/// Memory is not what bounds it: a full batch does not wait.
pub const WAL_SPARED_MAX: Duration = Duration::from_secs(5);

/// Log that may pile up before a checkpoint is due.
pub const CHECKPOINT_LOG_BYTES: u64 = 16 * MIB;

/// Longest time between checkpoints while there is something to write. An idle cluster rewrites the
/// same few objects, so a checkpoint costs its card as much after half an hour as after five
/// minutes; what is replayed after a power cut is bounded by the log's bytes.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1800);

/// Page cache of the state machine on a board with little memory. redb's own default is 1 GiB, more
/// than a Pi has.
pub const STATE_CACHE_BYTES: usize = 16 << 20;

/// The page cache of the state machine on a board with ample memory. It holds 5,000 objects of 2
/// KiB, one per page. Listing them from the file takes twice as long.
pub const STATE_CACHE_BYTES_MAX: usize = 24 << 20;

/// Memory that is ample for K3s and for us: a board sold with 4 GB keeps some for its graphics.
pub const MEMORY_AMPLE_BYTES: u64 = 3 << 30;

/// Returns the page cache size for a board with `memory` bytes of RAM.
pub const fn state_cache_bytes(memory: u64) -> usize {
    if MEMORY_AMPLE_BYTES <= memory { STATE_CACHE_BYTES_MAX } else { STATE_CACHE_BYTES }
}

/// Fastest that a snapshot is sent: half of what a Pi's card can write, so that its log finds the
/// other half.
pub const SNAPSHOT_BYTES_PER_SECOND: u64 = 8 * MIB;

/// A file that is given back when the card is full, so that deletes and compaction still work.
pub const BALLAST_BYTES: u64 = 32 * MIB;

/// With less free space than this on the card, clients may not put: what is left is for deletes and
/// compaction.
pub const SPACE_LOW_BYTES: u64 = 32 * MIB;

/// The free space, not counting the ballast, at which puts are allowed again.
pub const SPACE_ENOUGH_BYTES: u64 = 96 * MIB;

/// The interval between scrubs, which read and verify all stored data.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The delay between a start and the first scrub, which leaves the card to client requests.
pub const SCRUB_SETTLE: Duration = Duration::from_secs(600);

/// The delay before a scheduled backup after a start or a failed backup. It leaves the card to
/// client requests and gives the clock time to be set.
pub const BACKUP_SETTLE: Duration = Duration::from_secs(600);

/// The minimum time between two resyncs for card damage. A card that is damaged again sooner is
/// failing.
pub const REFILL_REST: Duration = Duration::from_secs(21 * 24 * 3600);

/// The retry interval for resyncing a server with a damaged card while the cluster cannot spare it.
pub const REFILL_RETRY: Duration = Duration::from_secs(600);

/// The read rate of a scrub, about a twentieth of a card's speed.
pub const SCRUB_BYTES_PER_SECOND: u64 = MIB;

/// Writes to the state machine's file that may be held in memory while the card is slow, or full.
/// Half as much again does not improve the p99 of writes.
pub const STATE_HELD_BYTES_MAX: usize = 2 * STATE_CACHE_BYTES;

/// The maximum number of learners. Each receives its data from the leader's card.
pub const LEARNERS_MAX: usize = 4;

/// The time after which an unresponsive learner is removed.
pub const LEARNER_SILENT_MAX: Duration = Duration::from_secs(300);

/// The time after which a learner that responds but makes no progress is removed. It exceeds any
/// snapshot transfer.
pub const LEARNER_STUCK_MAX: Duration = Duration::from_secs(1_800);

/// The fsync latency at which a card is considered too slow for a leader.
pub const CARD_SLOW: Duration = Duration::from_secs(1);

/// The fsync stall after which a leader transfers leadership. The followers' cards bridge shorter
/// stalls, and the transfer must finish before [`CARD_HUNG_EXIT`].
pub const HAND_OVER_STALL: Duration = Duration::from_secs(15);

/// The shorter stall after which a leader transfers leadership if [`HAND_OVER_BYTES`] are unsynced.
pub const HAND_OVER_STALL_MIN: Duration = Duration::from_secs(3);

/// The amount of unsynced log at which [`HAND_OVER_STALL_MIN`] applies.
pub const HAND_OVER_BYTES: u64 = 32 * MIB;

/// The minimum interval between attempts to transfer leadership.
pub const HAND_OVER_COOLDOWN: Duration = Duration::from_secs(60);

/// The longest pause of cards that only delays writes: none fails, and no server or K3s ends.
pub const CARD_PAUSE_MAX: Duration = Duration::from_secs(25);

/// Longest that a write waits for the cards of a quorum, if its client says that it has so much
/// time. Kubernetes' API server has 34 s.
pub const WRITE_WAIT_MAX: Duration = Duration::from_secs(30);

/// A card that has not answered an fsync for so long will not: the node exits, and systemd starts
/// it again.
pub const CARD_HUNG_EXIT: Duration = Duration::from_secs(30);

const _: () = {
    // A leader may be held up for so long, wherever in its beat that begins, without a follower
    // standing for election.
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
    // The next check after a resync must not start another one again.
    assert!(SCRUB_INTERVAL.as_secs() < REFILL_REST.as_secs());
    assert!(REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES <= WAL_RECORD_BYTES_MAX);
    // Two connections that never read must leave the others more than they take.
    assert!(2 * ANSWER_BYTES_PER_CONNECTION_MAX <= ANSWER_BYTES_MAX / 2);
    // However many requests wait, a quarter of the connection's window is for others.
    assert!(
        REQUESTS_WAITING_PER_CONNECTION_MAX as u64 * STREAM_WINDOW_BYTES as u64
            <= 3 * CONNECTION_WINDOW_BYTES as u64 / 4
    );
    assert!(REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES <= BULK_BYTES_PER_CONNECTION_MAX);
    // A value, what it was before, and both encoded.
    assert!(4 * REQUEST_BYTES_MAX <= ANSWER_BYTES_PER_CONNECTION_MAX);
    assert!(WAL_BATCH_BYTES_MAX + WAL_RECORD_BYTES_MAX + WAL_BLOCK_BYTES <= WAL_FRAME_BYTES_MAX);
    assert!(WAL_FRAME_BYTES_MAX * 2 <= WAL_SEGMENT_BYTES);
    assert!(WAL_SEGMENT_BYTES.is_multiple_of(WAL_BLOCK_BYTES));
    // Out of its turn a member lets half as much again pile up: see `raft::storage::checkpoint`.
    assert!(
        WAL_SEGMENTS_KEPT as u64 + (CHECKPOINT_LOG_BYTES * 3 / 2).div_ceil(WAL_SEGMENT_BYTES) + 2
            <= WAL_SLOTS_MIN as u64
    );
    assert!(WAL_SLOTS_MIN <= WAL_SLOTS_MAX);
    // Giving the ballast back must not look like enough room, and must make room for what is held.
    assert!(SPACE_LOW_BYTES + BALLAST_BYTES < SPACE_ENOUGH_BYTES);
    assert!(STATE_HELD_BYTES_MAX as u64 <= BALLAST_BYTES);
};
