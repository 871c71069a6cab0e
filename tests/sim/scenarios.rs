//! Named scenarios: regression tests for known bugs, and partitions that must not stop a quorum.
//!
//! Each scenario puts a cluster into one specific situation. The same invariants are checked at
//! every step as in the random runs.

mod address;
mod card;
mod cold_state;
mod failed_writes;
mod first_start;
mod leader;
mod links;
mod old_images;
mod openraft;
mod quorum;
mod restore;
mod rollout;
mod slow_links;

use std::time::Duration;

use bytes::Bytes;
use k3s_server::testkit::Random;
use k3s_server::types::NodeId;
use tokio::time::sleep;

use crate::client::write_once;
use crate::cluster::Cluster;
use crate::history::{CallResult, History};
use crate::machine::{Machine, NodeHandle, raft_options};
use crate::partition::Shape;
use crate::run::{self, Report, TraceOptions};
use crate::world::World;
use first_start::{bootstrap_with_power_cuts, join_with_power_cuts};
use old_images::StartOrder;
use quorum::LeaderPosition;

/// The time within which a connected quorum must elect a leader.
const ELECTED_WITHIN: Duration = Duration::from_secs(30);

/// The usual time of an fsync.
const SYNC_TIME: Duration = Duration::from_millis(5);

/// An upper bound on the writes of a bootstrap, a join or a checkpoint. A loop that cuts the power
/// at each write ends earlier, when the operation finishes before the cut.
const WRITES_MAX: u64 = 400;

