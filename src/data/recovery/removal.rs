//! Notices that the cluster has removed this node, and ends its instance.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::instance_end::HealError;
use super::instance_end::{Next, stopped};
use super::rejoin::Rejoin;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::timings::Timings;
use k3s_server_cluster::start_check::PeerRecords;
use k3s_server_raft::transport::{Method, Transport};
use k3s_server_raft::{self as raft, Leaving, Node, Role};

/// How long a question to another member may take.
const ANSWER: Duration = Duration::from_secs(1);

/// How often a learner makes sure that it still is one.
const LEARNER_ASKS: Duration = Duration::from_secs(5);

/// A node that others may have removed.
pub struct RemovalWatch {
    /// The running node.
    pub node: Node,
    /// What the other nodes have promised.
    pub book: Arc<PeerRecords>,
    /// The way to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The members as it was told before it had a log.
    pub contacts: Vec<raft::Member>,
    /// Gives the node a new id.
    pub rejoin: Rejoin,
}

/// Ends the server when this node was removed; one that may come back starts over.
pub async fn leave_when_removed(
    member: RemovalWatch,
    stopping: watch::Receiver<bool>,
) -> Result<Next, HealError> {
    tokio::select! {
        reason = member.removed() => {
            announce_retired(&reason);
            member.rejoin.retired(reason).await
        }
        () = stopped(stopping) => Ok(Next::Stop),
    }
}

impl RemovalWatch {
    /// Completes with the reason when this node learns that it was removed. The leader sends it
    /// nothing from then on, so a voter learns it when it looks for a leader, and a learner, which
    /// never does, by asking.
    async fn removed(&self) -> String {
        let node = &self.node;
        let mut told = self.book.removed();
        loop {
            if let Some(reason) = told.borrow_and_update().clone() {
                return reason;
            }
            let status = node.status();
            // One that was removed before it heard of its own membership knows no members at all.
            if status.role == Role::Learner || status.members.is_empty() {
                let known =
                    if status.members.is_empty() { &*self.contacts } else { &*status.members };
                for other in known.iter().filter(|other| other.id != status.node) {
                    // The refusal is what counts, and it is in the book.
                    drop(self.transport.call(other, Method::ReadIndex, Bytes::new(), ANSWER).await);
                }
            }
            tokio::select! {
                changed = told.changed() => if changed.is_err() { return pending().await },
                () = node.env().clock.sleep(Timings::of_process().pause(LEARNER_ASKS)) => {}
            }
        }
    }
}

/// Tells that this node is out, for good or to come back.
pub fn announce_retired(reason: &str) {
    if reason == Leaving::SetAside.words() {
        announce!(
            EventId::Quarantined,
            "this server's card is damaged; the other servers have everything, so this one sets its data aside and is resynchronised"
        );
    } else if Leaving::may_join_again(reason) {
        announce!(
            EventId::LearnerGivenUp,
            { fields::PEER } = "this node",
            "this node was {reason}; it joins again under a new id"
        );
    } else {
        announce!(EventId::NodeRetired, "this node was removed from the cluster: {reason}");
    }
}
