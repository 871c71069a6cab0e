//! A connected majority goes on, and a minority commits and answers nothing.

use std::time::Duration;

use k3s_server::raft::Role;
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;
use tokio::time::sleep;

use super::{ELECTED_WITHIN, Scene};
use crate::client::read_once;
use crate::history::Saw;
use crate::partition::Shape;

/// Where in the shape the leader stands.
#[derive(Clone, Copy)]
pub(super) enum Place {
    First,
    Second,
    Last,
}

impl Scene {
    /// A leader with a minority takes nothing for committed, also not a change of members; what it took in is replaced.
    pub(super) async fn no_majority(&mut self) -> Result<(), String> {
        let leader = self.form(5).await?;
        let id = leader.node.status().node;
        let with = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let (inside, outside): (Vec<_>, Vec<_>) =
            self.cluster.ids().into_iter().partition(|other| *other == id || *other == with);
        for from in &inside {
            for to in &outside {
                self.cluster.around.network.cut(*from, *to);
                self.cluster.around.network.cut(*to, *from);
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

    /// A leader commits with one follower and forgets it with its card; only that follower still
    /// has it, and cannot be reached for a while. The other two are a quorum, and must not elect a
    /// leader before it is back.
    pub(super) async fn forgetful_leader(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        self.write(&leader).await?;
        let id = leader.node.status().node;
        let mut others = self.cluster.ids().into_iter().filter(|other| *other != id);
        let (Some(keeps), Some(lacks)) = (others.next(), others.next()) else {
            return Err("not three".to_owned());
        };
        let network = &self.cluster.around.network;
        let cut = |one: NodeId, other: NodeId| {
            network.cut(one, other);
            network.cut(other, one);
        };
        cut(id, lacks);
        let machine = self.machine(id);
        let image = machine.card.image();
        for _ in 0..4 {
            if !self.write(&leader).await? {
                return Err("two of three do not write".to_owned());
            }
        }
        machine.excuse();
        machine.roll_back(&image);
        machine.start();
        let network = &self.cluster.around.network;
        let live = self.cluster.wait(Duration::from_secs(20), || machine.live()).await;
        live.ok_or("the old leader does not start")?;
        machine.trust();
        network.heal();
        for other in [id, lacks] {
            network.cut(keeps, other);
            network.cut(other, keeps);
        }
        sleep(Duration::from_secs(20)).await;
        if let Some(leader) = self.cluster.leader() {
            return Err(format!("{:?} leads", leader.node.status()));
        }
        self.end().await
    }

    /// A leader does not know yet that the others have another one.
    pub(super) async fn reads_cut_off(&mut self) -> Result<(), String> {
        let old = self.form(3).await?;
        self.write(&old).await?;
        let id = old.node.status().node;
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            self.cluster.around.network.cut(id, other);
            self.cluster.around.network.cut(other, id);
        }
        let elected = || self.cluster.leader().filter(|live| live.node.status().node != id);
        let new = self.cluster.wait(ELECTED_WITHIN, elected).await.ok_or("nobody was elected")?;
        if !self.write(&new).await? {
            return Err("the new leader does not write".to_owned());
        }
        if old.node.status().role != Role::Leader {
            return Err("the old leader knows: the test shows nothing".to_owned());
        }
        if let saw @ Saw::Read { .. } = read_once(&old, &self.history).await? {
            return Err(format!("a leader that nobody follows answered a read: {saw:?}"));
        }
        self.end().await
    }

    /// A partition of this shape, and a connected majority in it.
    pub(super) async fn shape(
        &mut self,
        members: usize,
        shape: Shape,
        place: Place,
        elects: bool,
    ) -> Result<(), String> {
        let leader = self.form(members).await?.node.status().node;
        let mut order: Vec<NodeId> =
            self.cluster.ids().into_iter().filter(|id| *id != leader).collect();
        let at = match place {
            Place::First => 0,
            Place::Second => 1,
            Place::Last => order.len(),
        };
        order.insert(at, leader);
        for (from, to) in shape.cuts_in_order(&order, &mut Random::new(1)) {
            self.cluster.around.network.cut(from, to);
        }
        if elects {
            let took = self.write_within(ELECTED_WITHIN).await?;
            crate::world::trace!(self.world, "{shape:?} of {members} writes after {took:?}");
            // It stays so: two leaders must not take turns deposing each other.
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
