//! The machines of a run, and the operator's actions on them: adding members, removing members and
//! waiting for a leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k3s_server::proto::node::{self as wire, StoredMembership};
use k3s_server::raft::{ChangeError, Role, Status};
use k3s_server::testkit::Random;
use k3s_server::types::{LogId, NodeId};
use tokio::time::{Instant, sleep};

use crate::machine::{Machine, NodeHandle, Simulation};
use crate::message_checker::MessageChecker;
use crate::network::Network;
use crate::oracle::Oracle;
use crate::world::{World, trace};

/// The interval at which a waiting task checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout of one membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The set of simulated machines. Clones refer to the same set.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) sim: Simulation,
    machines: Arc<Mutex<Machines>>,
    typical_sync: Duration,
}

#[derive(Default)]
struct Machines {
    by_id: BTreeMap<u64, Machine>,
    next_id: u64,
}

impl Cluster {
    /// Creates a cluster without machines.
    pub(crate) fn new(
        world: World,
        raft: k3s_server::raft::NodeOptions,
        typical_sync: Duration,
    ) -> Self {
        let oracle = Oracle::new(world.clone());
        let message_checker = MessageChecker::new(oracle.clone());
        let network = Network::new(world.clone(), message_checker);
        let sim = Simulation { world, network, oracle, raft };
        Self { sim, machines: Arc::default(), typical_sync }
    }

    /// Adds a machine that is switched off and has an empty card. The first machine bootstraps the
    /// cluster.
    pub(crate) fn add_machine(&self) -> Machine {
        let mut machines = self.lock();
        machines.next_id += 1;
        let id = NodeId::new(machines.next_id);
        let machine = Machine::new(&self.sim, id, machines.next_id == 1, self.typical_sync);
        machines.by_id.insert(id.get(), machine.clone());
        machine
    }

    /// Returns the membership that the most up-to-date node would send to a joining node.
    fn contacts(&self) -> Option<StoredMembership> {
        let newest = self.statuses().into_iter().max_by_key(|status| status.applied)?;
        if newest.members.is_empty() {
            return None;
        }
        let ids = newest.members.iter().filter(|member| !member.learner).map(|m| m.id.get());
        let members = newest.members.iter().map(|member| wire::Member {
            id: member.id.get(),
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            ..wire::Member::default()
        });
        let configs = vec![wire::VoterSet { ids: ids.collect() }];
        let membership = wire::Membership { configs, members: members.collect() };
        Some(StoredMembership { log_id: None, membership: Some(membership) })
    }

    /// Stops a machine and removes it from the simulation permanently.
    pub(crate) fn discard(&self, id: NodeId) {
        let machine = self.lock().by_id.remove(&id.get());
        if let Some(machine) = machine {
            machine.retire();
        }
    }

    /// Excludes a machine from the cluster's list without stopping it. The machine can still be
    /// started.
    pub(crate) fn exclude(&self, machine: &Machine) -> Machine {
        self.lock().by_id.remove(&machine.id.get());
        machine.clone()
    }

    /// Adds a machine that [`Cluster::exclude`] has excluded to the list again.
    pub(crate) fn put_back(&self, machine: &Machine) {
        self.lock().by_id.insert(machine.id.get(), machine.clone());
    }

    /// Returns the leader's status if its membership is committed. Until then, a member that is
    /// leaving may still be needed.
    pub(crate) fn settled(&self) -> Option<Status> {
        Some(self.leader()?.node.status()).filter(|status| status.settled)
    }

    /// Discards a machine that was removed from the membership or never joined. Returns whether the
    /// machine was discarded.
    pub(crate) fn discard_unless_member(&self, id: NodeId) -> bool {
        let Some(status) = self.settled() else { return false };
        let member = status.member(id).is_some();
        if !member {
            self.discard(id);
        }
        !member
    }

