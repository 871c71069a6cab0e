//! What costs a leader its place, and what must not.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::Role;
use k3s_server::types::{NodeId, Term};
use tokio::time::sleep;

use super::Scene;
use crate::client::renew_once;
use crate::machine::Machine;

/// A killed leader is replaced within this: far below the silence that ends a lease.
const REPLACED_WITHIN: Duration = Duration::from_millis(300);

/// A leader whose host is switched off is replaced within this, whenever it was heard last.
const SWITCHED_OFF_MAX: Duration = Duration::from_millis(2_700);

impl Scene {
    /// A card that pauses, a connection that is reset and a switch that restarts are no reason for an
    /// election.
    pub(super) async fn leader_that_stays(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let (id, term) = (leader.node.status().node, leader.node.status().term);
        self.idle(Duration::from_secs(60)).await?;
        self.leads_on(id, term, "an idle minute")?;
        for machine in self.cluster.machines() {
            machine.card.stall(Duration::from_secs(12));
            self.idle(Duration::from_secs(15)).await?;
            self.leads_on(id, term, &format!("a pause of the card of node {}", machine.id))?;
        }
        let others: Vec<NodeId> = self.all_but(id);
        for _ in 0..10 {
            for other in &others {
                self.cluster.around.network.reset(id, *other);
                self.idle(Duration::from_secs(1)).await?;
            }
            others.iter().for_each(|other| self.cluster.around.network.reset(id, *other));
            self.idle(Duration::from_secs(1)).await?;
        }
        self.leads_on(id, term, "connections that were reset")?;
        for round in 0..10 {
            self.cluster.ids().into_iter().for_each(|id| self.cut_off(id));
            sleep(Duration::from_secs(2)).await;
            self.cluster.around.network.heal();
            self.idle(Duration::from_millis(5_000 + 50 * round)).await?;
        }
        self.leads_on(id, term, "a network that was gone for 2 s")?;
        self.end().await
    }

    /// The process of a leader ends, its host stays: no follower waits for its silence. With five
    /// members the others must agree in the same way.
    pub(super) async fn killed_leader(&mut self, members: usize) -> Result<(), String> {
        self.replaced_leaders(members, REPLACED_WITHIN, Machine::kill).await
    }

    /// The host of a leader is switched off: nothing answers for it, so it takes longer.
    pub(super) async fn leader_switched_off(&mut self, members: usize) -> Result<(), String> {
        self.replaced_leaders(members, SWITCHED_OFF_MAX, Machine::power_cut).await
    }

    async fn replaced_leaders(
        &mut self,
        members: usize,
        within: Duration,
        end: fn(&Machine),
    ) -> Result<(), String> {
        self.form(members).await?;
        for round in 0..10 {
            self.idle(Duration::from_millis(3_000 + 50 * round)).await?;
            let leader = self.cluster.leader().ok_or("nobody leads")?.node.status();
            let machine = self.machine(leader.node);
            end(&machine);
            let next =
                || self.cluster.leader().filter(|live| leader.term < live.node.status().term);
            let next = self.cluster.wait(within, next).await;
            let next =
                next.ok_or_else(|| format!("nobody leads: {:?}", self.cluster.statuses()))?;
            let term = next.node.status().term.get();
            if term != leader.term.get() + 1 {
                return Err(format!("{} elections for one leader", term - leader.term.get()));
            }
            machine.start();
            self.write_within(Duration::from_secs(5)).await?;
        }
        self.end().await
    }

    fn all_but(&self, id: NodeId) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// Renewals through all nodes, as in an idle cluster.
    async fn idle(&mut self, most: Duration) -> Result<(), String> {
        let begin = self.world.elapsed();
        while self.world.elapsed() - begin < most {
            for live in self.cluster.machines().iter().filter_map(Machine::live) {
                self.written += 1;
                let tag = Bytes::from(format!("idle-{}", self.written));
                renew_once(&live, &self.history, tag).await?;
            }
            sleep(Duration::from_millis(400)).await;
        }
        Ok(())
    }

    fn leads_on(&self, id: NodeId, term: Term, after: &str) -> Result<(), String> {
        let statuses = self.cluster.statuses();
        let same = statuses.iter().all(|status| (status.leader, status.term) == (Some(id), term));
        let leads = statuses.iter().any(|one| one.node == id && one.role == Role::Leader);
        if same && leads {
            Ok(())
        } else {
            Err(format!("another term after {after}: {statuses:?}"))
        }
    }
}