/// The names of all scenarios.
pub(crate) const NAMES: &[&str] = &[
    "no_write_fails_of_3_if_the_leader_is_killed",
    "no_write_fails_of_3_if_the_leader_loses_power",
    "no_write_fails_of_3_if_the_leader_pauses",
    "no_write_fails_of_3_if_the_leader_freezes",
    "no_write_fails_of_3_if_the_leader_is_mute",
    "no_write_fails_of_3_if_the_leader_is_deaf",
    "no_write_fails_of_3_in_two_changes_in_a_row",
    "no_write_fails_of_3_if_connections_are_reset",
    "no_write_fails_of_3_if_requests_arrive_late",
    "no_write_fails_of_3_if_the_leader_is_elected_again",
    "no_write_fails_of_5_if_the_leader_loses_power",
    "no_write_fails_of_5_if_the_leader_pauses",
    "no_write_fails_of_5_in_two_changes_in_a_row",
    "no_write_fails_of_5_if_the_leader_is_elected_again",
    "a_restarted_leader_is_elected_anew",
    "nothing_is_committed_without_a_majority",
    "a_leader_whose_card_forgot_elects_nobody_who_lacks_its_entries",
    "a_leader_whose_card_forgot_does_not_stand_when_it_starts",
    "a_leader_that_is_cut_off_answers_no_reads",
    "a_leader_that_is_there_keeps_its_place",
    "a_leader_of_3_that_loses_large_packets_resigns",
    "a_leader_of_5_that_loses_large_packets_resigns",
    "a_leader_of_3_behind_a_firewall_resigns",
    "a_leader_of_5_behind_a_firewall_resigns",
    "a_leader_stays_if_its_followers_cannot_elect",
    "a_leader_stays_while_the_cards_of_a_quorum_pause",
    "a_majority_serves_with_a_distant_leader",
    "a_majority_serves_with_a_distant_follower",
    "a_majority_serves_with_all_servers_distant",
    "a_majority_serves_with_a_narrow_link_to_the_leader",
    "a_majority_serves_with_a_narrow_link_to_a_follower",
    "a_killed_leader_of_3_is_replaced_at_once",
    "a_killed_leader_of_5_is_replaced_at_once",
    "a_leader_of_3_that_is_switched_off_is_replaced_soon",
    "a_leader_of_5_that_is_switched_off_is_replaced_soon",
    "an_idle_leader_spares_its_card_and_keeps_no_renewal_waiting",
    "a_leader_that_reads_from_its_stalled_card_delays_no_follower",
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
    "a_restore_is_final_and_taken_by_all_but_the_removed",
    "a_restore_is_final_and_not_taken_by_an_earlier_side",
    "a_restore_is_final_and_not_taken_by_an_offline_server",
    "a_restore_is_final_and_taken_by_it_on_an_order",
    "a_restore_is_final_across_a_power_cut",
    "a_restore_is_final_but_not_on_a_spare_board",
    "a_restore_is_final_but_not_in_a_staggered_boot",
    "a_restore_is_final_but_not_in_a_rehearsal",
    "a_restore_is_final_and_nor_is_a_rehearsed_reset",
    "a_restore_is_final_by_chance_1",
    "a_restore_is_final_by_chance_2",
    "a_restore_is_final_by_chance_3",
    "a_restore_is_final_by_chance_4",
    "a_restore_is_final_by_chance_5",
    "a_restore_is_final_by_chance_6",
    "a_rollout_takes_no_second_server_down_1_of_1",
    "a_rollout_takes_no_second_server_down_1_of_3",
    "a_rollout_takes_no_second_server_down_2_of_3",
    "a_rollout_takes_no_second_server_down_3_of_3",
    "a_rollout_takes_no_second_server_down_4_of_3",
    "a_rollout_takes_no_second_server_down_6_of_3",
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

/// Runs a scenario. Returns `None` if the name is unknown.
pub(crate) fn run(name: &str, trace_options: TraceOptions) -> Option<Report> {
    if !NAMES.contains(&name) {
        return None;
    }
    let (world, ()) = run::simulate(1, trace_options, |world| scenario(name.to_owned(), world));
    Some(run::report(&world))
}

/// The cluster of a scenario and the history of its clients.
struct Scenario {
    world: World,
    cluster: Cluster,
    history: History,
    written: u64,
}

#[allow(clippy::too_many_lines, reason = "a table of scenarios")]
async fn scenario(name: String, world: World) {
    let cluster = Cluster::new(world.clone(), raft_options(), SYNC_TIME);
    let mut scene =
        Scenario { world: world.clone(), cluster, history: History::default(), written: 0 };
    let done = match name.as_str() {
        "a_restarted_leader_is_elected_anew" => scene.restarted_leader().await,
        "nothing_is_committed_without_a_majority" => scene.no_majority().await,
        "a_leader_whose_card_forgot_elects_nobody_who_lacks_its_entries" => {
            scene.leader_with_lost_entries().await
        }
        "a_leader_whose_card_forgot_does_not_stand_when_it_starts" => {
            scene.restart_with_lost_entries().await
        }
        "a_leader_that_is_cut_off_answers_no_reads" => scene.reads_cut_off().await,
        "a_leader_that_is_there_keeps_its_place" => scene.leader_that_stays().await,
        "a_killed_leader_of_3_is_replaced_at_once" => scene.killed_leader(3).await,
        "a_killed_leader_of_5_is_replaced_at_once" => scene.killed_leader(5).await,
        "a_leader_of_3_that_is_switched_off_is_replaced_soon" => scene.leader_switched_off(3).await,
        "a_leader_of_5_that_is_switched_off_is_replaced_soon" => scene.leader_switched_off(5).await,
        "an_idle_leader_spares_its_card_and_keeps_no_renewal_waiting" => scene.renewals().await,
        "a_leader_that_reads_from_its_stalled_card_delays_no_follower" => scene.cold_state().await,
        "a_log_forgets_only_what_the_state_has" => scene.purge().await,
        "a_bit_that_flips_in_a_log_is_noticed" => scene.flip_bit().await,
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
            scene.transfer_to_slow_node().await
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
        "founding_survives_a_power_cut_at_every_write" => bootstrap_with_power_cuts(&world).await,
        "joining_survives_a_power_cut_at_every_write" => join_with_power_cuts(&world).await,
        "leadership_offered_to_a_dead_node_comes_back" => scene.transfer_to_dead_node().await,
        name if name.starts_with(slow_links::PREFIX) => scene.run_slow_link_scenario(name).await,
        name if name.starts_with(failed_writes::PREFIX) => {
            scene.run_failed_writes_scenario(name).await
        }
        name if name.starts_with(rollout::PREFIX) => scene.roll_out(name).await,
        name if name.starts_with(restore::PREFIX) => scene.operate(name).await,
        "the_address_moves_in_time_and_for_no_other_reason" => address::single_faults(&world),
        "the_address_has_one_holder_whatever_fails" => address::random_faults(&world),
        "bridge_of_3" => scene.shape(3, Shape::Bridge, LeaderPosition::Second, true).await,
        "bridge_of_5" => scene.shape(5, Shape::Bridge, LeaderPosition::Second, true).await,
        "bridge_of_7" => scene.shape(7, Shape::Bridge, LeaderPosition::Last, true).await,
        "chain_of_3" => scene.shape(3, Shape::Chain, LeaderPosition::Last, true).await,
        "mute_leader_of_3" => scene.shape(3, Shape::Mute, LeaderPosition::First, true).await,
        "mute_leader_of_5" => scene.shape(5, Shape::Mute, LeaderPosition::First, true).await,
        "deaf_leader_of_3" => scene.shape(3, Shape::Deaf, LeaderPosition::First, true).await,
        "deaf_leader_of_5" => scene.shape(5, Shape::Deaf, LeaderPosition::First, true).await,
        "lonely_leader_of_3" => scene.shape(3, Shape::Alone, LeaderPosition::First, true).await,
        "halves_of_5" => scene.shape(5, Shape::Halves, LeaderPosition::First, true).await,
        "ring_of_3" => scene.shape(3, Shape::Ring, LeaderPosition::First, true).await,
        // No quorum is fully connected, so the cluster only has to recover after the partition.
        "ring_of_5_heals" => scene.shape(5, Shape::Ring, LeaderPosition::First, false).await,
        "chain_of_5_heals" => scene.shape(5, Shape::Chain, LeaderPosition::First, false).await,
        "image_of_the_first_card_serves_alone_until_it_meets_the_others" => {
            scene.first_server_image(StartOrder::First).await
        }
        "image_of_the_first_card_comes_after_the_others" => {
            scene.first_server_image(StartOrder::Last).await
        }
        "image_of_the_first_card_comes_into_a_running_cluster" => {
            scene.first_server_image(StartOrder::Running).await
        }
        "two_old_images_of_three_serve_nobody" => scene.two_old_images().await,
        other => scene.run_link_scenario(other).await,
    };
    if let Err(message) = done {
        world.violation(|| format!("{name}: {message}"));
    }
}

impl Scenario {
    async fn form(&self, members: usize) -> Result<NodeHandle, String> {
        if !self.cluster.form(members).await {
            return Err("the cluster did not form".to_owned());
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
            .ok_or("not all nodes have learned the full membership".to_owned())
    }

    fn machine(&self, id: NodeId) -> Machine {
        match self.cluster.machines().into_iter().find(|machine| machine.id == id) {
            Some(machine) => machine,
            None => unreachable!("no machine {id}"),
        }
    }

    /// Writes once through a node. Returns whether the write was acknowledged.
    async fn write(&mut self, live: &NodeHandle) -> Result<bool, String> {
        self.written += 1;
        let tag = Bytes::from(format!("s{}", self.written));
        Ok(matches!(write_once(live, &self.history, tag).await?, CallResult::Wrote { .. }))
    }

    /// Tries to write through each node in turn until a write is acknowledged, and returns the time
    /// that this took. Fails after `timeout`.
    async fn write_within(&mut self, timeout: Duration) -> Result<Duration, String> {
        let begin = self.world.elapsed();
        let mut turn = 0;
        while self.world.elapsed() - begin < timeout {
            if self.world.is_violated() {
                return Err("a violation occurred before a write succeeded".to_owned());
            }
            let live: Vec<NodeHandle> =
                self.cluster.machines().iter().filter_map(Machine::live).collect();
            turn += 1;
            if let Some(live) = live.get(turn % live.len().max(1)).cloned()
                && self.write(&live).await?
            {
                return Ok(self.world.elapsed() - begin);
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err(format!("no write succeeded within {timeout:?}: {:?}", self.cluster.statuses()))
    }

    /// Heals the network, starts all machines, waits for the states to converge, and checks the
    /// history.
    async fn end(&mut self) -> Result<(), String> {
        self.cluster.sim.network.heal();
        self.cluster.machines().iter().for_each(Machine::start);
        self.write_within(Duration::from_secs(25)).await?;
        let equal = self.cluster.wait(Duration::from_secs(60), || self.cluster.converged()).await;
        equal
            .ok_or_else(|| format!("the states did not converge: {:?}", self.cluster.statuses()))?;
        self.cluster.compare_states();
        self.history.check(&self.cluster.sim.oracle.revisions())
    }

    async fn write_bulk(&mut self, live: &NodeHandle, entries: usize) -> Result<(), String> {
        for _ in 0..entries {
            self.written += 1;
            // Use incompressible data.
            let mut random = Random::new(self.written);
            let noise = std::iter::repeat_with(|| random.next_u64().to_le_bytes()).take(1 << 10);
            let mut tag = format!("bulk{}-", self.written).into_bytes();
            tag.extend(noise.flatten());
            write_once(live, &self.history, Bytes::from(tag)).await?;
        }
        Ok(())
    }

    /// Blocks both directions between one node and all others.
    fn cut_off(&self, id: NodeId) {
        for other in self.cluster.ids().into_iter().filter(|other| *other != id) {
            self.cluster.sim.network.cut(id, other);
            self.cluster.sim.network.cut(other, id);
        }
    }
}
