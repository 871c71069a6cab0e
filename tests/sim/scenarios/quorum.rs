//! Scenarios in which a connected majority keeps serving, and a minority neither commits writes nor
//! serves reads.

use std::time::Duration;

use k3s_server::raft::Role;
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;
use tokio::time::sleep;

use super::{ELECTED_WITHIN, Scenario};
use crate::client::read_once;
use crate::history::CallResult;
use crate::partition::Shape;

/// The position of the leader in the order of nodes that defines a partition.
#[derive(Clone, Copy)]
pub(super) enum LeaderPosition {
    First,
    Second,
    Last,
}

impl Scenario {
    /// Checks that a leader with a minority commits neither a write nor a membership change. Its
    /// uncommitted entries are replaced later.
    pub(super) async fn no_majority(&mut self) -> Result<(), String> {
        let leader = self.form(5).await?;
        let id = leader.node.status().node;
        let with = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let (inside, outside): (Vec<_>, Vec<_>) =
            self.cluster.ids().into_iter().partition(|other| *other == id || *other == with);
        for from in &inside {
            for to in &outside {
                self.cluster.sim.network.cut(*from, *to);
                self.cluster.sim.network.cut(*to, *from);
            }
        }
        if self.write(&leader).await? {
            return Err("a write was acknowledged by a leader with one follower of four".to_owned());
        }
        let by = tokio::time::Instant::now() + Duration::from_secs(3);
        if leader.node.remove_member(outside[0], by.into_std()).await.is_ok() {
            return Err("a member was removed by a leader with one follower of four".to_owned());
        }
        self.write_within(ELECTED_WITHIN).await?;
        self.end().await
    }

    /// Lets the leader commit entries with one follower, and then lose them with its card. Returns
    /// the leader, which is off, the follower that keeps the entries, and the one that lacks them.
    async fn lose_committed_entries(&mut self) -> Result<[NodeId; 3], String> {
        let leader = self.form(3).await?;
        self.write(&leader).await?;
        let id = leader.node.status().node;
        let mut others = self.cluster.ids().into_iter().filter(|other| *other != id);
        let (Some(keeps), Some(lacks)) = (others.next(), others.next()) else {
            return Err("the cluster has fewer than three nodes".to_owned());
        };
        self.cluster.sim.network.cut(id, lacks);
        self.cluster.sim.network.cut(lacks, id);
        let machine = self.machine(id);
        let image = machine.card.image();
        for _ in 0..4 {
            if !self.write(&leader).await? {
                return Err("two of three nodes did not commit a write".to_owned());
            }
        }
        machine.expect_fault();
        machine.roll_back(&image);
        Ok([id, keeps, lacks])
    }

    /// Checks that a leader that has lost committed entries does not stand for election at its
    /// start, when the follower that lacks them would elect it. openraft's default is to stand.
    pub(super) async fn restart_with_lost_entries(&mut self) -> Result<(), String> {
        let [id, keeps, lacks] = self.lose_committed_entries().await?;
        let network = &self.cluster.sim.network;
        network.heal();
        network.cut(keeps, lacks);
        network.cut(lacks, keeps);
        // A follower refuses all candidates for as long as it trusts its leader.
        sleep(Duration::from_secs(5)).await;
        let machine = self.machine(id);
        machine.start();
        let elected = self.cluster.wait(ELECTED_WITHIN, || self.cluster.leader()).await;
        let elected = elected.ok_or("no leader was elected")?.node.status().node;
        machine.clear_fault();
        if elected != keeps {
            return Err(format!("node {elected} was elected without the committed entries"));
        }
        self.end().await
    }

    /// Checks that no leader is elected without a committed entry. While the only follower that has
    /// it is unreachable, the other two nodes are a quorum, but must not elect a leader.
    pub(super) async fn leader_with_lost_entries(&mut self) -> Result<(), String> {
        let [id, keeps, lacks] = self.lose_committed_entries().await?;
        let machine = self.machine(id);
        machine.start();
        let network = &self.cluster.sim.network;
        let live = self.cluster.wait(Duration::from_secs(20), || machine.live()).await;
        live.ok_or("the old leader does not start")?;
        machine.clear_fault();
        network.heal();
        for other in [id, lacks] {
            network.cut(keeps, other);
            network.cut(other, keeps);
        }
        sleep(Duration::from_secs(20)).await;
        if let Some(leader) = self.cluster.leader() {
            return Err(format!(
                "a leader was elected without the committed entries: {:?}",
                leader.node.status()
            ));
        }
        self.end().await
    }

    /// Checks that an isolated leader serves no read while it is unaware of its successor.
    pub(super) async fn reads_cut_off(&mut self) -> Result<(), String> {
        let old = self.form(3).await?;
        self.write(&old).await?;
        let id = old.node.status().node;
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            self.cluster.sim.network.cut(id, other);
            self.cluster.sim.network.cut(other, id);
        }
        let elected = || self.cluster.leader().filter(|live| live.node.status().node != id);
        let new =
            self.cluster.wait(ELECTED_WITHIN, elected).await.ok_or("no new leader was elected")?;
        if !self.write(&new).await? {
            return Err("the new leader does not accept writes".to_owned());
        }
        if old.node.status().role != Role::Leader {
            return Err("vacuous test: the old leader has already stepped down".to_owned());
        }
        if let result @ CallResult::Read { .. } = read_once(&old, &self.history).await? {
            return Err(format!("an isolated leader served a read: {result:?}"));
        }
        self.end().await
    }

    /// Partitions the cluster and checks that it recovers afterwards. With `elects`, writes must
    /// also succeed during the partition.
    pub(super) async fn shape(
        &mut self,
        members: usize,
        shape: Shape,
        position: LeaderPosition,
        elects: bool,
    ) -> Result<(), String> {
        let leader = self.form(members).await?.node.status().node;
        let mut order: Vec<NodeId> =
            self.cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let at = match position {
            LeaderPosition::First => 0,
            LeaderPosition::Second => 1,
            LeaderPosition::Last => order.len(),
        };
        order.insert(at, leader);
        for (from, to) in shape.cuts_in_order(&order, &mut Random::new(1)) {
            self.cluster.sim.network.cut(from, to);
        }
        if elects {
            let took = self.write_within(ELECTED_WITHIN).await?;
            crate::world::trace!(self.world, "{shape:?} of {members} writes after {took:?}");
            // Writes must keep succeeding, so two leaders must not depose each other in turn.
            for _ in 0..20 {
                sleep(Duration::from_secs(1)).await;
                self.write_within(ELECTED_WITHIN).await?;
            }
        } else {
            sleep(Duration::from_secs(20)).await;
        }
        self.end().await
    }
}
