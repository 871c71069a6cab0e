//! Lets a member close its earlier streams of proposals on the leader.
//!
//! A stream that is broken for the member may still have commands in the leader's socket. The
//! member may propose them again only once the leader can no longer append those.
//!
//! The transport reports a stream as open only after the leader has numbered it here. A stream on
//! which a member has sent a command therefore has a lower number than every stream that the
//! member opens afterwards.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard};

use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::types::NodeId;

/// The streams of proposals that other members have opened on this node.
#[derive(Debug, Default)]
pub(crate) struct StreamOrder(Mutex<BTreeMap<NodeId, Streams>>);

/// The streams of one member.
#[derive(Debug, Default)]
struct Streams {
    opened: u64,
    /// The number of the oldest stream whose commands may still be appended.
    oldest_open: Arc<AsyncMutex<u64>>,
}

/// One stream's position among those of its member.
#[derive(Debug)]
pub(crate) struct StreamPosition {
    number: u64,
    oldest_open: Arc<AsyncMutex<u64>>,
}

impl StreamOrder {
    /// Numbers a new stream of `member`.
    pub(crate) fn open(&self, member: NodeId) -> StreamPosition {
        let mut members = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let streams = members.entry(member).or_default();
        streams.opened += 1;
        StreamPosition { number: streams.opened, oldest_open: Arc::clone(&streams.oldest_open) }
    }
}

impl StreamPosition {
    /// Returns a guard that keeps the stream open while a command is passed to openraft, or `None`
    /// if the stream is closed.
    pub(crate) async fn keep_open(&self) -> Option<AsyncMutexGuard<'_, u64>> {
        let oldest_open = self.oldest_open.lock().await;
        if self.number < *oldest_open && !is_planted(Mutant::ClosedStreamAccepted) {
            return None;
        }
        Some(oldest_open)
    }

    /// Closes the member's earlier streams. All their admitted commands are in openraft's queue
    /// when this function returns.
    pub(crate) async fn close_earlier(&self) {
        let mut oldest_open = self.oldest_open.lock().await;
        *oldest_open = self.number.max(*oldest_open);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn stream_closes_only_the_earlier_streams_of_its_member() {
        let order = StreamOrder::default();
        let of_other_member = order.open(NodeId::new(2));
        let [first, second, third] = [(); 3].map(|()| order.open(NodeId::new(1)));

        second.close_earlier().await;
        first.close_earlier().await;

        assert!(first.keep_open().await.is_none());
        for open in [second, third, of_other_member] {
            assert!(open.keep_open().await.is_some());
        }
    }

    #[tokio::test]
    async fn closing_waits_for_a_command_that_is_being_appended() {
        let order = StreamOrder::default();
        let [first, second] = [(); 2].map(|()| order.open(NodeId::new(1)));

        let appending = first.keep_open().await;
        assert!(second.close_earlier().now_or_never().is_none());
        drop(appending);
        assert!(second.close_earlier().now_or_never().is_some());
    }
}
