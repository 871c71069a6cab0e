//! What owners do with their cards: an old image comes back, and looks healthy by itself.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::Role;
use tokio::time::sleep;

use super::{ELECTED_WITHIN, Scene};
use crate::client::write_once;
use crate::history::{History, Saw};
use crate::machine::Machine;

/// An old image is recognised within this time after it met the others.
const FOUND_OUT_WITHIN: Duration = Duration::from_secs(60);

/// When the image of the first card comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Back {
    /// After a power cut, before the others.
    First,
    /// After a power cut, when the others have a leader again.
    Last,
    /// The others never stopped.
    Running,
}

impl Scene {
    /// The first card's image was made before the others joined, so in it the first server is the
    /// whole cluster. Alone it serves. What the others acknowledged must be there when it has met
    /// them.
    pub(super) async fn founders_image(&mut self, back: Back) -> Result<(), String> {
        const WRITES: usize = 20;
        let founder = self.form(1).await?;
        self.write(&founder).await?;
        let machine = self.machine(founder.node.status().node);
        let image = machine.card.image();
        self.grow(2).await?;
        for _ in 0..WRITES {
            self.write_within(ELECTED_WITHIN).await?;
        }
        let others = self.others(&machine);
        if back != Back::Running {
            others.iter().for_each(Machine::power_cut);
        }
        machine.excuse();
        machine.roll_back(&image);
        self.cluster.around.oracle.apart(machine.id);
        if back == Back::First {
            self.serves_alone(&machine).await?;
        }
        others.iter().for_each(Machine::start);
        if back == Back::Last {
            let leads = || self.cluster.leader();
            self.cluster.wait(ELECTED_WITHIN, leads).await.ok_or("the others elect nobody")?;
        }
        machine.start();
        let out = || machine.is_out().then_some(());
        let found_out = self.cluster.wait(FOUND_OUT_WITHIN, out).await;
        found_out.ok_or_else(|| format!("an old image goes on: {:?}", self.cluster.statuses()))?;
        machine.trust();
        if !self.cluster.remove(machine.id, FOUND_OUT_WITHIN).await {
            return Err("the old image stays a member".to_owned());
        }
        self.cluster.discard(machine.id);
        self.grow(1).await?;
        self.end().await
    }

    /// Two of three cards come back as they were some writes ago. No quorum is known to have
    /// everything, so no node serves.
    pub(super) async fn two_old_images(&mut self) -> Result<(), String> {
        self.form(3).await?;
        self.write_within(ELECTED_WITHIN).await?;
        let machines = self.cluster.machines();
        let (old, newest) = machines.split_at(2);
        let images: Vec<_> = old.iter().map(|machine| machine.card.image()).collect();
        // Each has started once more since: the number of its starts tells the image apart, also
        // when no peer remembers anything else.
        for machine in old {
            machine.kill();
            machine.start();
            let known = || machine.is_known().then_some(());
            self.cluster.wait(ELECTED_WITHIN, known).await.ok_or("it does not come back")?;
        }
        for _ in 0..8 {
            self.write_within(ELECTED_WITHIN).await?;
        }
        newest.iter().for_each(Machine::power_cut);
        for (machine, image) in old.iter().zip(&images) {
            machine.excuse();
            machine.roll_back(image);
        }
        machines.iter().for_each(Machine::start);
        sleep(FOUND_OUT_WITHIN).await;
        match self.cluster.leader() {
            Some(leader) => Err(format!("{:?} leads", leader.node.status())),
            None => Ok(()),
        }
    }

    /// So many servers join.
    pub(super) async fn grow(&self, servers: usize) -> Result<(), String> {
        for _ in 0..servers {
            let joins = self.cluster.add_machine();
            joins.start();
            if !self.cluster.admit(&joins, Duration::from_secs(60)).await {
                return Err(format!("{} is not let in", joins.id));
            }
        }
        Ok(())
    }

    pub(super) fn others(&self, one: &Machine) -> Vec<Machine> {
        self.cluster.machines().into_iter().filter(|machine| machine.id != one.id).collect()
    }

    /// It takes writes, which no other node has: only the owner can know that others exist.
    async fn serves_alone(&self, machine: &Machine) -> Result<(), String> {
        machine.start();
        let leads = || machine.live().filter(|live| live.node.status().role == Role::Leader);
        let live = self.cluster.wait(ELECTED_WITHIN, leads).await;
        let live = live.ok_or("an image of a cluster of one does not serve: shows nothing")?;
        let apart = History::default();
        for number in 0..5 {
            let tag = Bytes::from(format!("apart{number}"));
            if !matches!(write_once(&live, &apart, tag).await?, Saw::Wrote { .. }) {
                return Err("it takes no writes: shows nothing".to_owned());
            }
        }
        Ok(())
    }
}
