//! What a node writes to its card, what its log forgets, and what it finds there.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::testkit::Random;
use k3s_server::testkit::disk::Fault;
use tokio::time::{Instant, sleep};

use super::{Scene, WRITES_MAX};
use crate::client::renew_once;
use crate::history::Saw;
use crate::machine::Machine;

impl Scene {
    /// Renewals through every node, while all make a checkpoint in the middle of it, and then with a follower dead.
    pub(super) async fn renewals(&mut self) -> Result<(), String> {
        const LINGER: Duration = Duration::from_millis(250);
        let leader = self.form(3).await?.node.status().node;
        sleep(Duration::from_secs(5)).await;
        let barriers =
            |machine: &Machine| machine.live().map_or(0, |it| it.node.wal().stats().barriers);
        let machines = self.cluster.machines();
        let before: Vec<u64> = machines.iter().map(barriers).collect();
        for round in 0..120 {
            let live = machines[round % 3].live().ok_or("a node is down")?;
            if round == 60 {
                for live in machines.iter().filter_map(Machine::live) {
                    tokio::spawn(async move { live.node.checkpoint().await });
                }
            }
            let (began, tag) = (Instant::now(), Bytes::from(format!("renewal-{round}")));
            let saw = renew_once(&live, &self.history, tag).await?;
            let took = began.elapsed();
            if !matches!(saw, Saw::Wrote { .. }) || 2 * LINGER < took {
                return Err(format!("renewal {round} took {took:?}: {saw:?}"));
            }
            sleep(LINGER).await;
        }
        let needed = |(machine, before): (&Machine, &u64)| barriers(machine) - before;
        let (led, followed): (Vec<_>, Vec<_>) =
            machines.iter().zip(&before).partition(|(machine, _)| machine.id == leader);
        let led: u64 = led.into_iter().map(needed).sum();
        let fewest = followed.into_iter().map(needed).min().unwrap_or_default();
        if fewest < 120 || fewest / 4 < led {
            return Err(format!("{led} barriers for the leader, {fewest} for a follower"));
        }
        let dead = machines.iter().find(|machine| machine.id != leader).ok_or("no follower")?;
        dead.power_cut();
        let live = self.cluster.leader().ok_or("no leader")?;
        for round in 0..20 {
            let (began, tag) = (Instant::now(), Bytes::from(format!("without-one-{round}")));
            renew_once(&live, &self.history, tag).await?;
            // Until the leader has noticed, its own card waits for the dead one's word.
            if 3 * LINGER < began.elapsed() {
                return Err(format!("renewal {round} took {:?} with one dead", began.elapsed()));
            }
        }
        Ok(())
    }

    /// A follower's power goes at the first, the second, ... write of a checkpoint after which its log has much to forget. The
    /// oracle looks at what it finds when it starts.
    pub(super) async fn purge(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let follower = self.cluster.machines().into_iter().find(|machine| machine.id != id);
        let follower = follower.ok_or("nobody follows")?;
        self.write_bulk(&leader, 64).await?;
        // Each checkpoint has to hold what the one before lost, which takes another write or two: one by one this would never end.
        for nth in (1..WRITES_MAX).step_by(3) {
            let upto = leader.node.status().applied;
            let live = || follower.live().filter(|live| upto <= live.node.status().applied);
            let live = self.cluster.wait(Duration::from_secs(20), live).await;
            let live = live.ok_or("the follower does not follow")?;
            follower.excuse();
            follower.card.disk().fail(Fault::power_loss(nth));
            // What it wants to forget is written down with what comes next.
            let writes = self.write_bulk(&leader, 4);
            let checkpoint = async {
                tokio::select! {
                    biased;
                    () = live.gone() => {}
                    _done = live.node.checkpoint() => {}
                }
            };
            let ((), written) = tokio::join!(checkpoint, writes);
            written?;
            if !follower.card.disk().has_failed() {
                self.write_bulk(&leader, 1).await?;
                sleep(Duration::from_secs(1)).await;
            }
            // The power may also go with the write that records the purge.
            let struck = follower.card.disk().has_failed();
            follower.power_cut();
            follower.trust();
            follower.start();
            if !struck {
                return match follower.card.durable(|log| log.purged) {
                    Some(_) if 4 < nth => self.end().await,
                    purged => Err(format!("{nth} writes, purged {purged:?}: shows nothing")),
                };
            }
        }
        Err("a checkpoint that never ends".to_owned())
    }

    /// Any bit of a log at rest: either nothing is missing but what was in the last frame, or the log is known to be damaged.
    pub(super) async fn rot(&mut self) -> Result<(), String> {
        const FLIPS: usize = 200;
        let leader = self.form(3).await?;
        self.write_bulk(&leader, 24).await?;
        let id = leader.node.status().node;
        let machines = self.cluster.machines();
        let machine = machines.iter().find(|machine| machine.id != id).ok_or("nobody follows")?;
        machine.kill();
        let wal = Machine::log_dir();
        let image = machine.card.image();
        let (mut random, mut damaged) = (Random::new(1), 0);
        for _ in 0..FLIPS {
            machine.card.rot(&wal, &mut random);
            damaged += usize::from(!machine.card.settle_rotten(&wal)?);
            machine.card.put_back(&image);
            machine.card.accept(&wal)?;
        }
        if !(FLIPS / 4..FLIPS).contains(&damaged) {
            return Err(format!("{damaged} of {FLIPS} flips mattered: the test shows nothing"));
        }
        machine.start();
        self.end().await
    }
}