    /// Returns all machines, ordered by id.
    pub(crate) fn machines(&self) -> Vec<Machine> {
        self.lock().by_id.values().cloned().collect()
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.machines().iter().map(|machine| machine.id).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Machines> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a random running node.
    pub(crate) fn any_live(&self, random: &mut Random) -> Option<NodeHandle> {
        let live: Vec<NodeHandle> = self.machines().iter().filter_map(Machine::live).collect();
        (!live.is_empty()).then(|| live[random.index(live.len())].clone())
    }

    /// Returns the status of every running node.
    pub(crate) fn statuses(&self) -> Vec<Status> {
        self.machines().iter().filter_map(Machine::live).map(|live| live.node.status()).collect()
    }

    /// Returns the running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<NodeHandle> {
        let machines = self.machines();
        let leading = machines.iter().filter_map(Machine::live).filter_map(|live| {
            let status = live.node.status();
            (status.role == Role::Leader).then_some((status.term, live))
        });
        leading.max_by_key(|(term, _)| *term).map(|(_, live)| live)
    }

    /// Polls `check` until it returns a value. Returns `None` after `timeout` or after a violation.
    pub(crate) async fn wait<T>(
        &self,
        timeout: Duration,
        check: impl Fn() -> Option<T>,
    ) -> Option<T> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(found) = check() {
                return Some(found);
            }
            if deadline <= Instant::now() || self.sim.world.is_violated() {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Bootstraps the cluster on the first machine and grows it to `members` voters. Returns false
    /// if a violation occurs first.
    pub(crate) async fn form(&self, members: usize) -> bool {
        self.add_machine().start();
        for _ in 1..members {
            let machine = self.add_machine();
            machine.start();
            if !self.admit(&machine, Duration::from_secs(60)).await {
                self.sim
                    .world
                    .violation(|| format!("node {} did not become a voter in 60 s", machine.id));
                return false;
            }
        }
        true
    }

    /// Adds a machine as a learner and promotes it when it has caught up. Retries as an operator
    /// would, and returns false after `timeout`.
    pub(crate) async fn admit(&self, machine: &Machine, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline && !self.sim.world.is_violated() {
            if let Some(contacts) = self.contacts() {
                machine.set_contacts(contacts);
            }
            if let Some(leader) = self.leader() {
                let status = leader.node.status();
                let known = status.members.iter().find(|member| member.id == machine.id);
                let by = (Instant::now() + CHANGE_TIMEOUT).into_std();
                let done = match known {
                    Some(member) if !member.learner => return true,
                    Some(_) => leader.node.promote(machine.id, by).await,
                    None => leader.node.add_learner(&machine.member(), by).await,
                };
                self.note("admit", machine.id, &done);
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Removes a member, with retries. Returns false after `timeout`.
    pub(crate) async fn remove(&self, id: NodeId, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline && !self.sim.world.is_violated() {
            if let Some(leader) = self.leader() {
                let status = leader.node.status();
                if status.members.iter().all(|member| member.id != id) {
                    return true;
                }
                let by = (Instant::now() + CHANGE_TIMEOUT).into_std();
                let done = leader.node.remove_member(id, by).await;
                self.note("remove", id, &done);
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    fn note(&self, action: &str, id: NodeId, done: &Result<(), ChangeError>) {
        trace!(self.sim.world, "{action} {id}: {done:?}");
    }

    /// Passes the state hash of every running node to the oracle.
    pub(crate) fn compare_states(&self) {
        for machine in self.machines() {
            let Some(live) = machine.live() else { continue };
            if let Ok(view) = live.node.store().read()
                && let (Some(applied), Ok(hash)) = (view.applied(), view.state_hash())
            {
                self.sim.oracle.state(machine.id, applied, hash);
            }
        }
    }

    /// Returns the last applied entry if all machines are running and have applied the same
    /// complete log.
    pub(crate) fn converged(&self) -> Option<LogId> {
        let machines = self.machines();
        let mut applied = machines.iter().map(|machine| {
            let live = machine.live()?;
            live.node.store().read().ok()?.applied()
        });
        let first = applied.next()??;
        let same = applied.all(|applied| applied == Some(first));
        let ends = self.statuses().iter().all(|status| status.last_index == first.index);
        (same && ends).then_some(first)
    }
}
