//! Decides when records are written, and which of them share one fsync.
//!
//! On an SD card the fsync is the cost, not the bytes: one fsync for ten records costs about as
//! much as one for one. An idle cluster writes almost only lease renewals, whose clients wait for
//! seconds; those may wait for company.
//!
//! # Company for urgent entries
//!
//! Clients that were answered together come back together, a moment later. The first of them would
//! start an fsync of its own, and keep the others waiting for all of it. So right after an fsync a
//! batch waits for company: until it has half as many urgent records as that fsync answered and
//! left waiting, but for no more than a quarter of the time it took. A lone client never waits, and
//! one that comes at random hardly ever does: half of such records came while the fsync ran.
//! PostgreSQL knows this as `commit_delay`. Waiting for all of them made every client as slow as
//! the slowest one, and half of the fsync's time saved no more fsyncs than a quarter.
//!
//! # A card that need not hurry
//!
//! An entry is answered when a quorum has it, and for that the leader's own card is one too many:
//! its followers write the same entry at the same time. So while a majority of other cards answers
//! ([`Batcher::set_backed`]), a leader waits a little longer than they do ([`BatchPolicy::grace`]).
//! Normally it hears within that time that they have the entry, and then its own copy has time
//! ([`BatchPolicy::spared`]): most often something urgent takes it along. If they do not write in
//! time, this card does, and the client has waited for the grace more.
//!
//! Nothing is called durable for this: `Durable` still means this card, and openraft counts it as
//! one. What changes is that for some seconds a renewal, and nothing else, is on a majority of
//! cards and not on all of them.
//!
//! # Shape
//!
//! A pure state machine. `handle` tells it what was appended and when, `writer` asks for the next
//! [`WriterStep`] and does the I/O. Nothing here reads a clock, touches a file or blocks, so every
//! timing case is an ordinary unit test.
//!
//! # Invariants
//!
//! - A record becomes [`Durable`] only when an fsync that started *after* it was written returns.
//! - Order is the order of appending ([`WriteSeq`], one per record), never the log index: votes and
//!   truncations are records too, and after a truncation indexes go back.
//! - At most one fsync is in flight. What arrives meanwhile forms the next batch: the slower the
//!   card, the larger the batch, without tuning.
//! - An urgent record, a vote or an explicit flush releases everything before it, after
//!   [`COMPANY_WAIT_MAX`] at the latest. A lease-class record waits at most `BatchPolicy::linger`
//!   from the oldest of its batch, and `BatchPolicy::grace` where others write it too, unless an
//!   fsync is in flight.
//! - What others have waits for `BatchPolicy::spared` at most, and not at all once they are no
//!   quorum any more.
//! - `RideAlong` alone never causes an fsync.
//!
//! # Not here
//!
//! Bytes (`frame`), and what happens when an fsync fails: that is final, see `writer`.

use std::time::{Duration, Instant};

use k3s_server_base::types::WriteSeq;

/// Longest time that an urgent record waits for company, however long the fsync before it took.
const COMPANY_WAIT_MAX: Duration = Duration::from_millis(5);

/// The limits on a batch that is not urgent. It is written when the first limit is reached.
#[derive(Clone, Copy, Debug)]
pub struct BatchPolicy {
    /// Longest time the oldest lease-class record may wait for company.
    pub linger: Duration,
    /// The extra time that a batch may wait to learn that a majority of other nodes has it.
    pub grace: Duration,
    /// Longest time it may wait for company after that word.
    pub spared: Duration,
    /// Most bytes to gather.
    pub bytes_max: u64,
}

/// The urgency with which a record must be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Written with the next batch. Losing such a record is harmless or only repeats work.
    RideAlong,
    /// A client waits, but patiently: a lease renewal.
    Lease,
    /// A client waits.
    Urgent,
}

/// The writer's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterStep {
    /// Nothing must be written: wait until something is appended.
    Idle,
    /// Wait for company, but not past this instant.
    WaitUntil(Instant),
    /// Write the batch now.
    Write,
    /// An fsync is running.
    InFlight,
}

/// Proof that an fsync covering this record, and all before it, has returned.
///
/// The field is private and only [`Batcher::finished`] makes a new one, so code that acknowledges a
/// write takes a `Durable` and cannot be called too early.
#[must_use = "the caller that waits for this write must be told"]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Durable(WriteSeq);

impl Durable {
    /// The last durable record. Counts from the opening of the log.
    pub const fn upto(self) -> WriteSeq {
        self.0
    }
}

