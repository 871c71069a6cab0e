//! Tests of nodes that change their address, and of other nodes that take over an address.

use bytes::Bytes;
use k3s_server::peers::address::Location;
use k3s_server::raft::transport::{CallError, Method, Transport};

use crate::node::{CALL_TIMEOUT, Cluster, Node, id, member};

#[tokio::test]
async fn address_of_another_node_is_skipped() {
    let cluster = Cluster::new();
    let (one, two, three) = (cluster.node(1).await, cluster.node(2).await, cluster.node(3).await);
    let recorded = member(id(2), &[three.address, one.address, two.address]);
    let reply = one.peers.call(&recorded, Method::Vote, "for two".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("for two".into()));
    assert!(three.echo.calls.lock().unwrap().is_empty());
    assert!(one.echo.calls.lock().unwrap().is_empty());
}

#[tokio::test]
async fn error_names_the_node_that_responded_instead() {
    let cluster = Cluster::new();
    let (one, three) = (cluster.node(1).await, cluster.node(3).await);
    let recorded = member(id(2), &[three.address]);
    let error =
        one.peers.call(&recorded, Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap_err();
    let CallError::Unreachable(reason) = error else { panic!("{error:?}") };
    assert!(reason.contains(&three.address.to_string()), "{reason}");
    assert!(reason.contains("k3s-server://c1/peer/3"), "{reason}");
}

#[tokio::test]
async fn a_node_that_moved_is_found_once_it_has_called() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let recorded = two.member();
    one.peers.call(&recorded, Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();

    // A new port simulates a new address.
    let two = Node::start(two.kill().await, &cluster.env, "127.0.0.1:0".parse().unwrap()).await;
    assert_ne!(two.member(), recorded);
    let waiting =
        tokio::spawn(one.peers.call(&recorded, Method::Vote, "again".into(), CALL_TIMEOUT));
    two.peers.call(&one.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    // The waiting call may succeed, or may have failed before the new address was known.
    drop(waiting.await.unwrap());
    let reply = one.peers.call(&recorded, Method::Vote, "again".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("again".into()));
}

/// With a copied SD card, two processes claim to be node 2, and either may respond to a call.
#[tokio::test]
async fn incarnations_of_a_node_are_distinguished() {
    let cluster = Cluster::new();
    let (one, first, second) =
        (cluster.node(1).await, cluster.node(2).await, cluster.node(2).await);
    let (first_run, second_run) =
        (first.peers.call_metadata().incarnation, second.peers.call_metadata().incarnation);
    one.peers.call(&second.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    assert!(one.peers.runs(&first.member(), first_run).await);
    assert!(one.peers.runs(&second.member(), second_run).await);
    assert!(
        !one.peers.runs(&second.member(), first_run).await,
        "another incarnation responds at that address"
    );
    assert!(
        one.peers.runs(&first.member(), second_run).await,
        "the address of the earlier call is tried too"
    );

    let mut named = first.member();
    named.peer_urls = vec![format!("https://localhost:{}", first.address.port())];
    assert!(one.peers.runs(&named, first_run).await, "host names are resolved");
    let place = first.member();
    drop(first.kill().await);
    assert!(!one.peers.runs(&place, first_run).await);
}

#[tokio::test]
async fn both_nodes_moved_and_one_knows_a_hint() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let recorded = member(id(2), &["127.0.0.1:1".parse().unwrap()]);
    one.peers.hint(vec![Location::Address(two.address)]);
    let reply = one.peers.call(&recorded, Method::Vote, "hint".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("hint".into()));
}

#[tokio::test]
async fn host_names_are_resolved() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let mut recorded = member(id(2), &[]);
    recorded.peer_urls = vec![format!("https://localhost:{}", two.address.port())];
    let reply = one.peers.call(&recorded, Method::Vote, "name".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("name".into()));
}

#[tokio::test]
#[ignore = "needs IPv6 on loopback: make test-system"]
async fn calls_work_over_ipv6() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node_on(2, "[::1]:0").await);
    let reply = one.peers.call(&two.member(), Method::Vote, "six".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("six".into()));
}
