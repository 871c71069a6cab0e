//! Tests of the results and the latency of linearizable reads.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_write_through_any_member_is_read_through_any_member() {
    let cluster = Cluster::of(3, 1).await;
    for round in 0..10 {
        for writer in cluster.nodes() {
            let value = format!("{round}-{}", writer.status().node);
            write(writer, "a", &value).await;
            assert_eq!(
                stored(writer, "a").unwrap().0,
                value,
                "the responding node has applied the write"
            );
            for reader in cluster.nodes() {
                assert_eq!(read(reader, "a").await.unwrap().unwrap(), value);
            }
        }
    }
    for node in cluster.nodes() {
        let status = node.status();
        assert_eq!((status.leader, status.members.len()), (Some(id(1)), 3));
        assert!(status.members.iter().all(|member| !member.learner));
    }
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_never_serves_a_stale_read() {
    let cluster = Cluster::of(3, 2).await;
    let old = cluster.until_leader(|_| true).await;
    write(&cluster.boards[&old].node, "a", "old").await;
    // The old leader can still send but receives nothing, so it cannot learn of the new leader.
    for other in cluster.others(old) {
        cluster.network.cut(other, old);
    }
    cluster.isolate(old);
    let new = cluster.until_leader(|leader| leader != old).await;
    write(&cluster.boards[&new].node, "a", "new").await;

    let cut_off = &cluster.boards[&old].node;
    assert_eq!(
        stored(cut_off, "a").unwrap().0,
        "old",
        "the old leader has not received the new write"
    );
    let (soon, late) = (read(cut_off, "a").await, cut_off.read_barrier(deadline(secs(1))).await);
    assert!(soon.is_err() && late.is_err(), "{soon:?} {late:?}");
    let waits = tokio::spawn({
        let node = cut_off.clone();
        async move { node.read_barrier(deadline(secs(60))).await.map(drop) }
    });
    tokio::time::sleep(secs(5)).await;
    assert!(!waits.is_finished());
    cluster.network.heal();
    waits.await.unwrap().unwrap();
    assert_eq!(stored(cut_off, "a").unwrap().0, "new");
}

#[tokio::test(start_paused = true)]
async fn hung_cards_do_not_delay_reads() {
    let cluster = Cluster::of(3, 3).await;
    let leader = cluster.until_leader(|_| true).await;
    write(&cluster.boards[&leader].node, "a", "1").await;
    for follower in cluster.others(leader) {
        cluster.hang(follower, true);
    }
    // The followers' logs now contain entries that are not durable yet.
    let node = cluster.boards[&leader].node.clone();
    let pending = tokio::spawn(async move { write(&node, "b", "2").await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    for _ in 0..20 {
        for reader in cluster.nodes() {
            let start = now();
            assert_eq!(read(reader, "a").await.unwrap().unwrap(), "1");
            let took = now() - start;
            assert!(took < Duration::from_millis(10), "{took:?}");
        }
        tokio::time::sleep(Duration::from_millis(37)).await;
    }
    assert!(!pending.is_finished(), "two cards of three hang");
    for follower in cluster.others(leader) {
        cluster.hang(follower, false);
    }
    pending.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_one_round() {
    let cluster = Cluster::of(3, 4).await;
    let mut readers = JoinSet::new();
    let start = now();
    for number in 0..600 {
        let node = cluster.node(1 + number % 3).clone();
        readers.spawn(async move { node.read_barrier(deadline(secs(5))).await.map(drop) });
    }
    while let Some(done) = readers.join_next().await {
        done.unwrap().unwrap();
    }
    // Most reads arrive during the first round, and the second round confirms all of them.
    assert!(now() - start < Duration::from_millis(10), "{:?}", now() - start);
}
