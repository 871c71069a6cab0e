//! Omits commit notices when the next entries will carry the same commit index.
//!
//! openraft sends a *notice*, which is an append request without entries, as soon as the commit
//! index advances. With sequential writes, notices make up half of all messages, and they are sent
//! just when the client is waiting for its response. The next entries deliver the same information
//! a moment later.
//!
//! # Invariants
//!
//! - A notice is dropped only in favour of a later request on the same stream, whose commit index
//!   is at least as high.
//! - A notice is delayed by at most [`WAIT_MAX`], and only if entries followed the previous notice
//!   within that time.
//! - A notice is not delayed while the follower's own clients write or read, because their
//!   responses depend on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::{self, Fuse, StreamExt};
use tokio::time::{Instant, timeout_at};

use super::wire::Append;
use crate::transport::BoxStream;
use k3s_server_base::types::NodeId;

/// The maximum delay of a commit notice. A follower's watchers may receive the last write of a
/// series this much later.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// The time within which a follower that made a request for a client is expected to make another.
const ACTIVE_FOR: Duration = Duration::from_millis(100);

/// The time of each follower's last request on behalf of a client. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FollowerActivity(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl FollowerActivity {
    /// Records that the follower has forwarded a client's request. That client waits until the
    /// follower has applied the committed entries.
    pub(crate) fn note(&self, follower: NodeId) {
        self.lock().insert(follower, Instant::now());
    }

    /// Returns whether the follower has forwarded a read or a write within the given time.
    pub(crate) fn was_active_within(&self, follower: NodeId, within: Duration) -> bool {
        self.lock().get(&follower).is_some_and(|last_request| last_request.elapsed() < within)
    }

    fn has(&self, follower: NodeId, now: Instant) -> bool {
        self.lock().get(&follower).is_some_and(|last_request| now < *last_request + ACTIVE_FOR)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Filters the append requests for a follower, dropping each commit notice that the next request
/// makes redundant.
pub(crate) fn thinned(
    requests: BoxStream<Append>,
    to: NodeId,
    follower_activity: FollowerActivity,
) -> BoxStream<Append> {
    let thinned = Thinned {
        requests: requests.fuse(),
        to,
        follower_activity,
        noticed: None,
        is_series: false,
    };
    Box::pin(stream::unfold(Box::new(thinned), |mut thinned| async move {
        Some((thinned.next().await?, thinned))
    }))
}

struct Thinned {
    requests: Fuse<BoxStream<Append>>,
    to: NodeId,
    follower_activity: FollowerActivity,
    /// The time of the first commit notice that no entries have followed yet.
    noticed: Option<Instant>,
    /// Whether entries followed the previous notice within [`WAIT_MAX`].
    is_series: bool,
}

impl Thinned {
    async fn next(&mut self) -> Option<Append> {
        let mut request = self.requests.next().await?;
        while let Some(until) = self.waits_until(&request, Instant::now())
            && let Ok(Some(later)) = timeout_at(until, self.requests.next()).await
        {
            request = later;
        }
        Some(request)
    }

    /// Records a request, and returns the time until which it may wait for a later request, or
    /// `None` if it must be sent now.
    fn waits_until(&mut self, request: &Append, now: Instant) -> Option<Instant> {
        if request.entries.is_empty() {
            let until = *self.noticed.get_or_insert(now) + WAIT_MAX;
            let waits = self.is_series && now < until && !self.follower_activity.has(self.to, now);
            return waits.then_some(until);
        }
        if let Some(noticed) = self.noticed.take() {
            self.is_series = now < noticed + WAIT_MAX;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{self, Entry, Payload, RaftVote};
    use k3s_server_base::types::{LogId, LogIndex};

    const FOLLOWER: NodeId = NodeId::new(2);

    /// Offers one character per millisecond: `E` for entries, `n` for a notice, or nothing.
    /// Returns, for each request that is sent, the milliseconds at which it was offered and sent.
    async fn sent(offered: &'static str, follower_activity: FollowerActivity) -> Vec<(u64, u128)> {
        let begin = Instant::now();
        let requests =
            stream::iter((0..).zip(offered.chars())).filter_map(move |(at, kind)| async move {
                tokio::time::sleep_until(begin + Duration::from_millis(at)).await;
                let log_id =
                    types::raft_log_id(LogId { index: LogIndex::new(at), ..LogId::default() });
                let entry = (kind == 'E').then_some(Entry { log_id, payload: Payload::Blank });
                (kind != '.').then(|| Append {
                    vote: RaftVote::new_committed(1, 1),
                    prev_log_id: None,
                    entries: entry.into_iter().collect(),
                    leader_commit: Some(log_id),
                })
            });
        thinned(Box::pin(requests), FOLLOWER, follower_activity)
            .map(|request| (request.leader_commit.unwrap().index, begin.elapsed().as_millis()))
            .collect()
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn series_of_writes_sends_only_its_first_and_last_notice() {
        let sent = sent("EnEnEnEn....", FollowerActivity::default()).await;
        assert_eq!(sent, [(0, 0), (1, 1), (2, 2), (4, 4), (6, 6), (7, 9)]);
    }

    #[tokio::test(start_paused = true)]
    async fn notices_of_isolated_writes_are_sent_at_once_even_after_a_series() {
        let sent = sent("nEn....En....En....", FollowerActivity::default()).await;
        assert_eq!(sent, [(0, 0), (1, 1), (2, 4), (7, 7), (8, 8), (13, 13), (14, 14)]);
    }

    #[tokio::test(start_paused = true)]
    async fn notices_do_not_delay_each_other_and_none_is_lost_at_the_end() {
        let many = sent("nEnn..n....", FollowerActivity::default()).await;
        assert_eq!(many, [(0, 0), (1, 1), (3, 4), (6, 6)]);
        assert_eq!(sent("nEn", FollowerActivity::default()).await, [(0, 0), (1, 1), (2, 2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn notices_are_not_delayed_while_the_follower_has_active_clients() {
        let follower_activity = FollowerActivity::default();
        follower_activity.note(FOLLOWER);
        assert_eq!(sent("nEnE", follower_activity.clone()).await, [(0, 0), (1, 1), (2, 2), (3, 3)]);
        tokio::time::sleep(ACTIVE_FOR).await;
        follower_activity.note(NodeId::new(3));
        assert_eq!(sent("nEnE", follower_activity).await, [(0, 0), (1, 1), (3, 3)]);
    }
}
