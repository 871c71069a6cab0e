//! Named runs: what has gone wrong somewhere once, and shapes that must not stop a quorum.
//!
//! Each is a cluster brought into one particular situation, with the same checks at every step as the runs from seeds.
//!
//! # Bugs of openraft that were published, and what would see them
//!
//! | bug | scenario |
//! |---|---|
//! | a restarted leader leads on in its term (`enable_leader_restore`) and gives an entry's id away twice | `a_restarted_leader_is_elected_anew` |
//! | #1796: with pre-vote, those of a lower term never learn of a higher one, and no node can be elected | `openraft_1796_…` |
//! | #1802: the commit index rises without a quorum, when a voter that is ahead already gets further ahead | `openraft_1802_…` |
//! | #1805: leadership is taken by a node that lacks entries, its own vote among them | `openraft_1805_…` |
//! | #1808: a snapshot leaves a stale membership in force, and two majorities that do not meet | `openraft_1808_…` |
//! | #1810: a follower that does not answer holds its leader up whenever members change | `openraft_1810_…` |
//! | #1892: a snapshot is installed beneath a longer log of an earlier term, which cannot be replicated afterwards | `openraft_1892_…` |
//! | #2080: a follower between two halves stays loyal to the old leader, and a connected majority elects no leader | `bridge_of_…`, `chain_of_…`, `mute_leader_of_…` |
//! | #2091: a leader that is half removed has the longest log and may not stand; the others may not be elected | `openraft_2091_…` |
//! | leadership is offered to a node that cannot take it, and no node takes writes | `leadership_offered_to_a_dead_node_comes_back` |

mod address;
mod leader;
mod links;
mod owner;
mod restore;
mod rollout;

use std::time::Duration;

use bytes::Bytes;
use k3s_server::raft::{Member, Role};
use k3s_server::testkit::Random;
use k3s_server::testkit::disk::Fault;
use k3s_server::types::NodeId;
use tokio::time::{Instant, sleep};

use crate::client::{read_once, renew_once, write_once};
use crate::cluster::Cluster;
use crate::history::{History, Saw};
use crate::machine::{Live, Machine, raft_options};
use crate::partition::Shape;
use crate::run::{self, Report, Watch};
use crate::world::World;
use owner::Back;

/// A quorum that is connected has a leader within this time.
const ELECTED_WITHIN: Duration = Duration::from_secs(30);

