//! Decides when records are written, and which of them share one fsync.
//!
//! On an SD card, the cost lies in the fsync rather than in the bytes: one fsync for ten records
//! costs about as much as one for a single record. An idle cluster writes almost only lease
//! renewals, whose clients allow several seconds, so these may wait for other records.
//!
//! # Group commit for urgent entries
//!
//! Clients that receive their responses together send their next requests at nearly the same time.
//! The first of them would start its own fsync, and the others would have to wait for all of it.
//! Right after an fsync, a batch therefore waits until it has half as many urgent records as that
//! fsync completed and left waiting, but for at most a quarter of the fsync's duration. A single
//! client never waits. Clients that arrive at random rarely wait, because half of their records
//! arrived while the fsync ran. PostgreSQL calls this `commit_delay`. In measurements, waiting for
//! all records made every client as slow as the slowest one, and waiting for half of the fsync's
//! duration saved no more fsyncs than a quarter.
//!
//! # Deferred writes on the leader
//!
//! An entry is acknowledged when a quorum has it. The leader's own card is not needed for that,
//! because its followers write the same entry at the same time. While the followers alone form a
//! responsive majority ([`Batcher::set_backed`]), the leader therefore waits a little longer than
//! they do ([`BatchPolicy::grace`]). Normally it learns within that time that they have the entry,
//! and then defers its own write ([`BatchPolicy::deferral`]), which usually joins the next urgent
//! batch. If the followers do not write in time, the leader does, and the client has waited one
//! grace period longer.
//!
//! This does not weaken `Durable`, which still refers to the local card, and which openraft counts
//! as one copy. The only effect is that a lease renewal may be on a majority of the cards, rather
//! than on all of them, for a few seconds.
//!
//! # Structure
//!
//! The batcher is a pure state machine. `handle` reports what was appended and when, and `writer`
//! requests the next [`WriterStep`] and does the I/O. The module reads no clock, touches no file
//! and never blocks, so every timing case is an ordinary unit test.
//!
//! # Invariants
//!
//! - A record becomes [`Durable`] only when an fsync that started *after* it was written has
//!   returned.
//! - Records are ordered by when they were appended ([`WriteSeq`]), never by log index, because
//!   votes and truncations are records too, and indexes go back after a truncation.
//! - At most one fsync is in flight. The records that arrive meanwhile form the next batch, so a
//!   slower card gets larger batches without any tuning.
//! - An urgent record, a vote or an explicit flush causes all earlier records to be written within
//!   [`GROUP_COMMIT_WAIT_MAX`]. Unless an fsync is in flight, a lease-class record waits at most
//!   `BatchPolicy::linger` from the oldest record of its batch, plus `BatchPolicy::grace` if the
//!   followers form a majority.
//! - A record that the followers have stored waits at most `BatchPolicy::deferral`, and is written
//!   immediately if they stop forming a majority.
//! - `RideAlong` records alone never cause an fsync.
//!
//! # Out of scope
//!
//! `frame` encodes the records, and `writer` handles a failed fsync, which is permanent.

use std::time::{Duration, Instant};

use k3s_server_base::types::WriteSeq;

/// The longest time that an urgent record waits for a group commit, however long the previous fsync
/// took.
const GROUP_COMMIT_WAIT_MAX: Duration = Duration::from_millis(5);

/// The limits on a batch that is not urgent. It is written when the first limit is reached.
#[derive(Clone, Copy, Debug)]
pub struct BatchPolicy {
    /// The longest time that the oldest lease-class record may wait for other records.
    pub linger: Duration,
    /// The extra time that a batch may wait to learn that a majority of other nodes has it.
    pub grace: Duration,
    /// The longest time that a batch may wait after a majority of other nodes has stored it.
    pub deferral: Duration,
    /// The batch size in bytes at which the batch is written without further waiting.
    pub bytes_max: u64,
}

