//! Random fault injection. The seed determines which faults occur in a run, and when.
//!
//! Each run enables a random subset of the fault kinds, so that runs differ in more than the order
//! of their faults. Faults that the design cannot survive, such as lasting damage to the cards of a
//! quorum, are never injected.

use std::time::Duration;

use k3s_server::testkit::Random;
use k3s_server::testkit::disk::{FailureMode, Fault, changes};
use k3s_server::types::NodeId;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::machine::Machine;
use crate::network::LinkQuality;
use crate::partition::Shape;
use crate::slow_links::SlowLink;
use crate::world::trace;

/// The kinds of faults and operations that the nemesis injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    PowerCut,
    PowerCutAtWrite,
    Kill,
    WholeClusterPowerCut,
    Partition,
    LinkQuality,
    Stall,
    SlowCard,
    WriteError,
    FullCard,
    ClockStep,
    Transfer,
    Compact,
    Checkpoint,
    Replace,
    BitFlip,
    Rollback,
}

impl FaultKind {
    pub(crate) const ALL: &'static [Self] = &[
        Self::PowerCut,
        Self::PowerCutAtWrite,
        Self::Kill,
        Self::WholeClusterPowerCut,
        Self::Partition,
        Self::LinkQuality,
        Self::Stall,
        Self::SlowCard,
        Self::WriteError,
        Self::FullCard,
        Self::ClockStep,
        Self::Transfer,
        Self::Compact,
        Self::Checkpoint,
        Self::Replace,
        Self::BitFlip,
        Self::Rollback,
    ];
}

/// The cluster size, the load and the enabled faults of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) members: usize,
    pub(crate) clients: u64,
    pub(crate) client_pause: Duration,
    pub(crate) typical_sync: Duration,
    pub(crate) fault_kinds: Vec<FaultKind>,
    /// The mean interval between two faults.
    pub(crate) every: Duration,
    /// Whether the clients only write Kubernetes leases.
    pub(crate) renews: bool,
    /// The link of one server, which stays slow when the faults have ended.
    pub(crate) slow_link: Option<SlowLink>,
}

impl Plan {
    /// Draws a random plan.
    pub(crate) fn draw(random: &mut Random) -> Self {
        let members = [3, 3, 3, 3, 5, 5, 1, 4][random.index(8)];
        let some = 40 + random.below(60);
        let mut fault_kinds: Vec<FaultKind> =
            FaultKind::ALL.iter().copied().filter(|_| random.percent(some)).collect();
        if fault_kinds.is_empty() {
            fault_kinds.push(FaultKind::PowerCut);
        }
        Self {
            members,
            clients: 2 + random.below(4),
            client_pause: Duration::from_millis(50 + random.below(400)),
            typical_sync: Duration::from_millis([2, 10, 20, 50][random.index(4)]),
            fault_kinds,
            every: Duration::from_millis(500 + random.below(4_000)),
            renews: random.percent(40),
            slow_link: match random.below(10) {
                0 => Some(SlowLink::NARROWEST),
                1 => Some(SlowLink::Distant(Duration::from_millis(300 + random.below(701)))),
                _ => None,
            },
        }
    }
}

/// The number of injected faults of each kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultCounts(pub(crate) std::collections::BTreeMap<FaultKind, u64>);

/// Injects the faults of a plan into the cluster.
pub(crate) struct Nemesis {
    pub(crate) plan: Plan,
    pub(crate) cluster: Cluster,
    pub(crate) random: Random,
    pub(crate) done: FaultCounts,
}

impl Nemesis {
    /// Injects random faults for `duration`, or until a violation occurs.
    pub(crate) async fn run(&mut self, duration: Duration) {
        if let Some(link) = self.plan.slow_link {
            let machine = self.any();
            self.cluster.sim.network.slow_down(machine.id, link);
        }

        let end = tokio::time::Instant::now() + duration;
        let every = u64::try_from(self.plan.every.as_millis()).unwrap_or(1);
        while tokio::time::Instant::now() < end && !self.cluster.sim.world.is_violated() {
            let kind = self.plan.fault_kinds[self.random.index(self.plan.fault_kinds.len())];
            self.inject(kind).await;
            *self.done.0.entry(kind).or_default() += 1;
            sleep(Duration::from_millis(self.random.below(2 * every))).await;
            self.cluster.compare_states();
        }
    }

    /// Removes all faults and starts every machine.
    pub(crate) fn heal_all(&self) {
        let sim = &self.cluster.sim;
        trace!(sim.world, "all faults end");
        sim.network.heal();
        sim.network.set_link_quality(LinkQuality::default());
        for machine in self.cluster.machines() {
            machine.card.disk().heal();
            machine.card.disk().set_capacity(0);
            machine.card.set_typical(Duration::from_millis(5));
            machine.start();
        }
    }

