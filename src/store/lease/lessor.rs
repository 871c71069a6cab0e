//! The timers of leases; see the module documentation of [`crate::lease`].

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use k3s_server_base::types::LeaseId;

/// The lessor's intervals.
#[derive(Clone, Copy, Debug)]
pub struct LessorSettings {
    /// The interval at which the remaining time of a long lease is written to the log.
    pub checkpoint_interval: Duration,
    /// The time after which a revocation without a result is retried.
    pub revoke_retry: Duration,
}

impl Default for LessorSettings {
    fn default() -> Self {
        Self { checkpoint_interval: Duration::from_mins(5), revoke_retry: Duration::from_secs(3) }
    }
}

/// The reason why a lease was not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewError {
    /// This node is not the leader.
    NotLeader,
    /// There is no such lease.
    NotFound,
    /// The lease has expired and is being revoked. The caller should wait for the revocation.
    Expired,
    /// The caller must write a checkpoint of zero, and then retry.
    ClearCheckpoint,
    /// A checkpoint that would override the renewal is being written. The caller must wait until
    /// that has ended.
    CheckpointUnderWay,
}

/// The replicated state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicatedLease {
    /// The id of the lease.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl_secs: i64,
    /// The remaining seconds at the last checkpoint, or 0 if there was none.
    pub checkpoint_secs: i64,
}

/// The leader's view of a lease's TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted TTL in seconds.
    pub ttl_secs: i64,
    /// The remaining whole seconds, or 0 if the lease has expired.
    pub remaining_secs: i64,
}

/// The state of a lease checkpoint that this leader proposed and the store does not show yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointWrite {
    /// No checkpoint is outstanding.
    No,
    /// The checkpoint's proposal is in progress.
    UnderWay,
    /// The outcome is unknown: it may be applied later, or never.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct State {
    ttl_secs: i64,
    /// The remaining seconds in the last applied checkpoint; 0 if there is none.
    checkpoint_secs: i64,
    written: CheckpointWrite,
    /// The expiry time, which only the leader knows.
    expires: Option<Instant>,
    /// The time at which the next checkpoint is due.
    checkpoint_due: Option<Instant>,
    /// The time at which the revocation in progress may be retried.
    revoking_until: Option<Instant>,
}

/// The table of all leases. On the leader, it also tracks when they expire.
#[derive(Debug)]
pub struct Lessor {
    settings: LessorSettings,
    leader: bool,
    leases: HashMap<LeaseId, State>,
    expiries: BTreeSet<(Instant, LeaseId)>,
    checkpoints: BTreeSet<(Instant, LeaseId)>,
}

impl Lessor {
    /// Creates an empty lessor in the follower role.
    pub fn new(settings: LessorSettings) -> Self {
        Self {
            settings,
            leader: false,
            leases: HashMap::new(),
            expiries: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
        }
    }

    /// Replaces all leases with those from the store, at startup and after a snapshot. On the
    /// leader, their timers restart.
    pub fn restore(&mut self, now: Instant, records: impl IntoIterator<Item = ReplicatedLease>) {
        self.leases.clear();
        self.expiries.clear();
        self.checkpoints.clear();
        for record in records {
            self.leases.insert(record.id, State::new(record.ttl_secs, record.checkpoint_secs));
            if self.leader {
                self.start_clock(now, record.id, Duration::ZERO);
            }
        }
    }

    /// Records that a grant was applied.
    pub fn granted(&mut self, now: Instant, id: LeaseId, ttl_secs: i64) {
        self.revoked(id);
        self.leases.insert(id, State::new(ttl_secs, 0));
        if self.leader {
            self.start_clock(now, id, Duration::ZERO);
        }
    }

    /// Records that a revocation was applied.
    pub fn revoked(&mut self, id: LeaseId) {
        if let Some(state) = self.leases.remove(&id) {
            self.unschedule(id, &state);
        }
    }

