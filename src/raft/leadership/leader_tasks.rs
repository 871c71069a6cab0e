//! Decides on the leader's periodic tasks, such as promoting a learner, removing a learner that is
//! stuck, or transferring leadership.
//!
//! This is a state machine without I/O. [`super::lead`] passes it a view of the cluster once a
//! second, and performs each [`LeaderTask`] that it returns. `change` checks every membership
//! change again, against the same members, before it is proposed.
//!
//! # Invariants
//!
//! - Each learner is evaluated independently, so one that is stuck delays no other.
//! - The next leader completes a half-done change, and records a removal that was not recorded. It
//!   does so only after two consecutive checks, because another node may still be working on it.
//! - A short stall of the leader's card does not cause a leadership transfer, because the
//!   followers' cards keep committing entries and a transfer requires an election. Leadership is
//!   transferred before the node exits because of its hung card ([`limits::CARD_HUNG_EXIT`]), since
//!   the exit would cause a longer outage. It is transferred earlier if the pending writes use too
//!   much memory.
//! - A leader whose card is full transfers leadership to a voter with free space, because its own
//!   log would eventually block.
//! - A failed transfer is not retried immediately.
//! - A node that is recorded as retired is never promoted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::change::LAG_MAX;
use k3s_server_base::limits;
use k3s_server_base::types::{LogIndex, NodeId};

/// A member other than the leader, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    pub(crate) learner: bool,
    /// The member that this peer replaces.
    pub(crate) replaces: Option<NodeId>,
    /// The index of the last entry that the peer is known to have.
    pub(crate) matched: Option<LogIndex>,
    /// The time for which an fsync has been pending on the peer's card, or `None` if the peer does
    /// not respond.
    pub(crate) stalled: Option<Duration>,
    /// Whether the peer's card is full.
    pub(crate) full: bool,
    /// Whether the peer is about to stop.
    pub(crate) stopping: bool,
}

impl Peer {
    const fn is_alive(&self) -> bool {
        self.stalled.is_some()
    }

    /// Returns whether the peer could take over immediately from a leader whose log ends at `last`.
    pub(crate) fn can_lead(&self, last: LogIndex) -> bool {
        !self.stopping
            && self.stalled.is_some_and(|stalled| stalled < limits::CARD_SLOW)
            && self.has_caught_up(last)
    }

    pub(crate) fn has_caught_up(&self, last: LogIndex) -> bool {
        self.matched.is_some_and(|matched| last.get() <= matched.get() + LAG_MAX)
    }
}

/// The leader's view of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The last index of the leader's log.
    pub(crate) last_index: LogIndex,
    /// The time for which an fsync has been pending on the leader's own card.
    pub(crate) stalled: Duration,
    /// The number of log bytes that are waiting to be written to the leader's card.
    pub(crate) waiting_bytes: u64,
    /// Whether the leader's card is full.
    pub(crate) full: bool,
    /// Whether the membership is joint, which means that a change is half done.
    pub(crate) joint: bool,
    pub(crate) peers: Vec<Peer>,
    /// The nodes that have started at some time, are not members, and are not recorded as retired.
    pub(crate) unretired: BTreeSet<NodeId>,
    /// The members that are recorded as retired but have not been removed yet.
    pub(crate) retired_members: BTreeSet<NodeId>,
    /// The newest data format that all members can read, if it is newer than the current one.
    pub(crate) format_due: Option<u32>,
}

/// A maintenance task for the leader to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderTask {
    /// Complete the second step of a joint membership change.
    FinishChange,
    /// Transfer leadership to this voter.
    HandOver(NodeId),
    /// Promote this learner to a voter.
    Promote(NodeId),
    /// Promote a learner and remove the member that it replaces.
    Replace {
        /// The member to remove.
        old: NodeId,
        /// The learner to promote.
        new: NodeId,
    },
    /// Remove this learner, which has made no progress for the given time.
    GiveUp(NodeId, Duration),
    /// Record this former member as retired.
    Retire(NodeId),
    /// Remove this member, which is already recorded as retired.
    Evict(NodeId),
    /// Raise the cluster's data format to this version.
    RaiseFormat(u32),
}