/// Gathers records into batches.
#[derive(Debug)]
pub struct Batcher {
    policy: BatchPolicy,
    /// A majority of other cards is given the same entries, and answers.
    backed: bool,
    /// Records that no fsync has been started for.
    pending: Option<Pending>,
    in_flight: Option<InFlight>,
    durable: Durable,
    company: Option<Company>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    /// The arrival time of the first record that a client waits for.
    waiting_since: Option<Instant>,
    /// The time of the first report that other nodes have the pending records.
    spared_since: Option<Instant>,
    bytes: u64,
    /// Urgent records.
    urgent: u32,
    release: bool,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    last: WriteSeq,
    since: Instant,
    /// Urgent records that it answers.
    urgent: u32,
}

/// The further records that a batch may wait for after an fsync.
#[derive(Clone, Copy, Debug)]
struct Company {
    /// So many urgent records.
    records: u32,
    until: Instant,
}

impl Batcher {
    /// Starts with nothing pending and everything that was recovered durable: opening ends with an
    /// fsync.
    pub const fn new(policy: BatchPolicy) -> Self {
        let durable = Durable(WriteSeq::new(0));
        Self { policy, backed: false, pending: None, in_flight: None, durable, company: None }
    }

    /// A record of this size was appended.
    pub fn accepted(&mut self, now: Instant, bytes: u64, urgency: Urgency) {
        let pending = self.pending.get_or_insert_default();
        pending.bytes = pending.bytes.saturating_add(bytes);
        if urgency != Urgency::RideAlong {
            pending.waiting_since.get_or_insert(now);
        }
        pending.urgent += u32::from(urgency == Urgency::Urgent);
        pending.release |= self.policy.bytes_max <= pending.bytes;
    }

    /// Whether a majority of other cards is given the same entries and answers. Once it does not,
    /// this card is needed at once.
    pub fn set_backed(&mut self, backed: bool) {
        self.backed = backed;
        if let Some(pending) = &mut self.pending {
            pending.release |= !backed && pending.spared_since.is_some();
        }
    }

    /// A majority of cards has everything appended so far, but for what arrived at `rest` and
    /// later. Where this card is not needed for that quorum, no client waits for it any more.
    pub fn committed(&mut self, now: Instant, rest: Option<Instant>) {
        if let Some(pending) = self.pending.as_mut().filter(|_| self.backed)
            && let Some(since) = pending.waiting_since
            && rest.is_none_or(|rest| since < rest)
        {
            pending.waiting_since = rest;
            pending.spared_since.get_or_insert(now);
        }
    }