    /// Records that a checkpoint was applied. The next leader starts from it, but a running timer
    /// is not affected. The exception is a checkpoint of zero, which precedes a renewal and
    /// restores the full TTL, because a new leader may have started its timer from the previous
    /// checkpoint.
    pub fn checkpointed(&mut self, now: Instant, id: LeaseId, remaining_secs: i64) {
        if let Some(state) = self.leases.get_mut(&id) {
            state.checkpoint_secs = remaining_secs;
            // A leader clears a checkpoint only while it has none in progress, so this one follows
            // all that it has written.
            if remaining_secs == 0 {
                state.written = CheckpointWrite::No;
                if self.leader {
                    self.start_clock(now, id, Duration::ZERO);
                    return;
                }
            }
            self.schedule_checkpoint(now, id);
        }
    }

    /// Records the end of the checkpoint proposals that [`Lessor::take_checkpoints`] returned. If
    /// `applied` is false, their outcome is unknown.
    pub fn checkpoints_ended(&mut self, ids: impl IntoIterator<Item = LeaseId>, applied: bool) {
        for id in ids {
            if let Some(state) = self.leases.get_mut(&id)
                && state.written == CheckpointWrite::UnderWay
            {
                state.written =
                    if applied { CheckpointWrite::No } else { CheckpointWrite::Unknown };
            }
        }
    }

    /// Starts all timers because this node has become the leader. Each lease gets `extend` of extra
    /// time, so that clients that could not reach the old leader can renew it.
    pub fn promote(&mut self, now: Instant, extend: Duration) {
        self.leader = true;
        let ids: Vec<LeaseId> = self.leases.keys().copied().collect();
        for id in ids {
            self.start_clock(now, id, extend);
        }
    }

    /// Stops all timers because this node is no longer the leader.
    pub fn demote(&mut self) {
        self.leader = false;
        self.expiries.clear();
        self.checkpoints.clear();
        for state in self.leases.values_mut() {
            state.expires = None;
            state.checkpoint_due = None;
            state.revoking_until = None;
            // An outstanding checkpoint is resolved before this node leads again, because a leader
            // first applies its whole log.
            state.written = CheckpointWrite::No;
        }
    }

    /// Returns whether this lessor is in the leader role, in which its timers run.
    pub const fn leads(&self) -> bool {
        self.leader
    }

    /// Restarts a lease's timer, and returns its TTL in seconds.
    pub fn renew(&mut self, now: Instant, id: LeaseId) -> Result<i64, RenewError> {
        if !self.leader {
            return Err(RenewError::NotLeader);
        }
        let Some(state) = self.leases.get(&id) else { return Err(RenewError::NotFound) };
        if state.expires.is_some_and(|expires| expires <= now) {
            return Err(RenewError::Expired);
        }
        match state.written {
            CheckpointWrite::UnderWay => return Err(RenewError::CheckpointUnderWay),
            CheckpointWrite::Unknown => return Err(RenewError::ClearCheckpoint),
            CheckpointWrite::No if 0 < state.checkpoint_secs => {
                return Err(RenewError::ClearCheckpoint);
            }
            CheckpointWrite::No => {}
        }
        let ttl_secs = state.ttl_secs;
        self.start_clock(now, id, Duration::ZERO);
        Ok(ttl_secs)
    }

    /// Returns a lease's TTL and remaining time, or `None` if it does not exist or this node is not
    /// the leader.
    pub fn lease(&self, now: Instant, id: LeaseId) -> Option<Lease> {
        let state = self.leases.get(&id)?;
        let left = state.expires?.saturating_duration_since(now);
        let remaining_secs = i64::try_from(left.as_secs()).unwrap_or(i64::MAX);
        Some(Lease { ttl_secs: state.ttl_secs, remaining_secs })
    }