    fn any(&mut self) -> Machine {
        let machines = self.cluster.machines();
        machines[self.random.index(machines.len())].clone()
    }

    /// Restarts the machine after a random delay.
    fn restart_later(&mut self, machine: &Machine) {
        let off = if self.random.percent(70) {
            self.random.below(2_000)
        } else {
            self.random.below(15_000)
        };
        let machine = machine.clone();
        tokio::spawn(async move {
            sleep(Duration::from_millis(off)).await;
            machine.start();
        });
    }

    async fn inject(&mut self, kind: FaultKind) {
        let machine = self.any();
        trace!(self.cluster.sim.world, "fault {kind:?} {}", machine.id);
        match kind {
            FaultKind::PowerCut => {
                machine.power_cut();
                self.restart_later(&machine);
            }
            FaultKind::PowerCutAtWrite => self.power_cut_at_write(&machine),
            FaultKind::Kill => {
                machine.kill();
                self.restart_later(&machine);
            }
            FaultKind::WholeClusterPowerCut => self.power_cut_all(),
            FaultKind::Partition => self.partition(),
            FaultKind::LinkQuality => self.degrade_links(),
            FaultKind::Stall => {
                machine.card.stall(Duration::from_millis(500 + self.random.below(9_500)));
            }
            FaultKind::SlowCard => {
                let millis = [2, 20, 100, 400][self.random.index(4)];
                machine.card.set_typical(Duration::from_millis(millis));
            }
            FaultKind::WriteError => {
                self.fail(&machine, Fault { only: changes, ..Fault::once(1, FailureMode::Eio) });
            }
            FaultKind::FullCard => self.fill(&machine),
            FaultKind::ClockStep => {
                let seconds = [-2_592_000, -3_600, -5, 5, 86_400, 315_360_000];
                machine.clock.step(seconds[self.random.index(seconds.len())]);
            }
            FaultKind::Transfer => self.transfer(),
            FaultKind::Compact => self.compact(),
            FaultKind::Checkpoint => self.checkpoint(&machine),
            FaultKind::Replace => {
                let members = self.cluster.machines().len();
                if 3 <= members {
                    self.replace(machine.id).await;
                }
            }
            FaultKind::BitFlip => self.flip_bit(&machine).await,
            FaultKind::Rollback => self.roll_back(&machine).await,
        }
    }

    /// Cuts the power during one of the next twelve writes, instead of at a point in time.
    fn power_cut_at_write(&mut self, machine: &Machine) {
        let nth = 1 + self.random.below(12);
        machine.expect_fault();
        machine.card.disk().fail(Fault::power_loss(nth));
        let off = Duration::from_millis(self.random.below(5_000));
        let machine = machine.clone();
        tokio::spawn(async move {
            for _ in 0..2_000 {
                if machine.card.disk().has_failed() {
                    break;
                }
                sleep(Duration::from_millis(1)).await;
            }
            machine.power_cut();
            // If the machine was off all the time, the fault is still pending, and this removes it.
            machine.clear_fault();
            sleep(off).await;
            machine.start();
        });
    }

    fn power_cut_all(&mut self) {
        for machine in self.cluster.machines() {
            machine.power_cut();
            self.restart_later(&machine);
        }
    }

    fn partition(&mut self) {
        let ids: Vec<NodeId> = self.cluster.ids();
        let shape = Shape::ALL[self.random.index(Shape::ALL.len())];
        let network = &self.cluster.sim.network;
        network.heal();
        let cuts = shape.cuts(&ids, &mut self.random);
        trace!(self.cluster.sim.world, "{shape:?} {cuts:?}");
        for (from, to) in cuts {
            network.cut(from, to);
        }
        if self.random.percent(80) {
            let lasts = Duration::from_millis(200 + self.random.below(12_000));
            let network = network.clone();
            tokio::spawn(async move {
                sleep(lasts).await;
                network.heal();
            });
        }
    }

    fn degrade_links(&mut self) {
        let max = [1, 5, 50, 300][self.random.index(4)];
        self.cluster.sim.network.set_link_quality(LinkQuality {
            delay_min: Duration::from_micros(200),
            delay_max: Duration::from_millis(max),
            loss_percent: [0, 0, 1, 5, 20][self.random.index(5)],
        });
    }

    fn fail(&mut self, machine: &Machine, fault: Fault) {
        machine.expect_fault();
        machine.card.disk().fail(fault);
        let machine = machine.clone();
        let lasts = Duration::from_millis(self.random.below(3_000));
        tokio::spawn(async move {
            sleep(lasts).await;
            machine.clear_fault();
        });
    }