/// Everything that is run by name.
pub(crate) const NAMES: &[&str] = &[
    "a_restarted_leader_is_elected_anew",
    "nothing_is_committed_without_a_majority",
    "a_leader_whose_card_forgot_elects_nobody_who_lacks_its_entries",
    "a_leader_that_is_cut_off_answers_no_reads",
    "a_leader_that_is_there_keeps_its_place",
    "a_leader_of_3_that_loses_large_packets_resigns",
    "a_leader_of_5_that_loses_large_packets_resigns",
    "a_leader_of_3_behind_a_firewall_resigns",
    "a_leader_of_5_behind_a_firewall_resigns",
    "a_leader_stays_if_its_followers_cannot_elect",
    "a_leader_stays_while_the_cards_of_a_quorum_pause",
    "a_killed_leader_of_3_is_replaced_at_once",
    "a_killed_leader_of_5_is_replaced_at_once",
    "a_leader_of_3_that_is_switched_off_is_replaced_soon",
    "a_leader_of_5_that_is_switched_off_is_replaced_soon",
    "an_idle_leader_spares_its_card_and_keeps_no_renewal_waiting",
    "a_log_forgets_only_what_the_state_has",
    "a_bit_that_flips_in_a_log_is_noticed",
    "openraft_1796_a_later_term_with_a_shorter_log_does_not_stop_elections",
    "openraft_1802_no_voter_that_runs_ahead_stands_for_a_majority",
    "openraft_1805_leadership_goes_to_nobody_who_lacks_entries",
    "openraft_1808_a_snapshot_ends_a_membership_that_was_never_committed",
    "openraft_1810_a_follower_that_hangs_does_not_hold_up_a_change_of_members",
    "openraft_1892_a_snapshot_beneath_a_longer_log_leaves_a_log_to_lead_with",
    "openraft_2091_a_leader_that_is_half_removed_leaves_somebody_to_lead",
    "founding_survives_a_power_cut_at_every_write",
    "joining_survives_a_power_cut_at_every_write",
    "leadership_offered_to_a_dead_node_comes_back",
    "a_restore_is_final_when_it_is_the_second",
    "a_restore_is_final_when_a_removed_server_returns",
    "a_restore_is_final_after_a_reset",
    "a_restore_is_final_on_a_server_that_missed_a_join",
    "a_restore_is_final_and_so_is_a_reset_that_missed_a_join",
    "a_restore_is_final_and_followed_by_all_but_the_removed",
    "a_restore_is_final_and_not_followed_by_a_quorum_before_it",
    "a_restore_is_final_and_not_followed_by_a_quorum_that_was_off",
    "a_restore_is_final_and_followed_by_one_that_was_off",
    "a_restore_is_final_but_not_from_a_spare_board",
    "a_restore_is_final_but_not_from_a_copy",
    "a_restore_is_final_beside_another_one",
    "a_restore_is_final_and_followed_from_a_new_card",
    "a_restore_is_final_by_chance_1",
    "a_restore_is_final_by_chance_2",
    "a_restore_is_final_by_chance_3",
    "a_restore_is_final_by_chance_4",
    "a_restore_is_final_by_chance_5",
    "a_restore_is_final_by_chance_6",
    "a_rollout_takes_no_second_server_down_1_of_1",
    "a_rollout_takes_no_second_server_down_2_of_3",
    "a_rollout_takes_no_second_server_down_3_of_3",
    "a_rollout_takes_no_second_server_down_4_of_3",
    "the_address_moves_in_time_and_for_no_other_reason",
    "the_address_has_one_holder_whatever_fails",
    "bridge_of_3",
    "bridge_of_5",
    "bridge_of_7",
    "chain_of_3",
    "mute_leader_of_3",
    "mute_leader_of_5",
    "deaf_leader_of_3",
    "deaf_leader_of_5",
    "lonely_leader_of_3",
    "halves_of_5",
    "ring_of_3",
    "ring_of_5_heals",
    "chain_of_5_heals",
    "image_of_the_first_card_serves_alone_until_it_meets_the_others",
    "image_of_the_first_card_comes_after_the_others",
    "image_of_the_first_card_comes_into_a_running_cluster",
    "two_old_images_of_three_serve_nobody",
];

/// Runs one by its name.
pub(crate) fn run(name: &str, watch: Watch) -> Option<Report> {
    if !NAMES.contains(&name) {
        return None;
    }
    let (world, ()) = run::simulate(1, watch, |world| scenario(name.to_owned(), world));
    Some(run::report(&world))
}

/// A cluster and what its clients saw.
struct Scene {
    world: World,
    cluster: Cluster,
    history: History,
    written: u64,
}

