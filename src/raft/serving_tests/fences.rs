//! A fence keeps the writes of Kubernetes out of the log.

use super::*;

async fn create(node: &Node) -> Result<(), ProposeError> {
    node.propose(of_kubernetes(), deadline(secs(1))).await.map(drop)
}

fn fence_key(number: u64) -> String {
    String::from_utf8(crate::fence::key(id(number)).into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_enforces_a_fence_that_it_has_not_applied_yet() {
    for (seed, fenced) in [(1, 2), (1, 3), (2, 2), (2, 3)] {
        let cluster = Cluster::of(3, seed).await;
        let hang = |hangs| [2, 3].into_iter().for_each(|number| cluster.hang(id(number), hangs));
        hang(true);
        let soon = deadline(Duration::from_millis(100));
        assert!(cluster.node(1).propose(put(&fence_key(fenced), ""), soon).await.is_err());
        cluster.isolate(id(1));
        hang(false);
        assert!(cluster.nodes().all(|node| !node.is_fenced(id(fenced))));

        for _ in 0..20 {
            assert!(create(cluster.node(fenced)).await.is_err(), "{fenced} of seed {seed}");
        }

        assert!(cluster.node(fenced).is_fenced(id(fenced)));
        assert_eq!(create(cluster.node(5 - fenced)).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn write_after_a_fence_ends_only_when_a_stalled_leader_enforces_the_fence() {
    let cluster = Cluster::of(3, 5).await;
    block_state_machine(cluster.node(1), secs(4));
    tokio::time::sleep(Duration::from_millis(10)).await;

    write(cluster.node(2), &fence_key(3), "").await;
    write(cluster.node(2), "lease", "of the successor").await;

    assert!(cluster.node(1).is_fenced(id(3)));
}

#[tokio::test(start_paused = true)]
async fn fence_blocks_only_kubernetes_writes_even_on_an_unaware_member() {
    let cluster = Cluster::of(3, 6).await;
    let (leader, fenced) = (cluster.node(1), cluster.node(2));
    // A member whose card hangs soon stops receiving entries.
    cluster.hang(id(2), true);
    longest_gap(&cluster, id(1), secs(7)).await;

    write(leader, &fence_key(2), "").await;
    assert!(create(fenced).await.is_err());
    assert!(!fenced.is_fenced(id(2)), "it was the leader that refused");
    write(fenced, "a", "1").await;
    assert_eq!(create(cluster.node(3)).await, Ok(()));

    cluster.hang(id(2), false);
    write(leader, &fence_key(1), "").await;
    assert_eq!(create(leader).await, Err(ProposeError::NoLeader));
    let delete = pb::DeleteRangeRequest { key: fence_key(2).into(), ..Default::default() };
    fenced.propose(Command::DeleteRange(delete), deadline(secs(5))).await.unwrap();
    assert_eq!(create(fenced).await, Ok(()));
}
