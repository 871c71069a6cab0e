//! Calls the leader with a request that is safe to repeat, such as the renewal of a lease.
//!
//! A frozen leader keeps its connections open, so only the call's timeout would end the wait, long
//! after the other members have elected a successor.

use std::time::Duration;

use bytes::Bytes;

use crate::transport::{CallError, Method};
use crate::{Member, Node, Status};

impl Node {
    /// Calls `leader`, and returns its response. Returns `None` as soon as this node knows another
    /// leader; the request may then have been carried out or not.
    pub async fn call_leader(
        &self,
        leader: &Member,
        method: Method,
        request: Bytes,
        timeout: Duration,
    ) -> Option<Result<Bytes, CallError>> {
        let mut status = self.watch_status();
        let is_replaced = |now: &Status| now.leader.is_some_and(|other| other != leader.id);
        tokio::select! {
            biased;
            response = self.transport().call(leader, method, request, timeout) => Some(response),
            _ = status.wait_for(is_replaced) => None,
        }
    }
}
