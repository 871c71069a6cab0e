//! Tells whether a node that was replaced may come back: only if its successor is gone.
//!
//! An old image comes back under a new id, which replaces the image's. When the same image is put
//! back once more, its id is retired, and the node that replaced it has gone with the card's
//! contents. A card whose copy runs in its place finds its successor alive, and stays out. So does
//! one whose successor an operator has removed.

use k3s_server_base::proto::node::{HelloReply, StoredMembership};
use k3s_server_base::types::NodeId;

use super::wire;
use k3s_server_raft::{Leaving, Member};

/// The member that has this server's place, by what another server replies.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Successor {
    pub(super) member: Member,
    /// The members that it belongs to.
    pub(super) membership: StoredMembership,
}

impl Successor {
    /// By name, as in the admission: the node that the record names may have been replaced in turn.
    pub(super) fn of(own: NodeId, name: &str, reply: &HelloReply) -> Option<Self> {
        if !reply.retired || !Leaving::was_replaced(&reply.retired_reason) {
            return None;
        }
        let membership = reply.membership.clone()?;
        let member = wire::others(&membership, own).into_iter().find(|other| other.name == name)?;
        Some(Self { member, membership })
    }
}
