//! Receives and stores orders. An order is the only thing that makes a server replace its data with
//! the data of a restore, or of the other side of a split brain.
//!
//! An operator's command first requests the server's nonce, then sends an order that repeats the
//! nonce and names the data to take. The server writes the order to the file [`FILE`] and stops
//! serving. It quarantines its data once it finds a server that serves the named data.
//!
//! # Invariants
//!
//! - The nonce is random, exists only in memory, and is used once. An order for a copy of this
//!   card, or for an earlier run of this server, is therefore refused.
//! - A server that holds an order does not serve. An order never needs to expire, because there are
//!   no later writes that it could discard.
//! - An order is valid only for the node id that received it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use k3s_server_base::announce;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::events::EventId;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::Order;
use k3s_server_base::types::NodeId;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::watch;

use crate::known_resets::{decode, encode};

/// The file in the data directory that holds the order, in the format of `known_resets`.
pub const FILE: &str = "order";

/// The time for which an announced restore makes a restore on another server fail. It only guards
/// against two operators at once, and has no part in the decision to replace data.
const RESERVATION: Duration = Duration::from_secs(60);

/// Returns the comma-separated names of the servers that have the data which an order refers to.
pub fn sources(order: &Order) -> String {
    order.servers.iter().map(|server| &*server.name).collect::<Vec<_>>().join(", ")
}

/// The component that validates and stores the orders to replace this server's data.
pub(crate) struct Inbox {
    env: Env,
    path: PathBuf,
    node: NodeId,
    nonce: AtomicU64,
    /// The order that is on disk.
    held: watch::Sender<Option<Order>>,
    writing: tokio::sync::Mutex<()>,
    /// The name of the server that has announced a restore, and the end of its reservation.
    reserved: Mutex<Option<(String, Instant)>>,
}

impl Inbox {
    /// Opens the inbox, and loads the stored order into `held`. A damaged file counts as no order.
    pub(crate) fn open(
        env: &Env,
        dir: &Path,
        node: NodeId,
        held: watch::Sender<Option<Order>>,
    ) -> io::Result<Self> {
        let path = dir.join(FILE);
        let stored = small_file::read(&*env.disk, &path)?.and_then(|bytes| decode::<Order>(&bytes));
        let order = stored.filter(|order| order.node == node.get());
        if order.is_none() {
            small_file::remove(&*env.disk, &path)?;
        }
        let until = env.clock.now() + RESERVATION;
        let reserved = Mutex::new(order.as_ref().map(|order| (sources(order), until)));
        held.send_replace(order);
        let (nonce, writing) = (AtomicU64::new(env.entropy.next_u64()), Default::default());
        Ok(Self { env: env.clone(), path, node, nonce, held, writing, reserved })
    }

    /// Returns the value that the next order must repeat.
    pub(crate) fn nonce(&self) -> u64 {
        self.nonce.load(SeqCst)
    }