/// The urgency with which a record must be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The record is written with the next batch, and never causes an fsync itself. Losing it is
    /// harmless or only repeats work.
    RideAlong,
    /// The record is a lease renewal, whose client tolerates a short delay.
    Lease,
    /// A client is waiting, so the record is written as soon as possible.
    Urgent,
}

/// The writer's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterStep {
    /// Wait until a record is appended, because nothing needs to be written.
    Idle,
    /// Wait for more records, but at most until this time.
    WaitUntil(Instant),
    /// Write the batch now.
    Write,
    /// An fsync is running.
    InFlight,
}

/// Proof that an fsync covering this record, and all before it, has returned.
///
/// The field is private and only [`Batcher::finished`] creates a new value, so code that
/// acknowledges a write takes a `Durable` and cannot be called too early.
#[must_use = "the caller that waits for this write must be notified"]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Durable(WriteSeq);

impl Durable {
    /// Returns the sequence number of the last durable record, counted from when the log was
    /// opened.
    pub const fn upto(self) -> WriteSeq {
        self.0
    }
}

/// The state machine that groups records into batches, and decides when each is written.
#[derive(Debug)]
pub struct Batcher {
    policy: BatchPolicy,
    /// Whether the followers alone form a responsive majority.
    backed: bool,
    /// The records for which no fsync has started yet.
    pending: Option<Pending>,
    in_flight: Option<InFlight>,
    durable: Durable,
    group_commit: Option<GroupCommit>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    /// The arrival time of the first record that a client waits for.
    waiting_since: Option<Instant>,
    /// The time of the first report that other nodes have the pending records.
    deferred_since: Option<Instant>,
    bytes: u64,
    /// The number of urgent records.
    urgent: u32,
    release: bool,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    last: WriteSeq,
    since: Instant,
    /// The number of urgent records that this fsync covers.
    urgent: u32,
}

/// The group commit that the batch after an fsync may wait for.
#[derive(Clone, Copy, Debug)]
struct GroupCommit {
    /// The number of urgent records at which the batch stops waiting.
    records: u32,
    until: Instant,
}

impl Batcher {
    /// Creates a batcher with no pending records. All recovered records count as durable, because
    /// opening the log ends with an fsync.
    pub const fn new(policy: BatchPolicy) -> Self {
        let durable = Durable(WriteSeq::new(0));
        Self { policy, backed: false, pending: None, in_flight: None, durable, group_commit: None }
    }

    /// Adds an appended record of `bytes` to the pending batch.
    pub fn accepted(&mut self, now: Instant, bytes: u64, urgency: Urgency) {
        let pending = self.pending.get_or_insert_default();
        pending.bytes = pending.bytes.saturating_add(bytes);
        if urgency != Urgency::RideAlong {
            pending.waiting_since.get_or_insert(now);
        }
        pending.urgent += u32::from(urgency == Urgency::Urgent);
        pending.release |= self.policy.bytes_max <= pending.bytes;
    }

    /// Sets whether the followers alone form a responsive majority. When they stop doing so,
    /// deferred records are written immediately.
    pub fn set_backed(&mut self, backed: bool) {
        self.backed = backed;
        if let Some(pending) = &mut self.pending {
            pending.release |= !backed && pending.deferred_since.is_some();
        }
    }

    /// Records that a majority has stored everything appended so far, except the records that
    /// arrived at or after `uncommitted_since`. If the followers alone form that majority, the
    /// local write may be deferred.
    pub fn committed(&mut self, now: Instant, uncommitted_since: Option<Instant>) {
        if let Some(pending) = self.pending.as_mut().filter(|_| self.backed)
            && let Some(since) = pending.waiting_since
            && uncommitted_since.is_none_or(|uncommitted| since < uncommitted)
        {
            pending.waiting_since = uncommitted_since;
            pending.deferred_since.get_or_insert(now);
        }
    }

