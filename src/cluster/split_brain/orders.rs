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
//! - A server that holds an order does not serve, so there are no later writes that the order could
//!   discard. If the server has served nevertheless, under a release that ignores the file, the
//!   order has expired.
//! - An order is valid only for the node id that received it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use k3s_server_base::announce;
use k3s_server_base::env::kept_file;
use k3s_server_base::env::{Env, small_file};
use k3s_server_base::events::EventId;
use k3s_server_base::mutants::{Mutant, is_planted};
use k3s_server_base::proto::node::{HelloRequest, Order};
use k3s_server_base::types::NodeId;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::watch;

use crate::known_resets::{decode, encode};

/// The file in the data directory that holds the order, in the format of `known_resets`.
pub const FILE: &str = "order";

/// The time for which an announced restore makes a restore on another server fail. It only guards
/// against two operators at once, and has no part in the decision to replace data.
const RESERVATION: Duration = Duration::from_mins(1);

/// The time after which the reservation of a `resolve-split` ends if the command does not end it.
/// It exceeds the time for which the command waits for its orders.
const SPLIT_RESERVATION: Duration = Duration::from_secs(90);

/// The starts of this node that decide whether a stored order is still valid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Starts {
    /// The epoch of this start.
    pub(crate) current: u64,
    /// The last epoch in which the node has taken part in its cluster, according to its own data.
    pub(crate) last_served: u64,
}

/// Returns whether the node has served in a later start than the one that stored the order. A log
/// position could not tell, because entries that were in flight still arrive after the order.
fn has_expired(order: &Order, starts: Starts) -> bool {
    // A release that records no epoch restarts its node as soon as it has stored the order, so that
    // a start without service lies between the order and this start.
    let stored_in = if order.epoch == 0 { starts.current.saturating_sub(2) } else { order.epoch };
    stored_in < starts.last_served
}

/// Returns the comma-separated names of the servers that have the data which an order refers to.
pub fn sources(order: &Order) -> String {
    order.servers.iter().map(|server| &*server.name).collect::<Vec<_>>().join(", ")
}

/// The component that validates and stores the orders to replace this server's data.
pub(crate) struct Inbox {
    env: Env,
    path: PathBuf,
    node: NodeId,
    epoch: u64,
    nonce: AtomicU64,
    /// The order that is on disk.
    held: watch::Sender<Option<Order>>,
    writing: tokio::sync::Mutex<()>,
    /// The name of the server that has announced a restore, and the end of its reservation.
    reserved: Mutex<Option<(String, Instant)>>,
    /// The incarnation of the `resolve-split` that is sending orders, and the end of its
    /// reservation.
    resolver: Mutex<Option<(u64, Instant)>>,
}

