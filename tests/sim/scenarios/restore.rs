//! Scenarios with restores and resets, and with the boards that still have the earlier data.
//!
//! # Invariants that are checked after every step
//!
//! - No board discards its data unless the operator has sent an order to that very board. There is
//!   no exception for idle clusters, copies of cards, boot order or wrong clocks.
//! - The servers that continue from the last restore have its keys and every later write.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use k3s_server::command::Command;
use k3s_server::proto::etcdserverpb::PutRequest;
use k3s_server::proto::node::Order;
use k3s_server::testkit::Random;
use tokio::time::{Instant, sleep};

use super::{ELECTED_WITHIN, Scenario};
use crate::machine::{Machine, NodeHandle, text};
use crate::operator::{self, Backup};

/// The prefix of the names of these scenarios.
pub(super) const PREFIX: &str = "a_restore_is_final_";

/// The time within which a starting board has contacted its peers.
const MET_WITHIN: Duration = Duration::from_secs(45);

/// The time between two boards in a staggered boot.
const BOOT_GAP: Duration = Duration::from_secs(25);

/// One event or operator action in a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Backup,
    /// One more server joins.
    Grow,
    /// The newest server is switched off and removed.
    Remove,
    /// All servers are switched off, and the oldest is reset.
    Reset,
    /// The oldest backup replaces the cluster's data.
    Restore(Online),
    /// The same restore, and the power fails on all boards before the restored server starts.
    RestoreAndPowerCut,
    /// The backup is restored on a spare board without a cable, which stays off.
    Spare,
    /// A spare board with the backup runs beside the cluster, and gets a second restore whose
    /// command reaches the cluster's servers.
    RestoreOnSpare,
    /// A restore or a reset is rehearsed on copies of all cards. Then the original cards go back
    /// in, and the rehearsal's orders are replayed to them. The copies stay off.
    Rehearsal {
        reset: bool,
    },
    /// The oldest server is off while another one joins. Then the step is taken.
    Unaware(&'static Step),
    /// The boards outside of the cluster are switched on.
    OthersReturn,
    /// The power fails. The boards outside of the cluster start first, then the cluster's servers
    /// one after the other.
    StaggeredBoot,
    /// The operator runs `resolve-split --keep-local` on the cluster.
    ResolveSplit,
    /// Every clock jumps by up to a year, forwards or backwards.
    WrongClocks,
    /// Clients stop writing permanently.
    Idle,
}

/// The other servers that run during a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Online {
    None,
    All,
    AllButOne,
}

/// Returns the steps of a scenario, and the number of boards that must resync in it.
fn steps(name: &str) -> Option<(Vec<Step>, Option<usize>)> {
    use Step::*;
    const ALONE: Step = Restore(Online::None);
    const FOR_ALL: Step = Restore(Online::All);
    const ONE_IS_OFF: Step = Restore(Online::AllButOne);
    let (steps, resynced) = match name.strip_prefix(PREFIX)? {
        "when_it_is_the_second" => (vec![Backup, ALONE, ALONE], 0),
        "when_a_removed_server_returns" => (vec![Remove, Backup, ALONE, Grow], 0),
        "after_a_reset" => (vec![Backup, Reset, ALONE], 0),
        "on_a_server_that_missed_a_join" => (vec![Backup, Unaware(&ALONE)], 0),
        "and_so_is_a_reset_that_missed_a_join" => (vec![Unaware(&Reset)], 0),
        "and_taken_by_all_but_the_removed" => (vec![Backup, Grow, Remove, FOR_ALL], 2),
        "and_not_taken_by_an_earlier_side" => (vec![Backup, ALONE, Grow, FOR_ALL], 1),
        "and_not_taken_by_an_offline_server" => (vec![Idle, Backup, ONE_IS_OFF], 1),
        "and_taken_by_it_on_an_order" => (vec![Backup, ONE_IS_OFF, OthersReturn, ResolveSplit], 2),
        "across_a_power_cut" => (vec![Backup, WrongClocks, RestoreAndPowerCut], 2),
        "but_not_on_a_spare_board" => (vec![Backup, Spare, RestoreOnSpare], 0),
        "but_not_in_a_staggered_boot" => (vec![Backup, Idle, Spare, WrongClocks, StaggeredBoot], 0),
        "but_not_in_a_rehearsal" => (vec![Backup, Rehearsal { reset: false }, StaggeredBoot], 0),
        "and_nor_is_a_rehearsed_reset" => (vec![Idle, Rehearsal { reset: true }], 0),
        other => {
            return Some((random_steps(other.strip_prefix("by_chance_")?.parse().ok()?), None));
        }
    };
    Some(([steps, vec![OthersReturn]].concat(), Some(resynced)))
}