    /// Returns whether a lease exists. This also works on a follower.
    pub fn exists(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the number of leases.
    pub fn count(&self) -> usize {
        self.leases.len()
    }

    /// Returns the ids of all leases, ordered by expiry on the leader and by id on a follower.
    pub fn leases(&self) -> Vec<LeaseId> {
        let mut all: Vec<_> = self.leases.iter().map(|(id, s)| (s.expires, *id)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns up to `count` expired leases, oldest first. A lease is returned at most once per
    /// `revoke_retry`.
    pub fn take_expired(&mut self, now: Instant, count: usize) -> Vec<LeaseId> {
        let retry = later(now, self.settings.revoke_retry);
        let mut out = Vec::new();
        for (expires, id) in &self.expiries {
            if now < *expires || out.len() == count {
                break;
            }
            let Some(state) = self.leases.get_mut(id) else { continue };
            if state.revoking_until.is_none_or(|until| until <= now) {
                state.revoking_until = Some(retry);
                out.push(*id);
            }
        }
        out
    }

    /// Records that a revocation failed, so that the lease is returned again after `revoke_retry`.
    pub fn revoke_failed(&mut self, now: Instant, id: LeaseId) {
        let retry = later(now, self.settings.revoke_retry);
        if let Some(state) = self.leases.get_mut(&id) {
            state.revoking_until = Some(retry);
        }
    }

    /// Returns up to `count` leases that are due for a checkpoint, with their remaining seconds.
    /// These are rounded up, so that no lease expires early. The caller must then call
    /// [`Lessor::checkpoints_ended`].
    pub fn take_checkpoints(&mut self, now: Instant, count: usize) -> Vec<(LeaseId, i64)> {
        let due: Vec<LeaseId> = self
            .checkpoints
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(count)
            .map(|(_, id)| *id)
            .collect();
        let mut out = Vec::new();
        for id in due {
            self.schedule_checkpoint(now, id);
            let Some(state) = self.leases.get_mut(&id) else { continue };
            let Some(expires) = state.expires else { continue };
            let remaining_secs = round_up(expires.saturating_duration_since(now));
            if 0 < remaining_secs
                && remaining_secs < state.ttl_secs
                && state.written == CheckpointWrite::No
            {
                state.written = CheckpointWrite::UnderWay;
                out.push((id, remaining_secs));
            }
        }
        out
    }

    /// Returns the time of the next expiry, checkpoint or retry.
    pub fn wake_at(&self) -> Option<Instant> {
        let mut expiry: Option<Instant> = None;
        for (expires, id) in &self.expiries {
            // The set is sorted by expiry, so no later lease can be due earlier.
            if expiry.is_some_and(|at| at <= *expires) {
                break;
            }
            let until = self.leases.get(id).and_then(|state| state.revoking_until);
            let at = until.map_or(*expires, |until| until.max(*expires));
            expiry = Some(expiry.map_or(at, |other| other.min(at)));
        }
        let checkpoint = self.checkpoints.first().map(|(at, _)| *at);
        [expiry, checkpoint].into_iter().flatten().min()
    }

    fn start_clock(&mut self, now: Instant, id: LeaseId, extend: Duration) {
        let Some(state) = self.leases.get_mut(&id) else { return };
        if let Some(expires) = state.expires {
            self.expiries.remove(&(expires, id));
        }
        let expires = later(later(now, seconds(state.left_secs())), extend);
        state.expires = Some(expires);
        state.revoking_until = None;
        self.expiries.insert((expires, id));
        self.schedule_checkpoint(now, id);
    }

    fn schedule_checkpoint(&mut self, now: Instant, id: LeaseId) {
        let Some(state) = self.leases.get_mut(&id) else { return };
        if let Some(due) = state.checkpoint_due.take() {
            self.checkpoints.remove(&(due, id));
        }
        if self.leader && self.settings.checkpoint_interval < seconds(state.left_secs()) {
            let due = later(now, self.settings.checkpoint_interval);
            state.checkpoint_due = Some(due);
            self.checkpoints.insert((due, id));
        }
    }

    fn unschedule(&mut self, id: LeaseId, state: &State) {
        if let Some(expires) = state.expires {
            self.expiries.remove(&(expires, id));
        }
        if let Some(due) = state.checkpoint_due {
            self.checkpoints.remove(&(due, id));
        }
    }
}

impl State {
    const fn new(ttl_secs: i64, checkpoint_secs: i64) -> Self {
        Self {
            ttl_secs,
            checkpoint_secs,
            written: CheckpointWrite::No,
            expires: None,
            checkpoint_due: None,
            revoking_until: None,
        }
    }

    /// Returns the number of seconds with which a new timer starts.
    const fn left_secs(&self) -> i64 {
        if 0 < self.checkpoint_secs { self.checkpoint_secs } else { self.ttl_secs }
    }
}

fn seconds(secs: i64) -> Duration {
    Duration::from_secs(u64::try_from(secs).unwrap_or(0))
}

fn round_up(left: Duration) -> i64 {
    let whole = left.as_secs() + u64::from(0 < left.subsec_nanos());
    i64::try_from(whole).unwrap_or(i64::MAX)
}

/// Returns `now + wait`, or a time a century from now if the sum would overflow.
fn later(now: Instant, wait: Duration) -> Instant {
    const CENTURY: Duration = Duration::from_hours(36500 * 24);
    now.checked_add(wait).unwrap_or_else(|| now + CENTURY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: LeaseId = LeaseId::new(1);
    const B: LeaseId = LeaseId::new(2);
    const RETRY: Duration = Duration::from_secs(3);

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn leader(now: Instant) -> Lessor {
        let mut lessor = Lessor::new(LessorSettings::default());
        lessor.promote(now, Duration::ZERO);
        lessor
    }

    #[test]
    fn lease_expires_at_its_ttl_and_not_a_nanosecond_before() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 10);
        let end = start + secs(10);
        assert_eq!(lessor.wake_at(), Some(end));
        assert!(lessor.take_expired(end - Duration::from_nanos(1), 9).is_empty());
        assert_eq!(lessor.take_expired(end, 9), [A]);
    }

    #[test]
    fn renewal_restarts_the_ttl() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 10);
        assert_eq!(lessor.renew(start + secs(9), A), Ok(10));
        assert!(lessor.take_expired(start + secs(18), 9).is_empty());
        assert_eq!(lessor.take_expired(start + secs(19), 9), [A]);
        assert_eq!(lessor.renew(start + secs(19), A), Err(RenewError::Expired));
        assert_eq!(lessor.renew(start, B), Err(RenewError::NotFound));
    }

