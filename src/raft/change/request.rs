//! The requesting side of a membership change. Any member sends the change to the leader, and then
//! waits until its own status shows the result.

use std::time::{Duration, Instant};

use prost::Message;

use super::plan::{Change, ChangeError, RetirementReason};
use super::wire::{encode_change, read_reply};
use crate::requests::forward::millis_until;
use crate::requests::locator::LeaderLocator;
use crate::transport::{CallError, Method, Refused};
use crate::types::Contact;
use crate::{Member, Node, ProposeError, Status};
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::NodeId;

/// Returns whether this node's status already shows the result of the change.
fn is_visible(change: &Change, status: &Status) -> bool {
    let find = |id: NodeId| status.members.iter().find(|member| member.id == id);
    match change {
        Change::AddLearner(member) => find(member.id).is_some(),
        Change::Remove(id, _) => find(*id).is_none(),
        Change::Promote(id) => find(*id).is_some_and(|member| !member.learner),
        Change::Update(wanted) => {
            find(wanted.id).is_some_and(|member| Contact::of(member) == Contact::of(wanted))
        }
        Change::Replace { old, new } => {
            find(*old).is_none() && find(*new).is_some_and(|member| !member.learner)
        }
        Change::TransferLeader(to) => status.leader == Some(*to),
    }
}

/// The timeout for another member to remove this node so that it can quarantine its data.
const REMOVAL_TIMEOUT_MILLIS: u64 = 5_000;

