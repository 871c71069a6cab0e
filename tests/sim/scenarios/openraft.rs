//! Regression scenarios for bugs in openraft.
//!
//! # Published bugs and the scenarios that detect them
//!
//! | bug | scenario |
//! |---|---|
//! | a restarted leader continues to lead in its term (`enable_leader_restore`) and assigns a log id twice | `a_restarted_leader_is_elected_anew` |
//! | #1796: with pre-vote, nodes with a lower term never learn of a higher one, and no node can be elected | `openraft_1796_…` |
//! | #1802: the commit index rises without a quorum, when a voter that is already ahead advances further | `openraft_1802_…` |
//! | #1805: leadership is transferred to a node that lacks entries, including the one that makes it a voter | `openraft_1805_…` |
//! | #1808: a snapshot leaves a stale membership in force, which allows two disjoint majorities | `openraft_1808_…` |
//! | #1810: a follower that does not respond blocks its leader during every membership change | `openraft_1810_…` |
//! | #1892: a snapshot is installed beneath a longer log of an earlier term, which cannot be replicated afterwards | `openraft_1892_…` |
//! | #2080: a follower between two halves keeps following the old leader, and a connected majority elects no leader | `bridge_of_…`, `chain_of_…`, `mute_leader_of_…` |
//! | #2091: a leader that is half removed has the longest log and cannot become a candidate, and the other nodes cannot be elected | `openraft_2091_…` |
//! | leadership is offered to a node that cannot take it, and no node accepts writes | `leadership_offered_to_a_dead_node_comes_back` |

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::{Member, Role};
use k3s_server::types::NodeId;
use tokio::time::sleep;

use super::{ELECTED_WITHIN, Scenario};
use crate::client::write_once;
use crate::history::CallResult;

impl Scenario {
    /// Cuts the leader's power after the followers have committed an entry that its own card lacks.
    /// With openraft's default, the leader would continue in the same term and reuse the log id.
    pub(super) async fn restarted_leader(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let machine = self.machine(id);
        self.write(&leader).await?;
        machine.card.stall(Duration::from_secs(8));
        if !self.write(&leader).await? {
            return Err("the followers did not commit while the leader's card stalled".to_owned());
        }
        machine.power_cut_losing_everything();
        machine.start();
        self.write_within(Duration::from_secs(20)).await?;
        self.end().await
    }

    /// Checks that two remaining nodes elect a leader when one has the longer log and the other has
    /// the later term.
    pub(super) async fn later_term_shorter_log(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        self.write(&leader).await?;
        let id = leader.node.status().node;
        let behind = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let behind = self.machine(behind);
        behind.kill();
        self.write_bulk(&leader, 4).await?;
        // Give the other follower time to store the entries.
        sleep(Duration::from_secs(2)).await;
        behind.write_failed_candidacy(5).await?;
        self.machine(id).kill();
        behind.start();
        let took = self.write_within(ELECTED_WITHIN).await?;
        crate::world::trace!(self.world, "writes again after {took:?}");
        self.end().await
    }

