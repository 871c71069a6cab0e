//! Scenarios with links that pass heartbeats but not writes, and with stalled cards that have
//! similar symptoms.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::{Link, LinkFault};
use k3s_server::types::NodeId;
use tokio::time::sleep;

use super::Scenario;
use crate::client::write_once;
use crate::history::CallResult;
use crate::machine::NodeHandle;

/// The time within which a leader that cannot serve a quorum must be replaced.
const RESIGNS_WITHIN: Duration = Duration::from_secs(10);

impl Scenario {
    pub(super) async fn run_link_scenario(&mut self, name: &str) -> Result<(), String> {
        match name {
            "a_leader_of_3_that_loses_large_packets_resigns" => {
                self.broken_links(3, LinkFault::LosesEntries).await
            }
            "a_leader_of_5_that_loses_large_packets_resigns" => {
                self.broken_links(5, LinkFault::LosesEntries).await
            }
            "a_leader_of_3_behind_a_firewall_resigns" => {
                self.broken_links(3, LinkFault::OneWay).await
            }
            "a_leader_of_5_behind_a_firewall_resigns" => {
                self.broken_links(5, LinkFault::OneWay).await
            }
            "a_leader_stays_if_its_followers_cannot_elect" => {
                self.followers_that_cannot_elect().await
            }
            "a_leader_stays_while_the_cards_of_a_quorum_pause" => {
                self.cards_of_a_quorum_pause().await
            }
            _ => Err("no such scenario".to_owned()),
        }
    }

    /// Injects the fault on five successive leaders, each at a different point between two link
    /// checks.
    async fn broken_links(&mut self, members: usize, fault: LinkFault) -> Result<(), String> {
        self.form(members).await?;
        for round in 0..5 {
            sleep(Duration::from_millis(8_000 + 230 * round)).await;
            let leader = self.cluster.leader().ok_or("no leader")?;
            let old = leader.node.status();
            let others = self.followers_of(old.node);
            let network = self.cluster.sim.network.clone();
            let link = |other| match fault {
                LinkFault::OneWay => Link { from: other, to: old.node, fault },
                LinkFault::LosesEntries => Link { from: old.node, to: other, fault },
            };
            match fault {
                LinkFault::OneWay => network.close_port(old.node),
                LinkFault::LosesEntries => {
                    others.iter().for_each(|to| network.lose_large(old.node, *to))
                }
            }
            let follower = self.machine(others[0]).live().ok_or("a follower is down")?;
            let begin = self.world.elapsed();
            while !self.write_large(&follower).await?
                && self.world.elapsed() - begin < RESIGNS_WITHIN
            {}
            let (took, now) = (self.world.elapsed() - begin, follower.node.status());
            if RESIGNS_WITHIN <= took || now.term.get() != old.term.get() + 1 {
                return Err(format!(
                    "expected exactly one election in time; after {took:?} the nodes are {:?}",
                    self.cluster.statuses()
                ));
            }
            let named: Vec<Link> = leader.node.broken_links().iter().map(|one| one.link).collect();
            if others.iter().filter(|other| named.contains(&link(**other))).count()
                < members / 2 + 1
            {
                return Err(format!("the former leader reports too few broken links: {named:?}"));
            }
            sleep(Duration::from_secs(30)).await;
            if !self.write_large(&follower).await? || follower.node.status().term != now.term {
                return Err(format!("the new leader did not last: {:?}", self.cluster.statuses()));
            }
            network.heal();
        }
        self.end().await
    }

    /// Checks that a leader behind a firewall stays if the followers cannot reach each other,
    /// because an election would not help.
    async fn followers_that_cannot_elect(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let before = leader.node.status();
        let (network, others) = (self.cluster.sim.network.clone(), self.followers_of(before.node));
        network.close_port(before.node);
        network.cut(others[0], others[1]);
        network.cut(others[1], others[0]);
        for _ in 0..60 {
            if !self.write_large(&leader).await? {
                return Err(format!(
                    "the leader does not accept writes: {:?}",
                    self.cluster.statuses()
                ));
            }
            sleep(Duration::from_secs(1)).await;
        }
        if leader.node.status().term != before.term || leader.node.broken_links().len() != 2 {
            return Err(format!(
                "expected the same term and two broken links: {:?} {:?}",
                leader.node.broken_links(),
                self.cluster.statuses()
            ));
        }
        self.end().await
    }

    /// Checks that stalled cards are not mistaken for broken links, although nothing is committed
    /// in either case.
    async fn cards_of_a_quorum_pause(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let before = leader.node.status();
        let others = self.followers_of(before.node);
        for pausing in [others.clone(), vec![before.node, others[0]], self.cluster.ids()] {
            pausing.iter().for_each(|id| self.machine(*id).card.stall(Duration::from_secs(14)));
            let begin = self.world.elapsed();
            while self.world.elapsed() - begin < Duration::from_secs(20) {
                self.write_large(&leader).await?;
                // A stream that reconnects during the stall must not count as a broken link either.
                self.cluster.sim.network.reset(before.node, others[0]);
                sleep(Duration::from_millis(300)).await;
                let named = leader.node.broken_links();
                if !named.is_empty() || leader.node.status().term != before.term {
                    return Err(format!(
                        "a stall of {pausing:?} caused an election or the broken links \
                         {named:?}: {:?}",
                        self.cluster.statuses()
                    ));
                }
            }
        }
        self.end().await
    }

    pub(super) fn followers_of(&self, leader: NodeId) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|id| *id != leader).collect()
    }

    /// Writes a value that is larger than a packet. Returns whether the write was acknowledged.
    async fn write_large(&mut self, live: &NodeHandle) -> Result<bool, String> {
        self.written += 1;
        let tag = Bytes::from(format!("{:-<3000}", format!("large-{}", self.written)));
        Ok(matches!(write_once(live, &self.history, tag).await?, CallResult::Wrote { .. }))
    }
}