fn random_steps(seed: u64) -> Vec<Step> {
    let mut random = Random::new(seed);
    let choices = [
        Step::Backup,
        Step::Grow,
        Step::Grow,
        Step::Remove,
        Step::Reset,
        Step::Restore(Online::None),
        Step::Restore(Online::All),
        Step::Restore(Online::AllButOne),
        Step::RestoreAndPowerCut,
        Step::Spare,
        Step::RestoreOnSpare,
        Step::Rehearsal { reset: false },
        Step::Rehearsal { reset: true },
        Step::OthersReturn,
        Step::StaggeredBoot,
        Step::WrongClocks,
        Step::Idle,
    ];
    let steps: Vec<Step> = (0..9).map(|_| choices[random.index(choices.len())]).collect();
    [vec![Step::Backup], steps, vec![Step::OthersReturn]].concat()
}

/// The operator's backups and spare boards, and the expected state of the cluster.
#[derive(Default)]
struct OperatorState {
    /// The backups, each with the keys that it holds.
    backups: Vec<(Backup, BTreeSet<Bytes>)>,
    /// The keys that the cluster must have. It must have no others.
    keys: BTreeSet<Bytes>,
    /// The boards that are not part of the cluster.
    boards: Vec<Machine>,
    /// The orders that the operator has sent to the cards that are in the boards now.
    orders: Vec<Order>,
    /// The number of restores so far.
    restores: u64,
    is_idle: bool,
}

impl Scenario {
    pub(super) async fn operate(&mut self, name: &str) -> Result<(), String> {
        let (steps, expected) = steps(name).ok_or("no such scenario")?;
        self.form(3).await?;
        let mut state = OperatorState::default();
        for (at, step) in steps.iter().enumerate() {
            let done = async {
                self.put_one(&mut state).await?;
                self.take(*step, &mut state).await?;
                self.check_orders(&state)?;
                self.put_one(&mut state).await?;
                self.all_have(&state.keys).await?;
                self.check_orders(&state)
            };
            done.await.map_err(|message| format!("after {:?}: {message}", &steps[..=at]))?;
        }
        let resynced = state.boards.iter().filter(|board| board.has_discarded_data()).count();
        match expected.filter(|expected| *expected != resynced) {
            Some(expected) => Err(format!("{resynced} boards resynced, expected {expected}")),
            None => Ok(()),
        }
    }

    /// Checks that every board which has discarded its data was sent an order.
    fn check_orders(&self, state: &OperatorState) -> Result<(), String> {
        let has_order = |board: &Machine| state.orders.iter().any(|one| one.node == board.id.get());
        let mut boards = self.cluster.machines().into_iter().chain(state.boards.clone());
        match boards.find(|board| board.has_discarded_data() && !has_order(board)) {
            Some(board) => {
                Err(format!("node {} has discarded its data without an order", board.id))
            }
            None => Ok(()),
        }
    }

