//! Tests of members that join, leave or are abandoned, and of changes that a dead leader left
//! incomplete.

use super::*;

#[tokio::test(start_paused = true)]
async fn with_one_of_three_down_only_that_member_can_be_removed() {
    let mut cluster = Cluster::of(3, 12).await;
    let leader = cluster.until_leader(|_| true).await;
    let [alive, dead] = cluster.others(leader)[..] else { unreachable!("three") };
    cluster.isolate(dead);
    cluster.boards.remove(&dead);
    // The removal is requested on a follower.
    let node = cluster.boards[&alive].node.clone();
    let refused = node.remove_member(alive, deadline(secs(10))).await.unwrap_err();
    let ChangeError::QuorumLost(numbers) = refused else { panic!("{refused}") };
    assert_eq!(
        numbers.to_string(),
        format!("3 voters, 2 alive; removing pi-{alive} leaves 1 of 2 alive, 2 needed")
    );
    node.remove_member(dead, deadline(secs(10))).await.unwrap();
    cluster.until_retired(dead).await;
    let status = node.status();
    assert!(status.voters() == 2 && status.has_even_voters());
    node.remove_member(leader, deadline(secs(20))).await.unwrap();
    cluster.until_retired(leader).await;
    let last = node.remove_member(alive, deadline(secs(10))).await.unwrap_err();
    assert!(
        matches!(&last, ChangeError::QuorumLost(numbers) if numbers.voters_left == 0),
        "{last}"
    );
    write(&node, "a", "1").await;
}

#[tokio::test(start_paused = true)]
async fn node_that_rejoins_under_a_new_id_replaces_its_old_member() {
    let mut cluster = Cluster::of(3, 13).await;
    let leader = cluster.until_leader(|_| true).await;
    let old = cluster.others(leader)[1];
    cluster.network.leave(old);
    cluster.isolate(old);
    cluster.boards.remove(&old);
    cluster.start(id(4)).await;
    let new = Member { replaces: Some(old), ..member(id(4)) };
    let other = cluster.others(leader)[0];
    cluster.boards[&other].node.add_learner(&new, deadline(secs(10))).await.unwrap();
    cluster.until_voters(&[leader.get(), other.get(), 4], secs(20)).await;
    cluster.until_retired(old).await;
    write(cluster.node(4), "a", "1").await;
}

#[tokio::test(start_paused = true)]
async fn unreachable_learner_delays_no_other_and_is_removed() {
    let mut cluster = Cluster::of(1, 14).await;
    let node = cluster.node(1).clone();
    node.add_learner(&member(id(9)), deadline(secs(10))).await.unwrap();
    cluster.start(id(2)).await;
    node.add_learner(&member(id(2)), deadline(secs(10))).await.unwrap();
    tokio::time::sleep(secs(10)).await;
    let voters = |node: &Node| node.status().voters();
    assert_eq!((voters(&node), node.status().members.len()), (2, 3));
    // `leader_tasks` tests the timing. Five minutes take too long here, even in simulated time.
    let roster = node.roster().await.unwrap();
    node.run_task(LeaderTask::GiveUp(id(9), limits::LEARNER_SILENT_MAX), &roster).await.unwrap();
    cluster.until_voters(&[1, 2], secs(1)).await;
    cluster.until_retired(id(9)).await;
    let reason = |node: NodeId| {
        let view = cluster.node(1).store().read().unwrap();
        apply::node(&view, node).unwrap().unwrap().retired_reason
    };
    assert!(RetirementReason::may_join_again(&reason(id(9))), "{}", reason(id(9)));
    node.add_learner(&member(id(8)), deadline(secs(10))).await.unwrap();
    node.remove_member(id(8), deadline(secs(10))).await.unwrap();
    assert!(!RetirementReason::may_join_again(&reason(id(8))), "an operator's removal is final");
}

