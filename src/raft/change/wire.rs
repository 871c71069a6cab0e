//! Converts membership changes and their results to and from protobuf messages.

use super::plan::{Change, ChangeError, RetirementReason};
use crate::quorum::QuorumNumbers;
use crate::types;
use k3s_server_base::proto::node as wire;
use k3s_server_base::proto::node::change_members_reply::Result as WireResult;
use k3s_server_base::proto::node::change_members_request::Change as WireChange;
use k3s_server_base::types::NodeId;

pub(super) fn encode_change(change: &Change) -> WireChange {
    match change {
        Change::AddLearner(member) => WireChange::AddLearner(types::wire_member(member)),
        Change::Remove(id, RetirementReason::Resyncing) => WireChange::SetAside(id.get()),
        // Only the leader abandons a learner, so `GivenUp` is never sent to a peer.
        Change::Remove(id, RetirementReason::Removed | RetirementReason::GivenUp) => {
            WireChange::Remove(id.get())
        }
        Change::Promote(id) => WireChange::Promote(id.get()),
        Change::Update(member) => WireChange::Update(types::wire_member(member)),
        Change::Replace { old, new } => {
            WireChange::Replace(wire::Replacement { old: old.get(), new: new.get() })
        }
        Change::TransferLeader(to) => WireChange::TransferLeader(to.get()),
    }
}

pub(super) fn decode_change(wire_change: WireChange) -> Change {
    match wire_change {
        WireChange::AddLearner(member) => Change::AddLearner(types::member_from_wire(member)),
        WireChange::Remove(id) => Change::Remove(NodeId::new(id), RetirementReason::Removed),
        WireChange::SetAside(id) => Change::Remove(NodeId::new(id), RetirementReason::Resyncing),
        WireChange::Promote(id) => Change::Promote(NodeId::new(id)),
        WireChange::Update(member) => Change::Update(types::member_from_wire(member)),
        WireChange::Replace(wire::Replacement { old, new }) => {
            Change::Replace { old: NodeId::new(old), new: NodeId::new(new) }
        }
        WireChange::TransferLeader(to) => Change::TransferLeader(NodeId::new(to)),
    }
}

pub(super) fn reply(result: Result<(), ChangeError>) -> wire::ChangeMembersReply {
    let (result, numbers) = match result {
        Ok(()) => (WireResult::Done, None),
        Err(ChangeError::NotFound) => (WireResult::NotFound, None),
        Err(ChangeError::NotLearner) => (WireResult::NotLearner, None),
        Err(ChangeError::NotReady) => (WireResult::NotReady, None),
        Err(ChangeError::TooManyLearners) => (WireResult::TooManyLearners, None),
        Err(ChangeError::QuorumLost(numbers)) => (WireResult::QuorumLost, Some(numbers.to_wire())),
        Err(ChangeError::TooLarge) => (WireResult::TooLarge, None),
        Err(ChangeError::Busy) => (WireResult::Busy, None),
        Err(ChangeError::NoLeader) => (WireResult::NoLeader, None),
        Err(ChangeError::TimedOut) => (WireResult::TimedOut, None),
        Err(ChangeError::Stopped) => (WireResult::Stopped, None),
    };
    wire::ChangeMembersReply { result: result.into(), numbers }
}

pub(super) fn read_reply(reply: wire::ChangeMembersReply) -> Result<(), ChangeError> {
    Err(match WireResult::try_from(reply.result) {
        Ok(WireResult::Done) => return Ok(()),
        Ok(WireResult::NotFound) => ChangeError::NotFound,
        Ok(WireResult::NotLearner) => ChangeError::NotLearner,
        Ok(WireResult::NotReady) => ChangeError::NotReady,
        Ok(WireResult::TooManyLearners) => ChangeError::TooManyLearners,
        Ok(WireResult::QuorumLost) => {
            ChangeError::QuorumLost(QuorumNumbers::of_wire(reply.numbers.unwrap_or_default()))
        }
        Ok(WireResult::TooLarge) => ChangeError::TooLarge,
        Ok(WireResult::Busy) => ChangeError::Busy,
        Ok(WireResult::NoLeader) => ChangeError::NoLeader,
        // `Stopped` refers to the peer and not to this node. The result of the change is unknown.
        Ok(WireResult::TimedOut | WireResult::Stopped | WireResult::Unknown) | Err(_) => {
            ChangeError::TimedOut
        }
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
    fn every_change_and_result_round_trips() {
        for change in [
            Change::AddLearner(Member { replaces: Some(id(1)), ..member(2, true) }),
            Change::Remove(id(2), RetirementReason::Removed),
            Change::Remove(id(2), RetirementReason::Resyncing),
            Change::Promote(id(3)),
            Change::Update(member(4, true)),
            Change::Replace { old: id(5), new: id(6) },
            Change::TransferLeader(id(7)),
        ] {
            assert_eq!(decode_change(encode_change(&change)), change);
        }
        let lost = QuorumNumbers { voters: 3, alive: 2, ..QuorumNumbers::default() };
        for error in [
            ChangeError::NotFound,
            ChangeError::NotLearner,
            ChangeError::NotReady,
            ChangeError::TooManyLearners,
            ChangeError::TooLarge,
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