/// The state that the leader keeps between checks. It is reset in every term.
#[derive(Clone, Debug)]
pub(crate) struct LeaderTasks {
    /// The time without a response after which a learner is removed.
    silent_max: Duration,
    joint_before: bool,
    unretired_before: BTreeSet<NodeId>,
    format_due_before: Option<u32>,
    handed_over_at: Option<Instant>,
    progress: BTreeMap<NodeId, Progress>,
}

/// A learner's log position, and the time at which it was reached.
#[derive(Clone, Copy, Debug)]
struct Progress {
    matched: Option<LogIndex>,
    moved_at: Instant,
    responded_at: Instant,
}

impl Default for LeaderTasks {
    fn default() -> Self {
        Self::new(limits::LEARNER_SILENT_MAX)
    }
}

impl LeaderTasks {
    pub(crate) const fn new(silent_max: Duration) -> Self {
        Self {
            silent_max,
            joint_before: false,
            unretired_before: BTreeSet::new(),
            format_due_before: None,
            handed_over_at: None,
            progress: BTreeMap::new(),
        }
    }

    /// Returns the tasks that are due now.
    pub(crate) fn decide(&mut self, now: Instant, view: &View) -> Vec<LeaderTask> {
        let mut tasks = Vec::new();
        tasks.extend(self.hand_over(now, view));
        let joint_before = std::mem::replace(&mut self.joint_before, view.joint);
        if view.joint {
            // No other membership change is possible until the joint membership is completed.
            tasks.extend(joint_before.then_some(LeaderTask::FinishChange));
            return tasks;
        }
        self.check_learners(now, view, &mut tasks);
        tasks.extend(view.retired_members.iter().copied().map(LeaderTask::Evict));
        let seen_twice = view.unretired.intersection(&self.unretired_before);
        tasks.extend(seen_twice.copied().map(LeaderTask::Retire));
        self.unretired_before.clone_from(&view.unretired);
        let due_before = std::mem::replace(&mut self.format_due_before, view.format_due);
        tasks.extend(
            view.format_due.filter(|due| due_before == Some(*due)).map(LeaderTask::RaiseFormat),
        );
        tasks
    }

    fn hand_over(&mut self, now: Instant, view: &View) -> Option<LeaderTask> {
        let hangs = limits::HAND_OVER_STALL <= view.stalled;
        let fills = limits::HAND_OVER_STALL_MIN <= view.stalled
            && limits::WAL_UNSYNCED_BYTES_MAX <= view.waiting_bytes;
        let tried = self.handed_over_at.is_some_and(|at| now < at + limits::HAND_OVER_COOLDOWN);
        if !(hangs || fills || view.full) || tried {
            return None;
        }
        let to = successor(view)?;
        self.handed_over_at = Some(now);
        Some(LeaderTask::HandOver(to))
    }

    fn check_learners(&mut self, now: Instant, view: &View, tasks: &mut Vec<LeaderTask>) {
        let stays = |peer: &&Peer| peer.learner && !view.retired_members.contains(&peer.id);
        let learners = || view.peers.iter().filter(stays);
        self.progress.retain(|id, _| learners().any(|learner| learner.id == *id));
        for learner in learners() {
            let progress = self.progress.entry(learner.id).or_insert(Progress {
                matched: learner.matched,
                moved_at: now,
                responded_at: now,
            });
            if learner.is_alive() {
                progress.responded_at = now;
            }
            if progress.matched != learner.matched || learner.has_caught_up(view.last_index) {
                *progress = Progress { matched: learner.matched, moved_at: now, ..*progress };
            }
            tasks.extend(task_for_learner(now, view, learner, *progress, self.silent_max));
        }
    }
}

