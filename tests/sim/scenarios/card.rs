//! Scenarios about a node's card: the number of fsyncs, the purging of the log, and bit flips.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::testkit::Random;
use k3s_server::testkit::disk::Fault;
use tokio::time::{Instant, sleep};

use super::{Scenario, WRITES_MAX};
use crate::client::renew_once;
use crate::history::CallResult;
use crate::machine::Machine;

impl Scenario {
    /// Checks the latency and the number of fsyncs of lease renewals through every node. All nodes
    /// make a checkpoint halfway through, and a follower is switched off at the end.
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
            let result = renew_once(&live, &self.history, tag).await?;
            let took = began.elapsed();
            if !matches!(result, CallResult::Wrote { .. }) || 2 * LINGER < took {
                return Err(format!("renewal {round} took {took:?}: {result:?}"));
            }
            sleep(LINGER).await;
        }
        let needed = |(machine, before): (&Machine, &u64)| barriers(machine) - before;
        let (led, followed): (Vec<_>, Vec<_>) =
            machines.iter().zip(&before).partition(|(machine, _)| machine.id == leader);
        let led: u64 = led.into_iter().map(needed).sum();
        let fewest = followed.into_iter().map(needed).min().unwrap_or_default();
        if fewest < 120 || fewest / 4 < led {
            return Err(format!(
                "unexpected number of fsyncs: {led} on the leader, {fewest} on a follower"
            ));
        }
        let dead = machines.iter().find(|machine| machine.id != leader).ok_or("no follower")?;
        dead.power_cut();
        let live = self.cluster.leader().ok_or("no leader")?;
        for round in 0..20 {
            let (began, tag) = (Instant::now(), Bytes::from(format!("without-one-{round}")));
            renew_once(&live, &self.history, tag).await?;
            // Until the leader notices the failure, it delays its own fsync and waits for the dead
            // follower's acknowledgement.
            if 3 * LINGER < began.elapsed() {
                return Err(format!(
                    "renewal {round} took {:?} with one follower down",
                    began.elapsed()
                ));
            }
        }
        Ok(())
    }

    /// Cuts a follower's power at successive writes of a checkpoint that allows a large purge. At
    /// each restart, the oracle checks that the state covers the purged entries.
    pub(super) async fn purge(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let follower = self.cluster.machines().into_iter().find(|machine| machine.id != id);
        let follower = follower.ok_or("no follower")?;
        self.write_bulk(&leader, 64).await?;
        // Each checkpoint also has to store what the previous one lost, which takes one or two more
        // writes. With a step of one, the loop would never end.
        for nth in (1..WRITES_MAX).step_by(3) {
            let upto = leader.node.status().applied;
            let live = || follower.live().filter(|live| upto <= live.node.status().applied);
            let live = self.cluster.wait(Duration::from_secs(20), live).await;
            let live = live.ok_or("the follower did not catch up")?;
            follower.expect_fault();
            follower.card.disk().fail(Fault::power_loss(nth));
            // The purge record is written together with the next entries.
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
            // The power cut may also hit the write of the purge record.
            let lost_power = follower.card.disk().has_failed();
            follower.power_cut();
            follower.clear_fault();
            follower.start();
            if !lost_power {
                return match follower.card.durable(|log| log.purged) {
                    Some(_) if 4 < nth => self.end().await,
                    purged => Err(format!(
                        "vacuous test: the checkpoint took {nth} writes and purged {purged:?}"
                    )),
                };
            }
        }
        Err("the checkpoint did not finish within the limit of writes".to_owned())
    }

    /// Flips random bits in the log of a stopped node. Either the damage is detected, or at most
    /// the last frame is lost.
    pub(super) async fn flip_bit(&mut self) -> Result<(), String> {
        const FLIPS: usize = 200;
        let leader = self.form(3).await?;
        self.write_bulk(&leader, 24).await?;
        let id = leader.node.status().node;
        let machines = self.cluster.machines();
        let machine = machines.iter().find(|machine| machine.id != id).ok_or("no follower")?;
        machine.kill();
        let wal = Machine::log_dir();
        let image = machine.card.image();
        let (mut random, mut damaged) = (Random::new(1), 0);
        for _ in 0..FLIPS {
            machine.card.flip_bit(&wal, &mut random);
            damaged += usize::from(!machine.card.check_after_bit_flip(&wal)?);
            machine.card.put_back(&image);
            machine.card.accept(&wal)?;
        }
        if !(FLIPS / 4..FLIPS).contains(&damaged) {
            return Err(format!("vacuous test: {damaged} of {FLIPS} bit flips damaged the log"));
        }
        machine.start();
        self.end().await
    }
}
