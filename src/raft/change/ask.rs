//! Any member's side of a change: brings it to the leader, and waits until it is seen here.

use std::time::{Duration, Instant};

use prost::Message;

use super::plan::{Change, ChangeError, Leaving};
use super::wire::{asked, read_reply};
use crate::requests::forward::{Trail, millis_until};
use crate::transport::{CallError, Method, Refused};
use crate::types::Contact;
use crate::{Member, Node, ProposeError, Status};
use k3s_server_base::proto::node as wire;
use k3s_server_base::types::NodeId;

/// Whether the members, as this node sees them, are as wanted.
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
const ANSWER_MILLIS: u64 = 5_000;

/// Rest before the next one is asked.
const PAUSE: Duration = Duration::from_millis(500);

impl Node {
    /// Adds a member without a vote. Safe to repeat.
    pub async fn add_learner(&self, member: &Member, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::AddLearner(member.clone()), deadline).await
    }

    /// Removes a member for good.
    pub async fn remove_member(&self, id: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::Remove(id, Leaving::Removed), deadline).await
    }

    /// Takes this node out, to come back as another one, if the others are a quorum without it.
    pub async fn set_aside(&self, deadline: Instant) -> Result<(), ChangeError> {
        match self.change(Change::Remove(self.id(), Leaving::SetAside), deadline).await {
            // Another leader has finished it meanwhile.
            Err(ChangeError::NotFound) => Ok(()),
            result => result,
        }
    }

    /// Asks the other members in turn to remove this node, whose state is lost and whose own Raft
    /// may have stopped. They refuse if they would have no quorum without it.
    pub async fn set_aside_by_others(&self, deadline: Instant) -> Result<(), ChangeError> {
        let members = self.status().members;
        let others: Vec<&Member> = members.iter().filter(|one| one.id != self.id()).collect();
        let (mut next, mut last) = (0, ChangeError::NoLeader);
        while let (Some(to), true) = (others.get(next), self.env().clock.now() < deadline) {
            let timeout_millis = millis_until(self.env().clock.now(), deadline).min(ANSWER_MILLIS);
            let change = Some(asked(&Change::Remove(self.id(), Leaving::SetAside)));
            let request = wire::ChangeMembersRequest { change, timeout_millis };
            let (request, timeout) =
                (request.encode_to_vec().into(), Duration::from_millis(timeout_millis));
            let call = self.transport().call(to, Method::ChangeMembers, request, timeout);
            let named = match call.await {
                Ok(bytes) => {
                    let reply = wire::ChangeMembersReply::decode(bytes).unwrap_or_default();
                    match read_reply(reply) {
                        Ok(()) | Err(ChangeError::NotFound) => return Ok(()),
                        Err(error) => {
                            last = error;
                            None
                        }
                    }
                }
                Err(CallError::Refused(Refused::Removed(_))) => return Ok(()),
                Err(CallError::Refused(Refused::NotLeader(named))) => named,
                Err(_) => None,
            };
            let leader = others.iter().position(|one| Some(one.id) == named);
            next = leader.unwrap_or((next + 1) % others.len());
            self.env().clock.sleep(PAUSE).await;
        }
        Err(last)
    }

    /// Gives a learner its vote, once it has caught up.
    pub async fn promote(&self, id: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(Change::Promote(id), deadline).await
    }

    /// Changes how a member is reached.
    pub async fn update_member(
        &self,
        member: &Member,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        self.change(Change::Update(member.clone()), deadline).await
    }

    /// Hands leadership to another voter, and returns when it leads. Any member may be asked.
    pub async fn transfer_leader(&self, to: NodeId, deadline: Instant) -> Result<(), ProposeError> {
        let changed = self.change(Change::TransferLeader(to), deadline).await;
        changed.map_err(|error| match error {
            ChangeError::Stopped => ProposeError::Stopped,
            ChangeError::NoLeader => ProposeError::NoLeader,
            ChangeError::NotFound
            | ChangeError::NotLearner
            | ChangeError::NotReady
            | ChangeError::TooManyLearners
            | ChangeError::QuorumLost(_)
            | ChangeError::Busy
            | ChangeError::TimedOut => ProposeError::TimedOut,
        })
    }

    /// Has the leader make the change, and returns when this node sees it.
    async fn change(&self, change: Change, deadline: Instant) -> Result<(), ChangeError> {
        let mut last = ChangeError::NoLeader;
        let attempts = self.change_until_done(&change, deadline, &mut last);
        match tokio::time::timeout_at(deadline.into(), attempts).await {
            Ok(result) => result,
            Err(_elapsed) => Err(last),
        }
    }

    /// `last` is what to say when time runs out.
    async fn change_until_done(
        &self,
        change: &Change,
        deadline: Instant,
        last: &mut ChangeError,
    ) -> Result<(), ChangeError> {
        let mut trail = Trail::new(self.watch_status());
        let (mut turn, mut may_be_done, mut is_unknown) = (0, false, false);
        loop {
            let mut named = None;
            let result = match trail.target() {
                None => Err(ChangeError::NoLeader),
                Some(leader) => {
                    *last = ChangeError::TimedOut;
                    if leader.id == self.id() {
                        self.change_to_its_end(change.clone()).await
                    } else {
                        self.forward_change(&leader, change, deadline, &mut named).await
                    }
                }
            };
            match result {
                Ok(()) => return self.wait_visible(change).await,
                // The leader before has done it.
                Err(ChangeError::NotFound)
                    if may_be_done && matches!(change, Change::Remove(..)) =>
                {
                    return Ok(());
                }
                // The leader ends the connections of a node that it removes, before it answers.
                Err(ChangeError::TimedOut) if self.is_own_removal(change) => {
                    (may_be_done, is_unknown) = (true, true);
                    if !trail.missed(None).await {
                        return Err(ChangeError::Stopped);
                    }
                }
                Err(again @ (ChangeError::NoLeader | ChangeError::Busy)) => {
                    if again == ChangeError::NoLeader && !self.follows_another() {
                        turn += 1;
                        named = named.or_else(|| self.another(turn));
                    }
                    *last = if is_unknown { ChangeError::TimedOut } else { again };
                    may_be_done = true;
                    if !trail.missed(named).await {
                        return Err(ChangeError::Stopped);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the change takes this node out.
    fn is_leaving(&self, change: &Change) -> bool {
        matches!(change, Change::Remove(id, _) | Change::Replace { old: id, .. } if *id == self.id())
    }

    /// Whether an operator removes this node. One that sets itself aside does not ask again: the
    /// refusal would start its rejoin a second time, beside its caller.
    fn is_own_removal(&self, change: &Change) -> bool {
        *change == Change::Remove(self.id(), Leaving::Removed)
    }

    fn follows_another(&self) -> bool {
        self.status().leader.is_some_and(|leader| leader != self.id())
    }

    /// Some other member, each in turn: one that was removed while it led is told nothing any more,
    /// and has to ask.
    fn another(&self, turn: usize) -> Option<NodeId> {
        let status = self.status();
        let others = status.members.iter().map(|member| member.id).filter(|id| *id != self.id());
        let others: Vec<NodeId> = others.collect();
        others.get(turn % others.len().max(1)).copied()
    }

    async fn wait_visible(&self, change: &Change) -> Result<(), ChangeError> {
        // A node that has left is sent nothing any more, not even that.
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
        let request = wire::ChangeMembersRequest { change: Some(asked(change)), timeout_millis };
        let timeout = Duration::from_millis(timeout_millis);
        let request = request.encode_to_vec().into();
        let call = self.transport().call(leader, Method::ChangeMembers, request, timeout);
        let answer = tokio::select! {
            answer = call => answer,
            // What it made of the change will be seen: asking another one for the same change does
            // no harm.
            () = self.relay().deposed(leader.id) => return Err(ChangeError::NoLeader),
        };
        match answer {
            Ok(bytes) => read_reply(wire::ChangeMembersReply::decode(bytes).unwrap_or_default()),
            Err(CallError::Interrupted(_)) => Err(ChangeError::TimedOut),
            Err(CallError::Refused(Refused::Removed(why)))
                if self.is_own_removal(change) && !Leaving::was_reset(&why) =>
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
