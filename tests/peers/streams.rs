//! Tests of streams: ordering, normal and abnormal ends, and bounded memory.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use k3s_server::peers::Peers;
use k3s_server::raft::Member;
use k3s_server::raft::transport::{
    BoxStream, CallError, MESSAGE_BYTES_MAX, Method, Opening, Refused, StreamMethod, Transport,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::node::{CALL_TIMEOUT, Cluster};

type Open = fn(&Peers, &Member, StreamMethod, BoxStream<Bytes>) -> Opening;

/// Generates two tests from each function: one through gRPC, and one through a raw stream.
macro_rules! both_ways {
    ($($test:ident),*) => {$(
        mod $test {
            use super::{Peers, Transport};

            #[tokio::test]
            async fn through_grpc() {
                super::$test(Peers::stream).await;
            }

            #[tokio::test]
            async fn through_a_raw_stream() {
                super::$test(Peers::lasting_stream).await;
            }
        }
    )*};
}

both_ways!(
    messages_and_replies_arrive_in_order,
    refused_stream_sends_nothing,
    dropping_the_replies_interrupts_the_stream,
    a_callee_that_dies_ends_the_replies_with_an_error,
    largest_message_arrives_intact,
    a_callee_that_stops_ends_the_replies_properly
);

async fn messages_and_replies_arrive_in_order(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let (sender, requests) = mpsc::channel(1);
    let requests = Box::pin(ReceiverStream::new(requests));
    let mut replies =
        open(&one.peers, &two.member(), StreamMethod::Append, requests).await.unwrap();
    // One message at a time, to show that the sender does not wait to fill a batch.
    for number in 0..100_u32 {
        let body = Bytes::from(number.to_string());
        sender.send(body.clone()).await.unwrap();
        assert_eq!(replies.next().await, Some(Ok(body)));
    }
    drop(sender);
    assert_eq!(replies.next().await, Some(Ok("190".into())));
    assert_eq!(two.echo.ended().await, (190, Ok(())));
    assert_eq!(replies.next().await, None);
}

async fn refused_stream_sends_nothing(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let removed = "it was lost".to_owned();
    *two.status.lock().unwrap() = k3s_server::peers::PeerStatus::Removed(removed.clone());
    let requests = stream::once(async { panic!("the refused stream was polled for a message") });
    let opened = open(&one.peers, &two.member(), StreamMethod::Append, Box::pin(requests)).await;
    assert_eq!(opened.err(), Some(CallError::Refused(Refused::Removed(removed))));
}

async fn dropping_the_replies_interrupts_the_stream(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let (sender, requests) = mpsc::channel(1);
    let requests = Box::pin(ReceiverStream::new(requests));
    let mut replies =
        open(&one.peers, &two.member(), StreamMethod::Append, requests).await.unwrap();
    sender.send("first".into()).await.unwrap();
    replies.next().await.unwrap().unwrap();
    drop(replies);
    let (bytes, end) = two.echo.ended().await;
    assert_eq!(bytes, 5);
    assert_matches!(end, Err(CallError::Interrupted(_)));
    sender.closed().await;
}

async fn a_callee_that_dies_ends_the_replies_with_an_error(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let requests = Box::pin(stream::pending());
    let mut replies =
        open(&one.peers, &two.member(), StreamMethod::Append, requests).await.unwrap();
    two.kill().await;
    let reply = tokio::time::timeout(CALL_TIMEOUT, replies.next()).await.unwrap();
    assert_matches!(reply, Some(Err(CallError::Interrupted(_))));
    assert_eq!(replies.next().await, None);
}

async fn largest_message_arrives_intact(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let body: Bytes = (0..MESSAGE_BYTES_MAX).map(|at| (at % 251) as u8).collect();
    let requests = Box::pin(stream::iter([body.clone(), body.clone()]));
    let replies = open(&one.peers, &two.member(), StreamMethod::Append, requests).await.unwrap();
    let replies: Vec<_> = tokio::time::timeout(CALL_TIMEOUT, replies.collect()).await.unwrap();
    let bytes = (2 * MESSAGE_BYTES_MAX).to_string();
    assert!(replies == [Ok(body.clone()), Ok(body), Ok(bytes.into())]);
}

/// The caller is still sending when the callee stops, and must still get the last reply.
async fn a_callee_that_stops_ends_the_replies_properly(open: Open) {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    two.echo.reads.send_replace(false);
    let requests = Box::pin(chunks(64, 1 << 20, &Arc::default()));
    let mut replies =
        open(&one.peers, &two.member(), StreamMethod::Append, requests).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(200), replies.next()).await.is_err());
    two.peers.close();
    two.echo.reads.send_replace(true);
    let replies: Vec<_> = tokio::time::timeout(CALL_TIMEOUT, replies.collect()).await.unwrap();
    assert_eq!(replies, [Ok("0".into())]);
}

/// Returns a stream of chunks that adds each chunk's size to `made`.
fn chunks(
    count: u64,
    bytes: usize,
    made: &Arc<AtomicU64>,
) -> impl stream::Stream<Item = Bytes> + use<> {
    let (chunk, made) = (Bytes::from(vec![0x5a; bytes]), Arc::clone(made));
    stream::iter(0..count).map(move |_| {
        made.fetch_add(chunk.len() as u64, Relaxed);
        chunk.clone()
    })
}

#[tokio::test]
async fn a_snapshot_of_64_mib_is_never_in_memory_as_a_whole() {
    const CHUNK: usize = 1 << 20;
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    let made = Arc::new(AtomicU64::new(0));
    let taken = two.echo.taken.subscribe();
    let mut most = 0;
    let requests = chunks(64, CHUNK, &made);
    let (watched, far) = (Arc::clone(&made), taken.clone());
    let requests = requests.map(move |chunk| {
        most = most.max(watched.load(Relaxed) - *far.borrow());
        assert!(most <= 12 << 20, "{most} bytes were produced but not yet consumed");
        chunk
    });
    let mut replies =
        one.peers.stream(&two.member(), StreamMethod::Snapshot, Box::pin(requests)).await.unwrap();
    let reply = tokio::time::timeout(CALL_TIMEOUT * 3, replies.next()).await.unwrap();
    assert_eq!(reply, Some(Ok(Bytes::from((64 * CHUNK).to_string()))));
    assert_eq!(two.echo.ended().await, (64 << 20, Ok(())));
}

#[tokio::test]
async fn unread_stream_applies_backpressure_without_blocking_calls() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1).await, cluster.node(2).await);
    two.echo.reads.send_replace(false);
    let made = Arc::new(AtomicU64::new(0));
    let mut streams = Vec::new();
    for method in [StreamMethod::Append, StreamMethod::Append, StreamMethod::Snapshot] {
        let requests = Box::pin(chunks(64, 1 << 20, &made));
        streams.push(one.peers.stream(&two.member(), method, requests).await.unwrap());
    }
    // The senders stop when the flow-control windows are full. Wait for an interval without
    // progress.
    let mut before = u64::MAX;
    while before != made.load(Relaxed) {
        before = made.load(Relaxed);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!((1 << 20..=24 << 20).contains(&before), "{before} bytes were produced");

    for _ in 0..20 {
        let reply = one.peers.call(&two.member(), Method::PreVote, "x".into(), CALL_TIMEOUT).await;
        assert_eq!(reply, Ok("x".into()));
    }
    two.echo.reads.send_replace(true);
    let mut replies = streams.pop().unwrap();
    assert_eq!(replies.next().await, Some(Ok((64 << 20).to_string().into())));
}