#[allow(clippy::too_many_lines, reason = "a table of scenarios")]
async fn scenario(name: String, world: World) {
    let cluster = Cluster::new(world.clone(), raft_options(), Duration::from_millis(5));
    let mut scene =
        Scene { world: world.clone(), cluster, history: History::default(), written: 0 };
    let done = match name.as_str() {
        "a_restarted_leader_is_elected_anew" => scene.restarted_leader().await,
        "nothing_is_committed_without_a_majority" => scene.no_majority().await,
        "a_leader_whose_card_forgot_elects_nobody_who_lacks_its_entries" => {
            scene.forgetful_leader().await
        }
        "a_leader_that_is_cut_off_answers_no_reads" => scene.reads_cut_off().await,
        "a_leader_that_is_there_keeps_its_place" => scene.leader_that_stays().await,
        "a_killed_leader_of_3_is_replaced_at_once" => scene.killed_leader(3).await,
        "a_killed_leader_of_5_is_replaced_at_once" => scene.killed_leader(5).await,
        "a_leader_of_3_that_is_switched_off_is_replaced_soon" => scene.leader_switched_off(3).await,
        "a_leader_of_5_that_is_switched_off_is_replaced_soon" => scene.leader_switched_off(5).await,
        "an_idle_leader_spares_its_card_and_keeps_no_renewal_waiting" => scene.renewals().await,
        "a_log_forgets_only_what_the_state_has" => scene.purge().await,
        "a_bit_that_flips_in_a_log_is_noticed" => scene.rot().await,
        "openraft_1796_a_later_term_with_a_shorter_log_does_not_stop_elections" => {
            scene.later_term_shorter_log().await
        }
        "openraft_1802_no_voter_that_runs_ahead_stands_for_a_majority" => {
            scene.ahead_without_majority().await
        }
        "openraft_1808_a_snapshot_ends_a_membership_that_was_never_committed" => {
            scene.stale_membership().await
        }
        "openraft_1805_leadership_goes_to_nobody_who_lacks_entries" => {
            scene.offer_to_the_slow().await
        }
        "openraft_1810_a_follower_that_hangs_does_not_hold_up_a_change_of_members" => {
            scene.hanging_follower().await
        }
        "openraft_1892_a_snapshot_beneath_a_longer_log_leaves_a_log_to_lead_with" => {
            scene.snapshot_beneath_a_longer_log().await
        }
        "openraft_2091_a_leader_that_is_half_removed_leaves_somebody_to_lead" => {
            scene.half_removed_leader().await
        }
        "founding_survives_a_power_cut_at_every_write" => founding(&world).await,
        "joining_survives_a_power_cut_at_every_write" => joining(&world).await,
        "leadership_offered_to_a_dead_node_comes_back" => scene.offer_to_the_dead().await,
        name if name.starts_with(rollout::PREFIX) => scene.roll_out(name).await,
        name if name.starts_with(restore::PREFIX) => scene.operate(name).await,
        "the_address_moves_in_time_and_for_no_other_reason" => address::single_faults(&world),
        "the_address_has_one_holder_whatever_fails" => address::by_chance(&world),
        "bridge_of_3" => scene.shape(3, Shape::Bridge, Place::Second, true).await,
        "bridge_of_5" => scene.shape(5, Shape::Bridge, Place::Second, true).await,
        "bridge_of_7" => scene.shape(7, Shape::Bridge, Place::Last, true).await,
        "chain_of_3" => scene.shape(3, Shape::Chain, Place::Last, true).await,
        "mute_leader_of_3" => scene.shape(3, Shape::Mute, Place::First, true).await,
        "mute_leader_of_5" => scene.shape(5, Shape::Mute, Place::First, true).await,
        "deaf_leader_of_3" => scene.shape(3, Shape::Deaf, Place::First, true).await,
        "deaf_leader_of_5" => scene.shape(5, Shape::Deaf, Place::First, true).await,
        "lonely_leader_of_3" => scene.shape(3, Shape::Alone, Place::First, true).await,
        "halves_of_5" => scene.shape(5, Shape::Halves, Place::First, true).await,
        "ring_of_3" => scene.shape(3, Shape::Ring, Place::First, true).await,
        // No quorum is fully connected: all that is required is that it heals.
        "ring_of_5_heals" => scene.shape(5, Shape::Ring, Place::First, false).await,
        "chain_of_5_heals" => scene.shape(5, Shape::Chain, Place::First, false).await,
        "image_of_the_first_card_serves_alone_until_it_meets_the_others" => {
            scene.founders_image(Back::First).await
        }
        "image_of_the_first_card_comes_after_the_others" => scene.founders_image(Back::Last).await,
        "image_of_the_first_card_comes_into_a_running_cluster" => {
            scene.founders_image(Back::Running).await
        }
        "two_old_images_of_three_serve_nobody" => scene.two_old_images().await,
        other => scene.of_links(other).await,
    };
    if let Err(what) = done {
        world.violation(|| format!("{name}: {what}"));
    }
}

/// Where in the shape the leader stands.
#[derive(Clone, Copy)]
enum Place {
    First,
    Second,
    Last,
}

