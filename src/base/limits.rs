//! Limits that several modules share, with the relations between them checked at compile time. A
//! limit of only one module is defined there.

use std::time::Duration;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// How often a leader says that it is there: as K3s has it for embedded etcd.
pub const HEARTBEAT: Duration = Duration::from_millis(500);

/// Shorter than K3s' 5 s, which is there for cards that pause: here no heartbeat waits for a card.
/// A follower trusts a silent leader for the longest election timeout ([`election_max`]), and then
/// waits once more, for a random time between the shortest and the longest. So a silence of 3.2 s
/// starts no election, and one of 3.4 s always does: docs/decisions.md tells why there is so little
/// between them.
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

/// After so long without a word from its leader a follower asks whether the leader's host is there
/// at all. A host that is off then loses its place before the silence has lasted for
/// [`leader_silent_max`]; a router that restarts its switch within two seconds costs nothing.
pub const fn host_silent(election_min: Duration) -> Duration {
    match election_min.saturating_mul(23).checked_div(15) {
        Some(silent) => silent,
        None => election_min,
    }
}

/// After so long without a word from its leader a follower stands for election, at the latest:
/// until then the leader leads.
pub const fn leader_silent_max(election_max: Duration) -> Duration {
    election_max.saturating_mul(2)
}

/// How long a node waits for the members that have entries that it led to and lost. Longer than a
/// board takes to start.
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

/// Of these, what one connection may hold: a list of 8 MiB while it is encoded, or a dozen of
/// etcd's largest values. A client that reads gets the next answer as soon as the one before is on
/// its way.
pub const ANSWER_BYTES_PER_CONNECTION_MAX: u64 = 16 * MIB;

/// Of these, what a connection may hold however much the others do: a few ordinary objects. All
/// connections there can be have 32 MiB of it together.
pub const ANSWER_BYTES_PER_CONNECTION_MIN: u64 = 16 * KIB;

/// Connections that may gather what they write in 64 KiB each, at a time. No other budget counts
/// these 4 MiB, and clients that do not read can take them up. The other connections then write
/// frame by frame.
pub const GATHERING_CONNECTIONS_MAX: usize = 64;

/// A single answer may take this much while it is made; the message is about half of it. gRPC stops
/// at 2 GiB, but a transaction may ask 128 times for everything there is.
pub const ANSWER_BYTES_LARGEST: u64 = 1024 * MIB;

/// A request of up to so many bytes is taken in whatever else is on its way: renewals, watches,
/// most reads. The call around it costs more.
pub const REQUEST_BYTES_FREE: u64 = 4 * KIB;

/// A request of up to so many bytes is ordinary: larger ones wait for room of their own, and delay
/// no smaller one.
pub const REQUEST_BYTES_ORDINARY: u64 = 64 * KIB;

/// Ordinary requests that are on their way in or being carried out, of all connections, and of one.
/// Each is in memory about three times: as it came, as it is proposed, and in the log's batch.
pub const ORDINARY_BYTES_MAX: u64 = 12 * MIB;
/// See [`ORDINARY_BYTES_MAX`].
pub const ORDINARY_BYTES_PER_CONNECTION_MAX: u64 = 4 * MIB;

/// The same of larger ones.
pub const BULK_BYTES_MAX: u64 = 24 * MIB;
/// See [`BULK_BYTES_MAX`].
pub const BULK_BYTES_PER_CONNECTION_MAX: u64 = 8 * MIB;

/// What a client may send of one request before it is wanted, and of all on one connection. Those
/// that wait for room never take up the connection's: others on it go on, and so do those that have
/// room and are still arriving.
pub const STREAM_WINDOW_BYTES: u32 = 32 << 10;
/// See [`STREAM_WINDOW_BYTES`].
pub const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Requests that may wait for room: more are refused at once. Of one connection, and of all.
pub const REQUESTS_WAITING_PER_CONNECTION_MAX: usize = 96;
/// See [`REQUESTS_WAITING_PER_CONNECTION_MAX`].
pub const REQUESTS_WAITING_MAX: usize = 512;

/// Longest that a request waits for room, if its client has so much time.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_secs(30);

/// A request that has room arrives within this, or the room is for others.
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

/// How long entries that only renew leases may wait for company (`wal-linger`).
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

/// The same where memory is ample. 5,000 objects of 2 KiB fit in, each in a page of its own: from
/// the file a list of them takes twice as long.
pub const STATE_CACHE_BYTES_MAX: usize = 24 << 20;

/// Memory that is ample for K3s and for us: a board sold with 4 GB keeps some for its graphics.
pub const MEMORY_AMPLE_BYTES: u64 = 3 << 30;

/// How much of it the state machine's pages get on a board with so many bytes of memory.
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

/// With this much free space, beside the ballast, they may again.
pub const SPACE_ENOUGH_BYTES: u64 = 96 * MIB;

/// How often the card is read and checked as a whole.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// For so long after a start the card is left to requests that wait for it.
pub const SCRUB_SETTLE: Duration = Duration::from_secs(600);

/// For so long after a start no scheduled backup is made, nor after one that failed: the card is
/// left to requests that wait for it, and the clock has time to be set.
pub const BACKUP_SETTLE: Duration = Duration::from_secs(600);

/// A card that was found damaged, and whose server was resynchronised, gets no second resync within
/// this time: it is failing.
pub const REFILL_REST: Duration = Duration::from_secs(21 * 24 * 3600);

/// How often it is tried to have a server with a damaged card resynchronised, while the others
/// cannot spare the server.
pub const REFILL_RETRY: Duration = Duration::from_secs(600);

/// How fast the card is read to check it. A card reads twenty times as fast.
pub const SCRUB_BYTES_PER_SECOND: u64 = MIB;

/// Writes to the state machine's file that may be held in memory while the card is slow, or full.
/// Half as much again does not improve the p99 of writes.
pub const STATE_HELD_BYTES_MAX: usize = 2 * STATE_CACHE_BYTES;

/// Nodes that may be on their way in at a time. Each gets its data from the leader's card.
pub const LEARNERS_MAX: usize = 4;

/// A learner that has not answered for so long is given up; its place is for others.
pub const LEARNER_SILENT_MAX: Duration = Duration::from_secs(300);

/// A learner that answers and has no more of the log than before is given up after this: longer
/// than any snapshot takes.
pub const LEARNER_STUCK_MAX: Duration = Duration::from_secs(1_800);

/// A card that keeps an fsync waiting for so long is no card to lead with.
pub const CARD_SLOW: Duration = Duration::from_secs(1);

/// A leader whose card keeps it waiting for so long hands over: not sooner, because the others
/// bridge a pause with no gap at all, and in time before [`CARD_HUNG_EXIT`].
pub const HAND_OVER_STALL: Duration = Duration::from_secs(15);

/// It hands over sooner, after this, if so much of the log waits in memory.
pub const HAND_OVER_STALL_MIN: Duration = Duration::from_secs(3);

/// See [`HAND_OVER_STALL_MIN`].
pub const HAND_OVER_BYTES: u64 = 32 * MIB;

/// Rest between two attempts to hand over.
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
    // A look a second, a hand-over within two elections' pre-vote and vote.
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