    /// Stores an order to replace this server's data, if it names this node and the current nonce.
    /// It supersedes any earlier order.
    pub(crate) async fn receive(&self, order: &Order) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let is_fresh = order.nonce == self.nonce() || is_planted(Mutant::OrderReplayed);
        if !is_fresh || order.node != self.node.get() {
            return Ok(());
        }
        self.nonce.store(self.env.entropy.next_u64(), SeqCst);
        let stored = small_file::replace(&self.env, &self.path, &encode(order)).await;
        // This server goes on serving after a failure, so the next start must not find the order.
        stored.inspect_err(|_| drop(small_file::remove(&*self.env.disk, &self.path)))?;
        announce!(
            EventId::OrderReceived,
            "received an order to replace this server's data with the data of {}; this server stops serving",
            sources(order)
        );
        self.held.send_replace(Some(order.clone()));
        Ok(())
    }

    /// Reserves the next restore for the server `name`, unless the name is empty or another server
    /// has the reservation. Returns the name of the server that has it.
    pub(crate) fn reserve(&self, name: &str) -> String {
        let now = self.env.clock.now();
        let mut reserved = self.reserved.lock().unwrap_or_else(PoisonError::into_inner);
        reserved.take_if(|(holder, until)| *until <= now || holder == name);
        if !name.is_empty() {
            reserved.get_or_insert_with(|| (name.to_owned(), now + RESERVATION));
        }
        reserved.as_ref().map(|(holder, _)| holder.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::testkit::disk::{Fault, random};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};

    use super::*;

    const NODE: NodeId = NodeId::new(7);

    fn open(disk: &FaultDisk, node: NodeId, seed: u64) -> Inbox {
        let env = testkit::env(disk, &ManualClock::new(), seed);
        Inbox::open(&env, Path::new("db"), node, watch::Sender::default()).unwrap()
    }

    fn order_for(inbox: &Inbox, target: u64) -> Order {
        Order { node: NODE.get(), nonce: inbox.nonce(), target, servers: Vec::new() }
    }

    fn held(inbox: &Inbox) -> Option<u64> {
        inbox.held.borrow().as_ref().map(|order| order.target)
    }

    fn send(inbox: &Inbox, order: &Order) -> Option<u64> {
        testkit::wait(inbox.receive(order)).unwrap();
        held(inbox)
    }

    #[test]
    fn order_is_accepted_once_and_only_by_the_process_that_chose_its_nonce() {
        let disk = FaultDisk::with_dir(Path::new("db"));
        let (inbox, copy) = (open(&disk, NODE, 1), open(&disk.fork(), NODE, 2));
        let (first, concurrent) = (order_for(&inbox, 10), order_for(&inbox, 11));

        assert_eq!(send(&copy, &first), None);
        assert_eq!(send(&inbox, &Order { node: 8, ..first.clone() }), None);
        assert_eq!(send(&inbox, &first), Some(10));
        assert_eq!(send(&inbox, &concurrent), Some(10));
        assert_eq!(send(&inbox, &order_for(&inbox, 12)), Some(12));
        assert_eq!(send(&inbox, &first), Some(12));
    }

    #[test]
    fn order_survives_a_restart_but_not_a_new_node_id() {
        let disk = FaultDisk::with_dir(Path::new("db"));
        let inbox = open(&disk, NODE, 1);
        send(&inbox, &order_for(&inbox, 10));

        assert_eq!(held(&open(&disk, NODE, 2)), Some(10));
        assert_eq!(held(&open(&disk, NodeId::new(8), 3)), None);
        assert!(disk.files().is_empty());
    }

    #[test]
    fn acknowledged_order_survives_a_power_cut_at_any_disk_operation() {
        for nth in 1.. {
            let disk = FaultDisk::with_dir(Path::new("db"));
            let inbox = open(&disk, NODE, 1);
            disk.fail(Fault::power_loss(nth));
            let received = testkit::wait(inbox.receive(&order_for(&inbox, 10)));
            assert_eq!(held(&inbox).is_some(), received.is_ok());
            disk.power_cut(random(Random::new(nth)));

            let after = held(&open(&disk, NODE, 2));
            assert!(after == Some(10) || after.is_none() && received.is_err(), "operation {nth}");
            if received.is_ok() {
                return assert!(3 < nth);
            }
        }
    }

    #[test]
    fn one_server_has_the_reservation_until_it_expires() {
        let (disk, clock) = (FaultDisk::with_dir(Path::new("db")), ManualClock::new());
        let env = testkit::env(&disk, &clock, 1);
        let inbox = Inbox::open(&env, Path::new("db"), NODE, watch::Sender::default()).unwrap();
        assert_eq!(["", "pi-1", "pi-2"].map(|name| inbox.reserve(name)), ["", "pi-1", "pi-1"]);
        clock.advance(RESERVATION);
        assert_eq!(inbox.reserve("pi-2"), "pi-2");
    }
}
