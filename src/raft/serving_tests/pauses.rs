//! Tests of stalled cards: which requests wait, and for how long.

use super::*;
use crate::WriteSlot;

#[tokio::test(start_paused = true)]
async fn two_cards_that_hang_make_writes_wait_and_fail_none() {
    // The result must not depend on where in the leader's tick the stall begins.
    for phase in [0, 120, 300] {
        let cluster = Cluster::of(3, 5).await;
        let leader = cluster.until_leader(|_| true).await;
        tokio::time::sleep(Duration::from_millis(phase)).await;
        let term = cluster.boards[&leader].node.status().term;
        for follower in cluster.others(leader) {
            cluster.hang(follower, true);
        }
        let mut writes = JoinSet::new();
        for number in 0..30_u64 {
            let node = cluster.node(1 + number % 3).clone();
            writes.spawn(async move {
                let offset = Duration::from_millis(300) * u32::try_from(number).unwrap();
                tokio::time::sleep(offset).await;
                node.propose(put(&format!("k{number}"), "v"), deadline(secs(30))).await
            });
        }
        tokio::time::sleep(secs(10)).await;
        for follower in cluster.others(leader) {
            cluster.hang(follower, false);
        }
        while let Some(done) = writes.join_next().await {
            done.unwrap().unwrap();
        }
        let status = cluster.boards[&leader].node.status();
        assert_eq!((status.role, status.term), (Role::Leader, term), "{phase} ms: no election");
    }
}

#[tokio::test(start_paused = true)]
async fn stall_of_the_leaders_card_does_not_delay_clients() {
    for pause in [7, 12] {
        let cluster = Cluster::of(3, pause).await;
        let leader = cluster.until_leader(|_| true).await;
        let term = cluster.boards[&leader].node.status().term;
        cluster.hang(leader, true);
        let gap = longest_gap(&cluster, cluster.others(leader)[0], secs(pause)).await;
        cluster.hang(leader, false);
        assert!(gap < Duration::from_millis(150), "{pause} s: {gap:?}");
        tokio::time::sleep(secs(1)).await;
        let status = cluster.boards[&leader].node.status();
        assert_eq!((status.role, status.term), (Role::Leader, term), "no election");
    }
}

