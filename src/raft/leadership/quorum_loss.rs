//! Detects that no quorum of the voters responds, so that writes are blocked, and reports which
//! voters are missing.
//!
//! Raft's own state does not show this. A partitioned leader remains the leader, because openraft
//! has no reason to end its term. On a follower that has lost contact, openraft reports the old
//! leader until a new one is elected. Writes are blocked in both cases. Both nodes therefore query
//! the other voters once a second; the leader uses its regular probe.
//!
//! [`QuorumLossDetector`] evaluates the responses. [`Node::watch_quorum_loss`] has the result.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::Instant as _;
use tokio::sync::watch;

use crate::change::PROBE;
use crate::late_responses::LateResponses;
use crate::quorum::majority;
use crate::transport::{CallError, Method};
use crate::{Member, Node, Role, Status};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::types::NodeId;

/// The minimum time without a quorum before the loss is reported. An election with the default
/// timeouts, or a pause of a busy board, can take this long.
const TIMEOUT_MIN: Duration = Duration::from_secs(4);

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
struct QuorumLossDetector {
    since: Option<Instant>,
    loss_timeout: Duration,
}

impl QuorumLossDetector {
    /// Records that the voters in `responding` have responded, and returns the quorum loss once it
    /// has lasted for the timeout. `led` is true if there is a leader, even one without followers.
    fn record_probe(
        &mut self,
        now: Instant,
        voters: &BTreeSet<NodeId>,
        responding: &BTreeSet<NodeId>,
        led: bool,
    ) -> Option<QuorumLoss> {
        let silent: BTreeSet<NodeId> = voters.difference(responding).copied().collect();
        // A new member knows no voters until it has installed the snapshot.
        if voters.is_empty() || (led && majority(voters.len()) <= voters.len() - silent.len()) {
            self.since = None;
            return None;
        }
        let since = *self.since.get_or_insert(now);
        (self.loss_timeout <= now.saturating_duration_since(since))
            .then_some(QuorumLoss { since, silent })
    }
}

/// Tracks which voters have stopped responding.
#[derive(Debug)]
pub(crate) struct QuorumMonitor {
    detector: Mutex<QuorumLossDetector>,
    now: watch::Sender<Option<QuorumLoss>>,
    /// The time without leader contact after which a follower starts an election.
    leader_silent_max: Duration,
    late_queries: LateResponses<VoterRole>,
}

/// What a voter's response to a query shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterRole {
    LeadsQuorum,
    Other,
}

impl QuorumMonitor {
    pub(crate) fn new(leader_silent_max: Duration) -> Self {
        let detector =
            QuorumLossDetector { since: None, loss_timeout: TIMEOUT_MIN.max(leader_silent_max) };
        Self {
            detector: Mutex::new(detector),
            now: watch::Sender::new(None),
            leader_silent_max,
            late_queries: LateResponses::default(),
        }
    }
}

/// Whether the cluster had a leader during a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderPresence {
    /// There is a leader, even if it has no followers.
    Present,
    /// No leader is known.
    Absent,
}

impl Node {
    /// Subscribes to the quorum state. The value is `Some` while writes are blocked because there
    /// is no quorum.
    pub fn watch_quorum_loss(&self) -> watch::Receiver<Option<QuorumLoss>> {
        self.quorum_monitor().now.subscribe()
    }

    /// Records that `voters` were probed, and that those in `responding` responded.
    pub(crate) fn record_probe(
        &self,
        voters: &BTreeSet<NodeId>,
        responding: &BTreeSet<NodeId>,
        leader: LeaderPresence,
    ) {
        let led = leader == LeaderPresence::Present;
        let quorum_monitor = self.quorum_monitor();
        let mut detector = quorum_monitor.detector.lock().unwrap_or_else(PoisonError::into_inner);
        let latest = detector.record_probe(self.env().clock.now(), voters, responding, led);
        quorum_monitor.now.send_if_modified(|now| {
            let changed = *now != latest;
            *now = latest;
            changed
        });
    }

    /// Returns the time since the last contact with a leader, or `None` if this node is stopping.
    pub(crate) async fn leader_silent_for(&self) -> Option<Duration> {
        let query = self.raft().with_raft_state(|state| state.vote_last_modified());
        let latest = query.await.ok()?;
        Some(latest.map_or(Duration::ZERO, |latest| latest.elapsed()))
    }