/// The delay before the request is retried with the next member.
const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Node {
    /// Adds a member as a learner. The call is idempotent.
    pub async fn add_learner(&self, member: &Member, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::AddLearner(member.clone()), deadline).await
    }

    /// Removes a member permanently.
    pub async fn remove_member(&self, id: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::Remove(id, RetirementReason::Removed), deadline).await
    }

    /// Removes this node so that it can rejoin under a new id. Fails unless the other voters form a
    /// quorum without this node.
    pub async fn leave_to_rejoin(&self, deadline: Instant) -> Result<(), ChangeError> {
        match self.change(Change::Remove(self.id(), RetirementReason::Resyncing), deadline).await {
            // A new leader has completed the removal in the meantime.
            Err(ChangeError::NotFound) => Ok(()),
            result => result,
        }
    }

    /// Requests this node's removal from each of the other members in turn. This is for a node
    /// whose state is lost and whose own Raft instance may have stopped. The leader refuses if the
    /// remaining voters would have no quorum.
    pub async fn leave_to_rejoin_via_peers(&self, deadline: Instant) -> Result<(), ChangeError> {
        let members = self.status().members;
        let others: Vec<&Member> = members.iter().filter(|one| one.id != self.id()).collect();

        let mut next = 0;
        let mut last_error = ChangeError::NoLeader;
        while let Some(peer) = others.get(next)
            && self.env().clock.now() < deadline
        {
            let mut leader_hint = None;
            match self.request_own_removal(peer, deadline).await {
                Ok(reply) => match read_reply(reply) {
                    Ok(()) | Err(ChangeError::NotFound) => return Ok(()),
                    Err(error) => last_error = error,
                },
                Err(CallError::Refused(Refused::Removed(_))) => return Ok(()),
                Err(CallError::Refused(Refused::NotLeader(leader))) => leader_hint = leader,
                Err(_) => {}
            }

            let leader = others.iter().position(|member| Some(member.id) == leader_hint);
            next = leader.unwrap_or((next + 1) % others.len());
            self.env().clock.sleep(RETRY_DELAY).await;
        }
        Err(last_error)
    }

    async fn request_own_removal(
        &self,
        peer: &Member,
        deadline: Instant,
    ) -> Result<wire::ChangeMembersReply, CallError> {
        let timeout_millis =
            millis_until(self.env().clock.now(), deadline).min(REMOVAL_TIMEOUT_MILLIS);
        let change = Some(encode_change(&Change::Remove(self.id(), RetirementReason::Resyncing)));
        let request = wire::ChangeMembersRequest { change, timeout_millis }.encode_to_vec().into();

        let timeout = Duration::from_millis(timeout_millis);
        let reply = self.transport().call(peer, Method::ChangeMembers, request, timeout).await?;
        Ok(wire::ChangeMembersReply::decode(reply).unwrap_or_default())
    }

    /// Promotes a learner to a voter. Fails if the learner has not caught up.
    pub async fn promote(&self, id: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::Promote(id), deadline).await
    }

    /// Updates a member's contact details, such as its URLs.
    pub async fn update_member(
        &self,
        member: &Member,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        self.change(Change::Update(member.clone()), deadline).await
    }

    /// Transfers leadership to another voter, and returns once that voter is the leader. Can be
    /// called on any member.
    pub async fn transfer_leader(&self, to: NodeId, deadline: Instant) -> Result<(), ProposeError> {
        let changed = self.change(Change::TransferLeader(to), deadline).await;
        changed.map_err(|error| match error {
            ChangeError::Stopped => ProposeError::Stopped,
            ChangeError::NoLeader => ProposeError::NoLeader,
            ChangeError::NotFound
            | ChangeError::NotLearner
            | ChangeError::NotReady
            | ChangeError::TooManyLearners
            | ChangeError::TooLarge
            | ChangeError::QuorumLost(_)
            | ChangeError::Busy
            | ChangeError::TimedOut => ProposeError::TimedOut,
        })
    }

    /// Sends the change to the leader, and returns once this node's status shows the result.
    async fn change(&self, change: Change, deadline: Instant) -> Result<(), ChangeError> {
        let mut last = ChangeError::NoLeader;
        let attempts = self.change_until_done(&change, deadline, &mut last);
        match tokio::time::timeout_at(deadline.into(), attempts).await {
            Ok(result) => result,
            Err(_elapsed) => Err(last),
        }
    }

    /// Retries the change until it succeeds or fails permanently. Keeps `last` set to the error
    /// that the caller should return if the deadline passes.
    async fn change_until_done(
        &self,
        change: &Change,
        deadline: Instant,
        last: &mut ChangeError,
    ) -> Result<(), ChangeError> {
        let mut locator = LeaderLocator::new(self.watch_status());
        let mut attempt = 0;
        let mut may_be_done = false;
        let mut is_unknown = false;
        loop {
            let mut named = None;
            let result = match locator.target() {
                None => Err(ChangeError::NoLeader),
                Some(leader) => {
                    *last = ChangeError::TimedOut;
                    if leader.id == self.id() {
                        self.change_in_background_task(change.clone()).await
                    } else {
                        self.forward_change(&leader, change, deadline, &mut named).await
                    }
                }
            };
            match result {
                Ok(()) => return self.wait_visible(change).await,
                // An earlier attempt has already removed the node, under the previous leader.
                Err(ChangeError::NotFound)
                    if may_be_done && matches!(change, Change::Remove(..)) =>
                {
                    return Ok(());
                }
                // The leader closes the connections of a node that it removes before it responds.
                Err(ChangeError::TimedOut) if self.is_own_removal(change) => {
                    (may_be_done, is_unknown) = (true, true);
                    if !locator.missed(None).await {
                        return Err(ChangeError::Stopped);
                    }
                }
                Err(again @ (ChangeError::NoLeader | ChangeError::Busy)) => {
                    if again == ChangeError::NoLeader && !self.follows_another() {
                        attempt += 1;
                        named = named.or_else(|| self.another(attempt));
                    }
                    *last = if is_unknown { ChangeError::TimedOut } else { again };
                    may_be_done = true;
                    if !locator.missed(named).await {
                        return Err(ChangeError::Stopped);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether the change removes this node.
    fn is_leaving(&self, change: &Change) -> bool {
        matches!(change, Change::Remove(id, _) | Change::Replace { old: id, .. } if *id == self.id())
    }

    /// Returns whether the change is an operator's removal of this node. A node that leaves in
    /// order to rejoin does not retry after a timeout, because the refusal of the retry would start
    /// a second rejoin, concurrently with the caller's.
    fn is_own_removal(&self, change: &Change) -> bool {
        *change == Change::Remove(self.id(), RetirementReason::Removed)
    }

    fn follows_another(&self) -> bool {
        self.status().leader.is_some_and(|leader| leader != self.id())
    }

    /// Returns one of the other members, in round-robin order. A node that was removed while it was
    /// the leader receives no further messages, so it has to query the others.
    fn another(&self, attempt: usize) -> Option<NodeId> {
        let status = self.status();
        let others = status.members.iter().map(|member| member.id).filter(|id| *id != self.id());
        let others: Vec<NodeId> = others.collect();
        others.get(attempt % others.len().max(1)).copied()
    }

    async fn wait_visible(&self, change: &Change) -> Result<(), ChangeError> {
        // A removed node receives no more entries, not even the one that removes it.
        if self.is_leaving(change) {
            return Ok(());
        }
        let mut status = self.watch_status();
        let seen = status.wait_for(|status| is_visible(change, status)).await;
        seen.map(drop).map_err(|_closed| ChangeError::Stopped)
    }

    async fn forward_change(
        &self,
        leader: &Member,
        change: &Change,
        deadline: Instant,
        named: &mut Option<NodeId>,
    ) -> Result<(), ChangeError> {
        let timeout_millis = millis_until(self.env().clock.now(), deadline);
        let request =
            wire::ChangeMembersRequest { change: Some(encode_change(change)), timeout_millis };
        let timeout = Duration::from_millis(timeout_millis);
        let request = request.encode_to_vec().into();
        let call = self.transport().call(leader, Method::ChangeMembers, request, timeout);
        let response = tokio::select! {
            response = call => response,
            // The deposed leader may have made the change. Sending the same change to the new
            // leader is harmless.
            () = self.relay().deposed(leader.id) => return Err(ChangeError::NoLeader),
        };
        match response {
            Ok(bytes) => read_reply(wire::ChangeMembersReply::decode(bytes).unwrap_or_default()),
            Err(CallError::Interrupted(_)) => Err(ChangeError::TimedOut),
            Err(CallError::Refused(Refused::Removed(why)))
                if self.is_own_removal(change) && !RetirementReason::was_reset(&why) =>
            {
                Ok(())
            }
            Err(CallError::Refused(Refused::NotLeader(leader))) => {
                *named = leader;
                Err(ChangeError::NoLeader)
            }
            Err(CallError::Unreachable(_) | CallError::Refused(_)) => Err(ChangeError::NoLeader),
        }
    }
}