fn task_for_learner(
    now: Instant,
    view: &View,
    learner: &Peer,
    progress: Progress,
    silent_max: Duration,
) -> Option<LeaderTask> {
    if learner.is_alive() && learner.has_caught_up(view.last_index) {
        return Some(match learner.replaces {
            Some(old) => LeaderTask::Replace { old, new: learner.id },
            None => LeaderTask::Promote(learner.id),
        });
    }
    let silent = now.saturating_duration_since(progress.responded_at);
    let stuck = now.saturating_duration_since(progress.moved_at);
    if silent_max <= silent {
        Some(LeaderTask::GiveUp(learner.id, silent))
    } else if limits::LEARNER_STUCK_MAX <= stuck {
        Some(LeaderTask::GiveUp(learner.id, stuck))
    } else {
        None
    }
}

/// Returns whether the followers form a quorum without the leader, and write entries without delay.
/// If so, the leader may postpone writing lease renewals to its own card (`wal::batch`).
pub(crate) fn is_backed(view: &View) -> bool {
    let voters = || view.peers.iter().filter(|peer| !peer.learner);
    let writes = |peer: &&Peer| {
        peer.stalled.is_some_and(|stalled| stalled <= limits::WAL_GRACE)
            && peer.has_caught_up(view.last_index)
    };
    !view.joint && crate::quorum::majority(voters().count() + 1) <= voters().filter(writes).count()
}

