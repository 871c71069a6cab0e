//! Finds out what became of a proposal that may be in a log, but has no response from its leader.
//!
//! After a change of leader, this node's own applied entries decide (`own_proposals`). If only the
//! stream broke, no later leader may ever come. The member then asks the same leader to close its
//! earlier streams, and to name the end of its log. The proposal is either applied up to that
//! index, or never.

use super::locator::LeaderLocator;
use super::relay::Request;
use crate::own_proposals::{Finding, Leadership, Registration};
use crate::{Node, ProposeError};
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::proposed::Result as WireResult;
use k3s_server_base::types::LogIndex;

impl Node {
    /// Waits until this node's applied entries decide a proposal that was bound to `leadership`.
    /// Returns `LeaderChanged` if a snapshot makes that impossible.
    pub(super) async fn wait_for_finding(
        &self,
        mut registration: Registration<'_>,
        leadership: Leadership,
    ) -> Result<Finding, ProposeError> {
        let finding = tokio::select! {
            biased;
            finding = registration.finding() => finding,
            applied = self.apply_whole_log_of(leadership) => {
                applied?;
                registration.conclude()
            }
        };
        finding.ok_or(ProposeError::LeaderChanged)
    }

    /// Completes when this node has applied every entry that its broken streams can have added
    /// during `leadership`. Never completes if that leadership has ended.
    async fn apply_whole_log_of(&self, leadership: Leadership) -> Result<(), ProposeError> {
        let mut locator = LeaderLocator::new(self.watch_status());
        loop {
            match locator.target() {
                Some(leader) if leader.id == leadership.leader && leader.id != self.id() => {
                    let request = Request::CloseEarlierStreams(leadership.term);
                    let response = self.relay().send(&leader, request).await;
                    if let Ok(wire::Proposed { result: Some(WireResult::LogEnd(end)), .. }) =
                        response
                    {
                        return self.wait_applied(LogIndex::new(end)).await;
                    }
                }
                Some(_) if is_planted(Mutant::ProposedAgainWithoutProof) => return Ok(()),
                Some(_) | None => {}
            }
            if !locator.missed(None).await {
                return Err(ProposeError::Stopped);
            }
        }
    }
}