    #[test]
    fn only_one_revocation_is_in_progress_and_a_lost_one_is_retried() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 10);
        lessor.granted(start, B, 10);
        let end = start + secs(10);
        assert_eq!(lessor.take_expired(end, 1), [A]);
        assert_eq!(lessor.take_expired(end, 9), [B]);
        assert!(lessor.take_expired(end, 9).is_empty());
        lessor.revoked(B);
        assert_eq!(lessor.wake_at(), Some(end + RETRY));
        assert_eq!(lessor.take_expired(end + RETRY, 9), [A]);
        lessor.revoke_failed(end + secs(5), A);
        assert!(lessor.take_expired(end + secs(7), 9).is_empty());
        assert_eq!(lessor.take_expired(end + secs(8), 9), [A]);
        lessor.revoked(A);
        assert_eq!(lessor.wake_at(), None);
    }

    #[test]
    fn lease_waiting_for_its_revocation_does_not_hide_the_next_one() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 10);
        lessor.granted(start, B, 11);
        assert_eq!(lessor.take_expired(start + secs(10), 9), [A]);
        assert_eq!(lessor.wake_at(), Some(start + secs(11)));
    }

    #[test]
    fn follower_expires_nothing_and_a_new_leader_starts_every_lease_afresh() {
        let start = Instant::now();
        let mut lessor = Lessor::new(LessorSettings::default());
        lessor.granted(start, A, 10);
        assert_eq!(lessor.renew(start, A), Err(RenewError::NotLeader));
        assert_eq!((lessor.wake_at(), lessor.lease(start, A)), (None, None));

        let later = start + secs(1_000);
        lessor.promote(later, secs(2));
        assert!(lessor.take_expired(later + secs(11), 9).is_empty());
        lessor.demote();
        assert!(lessor.take_expired(later + secs(99), 9).is_empty());
        lessor.promote(later, secs(2));
        assert_eq!(lessor.take_expired(later + secs(12), 9), [A]);
    }

    #[test]
    fn long_lease_is_checkpointed_and_the_next_leader_starts_there() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 1_000);
        lessor.granted(start, B, 300);
        assert!(lessor.take_checkpoints(start + secs(299), 9).is_empty());
        let now = start + Duration::from_millis(300_001);
        assert_eq!(lessor.take_checkpoints(now, 9), [(A, 700)]);
        assert!(lessor.take_checkpoints(now, 9).is_empty());
        lessor.checkpointed(now, A, 700);
        lessor.checkpoints_ended([A], true);

        let mut next = Lessor::new(LessorSettings::default());
        next.restore(now, [ReplicatedLease { id: A, ttl_secs: 1_000, checkpoint_secs: 700 }]);
        next.promote(now, Duration::ZERO);
        let left = Lease { ttl_secs: 1_000, remaining_secs: 700 };
        assert_eq!(next.lease(now, A), Some(left));
        assert_eq!(lessor.lease(now, A).map(|lease| lease.remaining_secs), Some(699));
    }

    #[test]
    fn checkpoint_is_cleared_before_a_renewal_counts() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 1_000);
        lessor.checkpointed(start, A, 400);
        assert_eq!(lessor.renew(start, A), Err(RenewError::ClearCheckpoint));
        lessor.checkpointed(start, A, 0);
        assert_eq!(lessor.renew(start, A), Ok(1_000));
    }

    /// A leader that was killed after a renewal starts its timers before it has applied the end of
    /// its log. It must not keep the time of the older checkpoint, because the renewal promised the
    /// full TTL.
    #[test]
    fn renewal_applied_after_promotion_restores_the_full_ttl() {
        let start = Instant::now();
        let mut lessor = Lessor::new(LessorSettings::default());
        lessor.restore(start, [ReplicatedLease { id: A, ttl_secs: 400, checkpoint_secs: 100 }]);
        lessor.promote(start, Duration::ZERO);
        assert!(lessor.take_expired(start + secs(99), 9).is_empty());
        lessor.checkpointed(start + secs(1), A, 0);
        assert!(lessor.take_expired(start + secs(400), 9).is_empty());
        assert_eq!(lessor.take_expired(start + secs(401), 9), [A]);
    }

    #[test]
    fn renewal_waits_for_a_pending_checkpoint_and_clears_one_with_unknown_outcome() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 1_000);
        let now = start + secs(301);
        assert_eq!(lessor.take_checkpoints(now, 9), [(A, 699)]);
        assert_eq!(lessor.renew(now, A), Err(RenewError::CheckpointUnderWay));
        // Its outcome is unknown.
        lessor.checkpoints_ended([A], false);
        assert_eq!(lessor.renew(now, A), Err(RenewError::ClearCheckpoint));
        assert!(lessor.take_checkpoints(now + secs(301), 9).is_empty(), "one at a time");
        lessor.checkpointed(now, A, 699);
        assert_eq!(lessor.renew(now, A), Err(RenewError::ClearCheckpoint));
        lessor.checkpointed(now, A, 0);
        assert_eq!(lessor.renew(now, A), Ok(1_000));

        let now = now + secs(301);
        assert_eq!(lessor.take_checkpoints(now, 9), [(A, 699)]);
        lessor.checkpointed(now, A, 699);
        lessor.checkpoints_ended([A], true);
        assert_eq!(lessor.renew(now, A), Err(RenewError::ClearCheckpoint));
        lessor.demote();
        lessor.promote(now, Duration::ZERO);
        assert_eq!(lessor.renew(now, A), Err(RenewError::ClearCheckpoint), "it is in the store");
    }

    #[test]
    fn largest_ttl_does_not_overflow_the_clock() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, k3s_server_base::limits::LEASE_TTL_SECS_MAX);
        lessor.granted(start, B, i64::MAX);
        lessor.granted(start, LeaseId::new(3), -5);
        assert_eq!(lessor.take_expired(start + secs(1), 9), [LeaseId::new(3)]);
        assert_eq!(lessor.leases().len(), 3);
    }

    #[test]
    fn granting_again_replaces_the_old_timer() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 10);
        lessor.granted(start, A, 50);
        assert!(lessor.take_expired(start + secs(10), 9).is_empty());
        assert_eq!(lessor.leases(), [A]);
    }

    #[test]
    fn list_is_ordered_by_what_expires_next() {
        let start = Instant::now();
        let mut lessor = leader(start);
        lessor.granted(start, A, 50);
        lessor.granted(start, B, 10);
        assert_eq!(lessor.leases(), [B, A]);
    }
}
