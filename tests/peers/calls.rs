//! Tests of unary calls: delivery, errors, and nodes that stop and restart.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use k3s_server::peers::MESSAGE_BYTES_MAX;
use k3s_server::raft::transport::{CallError, Method, Refused, Transport};

use crate::node::{CALL_TIMEOUT, Cluster, HANG, Node, id, member};

#[tokio::test]
async fn call_carries_the_callers_verified_id() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);

    let reply = one.peers.call(&two.member(), Method::Vote, "question".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok(Bytes::from("question")));
    let back = two.peers.call(&one.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await;
    assert_eq!(back, Ok(Bytes::new()));

    let calls = two.echo.calls.lock().unwrap().clone();
    assert_eq!(calls, [(id(1), Method::Vote, Bytes::from("question"))]);
    let caller = two.echo.callers.lock().unwrap().last().unwrap().clone();
    assert_eq!(caller.node, id(1));
    assert_eq!(caller.call_metadata, one.peers.call_metadata());
    assert!(one.peers.is_connected(id(2)));
}

#[tokio::test]
async fn many_calls_share_one_connection() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let member = two.member();
    let calls = (0..500_u32).map(|number| {
        let body = Bytes::from(number.to_string());
        let call = one.peers.call(&member, Method::Append, body.clone(), CALL_TIMEOUT);
        async move { assert_eq!(call.await, Ok(body)) }
    });
    futures_util::future::join_all(calls).await;
    assert_eq!(two.metrics.connections.accepted.get(), 1);
}

#[tokio::test]
async fn message_size_is_limited() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    for bytes in [3 << 20, MESSAGE_BYTES_MAX] {
        let body = Bytes::from(vec![7; bytes]);
        let reply = one.peers.call(&two.member(), Method::Append, body.clone(), CALL_TIMEOUT).await;
        assert!(reply == Ok(body), "{bytes} bytes");
    }
    let body = Bytes::from(vec![7; MESSAGE_BYTES_MAX + 1]);
    let reply = one.peers.call(&two.member(), Method::Append, body, CALL_TIMEOUT).await;
    let Err(CallError::Refused(Refused::Malformed(reason))) = reply else { panic!("{reply:?}") };
    assert!(reason.contains("8388609") && reason.contains("8388608"), "{reason}");
}

#[tokio::test]
async fn refusal_reaches_the_caller_unchanged() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    for refusal in [Refused::NotLeader(Some(id(3))), Refused::NotReady("starting".to_owned())] {
        *two.echo.refusal.lock().unwrap() = Some(refusal.clone());
        let reply =
            one.peers.call(&two.member(), Method::ChangeMembers, Bytes::new(), CALL_TIMEOUT).await;
        assert_eq!(reply, Err(CallError::Refused(refusal)));
    }
}

#[tokio::test]
async fn a_node_that_does_not_run_is_unreachable() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let member = two.member();
    two.kill().await;
    let reply = one.peers.call(&member, Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_matches!(reply, Err(CallError::Unreachable(_)));
    assert!(!one.peers.is_connected(id(2)));
}

#[tokio::test]
async fn node_without_an_address_is_unreachable() {
    let cluster = Cluster::new();
    let one = cluster.node(1).await;
    let reply = one.peers.call(&member(id(2), &[]), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_matches!(&reply, Err(CallError::Unreachable(why)) if why.contains('2'));
    let own = one.peers.call(&one.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_matches!(&own, Err(CallError::Unreachable(why)) if why.contains('1'));
    assert!(one.echo.calls.lock().unwrap().is_empty());
}

#[tokio::test]
async fn call_without_a_response_is_interrupted_at_its_deadline() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    // A deadline that passed while connecting would give `Unreachable`.
    one.peers.call(&two.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    let wait = Duration::from_millis(300);
    let reply = one.peers.call(&two.member(), HANG, Bytes::new(), wait).await;
    assert_matches!(reply, Err(CallError::Interrupted(_)));
    // The timeout has not closed the connection.
    let reply = one.peers.call(&two.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok(Bytes::new()));
    assert_eq!(two.metrics.connections.accepted.get(), 1);
}

#[tokio::test]
async fn call_in_flight_when_the_node_dies_is_interrupted_not_unreachable() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let call = one.peers.call(&two.member(), HANG, Bytes::new(), CALL_TIMEOUT);
    let call = tokio::spawn(call);
    two.echo.waiting.notified().await;
    two.kill().await;
    let reply = call.await.unwrap();
    assert_matches!(reply, Err(CallError::Interrupted(_)));
}

#[tokio::test]
async fn a_node_that_was_restarted_is_found_again_without_a_failed_call() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let member = two.member();
    for _ in 0..3 {
        one.peers.call(&member, Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    }
    let (address, pki) = (two.address, two.kill().await);
    while one.peers.is_connected(id(2)) {
        tokio::task::yield_now().await;
    }
    let _two = Node::start(pki, &cluster.env, address).await;
    one.peers.call(&member, Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    assert!(one.peers.is_connected(id(2)));
}

#[tokio::test]
async fn node_is_gone_only_when_its_process_has_ended() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let gone = tokio::spawn(two.peers.gone(id(1)));
    one.peers.call(&two.member(), Method::Append, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    two.peers.forget(id(1));
    while one.peers.is_connected(id(2)) {
        tokio::task::yield_now().await;
    }
    one.peers.call(&two.member(), Method::Append, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    assert!(!gone.is_finished(), "the node is still connected and responds");

    one.kill().await;
    tokio::time::timeout(CALL_TIMEOUT, gone)
        .await
        .expect("the node counts as gone once its host refuses connections")
        .unwrap();
}

#[tokio::test]
async fn traffic_is_counted_under_etcds_names() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    one.peers.call(&two.member(), Method::Vote, "12345".into(), CALL_TIMEOUT).await.unwrap();
    let absent = member(id(3), &[]);
    one.peers.call(&absent, Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap_err();

    let (mut one, mut two) = (one, two);
    one.metrics.collect(one.peers.clone());
    two.metrics.collect(two.peers.clone());
    let page = one.metrics.text();
    for line in [
        "etcd_network_peer_sent_bytes_total{To=\"2\"} 5",
        "etcd_network_peer_received_bytes_total{From=\"2\"} 5",
        "etcd_network_peer_sent_failures_total{To=\"2\"} 0",
        "etcd_network_peer_sent_failures_total{To=\"3\"} 1",
        "etcd_network_peer_received_failures_total{From=\"2\"} 0",
        "etcd_network_active_peers{Local=\"1\",Remote=\"2\"} 1",
        "etcd_network_active_peers{Local=\"1\",Remote=\"3\"} 0",
        "etcd_network_peer_round_trip_time_seconds_count{To=\"2\"} 1",
        "k3s_server_peer_connects_total{To=\"2\"} 1",
    ] {
        assert!(page.lines().any(|found| found == line), "{line} is missing:\n{page}");
    }
    let page = two.metrics.text();
    for line in [
        "etcd_network_peer_sent_bytes_total{To=\"1\"} 5",
        "etcd_network_peer_received_bytes_total{From=\"1\"} 5",
    ] {
        assert!(page.lines().any(|found| found == line), "{line} is missing:\n{page}");
    }
}
