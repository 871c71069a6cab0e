//! Tests of the connection that a long-lived stream uses, and of what ends it. `streams` covers the
//! behaviour of all streams.

use std::assert_matches;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use k3s_server::raft::transport::{BoxStream, CallError, Method, StreamMethod, Transport};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::node::{CALL_TIMEOUT, Cluster, Node, member};

/// Two nodes. The first reaches the second only through connections that the test forwards.
struct Pair {
    one: Node,
    two: Node,
    between: TcpListener,
    _cluster: Cluster,
}

impl Pair {
    async fn new() -> Self {
        let cluster = Cluster::new();
        let (one, two) = (cluster.node(1).await, cluster.node(2).await);
        let between = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { one, two, between, _cluster: cluster }
    }

    fn address(&self) -> SocketAddr {
        self.between.local_addr().unwrap()
    }

    async fn next_connection(&self) -> TcpStream {
        timeout(CALL_TIMEOUT, self.between.accept()).await.expect("another connection").unwrap().0
    }

    /// Forwards the next connection until the returned task is aborted.
    async fn forward_next_connection(&self) -> JoinHandle<()> {
        let mut near = self.next_connection().await;
        let mut far = TcpStream::connect(self.two.address).await.unwrap();
        tokio::spawn(async move { drop(tokio::io::copy_bidirectional(&mut near, &mut far).await) })
    }

    /// Opens a long-lived stream, and waits for the echo of its first message.
    async fn open(&self) -> BoxStream<Result<Bytes, CallError>> {
        let requests = Box::pin(stream::iter(["first".into()]).chain(stream::pending()));
        let to = member(self.two.id, &[self.address()]);
        let opening = self.one.peers.lasting_stream(&to, StreamMethod::Append, requests);
        let mut replies = opening.await.unwrap();
        assert_eq!(replies.next().await, Some(Ok("first".into())));
        replies
    }

    /// Opens a stream, and also returns the tasks that forward the gRPC connection and the raw
    /// stream.
    async fn open_raw_stream(&self) -> (BoxStream<Result<Bytes, CallError>>, [JoinHandle<()>; 2]) {
        tokio::join!(self.open(), async {
            [self.forward_next_connection().await, self.forward_next_connection().await]
        })
    }

    /// Asserts that both ends see the stream as interrupted.
    async fn assert_interrupted(&self, mut replies: BoxStream<Result<Bytes, CallError>>) {
        let reply = timeout(CALL_TIMEOUT, replies.next()).await.unwrap();
        assert_matches!(reply, Some(Err(CallError::Interrupted(_))));
        let (_, end) = self.two.echo.ended().await;
        assert_matches!(end, Err(CallError::Interrupted(_)));
    }
}

#[tokio::test]
async fn broken_raw_stream_does_not_affect_calls() {
    let pair = Pair::new().await;
    let (replies, [_calls, raw_stream]) = pair.open_raw_stream().await;
    raw_stream.abort();
    pair.assert_interrupted(replies).await;
    let to = member(pair.two.id, &[pair.address()]);
    assert_eq!(
        pair.one.peers.call(&to, Method::PreVote, "x".into(), CALL_TIMEOUT).await,
        Ok("x".into())
    );
}

/// Only the gRPC connection has keep-alive pings.
#[tokio::test]
async fn raw_stream_ends_with_the_grpc_connection() {
    let pair = Pair::new().await;
    let (replies, [calls, _raw_stream]) = pair.open_raw_stream().await;
    calls.abort();
    pair.assert_interrupted(replies).await;
}

#[tokio::test]
async fn raw_stream_of_a_removed_node_is_closed() {
    let pair = Pair::new().await;
    let (_replies, _connections) = pair.open_raw_stream().await;
    // No task polls the replies, so the callee has to end the stream.
    pair.two.peers.forget(pair.one.id);
    let (_, end) = pair.two.echo.ended().await;
    assert_matches!(end, Err(CallError::Interrupted(_)));
}

#[tokio::test]
async fn stream_falls_back_to_grpc_without_a_raw_stream() {
    for is_refused in [true, false] {
        let pair = Pair::new().await;
        let connections = async {
            let calls = pair.forward_next_connection().await;
            let connection = pair.next_connection().await;
            (calls, (!is_refused).then_some(connection))
        };
        let (replies, (calls, _ignored)) = tokio::join!(pair.open(), connections);
        calls.abort();
        pair.assert_interrupted(replies).await;
    }
}