impl Scene {
    async fn form(&self, members: usize) -> Result<Live, String> {
        if !self.cluster.form(members).await {
            return Err("no cluster".to_owned());
        }
        let all_know = || {
            let statuses = self.cluster.statuses();
            let voters = |status: &k3s_server::raft::Status| {
                status.members.iter().filter(|member| !member.learner).count()
            };
            (statuses.len() == members && statuses.iter().all(|status| voters(status) == members))
                .then(|| self.cluster.leader())
                .flatten()
        };
        self.cluster
            .wait(Duration::from_secs(20), all_know)
            .await
            .ok_or("not everybody knows".to_owned())
    }

    fn machine(&self, id: NodeId) -> Machine {
        match self.cluster.machines().into_iter().find(|machine| machine.id == id) {
            Some(machine) => machine,
            None => unreachable!("no machine {id}"),
        }
    }

    /// Writes once through a node. True if it was acknowledged.
    async fn write(&mut self, live: &Live) -> Result<bool, String> {
        self.written += 1;
        let tag = Bytes::from(format!("s{}", self.written));
        Ok(matches!(write_once(live, &self.history, tag).await?, Saw::Wrote { .. }))
    }

    /// Writes until one is acknowledged by any node, for so long.
    async fn write_within(&mut self, most: Duration) -> Result<Duration, String> {
        let begin = self.world.elapsed();
        let mut turn = 0;
        while self.world.elapsed() - begin < most {
            if self.world.is_violated() {
                return Err("a violation came first".to_owned());
            }
            let live: Vec<Live> =
                self.cluster.machines().iter().filter_map(Machine::live).collect();
            turn += 1;
            if let Some(live) = live.get(turn % live.len().max(1)).cloned()
                && self.write(&live).await?
            {
                return Ok(self.world.elapsed() - begin);
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err(format!("no write within {most:?}: {:?}", self.cluster.statuses()))
    }

    /// Peace, and all states become equal; what clients saw holds.
    async fn end(&mut self) -> Result<(), String> {
        self.cluster.around.network.heal();
        self.cluster.machines().iter().for_each(Machine::start);
        self.write_within(Duration::from_secs(25)).await?;
        let equal = self.cluster.wait(Duration::from_secs(60), || self.cluster.converged()).await;
        equal.ok_or_else(|| format!("not equal: {:?}", self.cluster.statuses()))?;
        self.cluster.compare_states();
        self.history.check(&self.cluster.around.oracle.revisions())
    }

    /// A leader's entry is committed by the others before its own card has it; then its power goes. With openraft's default it
    /// leads on in the same term, and gives the entry's name to another one.
    async fn restarted_leader(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let machine = self.machine(id);
        self.write(&leader).await?;
        machine.card.stall(Duration::from_secs(8));
        if !self.write(&leader).await? {
            return Err("the others did not commit while the leader's card stalled".to_owned());
        }
        machine.power_cut_losing_everything();
        machine.start();
        self.write_within(Duration::from_secs(20)).await?;
        self.end().await
    }

    /// A leader with a minority takes nothing for committed, also not a change of members; what it took in is replaced.
    async fn no_majority(&mut self) -> Result<(), String> {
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
    async fn forgetful_leader(&mut self) -> Result<(), String> {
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
    async fn reads_cut_off(&mut self) -> Result<(), String> {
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

    /// A follower's power goes at the first, the second, ... write of a checkpoint after which its log has much to forget. The
    /// oracle looks at what it finds when it starts.
    /// Renewals through every node, while all make a checkpoint in the middle of it, and then with a follower dead.
    async fn renewals(&mut self) -> Result<(), String> {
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

    async fn purge(&mut self) -> Result<(), String> {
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

    async fn write_bulk(&mut self, live: &Live, entries: usize) -> Result<(), String> {
        for _ in 0..entries {
            self.written += 1;
            // Nothing that could be compressed.
            let mut random = Random::new(self.written);
            let noise = std::iter::repeat_with(|| random.next_u64().to_le_bytes()).take(1 << 10);
            let mut tag = format!("bulk{}-", self.written).into_bytes();
            tag.extend(noise.flatten());
            write_once(live, &self.history, Bytes::from(tag)).await?;
        }
        Ok(())
    }

    /// Any bit of a log at rest: either nothing is missing but what was in the last frame, or the log is known to be damaged.
    async fn rot(&mut self) -> Result<(), String> {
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

    /// Of the two that are left, one has the log and the other the later term.
    async fn later_term_shorter_log(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        self.write(&leader).await?;
        let id = leader.node.status().node;
        let behind = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let behind = self.machine(behind);
        behind.kill();
        self.write_bulk(&leader, 4).await?;
        // The other follower has them.
        sleep(Duration::from_secs(2)).await;
        behind.stood_in_vain(5).await?;
        self.machine(id).kill();
        behind.start();
        let took = self.write_within(ELECTED_WITHIN).await?;
        crate::world::trace!(self.world, "writes again after {took:?}");
        self.end().await
    }

    /// Two of five, the leader among them, run ahead together entry by entry; the other three reach
    /// no other node.
    async fn ahead_without_majority(&mut self) -> Result<(), String> {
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
                    self.cluster.around.network.cut(*from, *to);
                }
            }
        }
        let before = leader.node.status().committed;
        let writes = (0..WRITES).map(|number| {
            write_once(&leader, &self.history, Bytes::from(format!("ahead{number}")))
        });
        for saw in futures_util::future::join_all(writes).await {
            if matches!(saw?, Saw::Wrote { .. }) {
                return Err("a write was acknowledged by two of five".to_owned());
            }
        }
        let status = leader.node.status();
        if before < status.committed || status.last_index <= before {
            return Err(format!("committed {before}, then {status:?}"));
        }
        self.end().await
    }

    /// A leader that is cut off appends a change of members that is never committed; the others purge what it would need, so that it
    /// comes back by a snapshot. What it believed of the members must end with that.
    async fn stale_membership(&mut self) -> Result<(), String> {
        const WRITES: usize = 300;
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let ids = self.cluster.ids();
        for other in ids.iter().copied().filter(|other| *other != id) {
            self.cluster.around.network.cut(id, other);
            self.cluster.around.network.cut(other, id);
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
        let live = machine.live().ok_or("the old leader does not run")?;
        if live.node.stats().snapshots_received == 0 {
            return Err("it came back without a snapshot: the test shows nothing".to_owned());
        }
        let members = live.node.status().members;
        if members.len() != 3 || believed != 4 {
            return Err(format!("{believed} members believed, then {members:?}"));
        }
        Ok(())
    }

    /// Nothing goes between one node and all others.
    fn cut_off(&self, id: NodeId) {
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            self.cluster.around.network.cut(id, other);
            self.cluster.around.network.cut(other, id);
        }
    }

    /// Leadership is offered to a voter whose card has not taken the last entries, and to a
    /// learner.
    async fn offer_to_the_slow(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let slow = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        let by = || (tokio::time::Instant::now() + Duration::from_secs(3)).into_std();
        let phantom = Member { id: NodeId::new(99), learner: true, ..Member::default() };
        leader.node.add_learner(&phantom, by()).await.map_err(|error| error.to_string())?;
        if leader.node.transfer_leader(phantom.id, by()).await.is_ok() {
            return Err("somebody without a vote leads".to_owned());
        }
        leader.node.remove_member(phantom.id, by()).await.map_err(|error| error.to_string())?;
        self.machine(slow).card.stall(Duration::from_secs(6));
        for _ in 0..4 {
            self.write_within(Duration::from_secs(5)).await?;
        }
        // Whether it leads in the end is not the point.
        let _answer = leader.node.transfer_leader(slow, by()).await;
        self.write_within(ELECTED_WITHIN).await?;
        self.end().await
    }

    /// A follower takes every call and answers none, while members come and go.
    async fn hanging_follower(&mut self) -> Result<(), String> {
        const HELD_UP: Duration = Duration::from_millis(500);
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let hangs = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        // What it is asked arrives; nothing comes back.
        for other in self.cluster.ids().into_iter().filter(|other| *other != hangs) {
            self.cluster.around.network.cut(hangs, other);
        }
        for number in 90..95 {
            let by = || (tokio::time::Instant::now() + Duration::from_secs(10)).into_std();
            let phantom = Member { id: NodeId::new(number), learner: true, ..Member::default() };
            for comes in [true, false] {
                let change = async {
                    if comes {
                        leader.node.add_learner(&phantom, by()).await
                    } else {
                        leader.node.remove_member(phantom.id, by()).await
                    }
                };
                let writes = async {
                    let mut longest = Duration::ZERO;
                    for write in 0..20 {
                        let began = self.world.elapsed();
                        let tag = Bytes::from(format!("m{number}-{comes}-{write}"));
                        write_once(&leader, &self.history, tag).await?;
                        longest = longest.max(self.world.elapsed() - began);
                    }
                    Ok::<_, String>(longest)
                };
                let (changed, longest) = tokio::join!(change, writes);
                changed.map_err(|error| format!("{phantom:?} {comes}: {error}"))?;
                let longest = longest?;
                if HELD_UP < longest {
                    return Err(format!("a write waited {longest:?} while members changed"));
                }
            }
        }
        self.end().await
    }

    /// A leader that is cut off has entries that no other node has, more than the others write
    /// meanwhile. They are so far ahead that it gets a snapshot, and its power goes as soon as that
    /// is in use. Then it has to lead and to send one to a newcomer.
    async fn snapshot_beneath_a_longer_log(&mut self) -> Result<(), String> {
        const ALONE: usize = 500;
        const WRITES: usize = 300;
        let old = self.form(3).await?;
        let id = old.node.status().node;
        self.cut_off(id);
        let writes = (0..ALONE)
            .map(|number| write_once(&old, &self.history, Bytes::from(format!("alone{number}"))));
        for saw in futures_util::future::join_all(writes).await {
            saw?;
        }
        let end = old.node.status().last_index;
        self.write_within(ELECTED_WITHIN).await?;
        let leads = || self.cluster.leader().filter(|live| live.node.status().node != id);
        let new = self.cluster.wait(ELECTED_WITHIN, leads).await.ok_or("nobody was elected")?;
        self.write_bulk(&new, WRITES).await?;
        new.node.checkpoint().await.map_err(|error| error.to_string())?;
        // What the log forgets after that is written down with what comes next.
        self.write_bulk(&new, 4).await?;
        let machine = self.machine(id);
        let before = old.node.store().read().map_err(|error| error.to_string())?.applied();
        self.cluster.around.network.heal();
        let healed = self.world.elapsed();
        let filled = async {
            while old.node.stats().snapshots_received == 0
                || old.node.store().read().is_ok_and(|view| view.applied() == before)
            {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let most = Duration::from_secs(60);
        tokio::time::timeout(most, filled)
            .await
            .map_err(|_elapsed| "no snapshot: shows nothing")?;
        machine.power_cut_losing_everything();
        let snapshot = new.node.status().last_index;
        if end <= snapshot {
            return Err(format!(
                "its log ended at {end}, the snapshot at {snapshot}: shows nothing"
            ));
        }
        machine.start();
        let caught_up = || machine.live().filter(|live| snapshot <= live.node.status().applied);
        let live = self.cluster.wait(most, caught_up).await.ok_or("it does not come back")?;
        // Refused until the leader has heard that it has everything.
        while live.node.status().role != Role::Leader {
            if most < self.world.elapsed() - healed {
                return Err("it does not lead".to_owned());
            }
            let by = tokio::time::Instant::now() + Duration::from_secs(5);
            let _answer = live.node.transfer_leader(id, by.into_std()).await;
            sleep(Duration::from_millis(100)).await;
        }
        let newcomer = self.cluster.add_machine();
        newcomer.start();
        if !self.cluster.admit(&newcomer, most).await {
            return Err("it leads, and fills nobody".to_owned());
        }
        self.end().await
    }

    /// The leader of two is removed, and cut off at every moment of it.
    async fn half_removed_leader(&mut self) -> Result<(), String> {
        self.form(2).await?;
        for after in [0, 1, 2, 4, 6, 8, 10, 15, 20, 30, 50, 100, 500] {
            let leader = self.cluster.wait(ELECTED_WITHIN, || self.cluster.leader()).await;
            let leader = leader.ok_or("nobody leads")?;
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
            self.cluster.around.network.heal();
            self.write_within(ELECTED_WITHIN).await?;
            let settled = self.cluster.wait(ELECTED_WITHIN, || self.cluster.settled()).await;
            settled.ok_or("the removal is neither committed nor undone")?;
            if self.cluster.discard_unless_member(id) {
                let machine = self.cluster.add_machine();
                machine.start();
                if !self.cluster.admit(&machine, Duration::from_secs(60)).await {
                    return Err("nobody takes its place".to_owned());
                }
            }
        }
        self.end().await
    }

    /// Leadership is offered to a node that is switched off: writes go on, if not at once.
    async fn offer_to_the_dead(&mut self) -> Result<(), String> {
        let leader = self.form(3).await?;
        let id = leader.node.status().node;
        let dead = self.cluster.ids().into_iter().find(|other| *other != id).unwrap_or(id);
        self.machine(dead).kill();
        let by = tokio::time::Instant::now() + Duration::from_secs(3);
        // What it answers is not the point.
        let _answer = leader.node.transfer_leader(dead, by.into_std()).await;
        let took = self.write_within(Duration::from_secs(20)).await?;
        crate::world::trace!(self.world, "writes again after {took:?}");
        self.end().await
    }

    /// A partition of this shape, and a connected majority in it.
    async fn shape(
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

/// Most writes a bootstrap or a join is expected to need; the loop ends when no power cut strikes
/// any more.
const WRITES_MAX: u64 = 400;

/// The power goes at the first, the second, … write of a first server; every time the next start
/// finishes the job.
async fn founding(world: &World) -> Result<(), String> {
    for nth in 1..WRITES_MAX {
        let cluster = Cluster::new(world.clone(), raft_options(), Duration::from_millis(5));
        let machine = cluster.add_machine();
        if !cut_at(&cluster, &machine, nth, Duration::from_secs(20)).await? {
            return if nth < 10 { Err(format!("founding took only {nth} writes")) } else { Ok(()) };
        }
        machine.retire();
    }
    Err("a founding that never ends".to_owned())
}

/// The same for a second server that joins: its id is a member's, or is not, but never half.
async fn joining(world: &World) -> Result<(), String> {
    for nth in 1..WRITES_MAX {
        let cluster = Cluster::new(world.clone(), raft_options(), Duration::from_millis(5));
        if !cluster.form(1).await {
            return Err("no cluster".to_owned());
        }
        let joiner = cluster.add_machine();
        let admitted = {
            let (cluster, joiner) = (cluster.clone(), joiner.clone());
            tokio::spawn(async move { cluster.admit(&joiner, Duration::from_secs(60)).await })
        };
        let struck = cut_at(&cluster, &joiner, nth, Duration::from_secs(20)).await?;
        if !admitted.await.unwrap_or(false) {
            return Err(format!(
                "power cut at write {nth}: not admitted, {:?}",
                cluster.statuses()
            ));
        }
        cluster.machines().iter().for_each(Machine::retire);
        if !struck {
            return if nth < 10 { Err(format!("joining took only {nth} writes")) } else { Ok(()) };
        }
    }
    Err("a join that never ends".to_owned())
}

/// Starts a machine whose power goes at its `nth` write, and once more. False if it had no such write.
async fn cut_at(
    cluster: &Cluster,
    machine: &Machine,
    nth: u64,
    most: Duration,
) -> Result<bool, String> {
    machine.excuse();
    machine.card.disk().fail(Fault::power_loss(nth));
    machine.start();
    let leads = || cluster.leader().filter(|_| machine.live().is_some());
    let settled = || {
        let struck = machine.card.disk().has_failed();
        let done =
            leads().is_some() && cluster.statuses().iter().all(|s| s.applied == s.last_index);
        (struck || done).then_some(struck)
    };
    let struck = cluster.wait(most, settled).await.ok_or("neither done nor struck")?;
    machine.power_cut();
    machine.trust();
    machine.start();
    match cluster.wait(most, leads).await {
        Some(_) => Ok(struck),
        None => Err(format!("power cut at write {nth}: no leader within {most:?}")),
    }
}
