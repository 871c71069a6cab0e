//! Detects that the cluster has removed this node, and ends its instance.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::instance_end::RecoveryError;
use super::instance_end::{AfterInstance, stopped};
use super::rejoin::Rejoin;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits::PEER_TIMEOUT;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_raft::transport::{Method, Transport};
use k3s_server_raft::{self as raft, Node, RetirementReason, Role};

/// The interval at which a learner checks that it is still a member.
const LEARNER_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of [`leave_when_removed`].
pub struct RemovalWatch {
    /// The running node.
    pub node: Node,
    /// The records of the peers.
    pub peer_records: Arc<PeerRecords>,
    /// The transport to the peers.
    pub transport: Arc<dyn Transport>,
    /// The members that the node was given when it joined.
    pub contacts: Vec<raft::Member>,
    /// The handle that gives the node a new id.
    pub rejoin: Rejoin,
}

/// Stops the server when this node is removed, or starts it over if it may rejoin.
pub async fn leave_when_removed(
    member: RemovalWatch,
    stopping: watch::Receiver<bool>,
) -> Result<AfterInstance, RecoveryError> {
    tokio::select! {
        reason = member.removed() => {
            announce_retired(&reason);
            member.rejoin.retired(reason).await
        }
        () = stopped(stopping) => Ok(AfterInstance::Stop),
    }
}

impl RemovalWatch {
    /// Completes with the reason when this node learns of its removal. The leader stops contacting
    /// a removed node, so a voter learns it during its next election. A learner starts no elections
    /// and has to ask.
    async fn removed(&self) -> String {
        let node = &self.node;
        let mut removal_notices = self.peer_records.removed();
        loop {
            if let Some(reason) = removal_notices.borrow_and_update().clone() {
                return reason;
            }
            let status = node.status();
            // A node that was removed before it received its own membership knows no members.
            if status.role == Role::Learner || status.members.is_empty() {
                let known =
                    if status.members.is_empty() { &*self.contacts } else { &*status.members };
                for other in known.iter().filter(|other| other.id != status.node) {
                    // Only a refusal matters, and the transport records it.
                    drop(
                        self.transport
                            .call(other, Method::ReadIndex, Bytes::new(), PEER_TIMEOUT)
                            .await,
                    );
                }
            }
            tokio::select! {
                changed = removal_notices.changed() => if changed.is_err() { return pending().await },
                () = node.env().clock.sleep(Timings::of_process().pause(LEARNER_POLL_INTERVAL)) => {}
            }
        }
    }
}

/// Logs that this node was removed, either for good or in order to rejoin.
pub fn announce_retired(reason: &str) {
    if reason == RetirementReason::Resyncing.as_str() {
        announce!(
            EventId::Quarantined,
            "this server's card is damaged; it quarantines its data and resyncs from the other \
             servers"
        );
    } else if RetirementReason::may_join_again(reason) {
        announce!(
            EventId::LearnerGivenUp,
            { fields::PEER } = "this node",
            "this node was {reason}; it rejoins under a new id"
        );
    } else {
        announce!(EventId::NodeRetired, "this node was removed from the cluster: {reason}");
    }
}
