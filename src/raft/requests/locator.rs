//! Chooses the member to which a request for the leader is sent, and delays its retries.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::own_proposals::Leadership;
use crate::{Member, Status};
use k3s_server_base::types::{NodeId, Term};

/// The delay before a command that entered no log is retried, unless the node's status changes
/// sooner.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of waiting requests for which the delay grows by another [`RETRY_DELAY`]. Thousands
/// of them would otherwise use the whole processor for their retries while there is no quorum.
const REQUESTS_PER_DELAY: u64 = 1_000;

/// A reference to a member in a shared list. It avoids cloning the member for every write.
#[derive(Debug)]
pub(crate) struct Target {
    members: Arc<[Member]>,
    at: usize,
    /// The newest term that this node knew when it chose the member.
    term: Term,
}

impl Target {
    /// Returns the leadership that the member is believed to have.
    pub(crate) fn leadership(&self) -> Leadership {
        Leadership { term: self.term, leader: self.id }
    }
}

impl Deref for Target {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.members[self.at]
    }
}

/// Returns the node to try: `named` if it is a member, and otherwise the leader that this node
/// knows.
fn target(status: &Status, named: Option<NodeId>) -> Option<Target> {
    let find = |id| status.members.iter().position(|member| member.id == id);
    let at = named.and_then(find).or_else(|| status.leader.and_then(find))?;
    Some(Target { members: Arc::clone(&status.members), at, term: status.term })
}

/// Chooses the node to which a request for the leader is sent. The first redirect is followed
/// immediately. If that node redirects again, the next attempt is delayed.
pub(crate) struct LeaderLocator {
    status: watch::Receiver<Status>,
    named: Option<NodeId>,
}

impl LeaderLocator {
    pub(crate) const fn new(status: watch::Receiver<Status>) -> Self {
        Self { status, named: None }
    }

    /// Returns the node to try next.
    pub(crate) fn target(&mut self) -> Option<Target> {
        target(&self.status.borrow_and_update(), self.named)
    }

    /// Handles a node that did not take the request and may have named a leader. Waits until a
    /// retry makes sense, and returns false if this node is stopping.
    pub(crate) async fn missed(&mut self, named: Option<NodeId>) -> bool {
        self.missed_among(1, named).await
    }

    /// Works like [`Self::missed`], for one of `waiting` requests that may all be retrying.
    pub(crate) async fn missed_among(&mut self, waiting: u64, named: Option<NodeId>) -> bool {
        let must_wait = self.named.is_some() || named.is_none();
        self.named = if must_wait { None } else { named };
        if !must_wait {
            return true;
        }

        let factor = u32::try_from(1 + waiting / REQUESTS_PER_DELAY).unwrap_or(u32::MAX);
        let changed = tokio::time::timeout(RETRY_DELAY * factor, self.status.changed()).await;
        !matches!(changed, Ok(Err(_closed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_target_is_tried_before_the_known_leader() {
        let member = |id| Member { id: NodeId::new(id), ..Member::default() };
        let status = Status {
            leader: Some(NodeId::new(1)),
            members: vec![member(1), member(2)].into(),
            ..Status::default()
        };
        let tried = |named: Option<u64>| target(&status, named.map(NodeId::new)).map(|m| m.id);
        assert_eq!(tried(None), Some(NodeId::new(1)));
        assert_eq!(tried(Some(2)), Some(NodeId::new(2)));
        assert_eq!(tried(Some(77)), Some(NodeId::new(1)), "not a member");
        assert!(target(&Status::default(), None).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_requests_retry_less_often_unless_the_status_changes() {
        let (status, watched) = watch::channel(Status::default());
        let mut locator = LeaderLocator::new(watched);
        for (waiting, delay) in [(600, RETRY_DELAY), (5_000, 6 * RETRY_DELAY)] {
            let start = tokio::time::Instant::now();
            assert!(locator.missed_among(waiting, None).await);
            assert_eq!(start.elapsed(), delay);
        }

        let start = tokio::time::Instant::now();
        status.send_replace(Status::default());
        assert!(locator.missed_among(5_000, None).await);
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn redirect_loop_is_delayed() {
        let (_status, watched) = watch::channel(Status::default());
        let mut locator = LeaderLocator::new(watched);
        let start = tokio::time::Instant::now();
        for _ in 0..10 {
            assert!(locator.missed(Some(NodeId::new(1))).await);
        }
        assert_eq!(start.elapsed(), 5 * RETRY_DELAY, "every second redirect is delayed");
    }
}
