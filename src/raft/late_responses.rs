//! Lets a call that is repeated at an interval succeed on a link that is slower than that interval.
//!
//! Heartbeats and probes must not wait long for a dead peer, because the next one is due. But a
//! peer on a slow link would then never be seen to respond. So a call that takes too long continues
//! in the background, and its response stands in for that of a later call.
//!
//! # Invariants
//!
//! - A response that arrives in time is always the one returned, so a fast link is not affected.
//! - A late response proves only that the peer was responding recently. No read relies on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use k3s_server_base::env::BoxFuture;
use k3s_server_base::types::NodeId;

/// The number of waits for which a late response counts. The next call begins within two.
const WAITS_VALID: u32 = 3;

/// The last response of each peer that came after its caller had stopped waiting. Clones share
/// their state.
#[derive(Clone, Debug)]
pub(crate) struct LateResponses<T>(Arc<Mutex<BTreeMap<NodeId, LateResponse<T>>>>);

#[derive(Debug)]
struct LateResponse<T> {
    arrived: Instant,
    response: T,
}

impl<T> Default for LateResponses<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone + Send + 'static> LateResponses<T> {
    /// Returns the result of `call` if it completes within `wait`. Otherwise returns a recent late
    /// response of the same peer, if there is one.
    pub(crate) async fn wait_for<E: 'static>(
        &self,
        peer: NodeId,
        wait: Duration,
        mut call: BoxFuture<'static, Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let began = Instant::now();
        if let Ok(result) = timeout(wait, &mut call).await {
            let arrived = Instant::now();
            match result.as_ref().ok().cloned() {
                // After a response that was nearly late, the next one may well be.
                Some(response) if arrived > began + wait / 2 => {
                    self.lock().insert(peer, LateResponse { arrived, response })
                }
                Some(_) | None => self.lock().remove(&peer),
            };
            return Some(result);
        }

        let all = self.clone();
        tokio::spawn(async move {
            if let Ok(response) = call.await {
                all.lock().insert(peer, LateResponse { arrived: Instant::now(), response });
            }
        });

        let all = self.lock();
        let late = all.get(&peer)?;
        if late.arrived.elapsed() > wait * WAITS_VALID {
            return None;
        }
        Some(Ok(late.response.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, LateResponse<T>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::new(2);
    const WAIT: Duration = Duration::from_secs(1);

    /// Makes one call for each duration in milliseconds, two seconds apart, and returns the number
    /// of the call whose response each one got.
    async fn responses(durations: &[u64]) -> Vec<Option<usize>> {
        let late = LateResponses::default();
        let mut responses = Vec::new();

        for (number, millis) in durations.iter().copied().enumerate() {
            let next = Instant::now() + 2 * WAIT;
            let call = Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(millis)).await;
                Ok::<_, ()>(number)
            });
            responses.push(late.wait_for(PEER, WAIT, call).await.and_then(Result::ok));
            tokio::time::sleep_until(next).await;
        }

        responses
    }

    #[tokio::test(start_paused = true)]
    async fn slow_peer_responds_to_every_call_but_the_first() {
        assert_eq!(responses(&[1_100, 1_100, 2_500, 5]).await, [None, Some(0), Some(1), Some(3)]);
        assert_eq!(responses(&[950, 1_050]).await, [Some(0), Some(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_has_died_is_missed_at_once_on_a_fast_link_and_soon_on_a_slow_one() {
        const NEVER: u64 = 60_000;
        assert_eq!(responses(&[1_100, 5, NEVER]).await, [None, Some(1), None]);
        assert_eq!(responses(&[1_100, NEVER, NEVER]).await, [None, Some(0), None]);
    }
}
