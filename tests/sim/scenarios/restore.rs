//! A restore is final: whichever boards come back afterwards with older data, the servers that went
//! on from the last reset or restore keep theirs, and every write since. So an acknowledged
//! write is lost only to a restore that was ordered on its own side.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use k3s_server::command::Command;
use k3s_server::proto::etcdserverpb::PutRequest;
use k3s_server::proto::node::Reset;
use k3s_server::testkit::Random;
use tokio::time::{Instant, sleep};

use super::{ELECTED_WITHIN, Scene};
use crate::machine::{Live, Machine, text};
use crate::operator::{self, Backup};

/// Begins the names of these scenarios.
pub(super) const PREFIX: &str = "a_restore_is_final_";

/// Boards that come back have met the others after this time.
const MET_WITHIN: Duration = Duration::from_secs(45);

/// One thing that an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Backup,
    /// One more server joins.
    Grow,
    /// The newest server is switched off and removed.
    Remove,
    /// All are switched off, and the oldest is reset.
    Reset,
    /// The oldest backup that there is replaces the data.
    Restore {
        new_card: bool,
        others: Others,
    },
    /// That backup is restored on a spare board without a cable, which goes into a drawer.
    Spare,
    /// It is opened on a spare board with K3s' flags. That copy runs beside the cluster, and gets
    /// a restore for all that reaches the cluster's servers.
    Copy,
    /// It is restored on two servers at once, and neither command reaches a server.
    Twice,
    /// The oldest server is off while another one joins. Then the step is taken on the oldest.
    Unaware(&'static Step),
    /// The boards that were left behind or removed are switched on.
    OthersReturn,
}

/// What the other servers are to a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Others {
    /// Switched off, and not called: K3s' flags.
    Left,
    /// Called, and all switched off.
    Off,
    /// Called, and they run.
    Reached,
    /// The same, but the newest is off.
    AllButOne,
}

const RESTORE: Step = Step::Restore { new_card: false, others: Others::Left };
const FOR_ALL: Step = Step::Restore { new_card: false, others: Others::Reached };
const FOR_ALL_BUT_ONE: Step = Step::Restore { new_card: false, others: Others::AllButOne };
const FOR_ALL_UNREACHED: Step = Step::Restore { new_card: false, others: Others::Off };
const FOR_ALL_ON_A_NEW_CARD: Step = Step::Restore { new_card: true, others: Others::Reached };

/// The steps of a scenario, and how many boards follow a restore in it.
fn steps(name: &str) -> Option<(Vec<Step>, Option<usize>)> {
    use Step::{Backup, Copy, Grow, OthersReturn, Remove, Reset, Spare, Twice, Unaware};
    let (steps, followers) = match name.strip_prefix(PREFIX)? {
        "when_it_is_the_second" => (vec![Backup, RESTORE, RESTORE], 0),
        "when_a_removed_server_returns" => (vec![Remove, Backup, RESTORE, Grow], 0),
        "after_a_reset" => (vec![Backup, Reset, RESTORE], 0),
        "on_a_server_that_missed_a_join" => (vec![Backup, Unaware(&RESTORE)], 0),
        "and_so_is_a_reset_that_missed_a_join" => (vec![Unaware(&Reset)], 0),
        "and_followed_by_all_but_the_removed" => (vec![Backup, Grow, Remove, FOR_ALL], 2),
        "and_not_followed_by_a_quorum_before_it" => (vec![Backup, RESTORE, Grow, FOR_ALL], 1),
        "and_not_followed_by_a_quorum_that_was_off" => (vec![Backup, FOR_ALL_UNREACHED], 0),
        "and_followed_by_one_that_was_off" => (vec![Backup, FOR_ALL_BUT_ONE], 2),
        "but_not_from_a_spare_board" => (vec![Backup, Spare], 0),
        "but_not_from_a_copy" => (vec![Backup, Copy], 0),
        "beside_another_one" => (vec![Backup, Twice], 1),
        "and_followed_from_a_new_card" => (vec![Backup, FOR_ALL_ON_A_NEW_CARD], 3),
        other => return Some((by_chance(other.strip_prefix("by_chance_")?.parse().ok()?), None)),
    };
    Some(([steps, vec![OthersReturn]].concat(), Some(followers)))
}

fn by_chance(seed: u64) -> Vec<Step> {
    let mut random = Random::new(seed);
    let mut step = || match random.below(11) {
        0 => Step::Backup,
        1 | 2 => Step::Grow,
        3 => Step::Remove,
        4 => Step::Reset,
        5 => Step::OthersReturn,
        6 => Step::Spare,
        7 => Step::Copy,
        _ => {
            let others = match random.below(4) {
                0 => Others::Left,
                1 => Others::Off,
                2 => Others::Reached,
                _ => Others::AllButOne,
            };
            Step::Restore { new_card: random.below(2) == 0, others }
        }
    };
    let steps: Vec<Step> = (0..9).map(|_| step()).collect();
    [vec![Step::Backup], steps, vec![Step::OthersReturn]].concat()
}

/// What the operator has.
#[derive(Default)]
struct Shelf {
    /// Each with the keys that it holds.
    backups: Vec<(Backup, BTreeSet<Bytes>)>,
    /// The keys that the cluster must have, and no others.
    keys: BTreeSet<Bytes>,
    /// Boards that are not part of the cluster any more.
    boards: Vec<Machine>,
    /// How many were made.
    restores: u64,
}

