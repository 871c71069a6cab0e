//! Tests of refused peers: foreign or expired certificates, incompatible releases, and removed
//! nodes.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use k3s_server::env::Env;
use k3s_server::peers::{CallMetadata, PeerStatus};
use k3s_server::pki::validity::{LEAF_LIFE, RELEASED};
use k3s_server::raft::transport::{CallError, Method, Refused, StreamMethod, Transport};
use k3s_server::testkit::ManualClock;
use k3s_server::versions::OLDEST_PEER;

use crate::node::{CALL_TIMEOUT, CLUSTER, Cluster, Node, id};

const LOOPBACK: &str = "127.0.0.1:0";

#[tokio::test]
async fn nodes_of_another_cluster_are_refused_at_both_ends() {
    let (ours, theirs) = (Cluster::new(), Cluster::new());
    let (one, two) = (ours.node(1).await, theirs.node(2).await);
    for (from, to) in [(&one, &two), (&two, &one)] {
        let error = from.peers.call(&to.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await;
        let error = error.unwrap_err();
        assert!(matches!(&error, CallError::Unreachable(_)), "{error}");
        assert!(error.to_string().contains(&to.address.to_string()), "{error}");
        assert!(to.echo.calls.lock().unwrap().is_empty());
        assert!(to.echo.callers.lock().unwrap().is_empty());
    }
}

fn at(seconds: i64, env: &Env) -> Env {
    let clock = ManualClock::new();
    clock.set_wall(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs()));
    Env { clock: Arc::new(clock), ..env.clone() }
}

#[tokio::test]
async fn expired_certificates_are_refused_at_both_ends() {
    let cluster = Cluster::new();
    let early = at(RELEASED, &cluster.env);
    let late = at(RELEASED + LEAF_LIFE + 24 * 3_600, &cluster.env);
    let old = Node::start(cluster.pki_at(&early, 1).await, &early, LOOPBACK.parse().unwrap()).await;
    let new = Node::start(cluster.pki_at(&late, 2).await, &late, LOOPBACK.parse().unwrap()).await;
    // The node with the correct clock sees an expired certificate, whichever node calls.
    let error =
        new.peers.call(&old.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("expired"), "{error}");
    let error =
        old.peers.call(&new.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::Unreachable(_)), "{error}");
    assert!(new.echo.callers.lock().unwrap().is_empty());
    assert!(old.echo.callers.lock().unwrap().is_empty());
}