    async fn take(&mut self, step: Step, state: &mut OperatorState) -> Result<(), String> {
        let machines = self.cluster.machines();
        match step {
            Step::Backup => {
                state.backups.push((Backup::of(&self.leader().await?)?, state.keys.clone()))
            }
            Step::Grow => self.grow(1).await?,
            // A cluster of two has no quorum to remove a server that is off.
            Step::Remove if machines.len() < 3 => {}
            Step::Remove => {
                let last = &machines[machines.len() - 1];
                last.power_cut();
                if !self.cluster.remove(last.id, ELECTED_WITHIN).await {
                    return Err("the server could not be removed".to_owned());
                }
                state.boards.push(self.cluster.exclude(last));
            }
            Step::Reset => {
                machines.iter().for_each(Machine::kill);
                self.continue_with(&machines[0], state);
                operator::reset(&machines[0]).await?;
                machines[0].start();
            }
            Step::Restore(online) => self.restore_cluster(online, state).await?.start(),
            Step::RestoreAndPowerCut => {
                let restored = self.restore_cluster(Online::All, state).await?;
                machines.iter().for_each(Machine::power_cut_losing_everything);
                boot_staggered(&[&machines[..], &[restored]].concat()).await;
            }
            Step::Spare | Step::RestoreOnSpare => {
                let mut spare = self.restore_on_spare(None, &[], state).await?;
                if step == Step::RestoreOnSpare {
                    spare = self.restore_on_spare(Some(&spare), &machines, state).await?;
                    spare.start();
                }
                state.boards.push(spare);
            }
            Step::Rehearsal { reset } => self.rehearse(reset, state).await?,
            Step::Unaware(step) => {
                machines[0].kill();
                self.grow(1).await?;
                Box::pin(self.take(*step, state)).await?;
            }
            Step::OthersReturn => {
                state.boards.iter().for_each(Machine::start);
                sleep(MET_WITHIN).await;
            }
            Step::StaggeredBoot => {
                machines.iter().for_each(Machine::power_cut);
                state.boards.iter().for_each(Machine::start);
                boot_staggered(&machines).await;
            }
            Step::ResolveSplit => {
                state.orders.extend(operator::keep_side_of(&machines[0], &state.boards).await?);
            }
            Step::WrongClocks => {
                let mut random = self.world.random();
                for board in machines.iter().chain(&state.boards) {
                    board.clock.step((random.below(731).cast_signed() - 365) * 86_400);
                }
            }
            Step::Idle => state.is_idle = true,
        }
        Ok(())
    }

    /// Restores the oldest backup on the oldest server. Returns that server under its new id.
    async fn restore_cluster(
        &self,
        online: Online,
        state: &mut OperatorState,
    ) -> Result<Machine, String> {
        let machines = self.cluster.machines();
        let running = match online {
            Online::None => 0,
            Online::All => machines.len(),
            Online::AllButOne => machines.len() - 1,
        };
        machines[running..].iter().for_each(Machine::kill);
        machines[0].retire();
        let restored = self.cluster.add_machine();
        self.continue_with(&restored, state);
        state.restores += 1;
        let (backup, keys) = &state.backups[0];
        let boards = (Some(&machines[0]), &restored);
        state.orders.extend(operator::restore(boards, backup, state.restores, &machines).await?);
        state.keys.clone_from(keys);
        if 1 < state.backups.len() {
            state.backups.remove(0);
        }
        Ok(restored)
    }

    /// Restores the oldest backup on a board outside of the cluster, over the data of `previous`.
    /// The restore is not meant for the cluster's servers, so orders to them are not recorded as
    /// legitimate.
    async fn restore_on_spare(
        &self,
        previous: Option<&Machine>,
        reached: &[Machine],
        state: &mut OperatorState,
    ) -> Result<Machine, String> {
        let spare = self.cluster.exclude(&self.cluster.add_machine());
        self.cluster.sim.oracle.apart(spare.id);
        state.restores += 1;
        operator::restore((previous, &spare), &state.backups[0].0, state.restores, reached).await?;
        Ok(spare)
    }

