//! Converts membership changes and their results to and from protobuf messages.

use super::plan::{Change, ChangeError, Leaving};
use crate::quorum::QuorumNumbers;
use crate::types;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::change_members_reply::Result as Answer;
use k3s_server_base::proto::node::change_members_request::Change as Asked;
use k3s_server_base::types::NodeId;

pub(super) fn asked(change: &Change) -> Asked {
    match change {
        Change::AddLearner(member) => Asked::AddLearner(types::wire_member(member)),
        Change::Remove(id, Leaving::SetAside) => Asked::SetAside(id.get()),
        // Only the leader abandons a learner, so `GivenUp` is never sent to a peer.
        Change::Remove(id, Leaving::Removed | Leaving::GivenUp) => Asked::Remove(id.get()),
        Change::Promote(id) => Asked::Promote(id.get()),
        Change::Update(member) => Asked::Update(types::wire_member(member)),
        Change::Replace { old, new } => {
            Asked::Replace(wire::Replacement { old: old.get(), new: new.get() })
        }
        Change::TransferLeader(to) => Asked::TransferLeader(to.get()),
    }
}

pub(super) fn wanted(asked: Asked) -> Change {
    match asked {
        Asked::AddLearner(member) => Change::AddLearner(types::member_from_wire(member)),
        Asked::Remove(id) => Change::Remove(NodeId::new(id), Leaving::Removed),
        Asked::SetAside(id) => Change::Remove(NodeId::new(id), Leaving::SetAside),
        Asked::Promote(id) => Change::Promote(NodeId::new(id)),
        Asked::Update(member) => Change::Update(types::member_from_wire(member)),
        Asked::Replace(wire::Replacement { old, new }) => {
            Change::Replace { old: NodeId::new(old), new: NodeId::new(new) }
        }
        Asked::TransferLeader(to) => Change::TransferLeader(NodeId::new(to)),
    }
}

pub(super) fn reply(result: Result<(), ChangeError>) -> wire::ChangeMembersReply {
    let (result, numbers) = match result {
        Ok(()) => (Answer::Done, None),
        Err(ChangeError::NotFound) => (Answer::NotFound, None),
        Err(ChangeError::NotLearner) => (Answer::NotLearner, None),
        Err(ChangeError::NotReady) => (Answer::NotReady, None),
        Err(ChangeError::TooManyLearners) => (Answer::TooManyLearners, None),
        Err(ChangeError::QuorumLost(numbers)) => (Answer::QuorumLost, Some(numbers.to_wire())),
        Err(ChangeError::Busy) => (Answer::Busy, None),
        Err(ChangeError::NoLeader) => (Answer::NoLeader, None),
        Err(ChangeError::TimedOut) => (Answer::TimedOut, None),
        Err(ChangeError::Stopped) => (Answer::Stopped, None),
    };
    wire::ChangeMembersReply { result: result.into(), numbers }
}

pub(super) fn read_reply(reply: wire::ChangeMembersReply) -> Result<(), ChangeError> {
    Err(match Answer::try_from(reply.result) {
        Ok(Answer::Done) => return Ok(()),
        Ok(Answer::NotFound) => ChangeError::NotFound,
        Ok(Answer::NotLearner) => ChangeError::NotLearner,
        Ok(Answer::NotReady) => ChangeError::NotReady,
        Ok(Answer::TooManyLearners) => ChangeError::TooManyLearners,
        Ok(Answer::QuorumLost) => {
            ChangeError::QuorumLost(QuorumNumbers::of_wire(reply.numbers.unwrap_or_default()))
        }
        Ok(Answer::Busy) => ChangeError::Busy,
        Ok(Answer::NoLeader) => ChangeError::NoLeader,
        // `Stopped` refers to the peer and not to this node. The result of the change is unknown.
        Ok(Answer::TimedOut | Answer::Stopped | Answer::Unknown) | Err(_) => ChangeError::TimedOut,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;

    fn id(id: u64) -> NodeId {
        NodeId::new(id)
    }

    fn member(number: u64, learner: bool) -> Member {
        Member { id: id(number), name: format!("pi-{number}"), learner, ..Member::default() }
    }

    #[test]
    fn every_change_and_every_answer_survives_the_way() {
        for change in [
            Change::AddLearner(Member { replaces: Some(id(1)), ..member(2, true) }),
            Change::Remove(id(2), Leaving::Removed),
            Change::Remove(id(2), Leaving::SetAside),
            Change::Promote(id(3)),
            Change::Update(member(4, true)),
            Change::Replace { old: id(5), new: id(6) },
            Change::TransferLeader(id(7)),
        ] {
            assert_eq!(wanted(asked(&change)), change);
        }
        let lost = QuorumNumbers { voters: 3, alive: 2, ..QuorumNumbers::default() };
        for error in [
            ChangeError::NotFound,
            ChangeError::NotLearner,
            ChangeError::NotReady,
            ChangeError::TooManyLearners,
            ChangeError::QuorumLost(lost),
            ChangeError::Busy,
            ChangeError::NoLeader,
            ChangeError::TimedOut,
        ] {
            assert_eq!(read_reply(reply(Err(error.clone()))), Err(error));
        }
        assert_eq!(read_reply(reply(Ok(()))), Ok(()));
        assert_eq!(read_reply(reply(Err(ChangeError::Stopped))), Err(ChangeError::TimedOut));
        let unknown = wire::ChangeMembersReply { result: 99, numbers: None };
        assert_eq!(read_reply(unknown), Err(ChangeError::TimedOut));
    }
}