    /// A caller waits for everything appended so far.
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
            let company = self.company.filter(|company| pending.urgent < company.records);
            return match company {
                Some(company) if now < company.until => WriterStep::WaitUntil(company.until),
                _ => WriterStep::Write,
            };
        }
        let BatchPolicy { linger, grace, spared, .. } = self.policy;
        let patience = if self.backed { linger + grace } else { linger };
        let needed = pending.waiting_since.map(|since| since + patience);
        let spared = pending.spared_since.map(|since| since + spared);
        match needed.into_iter().chain(spared).min() {
            None => WriterStep::Idle,
            Some(deadline) if deadline <= now => WriterStep::Write,
            Some(deadline) => WriterStep::WaitUntil(deadline),
        }
    }

    /// The writer starts on records up to `last`. If `rest_bytes` remain, because they do not fit
    /// the frame, they follow without lingering: they have waited long enough.
    pub fn started(&mut self, now: Instant, last: WriteSeq, rest_bytes: u64) {
        assert!(self.in_flight.is_none(), "a second fsync while one is in flight");
        assert!(self.durable.0 < last, "fsync for {last}, which is durable");
        let urgent = self.pending.map_or(0, |pending| pending.urgent);
        self.pending = (0 < rest_bytes).then_some(Pending {
            waiting_since: Some(now),
            spared_since: None,
            bytes: rest_bytes,
            urgent: 0,
            release: true,
        });
        self.in_flight = Some(InFlight { last, since: now, urgent });
    }

    /// The running fsync returned success.
    pub fn finished(&mut self, now: Instant) -> Durable {
        let Some(in_flight) = self.in_flight.take() else {
            unreachable!("an fsync returned that this batcher never started");
        };
        let took = now.saturating_duration_since(in_flight.since);
        let waiting = self.pending.map_or(0, |pending| pending.urgent);
        self.company = Some(Company {
            records: (in_flight.urgent + waiting) / 2,
            until: now + COMPANY_WAIT_MAX.min(took / 4),
        });
        self.durable = Durable(in_flight.last);
        self.durable
    }

    /// The newest proof there is.
    pub const fn durable(&self) -> Durable {
        self.durable
    }

    /// Whether an fsync is running.
    pub const fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Whether nothing waits for an fsync to start.
    pub const fn is_empty(&self) -> bool {
        self.pending.is_none()
    }

    /// Bytes that no started write covers.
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
    const SPARED: Duration = Duration::from_secs(5);

    fn batcher() -> Batcher {
        Batcher::new(BatchPolicy { linger: LINGER, grace: GRACE, spared: SPARED, bytes_max: 100 })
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
    fn urgent_record_is_written_at_once_and_takes_everything_along() {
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
    fn records_that_ride_along_never_cause_a_barrier_and_do_not_start_the_linger() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::RideAlong);
        assert_eq!(batcher.step(start + LINGER * 100), WriterStep::Idle);

        batcher.accepted(start + LINGER, 10, Urgency::Lease);
        assert_eq!(batcher.step(start + LINGER), WriterStep::WaitUntil(start + LINGER * 2));
    }

    #[test]
    fn flush_releases_what_only_rides_along() {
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
    fn record_appended_during_a_barrier_is_not_released_by_it() {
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
    fn who_was_answered_with_others_is_waited_for_a_moment() {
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
            "for two more of the six"
        );
        append(&mut batcher, 1);
        assert_eq!(batcher.step(end), WriterStep::WaitUntil(end + moment));
        assert_eq!(batcher.step(end + moment), WriterStep::Write);
        append(&mut batcher, 1);
        assert_eq!(batcher.step(end), WriterStep::Write);

        batcher.started(end, seq(9), 0);
        append(&mut batcher, 3);
        assert_eq!(batcher.finished(end + took).upto(), seq(9));
        assert_eq!(batcher.step(end + took), WriterStep::Write, "as many came meanwhile");
    }

    #[test]
    fn lone_client_and_whoever_comes_late_wait_for_nobody_and_a_flush_neither() {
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
        assert_eq!(batcher.step(later), WriterStep::WaitUntil(later + COMPANY_WAIT_MAX));
        assert_eq!(batcher.step(later + COMPANY_WAIT_MAX), WriterStep::Write);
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
    fn card_that_others_stand_in_for_waits_a_little_longer_for_their_word() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER + GRACE));
        assert_eq!(batcher.step(start + LINGER + GRACE), WriterStep::Write, "no word came");

        batcher.accepted(start, 10, Urgency::Urgent);
        assert_eq!(batcher.step(start), WriterStep::Write, "nothing urgent waits for anybody");
    }

    #[test]
    fn what_others_have_waits_for_something_urgent_but_not_for_ever() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        let word = start + LINGER;
        batcher.committed(word, None);
        assert_eq!(batcher.step(word), WriterStep::WaitUntil(word + SPARED));

        // The next ones have their own time, and do not prolong that of the first.
        let next = word + SPARED / 2;
        batcher.accepted(next, 10, Urgency::Lease);
        assert_eq!(batcher.step(next), WriterStep::WaitUntil(next + LINGER + GRACE));
        batcher.committed(next + LINGER, None);
        assert_eq!(batcher.step(next + LINGER), WriterStep::WaitUntil(word + SPARED));
        assert_eq!(batcher.step(word + SPARED), WriterStep::Write);

        batcher.accepted(next, 10, Urgency::Urgent);
        batcher.committed(next, None);
        assert_eq!(batcher.step(next), WriterStep::Write, "what was released stays released");
    }

    #[test]
    fn what_arrives_while_the_word_is_on_its_way_waits_for_its_own() {
        let start = Instant::now();
        let (late, word) = (start + LINGER, start + LINGER + GRACE / 2);
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.accepted(late, 10, Urgency::Lease);
        batcher.committed(word, Some(start));
        assert_eq!(
            batcher.step(word),
            WriterStep::WaitUntil(start + LINGER + GRACE),
            "of older ones"
        );
        batcher.committed(word, Some(late));
        assert_eq!(batcher.step(word), WriterStep::WaitUntil(late + LINGER + GRACE));
        batcher.committed(late + LINGER, None);
        assert_eq!(batcher.step(late + LINGER), WriterStep::WaitUntil(word + SPARED));
    }

    #[test]
    fn card_is_needed_at_once_when_the_others_are_no_majority_any_more() {
        let start = Instant::now();
        let mut batcher = backed();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.set_backed(false);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER), "as without others");

        batcher.set_backed(true);
        batcher.committed(start, None);
        batcher.set_backed(false);
        assert_eq!(batcher.step(start), WriterStep::Write);
    }

    #[test]
    fn word_of_a_majority_that_may_need_this_card_changes_nothing() {
        let start = Instant::now();
        let mut batcher = batcher();
        batcher.accepted(start, 10, Urgency::Lease);
        batcher.committed(start, None);
        assert_eq!(batcher.step(start), WriterStep::WaitUntil(start + LINGER));
    }

    #[test]
    fn stall_is_measured_from_the_start_of_the_running_barrier() {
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