    /// Rehearses a reset or a restore on copies of the cards in the original boards. Servers that
    /// have new ids afterwards are kept as boards outside of the cluster.
    async fn rehearse(&mut self, reset: bool, state: &mut OperatorState) -> Result<(), String> {
        let originals = self.cluster.machines();
        originals.iter().chain(&state.boards).for_each(Machine::power_cut);
        let cards: Vec<_> = originals.iter().map(|machine| machine.card.image()).collect();
        let checks = self.cluster.sim.oracle.suspend();
        let (backups, keys) = (state.backups.clone(), state.keys.clone());
        let mut rehearsal =
            OperatorState { backups, keys, restores: state.restores, ..OperatorState::default() };
        originals.iter().for_each(Machine::start);
        self.all_have(&state.keys).await?;
        let step = if reset { Step::Reset } else { Step::Restore(Online::All) };
        Box::pin(self.take(step, &mut rehearsal)).await?;
        self.leader().await?;
        self.grow(2).await?;
        self.check_orders(&rehearsal)?;

        let copies = self.cluster.machines();
        copies.iter().for_each(|copy| self.cluster.exclude(copy).power_cut());
        let is_new = |copy: &Machine| originals.iter().all(|original| original.id != copy.id);
        state.boards.extend(copies.into_iter().filter(is_new));
        state.restores = rehearsal.restores;
        originals.iter().for_each(Machine::power_cut);
        self.cluster.sim.oracle.resume(checks);
        for (machine, card) in originals.iter().zip(&cards) {
            machine.insert_card(card);
            self.cluster.put_back(machine);
            machine.start();
        }
        self.all_have(&state.keys).await?;
        for order in rehearsal.orders {
            operator::send(&originals, order).await;
        }
        Ok(())
    }

    /// Makes `machine` the whole cluster.
    fn continue_with(&self, machine: &Machine, state: &mut OperatorState) {
        state.boards.extend(self.others(machine).iter().map(|other| self.cluster.exclude(other)));
        self.cluster.sim.oracle.restart_history(machine.id);
    }

    async fn leader(&self) -> Result<NodeHandle, String> {
        let leader = self.cluster.wait(ELECTED_WITHIN, || self.cluster.leader()).await;
        leader.ok_or_else(|| format!("no leader: {:?}", self.cluster.statuses()))
    }

    async fn put_one(&mut self, state: &mut OperatorState) -> Result<(), String> {
        if state.is_idle {
            return Ok(());
        }
        self.written += 1;
        let key = Bytes::from(format!("/kept/{}", self.written));
        let put = Command::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
        let mut last = String::new();
        for _ in 0..10 {
            let by = (Instant::now() + Duration::from_secs(5)).into_std();
            match self.leader().await?.node.propose(put.clone(), by).await {
                Ok(_outcome) => {
                    state.keys.insert(key);
                    return Ok(());
                }
                Err(error) => last = error.to_string(),
            }
        }
        Err(last)
    }

    /// Checks that every server of the cluster runs and has exactly these keys.
    async fn all_have(&self, keys: &BTreeSet<Bytes>) -> Result<(), String> {
        let machines = self.cluster.machines();
        let known = || {
            machines.iter().all(Machine::start_is_committed).then(|| self.cluster.converged())?
        };
        let equal = self.cluster.wait(ELECTED_WITHIN, known).await;
        if let Some(out) = machines.iter().find(|machine| machine.needs_replacement()) {
            return Err(format!("node {} has left the cluster", out.id));
        }
        equal
            .ok_or_else(|| format!("the states did not converge: {:?}", self.cluster.statuses()))?;
        self.cluster.compare_states();
        let view = self.leader().await?.node.store().read().map_err(text)?;
        for key in (1..=self.written).map(|number| Bytes::from(format!("/kept/{number}"))) {
            let is_there = view.get(&key, None).map_err(text)?.is_some();
            if is_there != keys.contains(&key) {
                return Err(format!("{key:?} is {}", if is_there { "back" } else { "lost" }));
            }
        }
        Ok(())
    }
}

async fn boot_staggered(machines: &[Machine]) {
    for machine in machines {
        machine.start();
        sleep(BOOT_GAP).await;
    }
}
