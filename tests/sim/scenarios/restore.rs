//! A restore is final: whichever boards come back afterwards with older data, the servers that went
//! on from the last reset or restore keep theirs, and every write since.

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
const MET_WITHIN: Duration = Duration::from_secs(20);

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
    /// All are switched off, and the oldest backup that there is replaces the data.
    Restore {
        new_card: bool,
        followed: bool,
    },
    /// The oldest server is off while another one joins. Then the step is taken on the oldest.
    Unaware(&'static Step),
    /// The boards that were left behind or removed are switched on.
    OthersReturn,
}

const RESTORE: Step = Step::Restore { new_card: false, followed: false };
const FOR_ALL: Step = Step::Restore { new_card: false, followed: true };
const FOR_ALL_ON_A_NEW_CARD: Step = Step::Restore { new_card: true, followed: true };

/// The steps of a scenario, and how many boards follow a restore in it.
fn steps(name: &str) -> Option<(Vec<Step>, Option<usize>)> {
    use Step::{Backup, Grow, OthersReturn, Remove, Reset, Unaware};
    let (steps, followers) = match name.strip_prefix(PREFIX)? {
        "when_it_is_the_second" => (vec![Backup, RESTORE, RESTORE], 0),
        "when_a_removed_server_returns" => (vec![Remove, Backup, RESTORE, Grow], 0),
        "after_a_reset" => (vec![Backup, Reset, RESTORE], 0),
        "on_a_server_that_missed_a_join" => (vec![Backup, Unaware(&RESTORE)], 0),
        "and_so_is_a_reset_that_missed_a_join" => (vec![Unaware(&Reset)], 0),
        "and_followed_by_all_but_the_removed" => (vec![Backup, Grow, Remove, FOR_ALL], 2),
        "and_followed_by_both_sides_before_it" => (vec![Backup, RESTORE, Grow, FOR_ALL], 3),
        "and_followed_from_a_new_card" => (vec![Backup, FOR_ALL_ON_A_NEW_CARD], 3),
        other => return Some((by_chance(other.strip_prefix("by_chance_")?.parse().ok()?), None)),
    };
    Some(([steps, vec![OthersReturn]].concat(), Some(followers)))
}

fn by_chance(seed: u64) -> Vec<Step> {
    let mut random = Random::new(seed);
    let mut step = || match random.below(8) {
        0 => Step::Backup,
        1 | 2 => Step::Grow,
        3 => Step::Remove,
        4 => Step::Reset,
        5 => Step::OthersReturn,
        _ => Step::Restore { new_card: random.below(2) == 0, followed: random.below(2) == 0 },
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
                self.leave_alone(&machines[0], shelf);
                operator::reset(&machines[0]).await?;
                machines[0].start();
            }
            Step::Restore { new_card, followed } => {
                let machine =
                    if new_card { self.cluster.add_machine() } else { machines[0].clone() };
                self.leave_alone(&machine, shelf);
                let (backup, keys) = &shelf.backups[0];
                let restore =
                    Reset { id: self.written, restored: true, followed, ..Reset::default() };
                operator::restore(&machine, backup, restore).await?;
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

    /// Switches all off. From here on the cluster is this machine.
    fn leave_alone(&self, machine: &Machine, shelf: &mut Shelf) {
        self.cluster.machines().iter().for_each(Machine::kill);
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