    fn fill(&mut self, machine: &Machine) {
        machine.expect_fault();
        // The card is already above this capacity, so no file can grow.
        machine.card.disk().set_capacity(1);
        let lasts = Duration::from_millis(500 + self.random.below(8_000));
        let machine = machine.clone();
        tokio::spawn(async move {
            sleep(lasts).await;
            machine.card.disk().set_capacity(0);
            machine.was_full();
            sleep(Duration::from_secs(5)).await;
            machine.clear_fault();
        });
    }

    fn transfer(&mut self) {
        let Some(leader) = self.cluster.leader() else { return };
        let to = self.any().id;
        tokio::spawn(async move {
            let by = tokio::time::Instant::now() + Duration::from_secs(5);
            tokio::select! {
                biased;
                () = leader.gone() => {}
                _done = leader.node.transfer_leader(to, by.into_std()) => {}
            }
        });
    }

    fn compact(&mut self) {
        let Some(live) = self.cluster.any_live(&mut self.random) else { return };
        tokio::spawn(async move {
            let Ok(view) = live.node.store().read() else { return };
            let request = k3s_server::proto::etcdserverpb::CompactionRequest {
                revision: view.revision().get(),
                physical: false,
            };
            drop(view);
            let by = tokio::time::Instant::now() + Duration::from_secs(5);
            let command = k3s_server::command::Command::Compact(request);
            tokio::select! {
                biased;
                () = live.gone() => {}
                _done = live.node.propose(command, by.into_std()) => {}
            }
        });
    }

    fn checkpoint(&self, machine: &Machine) {
        let Some(live) = machine.live() else { return };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = live.gone() => {}
                _done = live.node.checkpoint() => {}
            }
        });
    }

    /// Returns whether `one` may lose its data, because the other machines are healthy and form a
    /// quorum.
    fn may_lose(&self, one: &Machine) -> bool {
        let machines = self.cluster.machines();
        let others = machines.iter().filter(|machine| machine.id != one.id);
        let voters = |status: &k3s_server::raft::Status| {
            status.members.len() == machines.len() && status.members.iter().all(|m| !m.learner)
        };
        3 <= machines.len()
            && others.clone().all(|other| other.start_is_committed() && !other.needs_replacement())
            && one.start_is_committed()
            && self.cluster.leader().is_some_and(|leader| voters(&leader.node.status()))
    }

    /// Flips a bit in a log. Either the node detects the damage and is replaced, or the bit was not
    /// needed.
    async fn flip_bit(&mut self, machine: &Machine) {
        if !self.may_lose(machine) {
            return;
        }
        machine.expect_fault();
        let usable = machine.flip_bit(&mut self.random);
        self.restart_or_replace(machine, usable).await;
        machine.clear_fault();
    }

    /// Takes an image of a card and restores it some time later, when the peers remember a newer
    /// state of the node.
    async fn roll_back(&mut self, machine: &Machine) {
        if !self.may_lose(machine) {
            return;
        }
        let others: Vec<Machine> =
            self.cluster.machines().into_iter().filter(|other| other.id != machine.id).collect();
        let incarnations: Vec<u64> = others.iter().map(Machine::incarnation).collect();
        let image = machine.card.image();
        if self.random.percent(50) {
            // Make the image belong to an earlier process, so that its next epoch is one that the
            // peers already know.
            machine.kill();
            machine.start();
            self.cluster
                .wait(Duration::from_secs(20), || machine.start_is_committed().then_some(()))
                .await;
        }
        sleep(Duration::from_millis(self.random.below(8_000))).await;
        // A peer that has restarted meanwhile remembers less, which would be a second fault.
        let same = incarnations == others.iter().map(Machine::incarnation).collect::<Vec<_>>();
        if !same || !self.may_lose(machine) {
            return;
        }
        machine.expect_fault();
        machine.roll_back(&image);
        self.restart_or_replace(machine, true).await;
        machine.clear_fault();
    }

    /// Starts a machine whose card was altered, and replaces the machine if it detects the loss of
    /// data.
    async fn restart_or_replace(&mut self, machine: &Machine, usable: bool) {
        if usable {
            machine.start();
            let settled =
                || (machine.needs_replacement() || machine.start_is_committed()).then_some(());
            self.cluster.wait(Duration::from_secs(20), settled).await;
        }
        if machine.needs_replacement() {
            self.replace(machine.id).await;
        }
    }

    /// Replaces a member by a new machine with a new id, as after the failure of a card.
    async fn replace(&mut self, dead: NodeId) {
        // Commit the removal before discarding the card, because a dead card would count as a fault
        // until then.
        if !self.cluster.remove(dead, Duration::from_secs(15)).await {
            return;
        }
        self.cluster.discard(dead);
        let fresh = self.cluster.add_machine();
        fresh.start();
        self.cluster.admit(&fresh, Duration::from_secs(15)).await;
    }
}