    /// Runs the periodic check of a node that is not the leader. Queries the other voters if this
    /// node has no contact with a leader, and updates the state of the quorum and of the links.
    pub(crate) async fn check_leader_contact(&self, status: &Status) {
        let voters: BTreeSet<NodeId> =
            status.members.iter().filter(|one| !one.learner).map(|one| one.id).collect();
        let silent_max = self.quorum_monitor().leader_silent_max;
        let has_contact = status.leader.is_some()
            && self.leader_silent_for().await.is_none_or(|silent| silent < silent_max);

        if has_contact || status.role == Role::Learner || voters.is_empty() {
            self.record_probe(&voters, &voters, LeaderPresence::Present);
            match status.leader {
                Some(leader) if has_contact => self.check_links_to(leader, status).await,
                Some(_) | None => self.check_links_from(std::iter::empty()),
            }
            return;
        }

        let others = status.members.iter().filter(|one| !one.learner && one.id != self.id());
        let queries = others.map(|voter| async move { (voter.id, self.query_role(voter).await) });

        let mut responding = BTreeSet::from([self.id()]);
        let mut leaders = Vec::new();
        for (id, role) in join_all(queries).await {
            match role {
                Some(VoterRole::LeadsQuorum) => leaders.push(id),
                Some(VoterRole::Other) => {}
                None => continue,
            }
            responding.insert(id);
        }

        self.check_links_from(leaders.into_iter());
        self.record_probe(&voters, &responding, LeaderPresence::Absent);
    }

    /// Returns the role of another voter, or `None` if it does not respond.
    async fn query_role(&self, voter: &Member) -> Option<VoterRole> {
        let call = self.transport().call(voter, Method::ReadIndex, Bytes::new(), PEER_TIMEOUT);
        let role = Box::pin(async move {
            match call.await {
                // Only a leader with a quorum confirms a read.
                Ok(_) => Ok(VoterRole::LeadsQuorum),
                Err(CallError::Refused(_)) => Ok(VoterRole::Other),
                Err(error) => Err(error),
            }
        });
        self.quorum_monitor().late_queries.wait_for(voter.id, PROBE, role).await?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn detector() -> QuorumLossDetector {
        QuorumLossDetector { since: None, loss_timeout: TIMEOUT_MIN }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    /// The columns are the nodes that respond, whether there is a leader, and the nodes that are
    /// reported as missing after the timeout. `None` means that writes continue.
    #[test]
    fn quorum_is_lost_without_a_responding_majority_or_without_a_leader() {
        let start = Instant::now();
        for (responding, led, expected) in [
            (&[1, 2, 3][..], true, None),
            (&[1, 2], true, None),
            (&[1], true, Some(&[2, 3][..])),
            (&[1, 2, 3], false, Some(&[])),
            (&[1, 2], false, Some(&[3])),
            (&[1], false, Some(&[2, 3])),
        ] {
            let mut detector = detector();
            let voters = ids(&[1, 2, 3]);
            assert_eq!(
                detector.record_probe(start, &voters, &ids(responding), led),
                None,
                "not at once"
            );
            let latest = detector.record_probe(start + TIMEOUT_MIN, &voters, &ids(responding), led);
            let expected = expected.map(|silent| QuorumLoss { since: start, silent: ids(silent) });
            assert_eq!(latest, expected, "{responding:?} {led}");
        }
    }

    #[test]
    fn new_member_that_knows_no_voters_reports_no_loss() {
        let (start, nobody, mut detector) = (Instant::now(), ids(&[]), detector());
        detector.record_probe(start, &nobody, &nobody, true);
        assert_eq!(detector.record_probe(start + TIMEOUT_MIN, &nobody, &nobody, true), None);
    }

    #[test]
    fn timeout_restarts_after_a_quorum_has_responded() {
        let (start, voters) = (Instant::now(), ids(&[1, 2, 3]));
        let mut detector = detector();
        detector.record_probe(start, &voters, &ids(&[1]), true);
        detector.record_probe(start + TIMEOUT_MIN / 2, &voters, &ids(&[1, 3]), true);
        assert_eq!(detector.record_probe(start + TIMEOUT_MIN, &voters, &ids(&[1]), true), None);
        assert!(
            detector.record_probe(start + 2 * TIMEOUT_MIN, &voters, &ids(&[1]), true).is_some()
        );
    }

    #[test]
    fn single_server_never_loses_its_quorum() {
        let (mut detector, now) = (detector(), Instant::now());
        assert_eq!(detector.record_probe(now, &ids(&[1]), &ids(&[1]), true), None);
    }
}