    /// Releases the pending batch for writing, because a caller is waiting for everything appended
    /// so far.
    pub const fn flush(&mut self, now: Instant) {
        if let Some(pending) = &mut self.pending {
            pending.release = true;
            if pending.waiting_since.is_none() {
                pending.waiting_since = Some(now);
            }
        }
    }

    /// Returns the writer's next action at `now`.
    pub fn step(&self, now: Instant) -> WriterStep {
        if self.in_flight.is_some() {
            return WriterStep::InFlight;
        }
        let Some(pending) = self.pending else {
            return WriterStep::Idle;
        };
        if pending.release {
            return WriterStep::Write;
        }
        if 0 < pending.urgent {
            let group_commit =
                self.group_commit.filter(|group_commit| pending.urgent < group_commit.records);
            return match group_commit {
                Some(group_commit) if now < group_commit.until => {
                    WriterStep::WaitUntil(group_commit.until)
                }
                _ => WriterStep::Write,
            };
        }
        let BatchPolicy { linger, grace, deferral, .. } = self.policy;
        let wait_max = if self.backed { linger + grace } else { linger };
        let needed = pending.waiting_since.map(|since| since + wait_max);
        let deferral = pending.deferred_since.map(|since| since + deferral);
        match needed.into_iter().chain(deferral).min() {
            None => WriterStep::Idle,
            Some(deadline) if deadline <= now => WriterStep::Write,
            Some(deadline) => WriterStep::WaitUntil(deadline),
        }
    }

    /// Records that the writer has started on the records up to `last`. Any `rest_bytes` that did
    /// not fit into the frame are written next, without lingering again.
    pub fn started(&mut self, now: Instant, last: WriteSeq, rest_bytes: u64) {
        assert!(self.in_flight.is_none(), "a second fsync while one is in flight");
        assert!(self.durable.0 < last, "fsync for {last}, which is durable");
        let urgent = self.pending.map_or(0, |pending| pending.urgent);
        self.pending = (0 < rest_bytes).then_some(Pending {
            waiting_since: Some(now),
            deferred_since: None,
            bytes: rest_bytes,
            urgent: 0,
            release: true,
        });
        self.in_flight = Some(InFlight { last, since: now, urgent });
    }

    /// Records that the running fsync has succeeded, and returns the proof of durability.
    pub fn finished(&mut self, now: Instant) -> Durable {
        let Some(in_flight) = self.in_flight.take() else {
            unreachable!("an fsync returned that this batcher never started");
        };
        let took = now.saturating_duration_since(in_flight.since);
        let waiting = self.pending.map_or(0, |pending| pending.urgent);
        self.group_commit = Some(GroupCommit {
            records: (in_flight.urgent + waiting) / 2,
            until: now + GROUP_COMMIT_WAIT_MAX.min(took / 4),
        });
        self.durable = Durable(in_flight.last);
        self.durable
    }

    /// Returns the proof for the newest durable record.
    pub const fn durable(&self) -> Durable {
        self.durable
    }

    /// Returns whether an fsync is running.
    pub const fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns whether no records are waiting for an fsync to start.
    pub const fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    /// Returns the size of the records whose write has not started yet.
    pub fn waiting_bytes(&self) -> u64 {
        self.pending.as_ref().map_or(0, |pending| pending.bytes)
    }

