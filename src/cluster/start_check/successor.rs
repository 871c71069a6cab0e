//! Finds the member that has replaced this node. A replaced node may rejoin only if that successor
//! is gone.
//!
//! An old image rejoins under a new id, which replaces the image's id. If the same image is written
//! to the card again, its id is retired and the successor has been overwritten. A card whose copy
//! runs in its place finds the successor running, and stays out. So does a card whose successor the
//! operator has removed.

use k3s_server_base::proto::node::{HelloReply, StoredMembership};
use k3s_server_base::types::NodeId;

use super::wire;
use k3s_server_raft::{Member, RetirementReason};

/// The member that has replaced this node, according to a peer.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Successor {
    pub(super) member: Member,
    /// The membership that contains the successor.
    pub(super) membership: StoredMembership,
}

impl Successor {
    /// Finds the successor by name, as the admission does, because the node in the record may
    /// itself have been replaced.
    pub(super) fn of(own: NodeId, name: &str, reply: &HelloReply) -> Option<Self> {
        if !reply.retired || !RetirementReason::was_replaced(&reply.retired_reason) {
            return None;
        }
        let membership = reply.membership.clone()?;
        let member = wire::others(&membership, own).into_iter().find(|other| other.name == name)?;
        Some(Self { member, membership })
    }
}
