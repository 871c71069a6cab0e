//! Tracks the servers that respond from another side of a reset or restore: a split brain.
//!
//! The list is kept in memory only, because every server on it is polled again within seconds.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use k3s_server_base::proto::node::{HelloReply, OtherSide};
use k3s_server_base::types::NodeId;
use k3s_server_raft::{self as raft, Member};

use super::sides::{self, Side};

/// The time without a response after which a server is dropped from the list.
pub(super) const EXPIRY: Duration = Duration::from_secs(45);

/// A server whose data has diverged from this node's through a reset or restore.
#[derive(Clone, Debug, PartialEq)]
pub struct Split {
    /// The server's id, name and addresses.
    pub server: Member,
    /// The id of its side.
    side: u64,
    /// The reset or restore that separates the two sides, such as "a restore on pi-1".
    cause: String,
    last_response: Instant,
}

/// Describes a split brain for the journal and for `status`. Returns `None` if there is none.
pub fn describe(splits: &[Split]) -> Option<String> {
    let mut names: Vec<&str> = splits.iter().map(|split| &*split.server.name).collect();
    names.sort_unstable();
    names.dedup();

    let cause = &splits.first()?.cause;
    let names = names.join(", ");
    Some(format!("Split brain after {cause}: this server's data differs from the data on {names}"))
}

/// The servers on other sides that have responded recently.
#[derive(Debug, Default)]
pub struct Splits(Mutex<BTreeMap<NodeId, Split>>);

impl Splits {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Split>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a peer's response. A peer that holds an order is about to leave its side, so it
    /// needs no action from the operator.
    pub(crate) fn record(&self, peer: &Member, reply: &HelloReply, side: &Side, now: Instant) {
        match side {
            Side::Other(cause) if sides::has_side(reply) && !reply.yields => {
                let current = reply.self_.clone().map(raft::member_from_wire);
                let server =
                    current.filter(|own| own.id == peer.id).unwrap_or_else(|| peer.clone());
                let side = sides::id(reply);
                let cause = cause.clone();
                self.lock().insert(peer.id, Split { server, side, cause, last_response: now });
            }
            Side::Same | Side::Other(_) | Side::Retired(_) => self.forget(peer.id),
        }
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.lock().remove(&node);
    }

    /// Returns the servers that have responded recently.
    pub fn all(&self, now: Instant) -> Vec<Split> {
        let mut splits = self.lock();
        splits.retain(|_, split| now < split.last_response + EXPIRY);
        splits.values().cloned().collect()
    }

    /// Returns the servers that have responded recently, grouped by side.
    pub(crate) fn sides(&self, now: Instant) -> Vec<OtherSide> {
        let mut sides = BTreeMap::new();
        for Split { server, side: id, .. } in self.all(now) {
            let side = sides.entry(id).or_insert_with(|| OtherSide { id, ..OtherSide::default() });
            side.servers.push(raft::wire_member(&server));
            side.names.push(server.name);
        }
        sides.into_values().collect()
    }
}
