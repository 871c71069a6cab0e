//! Tests of writes during leadership changes and network partitions.

use super::*;
use crate::test_network::TestLink;

#[tokio::test(start_paused = true)]
async fn proposal_is_never_applied_twice_under_partitions() {
    for seed in 100..102 {
        let cluster = Cluster::of(3, seed).await;
        let mut random = Random::new(seed);
        let mut writers = JoinSet::new();
        for writer in 0..6_u64 {
            let node = cluster.node(1 + writer % 3).clone();
            writers.spawn(async move {
                let mut results = Vec::new();
                for number in 0..60 {
                    let key = format!("{writer}/{number}");
                    let done = node.propose(put(&key, "v"), deadline(secs(6))).await;
                    results.push((key, done.map(drop)));
                    tokio::time::sleep(Duration::from_millis(150)).await;
                }
                results
            });
        }
        for _ in 0..12 {
            let (one, other) = (id(1 + random.below(3)), id(1 + random.below(3)));
            match random.below(3) {
                0 => cluster.network.cut(one, other),
                1 => cluster.network.separate(one, other),
                _ => cluster.network.break_connections(|from, to| from == one || to == one),
            }
            tokio::time::sleep(Duration::from_millis(random.below(1_500))).await;
            if random.percent(60) {
                cluster.network.heal();
            }
        }
        cluster.network.heal();
        let mut acknowledged = 0;
        let results: Vec<_> = writers.join_all().await.into_iter().flatten().collect();
        let reader = cluster.node(1);
        let _barrier = reader.read_barrier(deadline(secs(60))).await.unwrap();
        for (key, result) in results {
            let version = stored(reader, &key).map_or(0, |(_, version)| version);
            match result {
                Ok(()) => assert_eq!(version, 1, "seed {seed}: {key} was acknowledged"),
                Err(ProposeError::NoLeader | ProposeError::TooManyRequests) => {
                    assert_eq!(version, 0, "seed {seed}: {key} was reported as not written");
                }
                Err(error) => assert!(version <= 1, "seed {seed}: {key} twice, {error}"),
            }
            acknowledged += usize::from(version == 1);
        }
        assert!(100 < acknowledged, "seed {seed}: {acknowledged} of 360");
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_under_load_and_nothing_is_lost() {
    let cluster = Cluster::of(3, 9).await;
    let mut writers = JoinSet::new();
    for writer in 0..9_u64 {
        let node = cluster.node(1 + writer % 3).clone();
        writers.spawn(async move {
            for number in 0..100 {
                write(&node, &format!("{writer}/{number}"), "v").await;
            }
        });
    }
    for to in [2, 3, 1, 3] {
        tokio::time::sleep(Duration::from_millis(200)).await;
        // A transfer can be requested on any member.
        let start = now();
        cluster.node(1).transfer_leader(id(to), deadline(secs(10))).await.unwrap();
        assert_eq!(cluster.until_leader(|_| true).await, id(to));
        assert!(now() - start < secs(1), "{:?}", now() - start);
    }
    writers.join_all().await;
    let _barrier = cluster.node(2).read_barrier(deadline(secs(5))).await.unwrap();
    for writer in 0..9 {
        for number in 0..100 {
            assert_eq!(stored(cluster.node(2), &format!("{writer}/{number}")).unwrap().1, 1);
        }
    }
}

/// Bisecting this log would take ten round trips.
#[tokio::test(start_paused = true)]
async fn follower_that_missed_an_election_catches_up_in_a_few_round_trips() {
    const ROUND_TRIP: Duration = secs(1);

    for missed in [0, 5] {
        let cluster = Cluster::of(3, 12).await;
        let mut writers = JoinSet::new();
        for number in 0..4_000 {
            let node = cluster.node(1).clone();
            writers.spawn(async move { write(&node, &number.to_string(), "v").await });
        }
        writers.join_all().await;
        read(cluster.node(3), "0").await.unwrap();

        cluster.network.leave(id(3));
        for _ in 0..missed {
            write(cluster.node(1), "missed", "v").await;
        }
        cluster.node(1).transfer_leader(id(2), deadline(secs(10))).await.unwrap();
        write(cluster.node(2), "last", "v").await;
        tokio::time::sleep(secs(2)).await;

        let link = TestLink { delay: ROUND_TRIP / 2, ..TestLink::default() };
        cluster.network.set_link(id(2), id(3), link);
        cluster.network.set_link(id(3), id(2), link);
        cluster.network.join(id(3), Arc::new(cluster.node(3).clone()));
        tokio::time::sleep(6 * ROUND_TRIP).await;

        assert!(stored(cluster.node(3), "last").is_some(), "after {missed} missed writes");
    }
}

/// A card that is slower than the others' must not make its clients fail.
#[tokio::test(start_paused = true)]
async fn write_through_a_lagging_node_waits_and_fails_only_at_the_deadline() {
    let cluster = Cluster::of(1, 21).await;
    let node = cluster.node(1).clone();
    let mut writers = JoinSet::new();
    for number in 0..=limits::APPLY_BACKLOG_MAX {
        let node = node.clone();
        writers.spawn(async move { write(&node, &number.to_string(), "v").await });
    }
    writers.join_all().await;

    let applied = &node.counters().applied;
    let reached = applied.send_replace(LogIndex::new(0));
    let refused = node.propose(put("a", "1"), deadline(secs(5))).await;
    assert_eq!(refused, Err(ProposeError::TooManyRequests));
    let waits = tokio::spawn({
        let node = node.clone();
        async move { node.propose(put("a", "2"), deadline(secs(10))).await }
    });
    tokio::time::sleep(secs(5)).await;
    assert!(!waits.is_finished());
    applied.send_replace(reached);
    waits.await.unwrap().unwrap();
    assert_eq!(stored(&node, "a").unwrap(), (Bytes::from_static(b"2"), 1));
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_without_reading_its_state() {
    let cluster = Cluster::of(3, 10).await;
    let leader = cluster.until_leader(|_| true).await;
    tokio::time::sleep(secs(3)).await;
    // Simulated time cannot pass while a read hangs, so here it fails.
    let node = &cluster.boards[&leader].node;
    node.store().close().await.unwrap();
    let begin = now();
    tokio::join!(node.leave_leadership(), async {
        cluster.until_leader(|other| other != leader).await;
        assert!(now() - begin < secs(1), "the followers waited for the election timeout");
    });
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_stops_leaves_no_gap() {
    let cluster = Cluster::of(3, 10).await;
    let leader = cluster.until_leader(|_| true).await;
    let through = cluster.others(leader)[0];
    let stopping = cluster.boards[&leader].node.clone();
    let stop = tokio::spawn(async move {
        tokio::time::sleep(secs(1)).await;
        stopping.stop().await
    });
    let gap = longest_gap(&cluster, through, secs(5)).await;
    stop.await.unwrap().unwrap();
    assert!(gap < secs(1), "{gap:?}");
}

#[tokio::test(start_paused = true)]
async fn only_the_leader_of_the_term_proposes_in_it() {
    let cluster = Cluster::of(3, 11).await;
    let leader = cluster.until_leader(|_| true).await;
    let node = &cluster.boards[&leader].node;
    let term = node.status().term;
    node.propose_in_term(put("a", "1"), Class::Urgent, term, deadline(secs(5))).await.unwrap();
    let start = now();
    for wrong in [term.get() - 1, term.get() + 1] {
        let term = Term::new(wrong);
        let refused = node.propose_in_term(put("a", "2"), Class::Urgent, term, deadline(secs(5)));
        assert_eq!(refused.await, Err(ProposeError::NoLeader));
    }
    let follower = &cluster.boards[&cluster.others(leader)[0]].node;
    let refused = follower.propose_in_term(put("a", "2"), Class::Urgent, term, deadline(secs(5)));
    assert_eq!(refused.await, Err(ProposeError::NoLeader));
    assert!(now() - start < secs(1), "nothing to wait for");
    assert_eq!(read(node, "a").await.unwrap().unwrap(), "1");
}