#[tokio::test(start_paused = true)]
async fn interrupted_removal_of_a_learner_keeps_its_retirement_reason() {
    let mut cluster = Cluster::of(1, 17).await;
    let node = cluster.node(1).clone();
    node.add_learner(&member(id(9)), deadline(secs(10))).await.unwrap();
    // The leader records the retirement and dies. The learner then turns out to be running.
    node.retire(id(9), RetirementReason::GivenUp.as_str().to_owned()).await.unwrap();
    cluster.start(id(9)).await;
    tokio::time::sleep(secs(5)).await;
    cluster.until_voters(&[1], secs(1)).await;
    let record = apply::node(&node.store().read().unwrap(), id(9)).unwrap().unwrap();
    assert!(RetirementReason::may_join_again(&record.retired_reason), "{record:?}");
    assert_eq!(node.status().members.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn node_leaves_to_rejoin_only_if_the_others_form_a_quorum() {
    let mut cluster = Cluster::of(3, 18).await;
    let leader = cluster.until_leader(|_| true).await;
    let [dead, other] = cluster.others(leader)[..] else { unreachable!("three") };
    cluster.isolate(dead);
    for one in [leader, other] {
        let node = cluster.boards[&one].node.clone();
        let refused = node.leave_to_rejoin(deadline(secs(10))).await.unwrap_err();
        assert!(matches!(refused, ChangeError::QuorumLost(_)), "{refused}");
    }
    cluster.network.heal();
    tokio::time::sleep(secs(5)).await;
    // Two nodes leave at once, including the leader. They are removed one after the other, and a
    // voter always remains.
    let leader = cluster.until_leader(|_| true).await;
    let [one, last] = cluster.others(leader)[..] else { unreachable!("three") };
    let both = [leader, one].map(|id| cluster.boards[&id].node.clone());
    let removals = both
        .map(|node| tokio::spawn(async move { node.leave_to_rejoin(deadline(secs(20))).await }));
    for removal in removals {
        removal.await.unwrap().unwrap();
    }
    for gone in [leader, one] {
        cluster.boards.remove(&gone);
    }
    cluster.until_voters(&[last.get()], secs(20)).await;
    for gone in [leader, one] {
        let view = cluster.boards[&last].node.store().read().unwrap();
        let record = apply::node(&view, gone).unwrap().unwrap();
        assert!(RetirementReason::may_join_again(&record.retired_reason), "{record:?}");
    }
    write(&cluster.boards[&last].node, "a", "1").await;
}

/// A write that was never sent must not wait for the connection to the dead leader, which would
/// cost a second after the election and then fail the write.
#[tokio::test(start_paused = true)]
async fn unsent_write_for_a_dead_leader_goes_to_the_new_leader_at_once() {
    let mut cluster = Cluster::of(3, 19).await;
    let leader = cluster.until_leader(|_| true).await;
    let through = cluster.others(leader)[0];
    cluster.isolate(leader);
    cluster.boards.remove(&leader);
    let node = cluster.boards[&through].node.clone();
    let (mut status, began) = (node.watch_status(), now());
    let writing =
        tokio::spawn(async move { node.propose(put("a", "1"), deadline(secs(30))).await });
    let other = |status: &crate::Status| status.leader.is_some_and(|other| other != leader);
    drop(status.wait_for(other).await.unwrap());
    let elected = now();
    writing.await.unwrap().unwrap();
    let (gap, after) = (now() - began, now() - elected);
    println!("written {gap:?} after the end of the leader, {after:?} after the election");
    assert!(after < Duration::from_millis(300), "{after:?}");
}

/// The followers receive an entry before it is durable on the leader's card, which may still lose
/// it.
#[tokio::test(start_paused = true)]
async fn node_is_admitted_only_once_the_membership_is_durable() {
    let mut cluster = Cluster::of(1, 16).await;
    cluster.start(id(2)).await;
    let (first_server, joiner) = (cluster.node(1).clone(), cluster.node(2).clone());
    cluster.hang(id(1), true);
    let adding = tokio::spawn({
        let first_server = first_server.clone();
        async move { first_server.add_learner(&member(id(2)), deadline(secs(15))).await }
    });
    let mut status = joiner.watch_status();
    drop(status.wait_for(|status| status.member(id(2)).is_some()).await.unwrap());
    tokio::time::sleep(secs(5)).await;
    assert!(!joiner.status().has_admitted(id(2)) && !first_server.status().has_admitted(id(2)));

    cluster.hang(id(1), false);
    drop(status.wait_for(|status| status.has_admitted(id(2))).await.unwrap());
    adding.await.unwrap().unwrap();
}

async fn take_first_step_of_a_removal(node: &Node, leaving: NodeId) {
    let effective = node
        .raft()
        .with_raft_state(|state| state.membership_state.effective().membership().clone());
    let before = effective.await.unwrap();
    let all: BTreeSet<u64> = before.voter_ids().collect();
    let left = all.iter().copied().filter(|id| *id != leaving.get()).collect();
    let nodes: BTreeMap<_, _> = before.nodes().map(|(id, node)| (*id, node.clone())).collect();
    let joint = Membership::new(vec![all, left], nodes).unwrap();
    node.raft().append_membership(joint, crate::types::Payload::Blank, []).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_leader_finishes_the_changes_of_a_dead_leader() {
    let cluster = Cluster::of(3, 15).await;
    let leader = cluster.until_leader(|_| true).await;
    let node = &cluster.boards[&leader].node;
    // A node has started and left, but was not recorded as retired.
    let boot = wire::Boot { node: 77, epoch: 1, ..Default::default() };
    let change = Some(wire::cluster_change::Change::Boot(boot));
    let boot = Command::Cluster(wire::ClusterChange { change });
    node.propose(boot, deadline(secs(5))).await.unwrap();
    cluster.until_retired(id(77)).await;
    // A removal has completed only its first step.
    take_first_step_of_a_removal(node, cluster.others(leader)[0]).await;
    cluster.until_voters(&[leader.get(), cluster.others(leader)[1].get()], secs(20)).await;
    cluster.until_retired(cluster.others(leader)[0]).await;
}