impl Inbox {
    /// Opens the inbox, and loads the stored order into `held`. A damaged file counts as no order.
    pub(crate) fn open(
        env: &Env,
        dir: &Path,
        node: NodeId,
        starts: Starts,
        held: watch::Sender<Option<Order>>,
    ) -> io::Result<Self> {
        let path = dir.join(FILE);
        let content = kept_file::read(&*env.disk, &path, |bytes| Ok(decode::<Order>(bytes)));
        let stored = match content.into_result() {
            Ok(stored) => stored.flatten(),
            Err(unusable) if unusable.is_damage() => None,
            Err(unusable) => return Err(unusable.into()),
        };
        let mut order = stored.filter(|order| order.node == node.get());
        if let Some(expired) = order.take_if(|order| has_expired(order, starts)) {
            tracing::warn!(
                "the order to take the data of {} has expired, because this server has served \
                 since it received the order; this server keeps its data",
                sources(&expired)
            );
        }
        if order.is_none() {
            small_file::remove(&*env.disk, &path)?;
        }
        let until = env.clock.now() + RESERVATION;
        let reserved = Mutex::new(order.as_ref().map(|order| (sources(order), until)));
        held.send_replace(order);
        Ok(Self {
            env: env.clone(),
            path,
            node,
            epoch: starts.current,
            nonce: AtomicU64::new(env.entropy.next_u64()),
            held,
            writing: Default::default(),
            reserved,
            resolver: Mutex::default(),
        })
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
        let order = &Order { epoch: self.epoch, ..order.clone() };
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

    /// Takes or ends the reservation of a `resolve-split` as the request asks, unless another
    /// command has it. Returns the incarnation of the command that has it, or 0.
    pub(crate) fn reserve_for_split(&self, request: &HelloRequest) -> u64 {
        let now = self.env.clock.now();
        let caller = request.incarnation;
        let mut resolver = self.resolver.lock().unwrap_or_else(PoisonError::into_inner);
        resolver.take_if(|(holder, until)| *until <= now || *holder == caller && request.releases);
        if request.reserves {
            resolver.get_or_insert((caller, now + SPLIT_RESERVATION));
        }
        resolver.map_or(0, |(holder, _)| holder)
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_base::testkit::disk::{Fault, random};
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock, Random};

    use super::*;

    const NODE: NodeId = NodeId::new(7);

    const FIFTH_START: Starts = Starts { current: 5, last_served: 5 };

    fn open(disk: &FaultDisk, node: NodeId, seed: u64) -> Inbox {
        open_at(&testkit::env(disk, &ManualClock::new(), seed), node, FIFTH_START)
    }

    fn open_at(env: &Env, node: NodeId, starts: Starts) -> Inbox {
        Inbox::open(env, Path::new("db"), node, starts, watch::Sender::default()).unwrap()
    }

    fn order_for(inbox: &Inbox, target: u64) -> Order {
        Order { node: NODE.get(), nonce: inbox.nonce(), target, ..Order::default() }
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
    fn order_expires_once_the_server_has_served_in_a_later_start() {
        let disk = FaultDisk::with_dir(Path::new("db"));
        let inbox = open(&disk, NODE, 1);
        send(&inbox, &order_for(&inbox, 10));
        let env = testkit::env(&disk, &ManualClock::new(), 2);

        assert_eq!(held(&open_at(&env, NODE, Starts { current: 9, last_served: 5 })), Some(10));
        assert_eq!(held(&open_at(&env, NODE, Starts { current: 10, last_served: 6 })), None);
        assert!(disk.files().is_empty());
    }

    #[test]
    fn order_without_an_epoch_is_read_and_expires_if_the_previous_start_has_served() {
        // The fields `node` = 7, `nonce` = 1 and `target` = 10.
        let fields = [(0x09, 7u64), (0x11, 1), (0x19, 10)];
        let message =
            fields.map(|(tag, value)| [&[tag][..], &value.to_le_bytes()].concat()).concat();
        let file = [&[1][..], &crc32c::crc32c(&message).to_le_bytes(), &message].concat();
        for (last_served, expected) in [(5, Some(10)), (6, None)] {
            let disk = FaultDisk::with_dir(Path::new("db"));
            let env = testkit::env(&disk, &ManualClock::new(), 1);
            testkit::wait(small_file::replace(&env, Path::new("db/order"), &file)).unwrap();
            assert_eq!(held(&open_at(&env, NODE, Starts { current: 7, last_served })), expected);
        }
    }

    #[test]
    fn one_resolve_split_has_the_reservation_until_it_releases_it_or_it_expires() {
        let (disk, clock) = (FaultDisk::with_dir(Path::new("db")), ManualClock::new());
        let inbox = open_at(&testkit::env(&disk, &clock, 1), NODE, FIFTH_START);
        let call = |(incarnation, reserves): (u64, bool)| {
            let releases = !reserves;
            let request = HelloRequest { incarnation, reserves, releases, ..Default::default() };
            inbox.reserve_for_split(&request)
        };
        let calls = [(1, true), (2, true), (2, false), (1, false), (2, true), (1, true)];
        assert_eq!(calls.map(call), [1, 1, 1, 0, 2, 2]);
        clock.advance(SPLIT_RESERVATION);
        assert_eq!(call((1, true)), 1);
    }

    #[test]
    fn one_server_has_the_reservation_until_it_expires() {
        let (disk, clock) = (FaultDisk::with_dir(Path::new("db")), ManualClock::new());
        let env = testkit::env(&disk, &clock, 1);
        let inbox = open_at(&env, NODE, FIFTH_START);
        assert_eq!(["", "pi-1", "pi-2"].map(|name| inbox.reserve(name)), ["", "pi-1", "pi-1"]);
        clock.advance(RESERVATION);
        assert_eq!(inbox.reserve("pi-2"), "pi-2");
    }
}
