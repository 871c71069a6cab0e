//! Tests of writes whose leader does not respond, and of the metric that counts them.

use futures_util::StreamExt as _;
use prost::Message as _;
use tokio::task::JoinHandle;

use super::*;
use crate::InterruptedProposals;
use crate::transport::{BoxStream, CallError, Method, Refused, RequestHandler, StreamMethod};
use k3s_server_store::apply::Outcome;

type PendingWrite = JoinHandle<Result<Outcome, ProposeError>>;

/// Starts a write, and lets it travel as far as it can within 200 ms.
async fn start_write(node: &Node, command: Command) -> PendingWrite {
    let node = node.clone();
    let write = tokio::spawn(async move { node.propose(command, deadline(secs(30))).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    write
}

/// Returns how often a key was written, once the node has caught up.
async fn versions(node: &Node, key: &str) -> i64 {
    let _barrier = node.read_barrier(deadline(secs(30))).await.unwrap();
    stored(node, key).map_or(0, |(_, version)| version)
}

fn interrupted(node: &Node) -> InterruptedProposals {
    node.stats().proposals_interrupted
}

const NONE: InterruptedProposals =
    InterruptedProposals { applied: 0, proposed_again: 0, unknown: 0 };

/// Starts three nodes, of which node 2 has an open stream to the leader, node 1.
async fn cluster_with_stream(seed: u64) -> Cluster {
    let cluster = Cluster::of(3, seed).await;
    write(cluster.node(2), "first", "").await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn write_that_the_next_leader_commits_is_answered_from_the_own_log() {
    let cluster = cluster_with_stream(1).await;
    cluster.network.cut(id(1), id(2));
    let write = start_write(cluster.node(2), put("a", "1")).await;
    assert!(stored(cluster.node(3), "a").is_some());
    cluster.isolate(id(1));

    write.await.unwrap().unwrap();
    assert_eq!(versions(cluster.node(2), "a").await, 1);
    assert_eq!(interrupted(cluster.node(2)), InterruptedProposals { applied: 1, ..NONE });
}

#[tokio::test(start_paused = true)]
async fn writes_that_the_leader_has_lost_are_proposed_again() {
    let cluster = cluster_with_stream(2).await;
    cluster.isolate(id(1));
    let of_leader = start_write(cluster.node(1), put("a", "1")).await;
    let of_follower = start_write(cluster.node(2), put("a", "1")).await;

    of_follower.await.unwrap().unwrap();
    cluster.network.heal();
    of_leader.await.unwrap().unwrap();

    assert_eq!(versions(cluster.node(3), "a").await, 2);
    for node in [cluster.node(1), cluster.node(2)] {
        assert_eq!(interrupted(node), InterruptedProposals { proposed_again: 1, ..NONE });
    }
}

#[tokio::test(start_paused = true)]
async fn write_is_not_proposed_again_after_its_client_has_gone() {
    let cluster = cluster_with_stream(3).await;
    cluster.isolate(id(1));
    start_write(cluster.node(2), put("cancelled", "")).await.abort();
    let expired = cluster.node(2).propose(put("expired", ""), deadline(secs(1))).await;
    assert_eq!(expired, Err(ProposeError::TimedOut));

    cluster.until_leader(|leader| leader != id(1)).await;
    write(cluster.node(2), "later", "").await;
    cluster.network.heal();
    tokio::time::sleep(secs(10)).await;

    assert_eq!(versions(cluster.node(2), "cancelled").await, 0);
    assert_eq!(versions(cluster.node(2), "expired").await, 0);
    assert_eq!(interrupted(cluster.node(2)), InterruptedProposals { unknown: 1, ..NONE });
}

#[tokio::test(start_paused = true)]
async fn write_that_is_proposed_again_does_not_pass_a_fence() {
    let cluster = Cluster::of(3, 4).await;
    cluster.isolate(id(1));
    let fenced = start_write(cluster.node(1), of_kubernetes()).await;
    cluster.until_leader(|leader| leader != id(1)).await;
    write(cluster.node(2), str::from_utf8(&crate::fence::key(id(1))).unwrap(), "").await;
    cluster.network.heal();

    assert_eq!(fenced.await.unwrap(), Err(ProposeError::NoLeader));
    assert_eq!(interrupted(cluster.node(1)), InterruptedProposals { proposed_again: 1, ..NONE });
}

#[tokio::test(start_paused = true)]
async fn outcome_stays_unknown_if_a_snapshot_replaces_the_log() {
    let cluster = cluster_with_stream(5).await;
    cluster.network.cut(id(1), id(2));
    let pending = start_write(cluster.node(2), put("a", "1")).await;
    cluster.isolate(id(2));
    cluster.network.break_connections(|from, to| from == id(2) || to == id(2));

    // Only node 2 lacks the entry, and both others purge it.
    for node in [cluster.node(1), cluster.node(3)] {
        write(node, "later", "").await;
        node.checkpoint().await.unwrap();
        node.raft().trigger().snapshot().await.unwrap();
        tokio::time::sleep(secs(1)).await;
        node.raft().trigger().purge_log(node.status().applied.get()).await.unwrap();
    }
    tokio::time::sleep(secs(5)).await;
    cluster.network.heal();

    assert_eq!(pending.await.unwrap(), Err(ProposeError::LeaderChanged));
    assert_eq!(versions(cluster.node(2), "a").await, 1);
    assert_eq!(cluster.node(2).stats().snapshots_received, 1);
    assert_eq!(interrupted(cluster.node(2)), InterruptedProposals { unknown: 1, ..NONE });
}

/// A node whose streams of proposals pass through a function.
struct Altered(Node, fn(&Node, NodeId, Requests) -> Responses);

type Requests = BoxStream<Result<Bytes, CallError>>;
type Responses = BoxStream<Result<Bytes, Refused>>;

impl RequestHandler for Altered {
    fn handle_call(
        &self,
        from: NodeId,
        method: Method,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        self.0.handle_call(from, method, request)
    }

    fn handle_stream(&self, from: NodeId, method: StreamMethod, requests: Requests) -> Responses {
        if method == StreamMethod::Propose {
            return self.1(&self.0, from, requests);
        }
        self.0.handle_stream(from, method, requests)
    }
}

/// Starts three nodes, whose leader handles the proposals of the others with `handler`.
async fn cluster_with_leader(handler: fn(&Node, NodeId, Requests) -> Responses) -> Cluster {
    let cluster = Cluster::of(3, 6).await;
    cluster.network.join(id(1), Arc::new(Altered(cluster.node(1).clone(), handler)));
    cluster
}

/// Appends the commands, but sends no response, like a leader whose store is stalled.
fn without_responses(node: &Node, from: NodeId, requests: Requests) -> Responses {
    let responses = node.handle_stream(from, StreamMethod::Propose, requests);
    Box::pin(responses.filter(|_| std::future::ready(false)))
}

/// The time that [`with_slow_responses`] takes for each outcome.
const TIME_PER_OUTCOME: Duration = Duration::from_millis(700);

/// Sends the outcomes one by one, like a leader whose store is slow.
fn with_slow_responses(node: &Node, from: NodeId, requests: Requests) -> Responses {
    let responses = node.handle_stream(from, StreamMethod::Propose, requests);
    let outcomes = responses.flat_map(|message| {
        futures_util::stream::iter(wire::ProposeReply::decode(message.unwrap()).unwrap().proposed)
    });
    Box::pin(outcomes.then(|outcome| async move {
        tokio::time::sleep(TIME_PER_OUTCOME).await;
        Ok(wire::ProposeReply { proposed: vec![outcome] }.encode_to_vec().into())
    }))
}

#[tokio::test(start_paused = true)]
async fn follower_answers_from_its_own_log_if_the_leader_sends_no_outcome() {
    let cluster = cluster_with_leader(without_responses).await;
    let began = now();
    write(cluster.node(2), "a", "1").await;

    assert!((secs(1)..secs(2)).contains(&(now() - began)), "{:?}", now() - began);
    assert_eq!(versions(cluster.node(2), "a").await, 1);
    assert_eq!(interrupted(cluster.node(2)), InterruptedProposals { applied: 1, ..NONE });
}

#[tokio::test(start_paused = true)]
async fn follower_does_not_run_ahead_of_a_slow_leader() {
    const WRITES: u32 = 10;
    let cluster = cluster_with_leader(with_slow_responses).await;
    let began = now();
    futures_util::future::join_all((0..WRITES).map(|_| write(cluster.node(2), "a", "1"))).await;

    assert!(now() - began >= WRITES * TIME_PER_OUTCOME, "{:?}", now() - began);
    assert_eq!(interrupted(cluster.node(2)), NONE);
}
