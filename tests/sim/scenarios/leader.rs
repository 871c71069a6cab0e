//! Scenarios in which a leader must be replaced quickly, and scenarios in which it must stay.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::Role;
use k3s_server::types::{NodeId, Term};
use tokio::time::sleep;

use super::Scenario;
use crate::client::renew_once;
use crate::machine::Machine;

/// The time within which a killed leader must be replaced. This is far shorter than the timeout of
/// the leader's lease.
const REPLACED_WITHIN: Duration = Duration::from_millis(300);

/// The time within which a leader whose host is switched off must be replaced, regardless of the
/// time of its last heartbeat.
const SWITCHED_OFF_MAX: Duration = Duration::from_millis(2_700);

impl Scenario {
    /// Checks that a stalled card, a connection reset and a restarting switch cause no election.
    pub(super) async fn leader_that_stays(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let (id, term) = (leader.node.status().node, leader.node.status().term);
        self.idle(Duration::from_secs(60)).await?;
        self.check_same_leader(id, term, "an idle minute")?;
        for machine in self.cluster.machines() {
            machine.card.stall(Duration::from_secs(12));
            self.idle(Duration::from_secs(15)).await?;
            self.check_same_leader(
                id,
                term,
                &format!("a stall of the card of node {}", machine.id),
            )?;
        }
        let others: Vec<NodeId> = self.all_but(id);
        for _ in 0..10 {
            for other in &others {
                self.cluster.sim.network.reset(id, *other);
                self.idle(Duration::from_secs(1)).await?;
            }
            others.iter().for_each(|other| self.cluster.sim.network.reset(id, *other));
            self.idle(Duration::from_secs(1)).await?;
        }
        self.check_same_leader(id, term, "connection resets")?;
        for round in 0..10 {
            self.cluster.ids().into_iter().for_each(|id| self.cut_off(id));
            sleep(Duration::from_secs(2)).await;
            self.cluster.sim.network.heal();
            self.idle(Duration::from_millis(5_000 + 50 * round)).await?;
        }
        self.check_same_leader(id, term, "network outages of 2 s")?;
        self.end().await
    }

    /// Kills the leader's process while its host keeps running. The followers must elect a new
    /// leader in one election, without waiting for a timeout.
    pub(super) async fn killed_leader(&mut self, members: usize) -> Result<(), String> {
        self.replaced_leaders(members, REPLACED_WITHIN, Machine::kill).await
    }

    /// Switches off the leader's host. The replacement takes longer than after a kill, because no
    /// host refuses the connections.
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
            let leader = self.cluster.leader().ok_or("no leader")?.node.status();
            let machine = self.machine(leader.node);
            end(&machine);
            let next =
                || self.cluster.leader().filter(|live| leader.term < live.node.status().term);
            let next = self.cluster.wait(within, next).await;
            let next = next.ok_or_else(|| {
                format!("no new leader was elected in time: {:?}", self.cluster.statuses())
            })?;
            let term = next.node.status().term.get();
            if term != leader.term.get() + 1 {
                return Err(format!(
                    "replacing one leader took {} elections",
                    term - leader.term.get()
                ));
            }
            machine.start();
            self.write_within(Duration::from_secs(5)).await?;
        }
        self.end().await
    }

    fn all_but(&self, id: NodeId) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|other| *other != id).collect()
    }

    /// Renews leases through all nodes, as an idle cluster does.
    async fn idle(&mut self, timeout: Duration) -> Result<(), String> {
        let begin = self.world.elapsed();
        while self.world.elapsed() - begin < timeout {
            for live in self.cluster.machines().iter().filter_map(Machine::live) {
                self.written += 1;
                let tag = Bytes::from(format!("idle-{}", self.written));
                renew_once(&live, &self.history, tag).await?;
            }
            sleep(Duration::from_millis(400)).await;
        }
        Ok(())
    }

    fn check_same_leader(&self, id: NodeId, term: Term, after: &str) -> Result<(), String> {
        let statuses = self.cluster.statuses();
        let same = statuses.iter().all(|status| (status.leader, status.term) == (Some(id), term));
        let leads = statuses.iter().any(|one| one.node == id && one.role == Role::Leader);
        if same && leads {
            Ok(())
        } else {
            Err(format!("the leader or the term changed after {after}: {statuses:?}"))
        }
    }
}