/// Returns the best successor: a voter that responds, whose card is not stalled, and whose log is
/// the longest. Returns `None` if there is no such voter, or if the leader's card is stalled and
/// the healthy followers are not a quorum, in which case an election would not help.
pub(crate) fn successor(view: &View) -> Option<NodeId> {
    let voters = || view.peers.iter().filter(|peer| !peer.learner);
    let healthy = |peer: &&Peer| peer.can_lead(view.last_index) && !(view.full && peer.full);

    let voter_count = voters().count() + 1;
    let healthy_count = voters().filter(healthy).count();
    if limits::HAND_OVER_STALL_MIN <= view.stalled
        && healthy_count < crate::quorum::majority(voter_count)
    {
        return None;
    }
    voters()
        .filter(healthy)
        .max_by_key(|peer| (peer.matched, std::cmp::Reverse(peer.id)))
        .map(|peer| peer.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: LogIndex = LogIndex::new(1_000);

    fn id(id: u64) -> NodeId {
        NodeId::new(id)
    }

    fn voter(number: u64) -> Peer {
        Peer {
            id: id(number),
            learner: false,
            replaces: None,
            matched: Some(LAST),
            stalled: Some(Duration::ZERO),
            full: false,
            stopping: false,
        }
    }

    fn learner(number: u64, matched: Option<u64>) -> Peer {
        Peer { learner: true, matched: matched.map(LogIndex::new), ..voter(number) }
    }

    fn dead(peer: Peer) -> Peer {
        Peer { stalled: None, ..peer }
    }

    fn view(peers: &[Peer]) -> View {
        View { last_index: LAST, peers: peers.to_vec(), ..View::default() }
    }

    fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn learner_is_promoted_when_it_has_caught_up_and_responds() {
        let start = Instant::now();
        for (peer, expected) in [
            (learner(2, Some(1_000)), vec![LeaderTask::Promote(id(2))]),
            (learner(2, Some(1_000 - LAG_MAX)), vec![LeaderTask::Promote(id(2))]),
            (learner(2, Some(999 - LAG_MAX)), vec![]),
            (learner(2, None), vec![]),
            (dead(learner(2, Some(1_000))), vec![]),
            (voter(2), vec![]),
            (
                Peer { replaces: Some(id(7)), ..learner(2, Some(1_000)) },
                vec![LeaderTask::Replace { old: id(7), new: id(2) }],
            ),
        ] {
            let decided = LeaderTasks::default().decide(start, &view(&[voter(3), peer.clone()]));
            assert_eq!(decided, expected, "{peer:?}");
        }
    }

    #[test]
    fn stuck_learner_is_removed_and_delays_no_other() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let silent = dead(learner(2, None));
        assert_eq!(tasks.decide(start, &view(std::slice::from_ref(&silent))), []);
        let other = learner(3, Some(1_000));
        let both = view(&[silent.clone(), other]);
        assert_eq!(tasks.decide(start + secs(60), &both), [LeaderTask::Promote(id(3))]);
        let late = start + limits::LEARNER_SILENT_MAX;
        let decided = tasks.decide(late, &view(&[silent]));
        assert_eq!(decided, [LeaderTask::GiveUp(id(2), limits::LEARNER_SILENT_MAX)]);
    }

    #[test]
    fn learner_that_progresses_or_receives_a_snapshot_is_kept() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let minutes = |minutes: u64| start + secs(60 * minutes);
        for minute in 0..60 {
            let moving = learner(2, Some(minute));
            assert_eq!(tasks.decide(minutes(minute), &view(&[moving])), [], "{minute}");
        }
        // The learner responds but makes no progress, as during a snapshot transfer. It gets a
        // longer timeout, but not an unlimited one.
        let stuck_view = view(&[learner(2, Some(59))]);
        let give_up = limits::LEARNER_STUCK_MAX;
        assert_eq!(tasks.decide(minutes(59) + give_up - secs(1), &stuck_view), []);
        let decided = tasks.decide(minutes(59) + give_up, &stuck_view);
        assert_eq!(decided, [LeaderTask::GiveUp(id(2), give_up)]);
    }

    #[test]
    fn caught_up_learner_never_times_out() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let ready = view(&[dead(voter(3)), learner(2, Some(1_000))]);
        for hour in 0..3 {
            let decided = tasks.decide(start + secs(3_600 * hour), &ready);
            assert_eq!(decided, [LeaderTask::Promote(id(2))]);
        }
    }

    #[test]
    fn leadership_is_transferred_for_a_hung_card_but_not_for_a_short_stall() {
        let start = Instant::now();
        let hand_over = |stalled, waiting_bytes| {
            let view = View { stalled, waiting_bytes, ..view(&[voter(2), voter(3)]) };
            LeaderTasks::default().decide(start, &view)
        };
        assert_eq!(hand_over(secs(12), 1 << 20), [], "the followers' cards cover the stall");
        assert_eq!(hand_over(limits::HAND_OVER_STALL, 0), [LeaderTask::HandOver(id(2))]);
        assert_eq!(
            hand_over(secs(4), limits::WAL_UNSYNCED_BYTES_MAX),
            [LeaderTask::HandOver(id(2))]
        );
        assert_eq!(hand_over(secs(2), limits::WAL_UNSYNCED_BYTES_MAX), []);
    }

    #[test]
    fn failed_transfer_is_retried_only_after_a_cooldown() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let hung = View { stalled: limits::HAND_OVER_STALL, ..view(&[voter(2), voter(3)]) };
        assert_eq!(tasks.decide(start, &hung), [LeaderTask::HandOver(id(2))]);
        assert_eq!(tasks.decide(start + secs(1), &hung), []);
        let rested = start + limits::HAND_OVER_COOLDOWN;
        assert_eq!(tasks.decide(rested, &hung), [LeaderTask::HandOver(id(2))]);
    }

    #[test]
    fn successor_is_the_voter_with_the_longest_log_and_a_responsive_card() {
        let behind =
            |number, by| Peer { matched: Some(LogIndex::new(1_000 - by)), ..voter(number) };
        let slow = |number| Peer { stalled: Some(limits::CARD_SLOW), ..voter(number) };
        let stopping = |peer| Peer { stopping: true, ..peer };
        let hung = limits::HAND_OVER_STALL;
        for (peers, stalled, expected) in [
            (vec![behind(2, 3), voter(3)], hung, Some(3)),
            (vec![voter(3), voter(2)], hung, Some(2)),
            (vec![slow(2), voter(3)], hung, None),
            (vec![slow(2), voter(3)], Duration::ZERO, Some(3)),
            (vec![dead(voter(2)), voter(3)], hung, None),
            (vec![stopping(voter(2)), voter(3)], Duration::ZERO, Some(3)),
            (vec![stopping(voter(2))], Duration::ZERO, None),
            (vec![dead(voter(2)), voter(3), voter(4), voter(5)], hung, Some(3)),
            (vec![voter(2), behind(3, LAG_MAX + 1)], Duration::ZERO, Some(2)),
            (vec![learner(2, Some(1_000))], Duration::ZERO, None),
            (vec![voter(2)], hung, None),
            (vec![voter(2)], Duration::ZERO, Some(2)),
            (vec![], Duration::ZERO, None),
        ] {
            let view = View { stalled, ..view(&peers) };
            assert_eq!(successor(&view), expected.map(id), "{peers:?} {stalled:?}");
        }
    }

    #[test]
    fn leader_is_backed_if_its_followers_are_a_quorum_without_stalls() {
        let behind = Peer { matched: Some(LogIndex::new(1)), ..voter(3) };
        let slow = Peer { stalled: Some(2 * limits::WAL_GRACE), ..voter(3) };
        for (peers, expected) in [
            (vec![], false),
            (vec![voter(2)], false),
            (vec![voter(2), learner(3, Some(1_000))], false),
            (vec![voter(2), voter(3)], true),
            (vec![voter(2), dead(voter(3))], false),
            (vec![voter(2), slow], false),
            (vec![voter(2), behind], false),
            (vec![voter(2), voter(3), voter(4)], true),
            (vec![voter(2), voter(3), voter(4), dead(voter(5))], true),
            (vec![voter(2), voter(3), dead(voter(4)), dead(voter(5))], false),
        ] {
            assert_eq!(is_backed(&view(&peers)), expected, "{peers:?}");
        }
        let joint = View { joint: true, ..view(&[voter(2), voter(3)]) };
        assert!(!is_backed(&joint), "there are two majorities");
    }

    #[test]
    fn format_that_all_members_read_is_raised_at_the_second_check() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let due = |format_due| View { format_due, ..view(&[voter(2), voter(3)]) };
        for (format_due, expected) in [
            (Some(2), vec![]),
            (Some(2), vec![LeaderTask::RaiseFormat(2)]),
            (Some(3), vec![]),
            (None, vec![]),
            (Some(3), vec![]),
            (Some(3), vec![LeaderTask::RaiseFormat(3)]),
        ] {
            assert_eq!(tasks.decide(start, &due(format_due)), expected, "{format_due:?}");
        }
        let joint = View { joint: true, ..due(Some(3)) };
        assert_eq!(tasks.decide(start, &joint), [], "the membership is joint");
    }

    #[test]
    fn incomplete_change_is_finished_at_the_second_check() {
        let (mut tasks, start) = (LeaderTasks::default(), Instant::now());
        let joint = View { joint: true, ..view(&[voter(2), learner(3, Some(1_000))]) };
        assert_eq!(tasks.decide(start, &joint), [], "another node may be completing the change");
        assert_eq!(tasks.decide(start, &joint), [LeaderTask::FinishChange], "and no promotion");
        let gone = View { unretired: [id(9)].into(), ..view(&[voter(2)]) };
        assert_eq!(tasks.decide(start, &gone), []);
        assert_eq!(tasks.decide(start, &gone), [LeaderTask::Retire(id(9))]);
        let back = View { retired_members: [id(2)].into(), ..view(&[voter(2)]) };
        assert_eq!(tasks.decide(start, &back), [LeaderTask::Evict(id(2))]);
        // The learner is recorded as retired but not yet removed, and now responds. It must rejoin
        // under a new id.
        let late = View { retired_members: [id(2)].into(), ..view(&[learner(2, Some(1_000))]) };
        assert_eq!(tasks.decide(start, &late), [LeaderTask::Evict(id(2))]);
    }
}