    /// Returns the start of the running fsync, including any segment switch, which blocks all
    /// writes.
    pub fn stalled_since(&self) -> Option<Instant> {
        self.in_flight.map(|in_flight| in_flight.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINGER: Duration = Duration::from_millis(250);

    const GRACE: Duration = Duration::from_millis(200);
    const DEFERRAL: Duration = Duration::from_secs(5);

    fn batcher() -> Batcher {
        Batcher::new(BatchPolicy {
            linger: LINGER,
            grace: GRACE,
            deferral: DEFERRAL,
            bytes_max: 100,
        })
    }

    /// Returns the batcher of a leader whose followers respond.
    fn backed() -> Batcher {
        let mut batcher = batcher();
        batcher.set_backed(true);
        batcher
    }

    fn seq(raw: u64) -> WriteSeq {
        WriteSeq::new(raw)
    }

    #[test]
    fn urgent_record_is_written_at_once_with_all_pending_records() {
        let start = Instant::now();
        let mut batcher = batcher();
        assert_eq!(batcher.step(start), WriterStep::Idle);

        batcher.accepted(start, 10, Urgency::Lease);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER));
        batcher.accepted(start, 10, Urgency::Urgent);
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn linger_counts_from_the_oldest_lease() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.accepted(start + LINGER / 2, 10, Urgency::Lease);

        assert_eq!(batcher.step(start + LINGER / 2), WriterStep::WaitUntil(start + LINGER));
        assert_eq!(batcher.step(start + LINGER), WriterStep::Write);
    }