#[tokio::test]
async fn node_with_an_unset_clock_is_accepted() {
    let cluster = Cluster::new();
    let unset = at(0, &cluster.env);
    let one = Node::start(cluster.pki_at(&unset, 1).await, &unset, LOOPBACK.parse().unwrap()).await;
    let two = cluster.node(2).await;
    one.peers.call(&two.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    two.peers.call(&one.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn incompatible_release_is_refused_before_any_call() {
    let cluster = Cluster::new();
    let one = cluster.node(1).await;
    let call_metadata = CallMetadata {
        wire: 7..=9,
        release: "9.0.0".to_owned(),
        ..CallMetadata::new(CLUSTER, 1, &*cluster.env.entropy)
    };
    let pki = cluster.pki(2).await;
    let two = Node::start_as(pki, &cluster.env, LOOPBACK.parse().unwrap(), call_metadata).await;
    let ours = env!("CARGO_PKG_VERSION");
    for (from, to) in [(&one, &two), (&two, &one)] {
        let error = from.peers.call(&to.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
        let Err(CallError::Refused(Refused::Incompatible(reason))) = error else {
            panic!("{error:?}")
        };
        assert!(reason.contains("9.0.0") && reason.contains(ours), "{reason}");
        assert!(to.echo.calls.lock().unwrap().is_empty());
        assert!(to.echo.callers.lock().unwrap().is_empty());
    }
}

#[tokio::test]
async fn release_below_the_oldest_peer_is_refused_whichever_node_calls() {
    let cluster = Cluster::new();
    let current = cluster.node(1).await;
    let old = node_of_release(&cluster, 2, "0.9.0").await;

    for (from, to) in [(&current, &old), (&old, &current)] {
        let error = from.peers.call(&to.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await;
        let Err(CallError::Refused(Refused::Incompatible(reason))) = error else {
            panic!("{error:?}")
        };
        assert!(reason.contains("0.9.0") && reason.contains(env!("CARGO_PKG_VERSION")), "{reason}");
        assert!(to.echo.calls.lock().unwrap().is_empty());
    }
}

#[tokio::test]
async fn oldest_peer_is_accepted_whichever_node_calls() {
    let cluster = Cluster::new();
    let current = cluster.node(1).await;
    let oldest = node_of_release(&cluster, 2, &OLDEST_PEER.to_string()).await;

    for (from, to) in [(&current, &oldest), (&oldest, &current)] {
        from.peers.call(&to.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    }
}

async fn node_of_release(cluster: &Cluster, number: u64, release: &str) -> Node {
    let call_metadata = CallMetadata {
        release: release.to_owned(),
        ..CallMetadata::new(CLUSTER, 1, &*cluster.env.entropy)
    };
    let pki = cluster.pki(number).await;
    Node::start_as(pki, &cluster.env, LOOPBACK.parse().unwrap(), call_metadata).await
}

#[tokio::test]
async fn removed_node_may_only_run_the_startup_check() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    one.peers.call(&two.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    let (_sender, requests) = tokio::sync::mpsc::channel(1);
    let requests = Box::pin(tokio_stream::wrappers::ReceiverStream::new(requests));
    let replies = one.peers.stream(&two.member(), StreamMethod::Append, requests).await.unwrap();

    let removed = Refused::Removed("its card was lost".to_owned());
    *two.status.lock().unwrap() = PeerStatus::Removed("its card was lost".to_owned());
    two.peers.forget(id(1));
    // Open streams are closed.
    let (_, end) = two.echo.ended().await;
    assert_matches!(end, Err(CallError::Interrupted(_)));
    drop(replies);
    while one.peers.is_connected(id(2)) {
        tokio::task::yield_now().await;
    }

    let reply = one.peers.call(&two.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_eq!(reply, Err(CallError::Refused(removed)));
    let reply = one.peers.call(&two.member(), Method::Hello, "who am I".into(), CALL_TIMEOUT).await;
    assert_eq!(reply, Ok("who am I".into()));
    // Other nodes no longer call the removed node.
    let reply = two.peers.call(&one.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_matches!(reply, Err(CallError::Unreachable(_)));
    assert!(one.echo.calls.lock().unwrap().is_empty());
}

#[tokio::test]
async fn processes_with_the_same_id_are_distinguished() {
    let cluster = Cluster::new();
    let two = cluster.node(2).await;
    let pki = cluster.pki(1).await;
    let first = Node::start(pki.clone(), &cluster.env, LOOPBACK.parse().unwrap()).await;
    let clone = Node::start(pki, &cluster.env, LOOPBACK.parse().unwrap()).await;
    for node in [&first, &clone] {
        node.peers.call(&two.member(), Method::Hello, Bytes::new(), CALL_TIMEOUT).await.unwrap();
    }
    let callers = two.echo.callers.lock().unwrap().clone();
    let incarnations: std::collections::HashSet<u64> =
        callers.iter().map(|caller| caller.call_metadata.incarnation).collect();
    assert!(callers.iter().all(|caller| caller.node == id(1)));
    assert_eq!(incarnations.len(), 2);

    *two.status.lock().unwrap() = PeerStatus::Duplicate("it is at 10.0.0.1".to_owned());
    let reply = clone.peers.call(&two.member(), Method::Vote, Bytes::new(), CALL_TIMEOUT).await;
    assert_eq!(reply, Err(CallError::Refused(Refused::Duplicate("it is at 10.0.0.1".to_owned()))));
}
