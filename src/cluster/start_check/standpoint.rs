//! Puts the answer of another node beside what this one has, for `sides` to decide.

use super::decision::{LocalState, Restored};
use super::peer_records::PeerRecords;
use super::sides::{self, Cause, Here, Side, There};
use super::splits::Split;
use super::wire::{member, members};
use k3s_server_base::env::Clock;
use k3s_server_base::proto::node::{HelloReply, OtherSide};
use k3s_server_base::types::{NodeId, unix_millis};
use k3s_server_raft::Member;

/// A node that compares itself with others.
pub(super) struct Standpoint<'a> {
    pub(super) own: &'a LocalState,
    /// It is no member yet.
    pub(super) joining: bool,
    pub(super) book: &'a PeerRecords,
    pub(super) clock: &'a dyn Clock,
}

impl Standpoint<'_> {
    /// On which side of a reset the node is that has answered at `place`. Notes a split in the
    /// book.
    pub(super) fn side(&self, place: &Member, reply: &HelloReply) -> Side {
        let (Self { own, joining, book, clock }, now) = (self, self.clock.now());
        let here = Here {
            node: own.node,
            voters: &own.voters,
            past: &own.past,
            joining: *joining,
            last: own.last,
            wall_millis: unix_millis(clock.wall()),
            served_millis: own.served.map(unix_millis),
            yields_to: book.splits.yields_to(now),
        };
        let shown = reply.membership.as_ref().map(members).unwrap_or_default();
        let there = There {
            node: place.id,
            members: &shown.iter().map(|member| member.id).collect(),
            replaced: &shown.iter().filter_map(|member| member.replaces).collect(),
            resets: reply.resets.as_ref().map(|resets| &resets.all[..]),
            retired: reply.retired.then_some(&*reply.retired_reason),
            wall_millis: reply.wall_millis,
            // A release without records of resets does not tell whether it serves, either.
            stays: (reply.serves || reply.resets.is_none()) && !reply.yields,
        };
        let side = sides::read(&here, &there);
        let words = match &side {
            Side::Same | Side::Joined(_) | Side::LeftBehind { follows: true, .. } => None,
            Side::LeftBehind { words, .. }
            | Side::Called { words, .. }
            | Side::Ahead(words)
            | Side::Apart(words) => Some(words.clone()).filter(|_| there.stays),
        };
        let split = words.map(|words| Split {
            place: reply.self_.as_ref().map_or_else(|| place.clone(), |one| member(one, false)),
            side: OtherSide {
                id: sides::id(there.resets.unwrap_or_default()),
                names: shown.into_iter().map(|member| member.name).collect(),
            },
            words,
            is_call: matches!(side, Side::Called { .. }),
            heard: now,
        });
        book.splits.note(place.id, split);
        side
    }
}

/// What it takes to join the side of the node that has answered.
pub(super) fn restored(cause: Cause, who: NodeId, reply: HelloReply) -> Restored {
    let (membership, resets) = (reply.membership, reply.resets.unwrap_or_default().all);
    Restored { cause, who, membership: membership.unwrap_or_default(), resets }
}