#[tokio::test(start_paused = true)]
async fn stall_of_a_followers_card_does_not_delay_its_clients() {
    let cluster = Cluster::of(3, 5).await;
    let leader = cluster.until_leader(|_| true).await;
    let follower = cluster.others(leader)[0];
    cluster.hang(follower, true);
    let gap = longest_gap(&cluster, follower, secs(7)).await;
    cluster.hang(follower, false);
    assert!(gap < Duration::from_millis(100), "{gap:?}");
    let node = &cluster.boards[&follower].node;
    write(node, "a", "1").await;
    assert_eq!(read(node, "a").await.unwrap().unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn stalled_store_of_a_follower_does_not_delay_its_clients() {
    let cluster = Cluster::of(3, 5).await;
    let follower = cluster.others(cluster.until_leader(|_| true).await)[0];
    let Board { hangs, node } = &cluster.boards[&follower];
    hangs.send_replace(Some(node.store().path().into()));
    for _ in 0..limits::STATE_HELD_BYTES_MAX / 100_000 {
        write(node, "large", &"x".repeat(100_000)).await;
    }
    let begin = now();
    write(node, "a", "1").await;
    assert!(now() - begin < Duration::from_millis(100));
    assert_eq!(stored(node, "a"), None, "the state does not wait");
    cluster.hang(follower, false);
    assert_eq!(read(node, "a").await.unwrap().unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn write_with_an_extended_deadline_survives_stalls_but_not_a_lost_quorum() {
    for (voters, paused, through) in [(1, &[1][..], 1), (3, &[2, 3], 1), (3, &[1, 2], 3)] {
        let cluster = Cluster::of(voters, 4).await;
        let write = |latest| {
            let (first, latest) = (deadline(secs(15)), deadline(latest));
            cluster.node(through).propose_until(
                of_kubernetes(),
                Class::Urgent,
                WriteSlot::UNCOUNTED,
                first,
                latest,
            )
        };
        let hang = |hangs| paused.iter().for_each(|number| cluster.hang(id(*number), hangs));
        hang(true);
        let pause = async {
            tokio::time::sleep(limits::CARD_PAUSE_MAX).await;
            hang(false);
        };
        let (extended, usual, ()) =
            tokio::join!(write(limits::WRITE_WAIT_MAX), write(secs(15)), pause);
        assert_eq!(
            (extended.err(), usual.err()),
            (None, Some(ProposeError::TimedOut)),
            "{paused:?}"
        );

        if voters == 3 {
            cluster.isolate(id(through));
            cluster.node(through).watch_quorum_loss().wait_for(Option::is_some).await.unwrap();
            let began = now();
            assert!(write(limits::WRITE_WAIT_MAX).await.is_err());
            assert!(now() - began < secs(16));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_card_hangs_hands_over() {
    let cluster = Cluster::of(3, 8).await;
    let leader = cluster.until_leader(|_| true).await;
    cluster.hang(leader, true);
    let through = cluster.others(leader)[0];
    let gap = longest_gap(&cluster, through, limits::CARD_HUNG_EXIT).await;
    assert!(gap < secs(1), "{gap:?}");
    let new = cluster.boards[&through].node.status().leader;
    assert!(new.is_some_and(|new| new != leader), "{new:?}");
    cluster.hang(leader, false);
    let back = &cluster.boards[&leader].node;
    write(back, "a", "1").await;
    assert_eq!(read(back, "a").await.unwrap().unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn burst_during_a_stall_of_the_leaders_card_is_bounded_and_moves_to_another_leader() {
    const VALUE_BYTES: u64 = 100_000;
    for through in [1, 2] {
        let cluster = Cluster::of(3, 8).await;
        assert_eq!(cluster.until_leader(|_| true).await, id(1));
        cluster.hang(id(1), true);
        let begin = now();
        let mut writes = JoinSet::new();
        for _ in 0..2 * limits::WAL_UNSYNCED_BYTES_MAX / VALUE_BYTES {
            let node = cluster.node(through).clone();
            let value = "x".repeat(usize::try_from(VALUE_BYTES).unwrap());
            writes.spawn(async move { write(&node, "large", &value).await });
        }
        let count = i64::try_from(writes.len()).unwrap();

        let leader = cluster.until_leader(|leader| leader != id(1)).await;

        assert!(now() - begin < limits::HAND_OVER_STALL / 2);
        let unsynced = cluster.node(1).wal().waiting_bytes();
        assert!(unsynced < limits::WAL_UNSYNCED_BYTES_MAX * 5 / 4, "through {through}: {unsynced}");
        cluster.hang(id(1), false);
        writes.join_all().await;
        assert_eq!(stored(cluster.node(leader.get()), "large").unwrap().1, count);
    }
}

/// Each write is committed on its own, so the commits that wait for the state machine are many.
#[tokio::test(start_paused = true)]
async fn stalled_store_of_the_leader_delays_no_write_through_a_follower_for_long() {
    const WRITES: u64 = 1_200;
    let cluster = Cluster::of(3, 5).await;
    let term = cluster.node(1).status().term;
    block_state_machine(cluster.node(1), secs(13));

    let mut writes = JoinSet::new();
    for number in 0..WRITES {
        let node = cluster.node(2 + number % 2).clone();
        writes.spawn(async move {
            let began = now();
            write(&node, "a", "1").await;
            now() - began
        });
        tokio::time::sleep(Duration::from_millis(8)).await;
    }
    let longest = writes.join_all().await.into_iter().max().unwrap();

    assert!(longest < secs(2), "{longest:?}");
    assert_eq!(stored(cluster.node(1), "a"), None, "the leader has applied nothing");
    assert_eq!(read(cluster.node(1), "a").await.unwrap().unwrap(), "1", "its reads wait");
    assert_eq!(stored(cluster.node(1), "a").unwrap().1, i64::try_from(WRITES).unwrap());
    assert_eq!(cluster.node(2).status().term, term, "no election");
}

#[tokio::test(start_paused = true)]
async fn fast_clients_wait_for_a_leader_whose_backlog_is_full() {
    const CLIENTS: u64 = 1_200;
    const WRITES_PER_CLIENT: u64 = 7;
    let cluster = Cluster::of(3, 5).await;
    block_state_machine(cluster.node(1), secs(12));

    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let node = cluster.node(2 + number % 2).clone();
        clients.spawn(async move {
            for _ in 0..WRITES_PER_CLIENT {
                write(&node, "a", "1").await;
            }
        });
    }
    tokio::time::sleep(secs(11)).await;
    let backlog = cluster.node(1).backlog();
    let full = limits::APPLY_BACKLOG_MAX..=limits::APPLY_BACKLOG_MAX + CLIENTS;
    assert!(full.contains(&backlog), "{backlog}");

    clients.join_all().await;
    read(cluster.node(1), "a").await.unwrap();
    let versions = stored(cluster.node(1), "a").unwrap().1;
    assert_eq!(versions, i64::try_from(CLIENTS * WRITES_PER_CLIENT).unwrap());
}

/// Writes with the deadlines of a client that allows as much time as Kubernetes does.
async fn write_patiently(node: &Node, command: Command) -> Result<(), ProposeError> {
    let (first, latest) = (deadline(secs(15)), deadline(limits::WRITE_WAIT_MAX));
    node.propose_until(command, Class::Urgent, WriteSlot::UNCOUNTED, first, latest).await.map(drop)
}

/// The follower cannot store its new vote, so its status keeps naming the former leader.
#[tokio::test(start_paused = true)]
async fn write_waits_for_its_own_card_during_a_change_of_leader() {
    const WRITES: i64 = 40;
    let cluster = Cluster::of(3, 5).await;
    cluster.hang(id(2), true);
    let stall_ends = deadline(limits::CARD_PAUSE_MAX);
    tokio::time::sleep(secs(1)).await;
    cluster.node(1).transfer_leader(id(3), deadline(secs(10))).await.unwrap();

    let mut writes = JoinSet::new();
    for _ in 0..WRITES {
        let node = cluster.node(2).clone();
        writes.spawn(async move { write_patiently(&node, put("a", "1")).await });
        tokio::time::sleep(Duration::from_millis(130)).await;
    }
    tokio::time::sleep_until(stall_ends.into()).await;
    cluster.hang(id(2), false);

    for result in writes.join_all().await {
        assert_eq!(result, Ok(()));
    }
    read(cluster.node(3), "a").await.unwrap();
    assert_eq!(stored(cluster.node(3), "a").unwrap().1, WRITES);
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_the_backlog_of_a_stalled_store_beyond_its_first_deadline() {
    let cluster = Cluster::of(3, 5).await;
    block_state_machine(cluster.node(2), limits::CARD_PAUSE_MAX);
    let mut writes = JoinSet::new();
    for _ in 0..=limits::APPLY_BACKLOG_MAX {
        let node = cluster.node(1).clone();
        writes.spawn(async move { write(&node, "other", "").await });
    }
    writes.join_all().await;
    tokio::time::sleep(secs(1)).await;
    assert!(cluster.node(2).backlog() > limits::APPLY_BACKLOG_MAX);

    assert_eq!(write_patiently(cluster.node(2), put("a", "1")).await, Ok(()));
}
