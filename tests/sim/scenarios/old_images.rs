//! Scenarios in which the operator restores an old image of a card, which looks healthy in
//! isolation.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::Role;
use tokio::time::sleep;

use super::{ELECTED_WITHIN, Scenario};
use crate::client::write_once;
use crate::history::{CallResult, History};
use crate::machine::Machine;

/// The time within which an old image must be detected once it can reach its peers.
const DETECTED_WITHIN: Duration = Duration::from_secs(60);

/// The point at which the old image of the first server starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartOrder {
    /// After a power cut, before the other servers.
    First,
    /// After a power cut, when the other servers have elected a leader.
    Last,
    /// While the other servers keep running.
    Running,
}

impl Scenario {
    /// Restores an image of the first server from before the others joined. In that image the
    /// server is a cluster of one, so it serves on its own. All writes that the real cluster has
    /// acknowledged must survive when the two meet.
    pub(super) async fn first_server_image(
        &mut self,
        start_order: StartOrder,
    ) -> Result<(), String> {
        const WRITES: usize = 20;
        let first_server = self.form(1).await?;
        self.write(&first_server).await?;
        let machine = self.machine(first_server.node.status().node);
        let image = machine.card.image();
        self.grow(2).await?;
        for _ in 0..WRITES {
            self.write_within(ELECTED_WITHIN).await?;
        }
        let others = self.others(&machine);
        if start_order != StartOrder::Running {
            others.iter().for_each(Machine::power_cut);
        }
        machine.expect_fault();
        machine.roll_back(&image);
        self.cluster.sim.oracle.apart(machine.id);
        if start_order == StartOrder::First {
            self.serves_alone(&machine).await?;
        }
        others.iter().for_each(Machine::start);
        if start_order == StartOrder::Last {
            let leads = || self.cluster.leader();
            self.cluster
                .wait(ELECTED_WITHIN, leads)
                .await
                .ok_or("the other servers elected no leader")?;
        }
        machine.start();
        let out = || machine.needs_replacement().then_some(());
        let detected = self.cluster.wait(DETECTED_WITHIN, out).await;
        detected.ok_or_else(|| {
            format!("the old image was not detected: {:?}", self.cluster.statuses())
        })?;
        machine.clear_fault();
        if !self.cluster.remove(machine.id, DETECTED_WITHIN).await {
            return Err("the node with the old image could not be removed".to_owned());
        }
        self.cluster.discard(machine.id);
        self.grow(1).await?;
        self.end().await
    }

    /// Restores old images on two of three cards. No quorum is known to have all entries, so no
    /// leader may be elected.
    pub(super) async fn two_old_images(&mut self) -> Result<(), String> {
        self.form(3).await?;
        self.write_within(ELECTED_WITHIN).await?;
        let machines = self.cluster.machines();
        let (old, newest) = machines.split_at(2);
        let images: Vec<_> = old.iter().map(|machine| machine.card.image()).collect();
        // Restart both nodes after taking the images. The epoch then identifies an image as old,
        // even if no peer remembers anything else.
        for machine in old {
            machine.kill();
            machine.start();
            let known = || machine.start_is_committed().then_some(());
            self.cluster
                .wait(ELECTED_WITHIN, known)
                .await
                .ok_or("the node did not rejoin after its restart")?;
        }
        for _ in 0..8 {
            self.write_within(ELECTED_WITHIN).await?;
        }
        newest.iter().for_each(Machine::power_cut);
        for (machine, image) in old.iter().zip(&images) {
            machine.expect_fault();
            machine.roll_back(image);
        }
        machines.iter().for_each(Machine::start);
        sleep(DETECTED_WITHIN).await;
        match self.cluster.leader() {
            Some(leader) => Err(format!(
                "a leader was elected despite two old images: {:?}",
                leader.node.status()
            )),
            None => Ok(()),
        }
    }

    /// Adds `servers` new voters to the cluster.
    pub(super) async fn grow(&self, servers: usize) -> Result<(), String> {
        for _ in 0..servers {
            let joins = self.cluster.add_machine();
            joins.start();
            if !self.cluster.admit(&joins, Duration::from_secs(60)).await {
                return Err(format!("node {} was not admitted", joins.id));
            }
        }
        Ok(())
    }

    pub(super) fn others(&self, one: &Machine) -> Vec<Machine> {
        self.cluster.machines().into_iter().filter(|machine| machine.id != one.id).collect()
    }

    /// Checks that the old image accepts writes while it is alone. It has no way to know that other
    /// servers exist.
    async fn serves_alone(&self, machine: &Machine) -> Result<(), String> {
        machine.start();
        let leads = || machine.live().filter(|live| live.node.status().role == Role::Leader);
        let live = self.cluster.wait(ELECTED_WITHIN, leads).await;
        let live =
            live.ok_or("vacuous test: the image of a cluster of one did not become the leader")?;
        let apart = History::default();
        for number in 0..5 {
            let tag = Bytes::from(format!("apart{number}"));
            if !matches!(write_once(&live, &apart, tag).await?, CallResult::Wrote { .. }) {
                return Err(
                    "vacuous test: the image of a cluster of one accepts no writes".to_owned()
                );
            }
        }
        Ok(())
    }
}