impl Scene {
    pub(super) async fn operate(&mut self, name: &str) -> Result<(), String> {
        let (steps, followers) = steps(name).ok_or("no such scenario")?;
        self.form(3).await?;
        let mut shelf = Shelf::default();
        for (at, step) in steps.iter().enumerate() {
            let done = async {
                self.put_one(&mut shelf).await?;
                self.take(*step, &mut shelf).await?;
                self.put_one(&mut shelf).await?;
                self.all_have(&shelf.keys).await
            };
            done.await.map_err(|what| format!("after {:?}: {what}", &steps[..=at]))?;
        }
        let followed = shelf.boards.iter().filter(|board| board.has_followed()).count();
        match followers.filter(|expected| *expected != followed) {
            Some(expected) => Err(format!("{followed} boards follow, expected {expected}")),
            None => Ok(()),
        }
    }

    async fn take(&mut self, step: Step, shelf: &mut Shelf) -> Result<(), String> {
        let machines = self.cluster.machines();
        match step {
            Step::Backup => {
                shelf.backups.push((Backup::of(&self.leader().await?)?, shelf.keys.clone()))
            }
            Step::Grow => self.grow(1).await?,
            // Two cannot remove one that is off.
            Step::Remove if machines.len() < 3 => {}
            Step::Remove => {
                let last = &machines[machines.len() - 1];
                last.power_cut();
                if !self.cluster.remove(last.id, ELECTED_WITHIN).await {
                    return Err("it is not removed".to_owned());
                }
                shelf.boards.push(self.cluster.put_away(last));
            }
            Step::Reset => {
                self.leave_alone(&machines[0], &[], shelf);
                operator::reset(&machines[0]).await?;
                machines[0].start();
            }
            Step::Spare | Step::Copy => {
                let spare = self.cluster.put_away(&self.cluster.add_machine());
                self.cluster.around.oracle.apart(spare.id);
                self.restore(&spare, step == Step::Spare, &[], shelf).await?;
                if step == Step::Copy {
                    self.restore(&spare, true, &machines, shelf).await?;
                    spare.start();
                }
                shelf.boards.push(spare);
            }
            Step::Twice => {
                Box::pin(self.take(FOR_ALL_UNREACHED, shelf)).await?;
                self.restore(&machines[1], true, &[], shelf).await?;
                machines[1].start();
            }
            Step::Restore { new_card, others } => {
                let machine =
                    if new_card { self.cluster.add_machine() } else { machines[0].clone() };
                let running = match others {
                    Others::Left | Others::Off => &[],
                    Others::Reached => &machines[..],
                    Others::AllButOne => &machines[..machines.len() - 1],
                };
                self.leave_alone(&machine, running, shelf);
                self.restore(&machine, others != Others::Left, running, shelf).await?;
                let keys = &shelf.backups[0].1;
                shelf.keys.clone_from(keys);
                if 1 < shelf.backups.len() {
                    shelf.backups.remove(0);
                }
                machine.start();
            }
            Step::Unaware(step) => {
                machines[0].kill();
                self.grow(1).await?;
                Box::pin(self.take(*step, shelf)).await?;
            }
            Step::OthersReturn => {
                shelf.boards.iter().for_each(Machine::start);
                sleep(MET_WITHIN).await;
            }
        }
        Ok(())
    }

    async fn restore(
        &self,
        machine: &Machine,
        calls: bool,
        reached: &[Machine],
        shelf: &mut Shelf,
    ) -> Result<(), String> {
        shelf.restores += 1;
        let restore = Reset { id: shelf.restores, restored: true, calls, ..Reset::default() };
        operator::restore(machine, &shelf.backups[0].0, restore, reached).await
    }

    /// Switches it off, and all but `running`. From here on the cluster is this machine.
    fn leave_alone(&self, machine: &Machine, running: &[Machine], shelf: &mut Shelf) {
        let runs = |one: &Machine| one.id != machine.id && running.iter().any(|it| it.id == one.id);
        self.cluster.machines().iter().filter(|one| !runs(one)).for_each(Machine::kill);
        shelf.boards.extend(self.others(machine).iter().map(|other| self.cluster.put_away(other)));
        self.cluster.around.oracle.begins_anew(machine.id);
    }

    async fn leader(&self) -> Result<Live, String> {
        let leader = self.cluster.wait(ELECTED_WITHIN, || self.cluster.leader()).await;
        leader.ok_or_else(|| format!("no leader: {:?}", self.cluster.statuses()))
    }

    async fn put_one(&mut self, shelf: &mut Shelf) -> Result<(), String> {
        self.written += 1;
        let key = Bytes::from(format!("/kept/{}", self.written));
        let put = Command::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
        let mut last = String::new();
        for _ in 0..10 {
            let by = (Instant::now() + Duration::from_secs(5)).into_std();
            match self.leader().await?.node.propose(put.clone(), by).await {
                Ok(_outcome) => {
                    shelf.keys.insert(key);
                    return Ok(());
                }
                Err(error) => last = error.to_string(),
            }
        }
        Err(last)
    }

    /// Every server of the cluster runs, has these keys, and none that a restore has taken back.
    async fn all_have(&self, keys: &BTreeSet<Bytes>) -> Result<(), String> {
        let machines = self.cluster.machines();
        let known = || machines.iter().all(Machine::is_known).then(|| self.cluster.converged())?;
        let equal = self.cluster.wait(ELECTED_WITHIN, known).await;
        if let Some(out) = machines.iter().find(|machine| machine.is_out()) {
            return Err(format!("node {} has given its data up", out.id));
        }
        equal.ok_or_else(|| format!("not equal: {:?}", self.cluster.statuses()))?;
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