    /// Checks that nothing is committed when the leader and one follower of five nodes keep
    /// appending entries while the other three are isolated.
    pub(super) async fn ahead_without_majority(&mut self) -> Result<(), String> {
        const WRITES: usize = 8;
        let leader = self.form(5).await?;
        self.write(&leader).await?;
        let ids = self.cluster.ids();
        let id = leader.node.status().node;
        let with = ids.iter().copied().find(|other| *other != id).unwrap_or(id);
        let together = |node: NodeId| node == id || node == with;
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                if !(together(*from) && together(*to)) {
                    self.cluster.sim.network.cut(*from, *to);
                }
            }
        }
        let before = leader.node.status().committed;
        let writes = (0..WRITES).map(|number| {
            write_once(&leader, &self.history, Bytes::from(format!("ahead{number}")))
        });
        for result in futures_util::future::join_all(writes).await {
            if matches!(result?, CallResult::Wrote { .. }) {
                return Err("a write was acknowledged by two of five".to_owned());
            }
        }
        let status = leader.node.status();
        if before < status.committed || status.last_index <= before {
            return Err(format!(
                "expected new entries but no commit after {before}, found {status:?}"
            ));
        }
        self.end().await
    }

    /// Checks that a snapshot replaces an uncommitted membership. An isolated leader appends a
    /// membership change, and the other nodes purge their logs, so that it has to catch up from a
    /// snapshot.
    pub(super) async fn stale_membership(&mut self) -> Result<(), String> {
        const WRITES: usize = 300;
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let ids = self.cluster.ids();
        for other in ids.iter().copied().filter(|other| *other != id) {
            self.cluster.sim.network.cut(id, other);
            self.cluster.sim.network.cut(other, id);
        }
        let by = tokio::time::Instant::now() + Duration::from_secs(2);
        let phantom = Member { id: NodeId::new(99), learner: true, ..Member::default() };
        if leader.node.add_learner(&phantom, by.into_std()).await.is_ok() {
            return Err("a member was added by one of three".to_owned());
        }
        let believed = leader.node.status().members.len();
        self.write_within(ELECTED_WITHIN).await?;
        for _ in 0..WRITES {
            let live = self.cluster.leader().filter(|live| live.node.status().node != id);
            let others = self.cluster.machines().into_iter().filter(|machine| machine.id != id);
            let live = live.or_else(|| others.clone().find_map(|one| one.live()));
            let Some(live) = live else { continue };
            self.write_bulk(&live, 1).await?;
        }
        sleep(Duration::from_secs(60)).await;
        self.end().await?;
        let machine = self.machine(id);
        let live = machine.live().ok_or("the old leader is not running")?;
        if live.node.stats().snapshots_received == 0 {
            return Err("vacuous test: the old leader caught up without a snapshot".to_owned());
        }
        let members = live.node.status().members;
        if members.len() != 3 || believed != 4 {
            return Err(format!(
                "the old leader had {believed} members before the snapshot and {members:?} \
                 after it"
            ));
        }
        Ok(())
    }

    /// Transfers leadership to a learner, and to a voter whose card has not stored the last
    /// entries.
    pub(super) async fn transfer_to_slow_node(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let slow = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let by = || (tokio::time::Instant::now() + Duration::from_secs(3)).into_std();
        let phantom = Member { id: NodeId::new(99), learner: true, ..Member::default() };
        leader.node.add_learner(&phantom, by()).await.map_err(|error| error.to_string())?;
        if leader.node.transfer_leader(phantom.id, by()).await.is_ok() {
            return Err("leadership was transferred to a learner".to_owned());
        }
        leader.node.remove_member(phantom.id, by()).await.map_err(|error| error.to_string())?;
        self.machine(slow).card.stall(Duration::from_secs(6));
        for _ in 0..4 {
            self.write_within(Duration::from_secs(5)).await?;
        }
        // The transfer may succeed or fail; only the following write matters.
        let _result = leader.node.transfer_leader(slow, by()).await;
        self.write_within(ELECTED_WITHIN).await?;
        self.end().await
    }

    /// Checks that membership changes do not delay writes while one follower never responds.
    pub(super) async fn hanging_follower(&mut self) -> Result<(), String> {
        const LATENCY_MAX: Duration = Duration::from_millis(500);
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let hangs = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        // The follower receives requests, but its responses are lost.
        for other in self.cluster.ids().into_iter().filter(|other| *other != hangs) {
            self.cluster.sim.network.cut(hangs, other);
        }
        for number in 90..95 {
            let by = || (tokio::time::Instant::now() + Duration::from_secs(10)).into_std();
            let phantom = Member { id: NodeId::new(number), learner: true, ..Member::default() };
            for is_adding in [true, false] {
                let change = async {
                    if is_adding {
                        leader.node.add_learner(&phantom, by()).await
                    } else {
                        leader.node.remove_member(phantom.id, by()).await
                    }
                };
                let writes = async {
                    let mut longest = Duration::ZERO;
                    for write in 0..20 {
                        let began = self.world.elapsed();
                        let tag = Bytes::from(format!("m{number}-{is_adding}-{write}"));
                        write_once(&leader, &self.history, tag).await?;
                        longest = longest.max(self.world.elapsed() - began);
                    }
                    Ok::<_, String>(longest)
                };
                let (changed, longest) = tokio::join!(change, writes);
                changed.map_err(|error| format!("cannot add or remove {phantom:?}: {error}"))?;
                let longest = longest?;
                if LATENCY_MAX < longest {
                    return Err(format!("a write waited {longest:?} while members changed"));
                }
            }
        }
        self.end().await
    }

    /// Installs a snapshot on a node whose log is longer than the snapshot.
    ///
    /// An isolated leader appends more entries than the other nodes write meanwhile. It then
    /// receives a snapshot, and loses power as soon as the snapshot is installed. Afterwards it
    /// must be able to lead and to bring a new member up to date.
    pub(super) async fn snapshot_beneath_a_longer_log(&mut self) -> Result<(), String> {
        const ALONE: usize = 500;
        const WRITES: usize = 300;
        let old = self.form(3).await?;
        let id = old.node.status().node;
        self.cut_off(id);
        let writes = (0..ALONE)
            .map(|number| write_once(&old, &self.history, Bytes::from(format!("alone{number}"))));
        for result in futures_util::future::join_all(writes).await {
            result?;
        }
        let end = old.node.status().last_index;
        self.write_within(ELECTED_WITHIN).await?;
        let leads = || self.cluster.leader().filter(|live| live.node.status().node != id);
        let new =
            self.cluster.wait(ELECTED_WITHIN, leads).await.ok_or("no new leader was elected")?;
        self.write_bulk(&new, WRITES).await?;
        new.node.checkpoint().await.map_err(|error| error.to_string())?;
        // The purge record is written together with the next entries.
        self.write_bulk(&new, 4).await?;
        let machine = self.machine(id);
        let before = old.node.store().read().map_err(|error| error.to_string())?.applied();
        self.cluster.sim.network.heal();
        let healed = self.world.elapsed();
        let filled = async {
            while old.node.stats().snapshots_received == 0
                || old.node.store().read().is_ok_and(|view| view.applied() == before)
            {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let timeout = Duration::from_secs(60);
        tokio::time::timeout(timeout, filled)
            .await
            .map_err(|_elapsed| "vacuous test: the old leader received no snapshot")?;
        machine.power_cut_losing_everything();
        let snapshot = new.node.status().last_index;
        if end <= snapshot {
            return Err(format!(
                "vacuous test: the old leader's log ended at {end}, and the snapshot at \
                 {snapshot}"
            ));
        }
        machine.start();
        let caught_up = || machine.live().filter(|live| snapshot <= live.node.status().applied);
        let live = self
            .cluster
            .wait(timeout, caught_up)
            .await
            .ok_or("the old leader did not catch up after its restart")?;
        // The transfer is refused until the leader knows that the target has all entries.
        while live.node.status().role != Role::Leader {
            if timeout < self.world.elapsed() - healed {
                return Err("the old leader did not become the leader again".to_owned());
            }
            let by = tokio::time::Instant::now() + Duration::from_secs(5);
            let _result = live.node.transfer_leader(id, by.into_std()).await;
            sleep(Duration::from_millis(100)).await;
        }
        let newcomer = self.cluster.add_machine();
        newcomer.start();
        if !self.cluster.admit(&newcomer, timeout).await {
            return Err("the leader did not bring the new member up to date".to_owned());
        }
        self.end().await
    }

    /// Removes the leader of a cluster of two, and isolates it at various points during the
    /// removal.
    pub(super) async fn half_removed_leader(&mut self) -> Result<(), String> {
        self.form(2).await?;
        for after in [0, 1, 2, 4, 6, 8, 10, 15, 20, 30, 50, 100, 500] {
            let leader = self.cluster.wait(ELECTED_WITHIN, || self.cluster.leader()).await;
            let leader = leader.ok_or("no leader")?;
            let id = leader.node.status().node;
            let by = tokio::time::Instant::now() + Duration::from_secs(3);
            let removal = leader.node.remove_member(id, by.into_std());
            let cut = async {
                sleep(Duration::from_millis(after)).await;
                self.cut_off(id);
            };
            let (removed, ()) = tokio::join!(removal, cut);
            crate::world::trace!(self.world, "cut off after {after} ms: {removed:?}");
            sleep(Duration::from_secs(5)).await;
            self.cluster.sim.network.heal();
            self.write_within(ELECTED_WITHIN).await?;
            let settled = self.cluster.wait(ELECTED_WITHIN, || self.cluster.settled()).await;
            settled.ok_or("the removal is neither committed nor undone")?;
            if self.cluster.discard_unless_member(id) {
                let machine = self.cluster.add_machine();
                machine.start();
                if !self.cluster.admit(&machine, Duration::from_secs(60)).await {
                    return Err("the replacement of the removed node was not admitted".to_owned());
                }
            }
        }
        self.end().await
    }

    /// Checks that writes resume after a leadership transfer to a node that is down.
    pub(super) async fn transfer_to_dead_node(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let dead = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        self.machine(dead).kill();
        let by = tokio::time::Instant::now() + Duration::from_secs(3);
        // The result of the transfer does not matter.
        let _result = leader.node.transfer_leader(dead, by.into_std()).await;
        let took = self.write_within(Duration::from_secs(20)).await?;
        crate::world::trace!(self.world, "writes again after {took:?}");
        self.end().await
    }
}
