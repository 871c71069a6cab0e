//! Detects that no quorum of the voters responds, so that writes are blocked, and reports which
//! voters are missing.
//!
//! Raft's own state does not show this. A partitioned leader remains the leader, because openraft
//! has no reason to end its term. On a follower that has lost contact, openraft reports the old
//! leader until a new one is elected. Writes are blocked in both cases. Both nodes therefore query
//! the other voters once a second; the leader uses its regular probe.
//!
//! [`Ear`] evaluates the responses, and [`Node::silence`] publishes the result.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::Instant as _;
use tokio::sync::watch;

use crate::change::PROBE;
use crate::quorum::majority;
use crate::transport::{CallError, Method};
use crate::{Node, Role, Status};
use k3s_server_base::types::NodeId;

/// The minimum time without a quorum before the loss is reported. An election with the default
/// timeouts, or a pause of a busy board, can take this long.
const PATIENCE_MIN: Duration = Duration::from_secs(4);

/// A loss of the quorum, during which writes are blocked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLoss {
    /// The start of the quorum loss.
    pub since: Instant,
    /// The voters that do not respond. If the set is empty, all voters respond but have not elected
    /// a leader yet.
    pub silent: BTreeSet<NodeId>,
}

/// Decides from the results of probes whether the quorum is lost.
#[derive(Debug)]
struct Ear {
    since: Option<Instant>,
    patience: Duration,
}

impl Ear {
    /// Records that the voters in `there` have responded, and returns the quorum loss once it has
    /// lasted for the timeout. `led` is true if there is a leader, even one without followers.
    fn hear(
        &mut self,
        now: Instant,
        voters: &BTreeSet<NodeId>,
        there: &BTreeSet<NodeId>,
        led: bool,
    ) -> Option<QuorumLoss> {
        let silent: BTreeSet<NodeId> = voters.difference(there).copied().collect();
        if led && majority(voters.len()) <= voters.len() - silent.len() {
            self.since = None;
            return None;
        }
        let since = *self.since.get_or_insert(now);
        (self.patience <= now.saturating_duration_since(since))
            .then_some(QuorumLoss { since, silent })
    }
}

/// Tracks which voters have stopped responding.
#[derive(Debug)]
pub(crate) struct Silences {
    ear: Mutex<Ear>,
    now: watch::Sender<Option<QuorumLoss>>,
    /// The time without leader contact after which a follower starts an election.
    leader_silent_max: Duration,
}

impl Silences {
    pub(crate) fn new(leader_silent_max: Duration) -> Self {
        let ear = Ear { since: None, patience: PATIENCE_MIN.max(leader_silent_max) };
        Self { ear: Mutex::new(ear), now: watch::Sender::new(None), leader_silent_max }
    }
}

impl Node {
    /// Subscribes to the quorum state. The value is `Some` while writes are blocked because there
    /// is no quorum.
    pub fn silence(&self) -> watch::Receiver<Option<QuorumLoss>> {
        self.silences().now.subscribe()
    }

    /// Records that `voters` were probed, and that those in `there` responded.
    pub(crate) fn hear(&self, voters: &BTreeSet<NodeId>, there: &BTreeSet<NodeId>, led: bool) {
        let silences = self.silences();
        let mut ear = silences.ear.lock().unwrap_or_else(PoisonError::into_inner);
        let heard = ear.hear(self.env().clock.now(), voters, there, led);
        silences.now.send_if_modified(|now| {
            let news = *now != heard;
            *now = heard;
            news
        });
    }

    /// Returns the time since the last contact with a leader, or `None` if this node is stopping.
    pub(crate) async fn leader_silent_for(&self) -> Option<Duration> {
        let look = self.raft().with_raft_state(|state| state.vote_last_modified());
        let heard = look.await.ok()?;
        Some(heard.map_or(Duration::ZERO, |heard| heard.elapsed()))
    }

    /// Runs the periodic check of a node that is not the leader. Queries the other voters if this
    /// node has no contact with a leader, and updates the state of the quorum and of the links.
    pub(crate) async fn look_for_a_leader(&self, status: &Status) {
        let voters: BTreeSet<NodeId> =
            status.members.iter().filter(|one| !one.learner).map(|one| one.id).collect();
        let silent_max = self.silences().leader_silent_max;
        let led = status.leader.is_some()
            && self.leader_silent_for().await.is_none_or(|silent| silent < silent_max);
        if led || status.role == Role::Learner || voters.is_empty() {
            self.hear(&voters, &voters, true);
            match status.leader.filter(|_| led) {
                Some(leader) => self.check_links_to(leader, status).await,
                None => self.check_links_from(std::iter::empty()),
            }
            return;
        }
        let others = status.members.iter().filter(|one| !one.learner && one.id != self.id());
        let answers = others.map(|member| {
            // Any request without side effects would serve as a probe.
            let call = self.transport().call(member, Method::ReadIndex, Bytes::new(), PROBE);
            async move {
                let answer = tokio::time::timeout(PROBE, call).await;
                let is_there = matches!(answer, Ok(Ok(_) | Err(CallError::Refused(_))));
                is_there.then_some((member.id, matches!(answer, Ok(Ok(_)))))
            }
        });
        let answers: Vec<(NodeId, bool)> = join_all(answers).await.into_iter().flatten().collect();
        // Only a leader with a quorum confirms a read.
        self.check_links_from(answers.iter().filter(|(_, leads)| *leads).map(|(id, _)| *id));
        let there = answers.iter().map(|(id, _)| *id).chain([self.id()]).collect();
        self.hear(&voters, &there, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ear() -> Ear {
        Ear { since: None, patience: PATIENCE_MIN }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    /// The columns are the nodes that respond, whether there is a leader, and the nodes that are
    /// reported as missing after the timeout. `None` means that writes continue.
    #[test]
    fn writes_wait_when_no_majority_answers_and_when_nobody_leads() {
        let start = Instant::now();
        for (there, led, expected) in [
            (&[1, 2, 3][..], true, None),
            (&[1, 2], true, None),
            (&[1], true, Some(&[2, 3][..])),
            (&[1, 2, 3], false, Some(&[])),
            (&[1, 2], false, Some(&[3])),
            (&[1], false, Some(&[2, 3])),
        ] {
            let mut ear = ear();
            let voters = ids(&[1, 2, 3]);
            assert_eq!(ear.hear(start, &voters, &ids(there), led), None, "not at once");
            let heard = ear.hear(start + PATIENCE_MIN, &voters, &ids(there), led);
            let expected = expected.map(|silent| QuorumLoss { since: start, silent: ids(silent) });
            assert_eq!(heard, expected, "{there:?} {led}");
        }
    }

    #[test]
    fn silence_begins_anew_when_somebody_was_heard_in_between() {
        let (start, voters) = (Instant::now(), ids(&[1, 2, 3]));
        let mut ear = ear();
        ear.hear(start, &voters, &ids(&[1]), true);
        ear.hear(start + PATIENCE_MIN / 2, &voters, &ids(&[1, 3]), true);
        assert_eq!(ear.hear(start + PATIENCE_MIN, &voters, &ids(&[1]), true), None);
        assert!(ear.hear(start + 2 * PATIENCE_MIN, &voters, &ids(&[1]), true).is_some());
    }

    #[test]
    fn lone_server_misses_nobody() {
        let (mut ear, now) = (ear(), Instant::now());
        assert_eq!(ear.hear(now, &ids(&[1]), &ids(&[1]), true), None);
    }
}