    #[test]
    fn ride_along_records_cause_no_fsync_and_do_not_start_the_linger() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::RideAlong);
        assert_eq!(batcher.step(start + LINGER * 100), WriterStep::Idle);

        batcher.accepted(start + LINGER, 10, Urgency::Lease);
        assert_eq!(batcher.step(start + LINGER), WriterStep::WaitUntil(start + LINGER * 2));
    }

    #[test]
    fn flush_writes_ride_along_records() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.flush(start);
        assert_eq!(batcher.step(start), WriterStep::Idle);

        batcher.accepted(start, 10, Urgency::RideAlong);
        batcher.flush(start);
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn full_batch_does_not_wait() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 99, Urgency::Lease);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER));
        batcher.accepted(start, 1, Urgency::Lease);
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn record_appended_during_an_fsync_is_not_covered_by_it() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::Urgent);
        batcher.started(start, seq(1), 0);

        batcher.accepted(start, 10, Urgency::Urgent);
        assert_eq!(batcher.step(start), WriterStep::InFlight);
        assert_eq!(batcher.finished(start).upto(), seq(1));
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn batch_after_a_shared_fsync_waits_briefly_for_a_group_commit() {
        let start = Instant::now();
        let (took, moment) = (Duration::from_millis(8), Duration::from_millis(2));
        let mut batcher = batcher();
        let append = |batcher: &mut Batcher, count| {
            (0..count).for_each(|_| batcher.accepted(start, 1, Urgency::Urgent));
        };
        append(&mut batcher, 6);
        batcher.started(start, seq(6), 0);
        append(&mut batcher, 1);
        let end = start + took;
        assert_eq!(batcher.finished(end).upto(), seq(6));
        assert_eq!(
            batcher.step(end),
            WriterStep::WaitUntil(end + moment),
            "waits for two more records"
        );
        append(&mut batcher, 1);
        assert_eq!(batcher.step(end), WriterStep::WaitUntil(end + moment));
        assert_eq!(batcher.step(end + moment), WriterStep::Write);
        append(&mut batcher, 1);
        assert_eq!(batcher.step(end), WriterStep::Write);

        batcher.started(end, seq(9), 0);
        append(&mut batcher, 3);
        assert_eq!(batcher.finished(end + took).upto(), seq(9));
        assert_eq!(batcher.step(end + took), WriterStep::Write, "enough records arrived meanwhile");
    }

    #[test]
    fn single_client_late_record_and_flush_skip_the_group_commit() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 1, Urgency::Urgent);
        batcher.started(start, seq(1), 0);
        let end = start + Duration::from_secs(7);
        assert_eq!(batcher.finished(end).upto(), seq(1));
        batcher.accepted(end, 1, Urgency::Urgent);
        assert_eq!(batcher.step(end), WriterStep::Write);

        (0..9).for_each(|_| batcher.accepted(end, 1, Urgency::Urgent));
        batcher.started(end, seq(11), 0);
        let later = end + Duration::from_secs(7);
        assert_eq!(batcher.finished(later).upto(), seq(11));
        batcher.accepted(later, 1, Urgency::Urgent);
        assert_eq!(batcher.step(later), WriterStep::WaitUntil(later + GROUP_COMMIT_WAIT_MAX));
        assert_eq!(batcher.step(later + GROUP_COMMIT_WAIT_MAX), WriterStep::Write);
        batcher.flush(later);
        assert_eq!(batcher.step(later), WriterStep::Write);
    }

    #[test]
    fn what_did_not_fit_the_frame_follows_without_lingering() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 500, Urgency::Lease);
        batcher.started(start, seq(3), 200);
        assert_eq!(batcher.finished(start).upto(), seq(3));
        assert_eq!(batcher.step(start), WriterStep::Write);
        assert!(!batcher.is_empty());
    }

    #[test]
    fn backed_leader_waits_a_grace_period_for_the_commit() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER + GRACE));
        assert_eq!(
            batcher.step(start + LINGER + GRACE),
            WriterStep::Write,
            "no commit was reported"
        );

        batcher.accepted(start, 10, Urgency::Urgent);
        assert_eq!(batcher.step(start), WriterStep::Write, "an urgent record never waits");
    }

    #[test]
    fn committed_renewal_is_deferred_until_an_urgent_record_or_the_deadline() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        let word = start + LINGER;
        batcher.committed(word, None);
        assert_eq!(batcher.step(word), WriterStep::WaitUntil(word + DEFERRAL));

        // Later renewals have their own deadline, and do not extend that of the first.
        let next = word + DEFERRAL / 2;
        batcher.accepted(next, 10, Urgency::Lease);
        assert_eq!(batcher.step(next), WriterStep::WaitUntil(next + LINGER + GRACE));
        batcher.committed(next + LINGER, None);
        assert_eq!(batcher.step(next + LINGER), WriterStep::WaitUntil(word + DEFERRAL));
        assert_eq!(batcher.step(word + DEFERRAL), WriterStep::Write);

        batcher.accepted(next, 10, Urgency::Urgent);
        batcher.committed(next, None);
        assert_eq!(batcher.step(next), WriterStep::Write, "what was released stays released");
    }

    #[test]
    fn renewal_after_a_committed_one_waits_for_its_own_commit() {
        let start = Instant::now();
        let (late, word) = (start + LINGER, start + LINGER + GRACE / 2);
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.accepted(late, 10, Urgency::Lease);
        batcher.committed(word, Some(start));
        assert_eq!(
            batcher.step(word),
            WriterStep::WaitUntil(start + LINGER + GRACE),
            "the commit covers only older records"
        );
        batcher.committed(word, Some(late));
        assert_eq!(batcher.step(word), WriterStep::WaitUntil(late + LINGER + GRACE));
        batcher.committed(late + LINGER, None);
        assert_eq!(batcher.step(late + LINGER), WriterStep::WaitUntil(word + DEFERRAL));
    }

    #[test]
    fn deferred_batch_is_written_at_once_when_the_followers_lose_their_majority() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.set_backed(false);
        assert_eq!(
            batcher.step(start),
            WriterStep::WaitUntil(start + LINGER),
            "the timing is as without followers"
        );

        batcher.set_backed(true);
        batcher.committed(start, None);
        batcher.set_backed(false);
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn commit_defers_nothing_unless_the_followers_alone_are_a_majority() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.committed(start, None);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER));
    }

    #[test]
    fn stall_is_measured_from_the_start_of_the_running_fsync() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::Urgent);
        assert_eq!(batcher.stalled_since(), None);
        batcher.started(start + LINGER, seq(1), 0);
        assert_eq!(batcher.stalled_since(), Some(start + LINGER));
        assert_eq!(batcher.finished(start).upto(), seq(1));
        assert_eq!(batcher.stalled_since(), None);
    }
}
