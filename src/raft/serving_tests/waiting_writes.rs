//! Tests of the limit on the small writes that wait on a node.

use super::*;
use crate::{SMALL_WRITES_MAX, WriteSlot};

const SMALL_BYTES: usize = 100;

/// Takes all free slots of a node.
fn take_free_slots(node: &Node) -> Vec<WriteSlot> {
    std::iter::from_fn(|| node.admit_write(SMALL_BYTES)).take(2 * SMALL_WRITES_MAX).collect()
}

/// Admits and proposes a small write, as the API does.
async fn write_as_client(node: &Node, timeout: Duration) -> Result<(), ProposeError> {
    let slot = node.admit_write(SMALL_BYTES).ok_or(ProposeError::TooManyRequests)?;
    let until = deadline(timeout);
    node.propose_until(put("a", "1"), Class::Urgent, slot, until, until).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn limit_applies_only_to_the_small_writes_of_clients() {
    let cluster = Cluster::of(1, 5).await;
    let node = cluster.node(1);
    let largest_small = usize::try_from(limits::REQUEST_BYTES_FREE).unwrap();
    let _large = node.admit_write(largest_small + 1).unwrap();
    let mut slots = take_free_slots(node);
    assert_eq!(slots.len(), SMALL_WRITES_MAX);

    assert!(node.admit_write(largest_small).is_none());
    assert!(node.admit_write(largest_small + 1).is_some());
    write(node, "own", "1").await;

    slots.pop();
    assert_eq!(write_as_client(node, secs(1)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn cancelled_write_keeps_its_slot_until_its_entry_is_decided() {
    for through in [1, 2] {
        let cluster = Cluster::of(3, 5).await;
        let node = cluster.node(through);
        cluster.hang(id(2), true);
        cluster.hang(id(3), true);
        for _ in 0..10 {
            let write = write_as_client(node, secs(10));
            tokio::time::timeout(Duration::from_millis(50), write).await.unwrap_err();
        }
        assert_eq!(take_free_slots(node).len(), SMALL_WRITES_MAX - 10, "through {through}");

        cluster.hang(id(2), false);
        cluster.hang(id(3), false);
        tokio::time::sleep(secs(1)).await;
        assert_eq!(take_free_slots(node).len(), SMALL_WRITES_MAX, "through {through}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_its_leader_has_lost_frees_its_slot_after_the_election() {
    let cluster = Cluster::of(3, 5).await;
    write(cluster.node(2), "first", "").await;
    cluster.isolate(id(1));
    for node in [cluster.node(1), cluster.node(2)] {
        let result = write_as_client(node, Duration::from_millis(200)).await;
        assert_eq!(result, Err(ProposeError::TimedOut));
        assert_eq!(take_free_slots(node).len(), SMALL_WRITES_MAX - 1);
    }

    cluster.until_leader(|leader| leader != id(1)).await;
    cluster.network.heal();
    tokio::time::sleep(secs(10)).await;
    for node in cluster.nodes() {
        assert_eq!(take_free_slots(node).len(), SMALL_WRITES_MAX);
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_has_succeeded_frees_its_slot_before_a_stalled_leader_responds() {
    let cluster = Cluster::of(3, 5).await;
    block_state_machine(cluster.node(1), secs(12));

    assert_eq!(write_as_client(cluster.node(2), secs(5)).await, Ok(()));
    assert_eq!(take_free_slots(cluster.node(2)).len(), SMALL_WRITES_MAX);
}
