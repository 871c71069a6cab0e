//! Tests of streamed ranges with concurrent writes, and of watches with concurrent requests. A
//! client that lists and then watches from the response's revision must miss nothing.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use k3s_server::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::transport::Channel;

use crate::support::{Options, Subject};

/// More data than a connection buffers, so that the server is still reading when the write arrives.
const KEYS: usize = 1_500;
const VALUE_BYTES: usize = 4 << 10;

/// A summary of a streamed range.
#[derive(Debug, PartialEq, Eq)]
struct Listed {
    keys: usize,
    revision: i64,
    count: i64,
    has_new_key: bool,
}

async fn put(kv: &mut KvClient<Channel>, key: String, value: Vec<u8>) -> i64 {
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

/// Lists the prefix `k/` and writes another key there after the first message. Returns the summary
/// and the revision of that write.
async fn list_beside_a_write(
    kv: &mut KvClient<Channel>,
    revision: i64,
    new: &str,
) -> (Listed, i64) {
    let range = pb::RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        revision,
        ..Default::default()
    };
    let mut stream = kv.range_stream(range).await.unwrap().into_inner();
    let first = stream.message().await.unwrap().unwrap().range_response.unwrap();
    assert!(first.header.is_none(), "all came in one piece: the write would come too late");
    let written = put(kv, new.to_owned(), b"new".to_vec()).await;
    let mut listed = Listed { keys: first.kvs.len(), revision: 0, count: 0, has_new_key: false };
    while let Some(piece) = stream.message().await.unwrap() {
        let piece = piece.range_response.unwrap();
        listed.keys += piece.kvs.len();
        listed.has_new_key |= piece.kvs.iter().any(|kv| kv.key == new);
        if let Some(header) = piece.header {
            (listed.revision, listed.count) = (header.revision, piece.count);
        }
    }
    (listed, written)
}

/// Returns the first event after `revision`. Like `grpcurl`, the client closes its side after the
/// request.
async fn next_event(channel: Channel, revision: i64) -> (String, i64) {
    let create = pb::WatchCreateRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        start_revision: revision + 1,
        ..Default::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create);
    let mut stream = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    loop {
        let message = stream.message().await.unwrap().unwrap();
        if let Some(kv) = message.events.first().and_then(|event| event.kv.as_ref()) {
            return (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision);
        }
    }
}

#[tokio::test]
async fn a_watch_from_a_streamed_list_misses_no_write_made_beside_it() {
    let subject = Subject::start(&Options::default());
    let channel = Channel::from_shared(subject.endpoint().url()).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(16 << 20);
    // Concurrent writes share an fsync.
    let puts = stream::iter(0..KEYS).map(|number| {
        let mut kv = kv.clone();
        async move { put(&mut kv, format!("k/{number:05}"), vec![b'v'; VALUE_BYTES]).await }
    });
    let revisions: Vec<i64> = puts.buffer_unordered(50).collect().await;
    let last = revisions.into_iter().max().unwrap();
    let count = i64::try_from(KEYS).unwrap();

    // A list of the newest state lacks the write, so a watch from its revision must deliver the
    // write.
    let (listed, written) = list_beside_a_write(&mut kv, 0, "k/a").await;
    assert_eq!(listed, Listed { keys: KEYS, revision: last, count, has_new_key: false });
    assert_eq!(next_event(channel.clone(), listed.revision).await, ("k/a".to_owned(), written));

    // With a pinned revision, the keys are those of that revision, and the header has the revision
    // at which the stream began.
    let (listed, other) = list_beside_a_write(&mut kv, last, "k/b").await;
    assert_eq!(listed, Listed { keys: KEYS, revision: written, count, has_new_key: false });
    assert_eq!(next_event(channel, listed.revision).await, ("k/b".to_owned(), other));
}

/// The requests arrive during the reads of history, and must neither drop nor reorder an event.
#[tokio::test]
async fn watch_catches_up_while_its_client_keeps_requesting_progress() {
    let subject = Subject::start(&Options::default());
    let channel = Channel::from_shared(subject.endpoint().url()).unwrap().connect().await.unwrap();
    // Many small events make each read of history much longer than the gaps between requests.
    let puts = (0..100).map(|number| {
        let put = pb::PutRequest { key: format!("k/{number:02}").into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    });
    let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
    let mut written = Vec::new();
    for _ in 0..100 {
        let response = KvClient::new(channel.clone()).txn(txn.clone()).await.unwrap();
        let revision = response.into_inner().header.unwrap().revision;
        written.extend(std::iter::repeat_n(revision, txn.success.len()));
    }

    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        start_revision: 1,
        ..Default::default()
    });
    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let requests = stream::iter([create]).chain(stream::repeat(progress));
    let requests = requests.map(|request| pb::WatchRequest { request_union: Some(request) });
    let mut client = WatchClient::new(channel).max_decoding_message_size(32 << 20);
    let mut responses = client.watch(requests).await.unwrap().into_inner();

    let mut received = Vec::new();
    while received.len() < written.len() {
        let response = tokio::time::timeout(Duration::from_mins(1), responses.message()).await;
        let events = response.expect("the watch makes no progress").unwrap().unwrap().events;
        received.extend(events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    assert!(received == written, "the events are incomplete or out of order");
}

/// Each message is read separately, and the next one begins after its last key.
#[tokio::test]
async fn sort_target_without_an_order_neither_repeats_nor_leaves_out_keys() {
    let subject = Subject::start(&Options::default());
    let channel = Channel::from_shared(subject.endpoint().url()).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel);
    let keys: Vec<String> = (0..50).map(|number| format!("k/{number:02}")).collect();
    for key in keys.iter().rev() {
        put(&mut kv, key.clone(), Vec::new()).await;
    }
    let range = pb::RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        sort_target: pb::range_request::SortTarget::Mod.into(),
        ..Default::default()
    };
    let mut stream = kv.range_stream(range).await.unwrap().into_inner();
    let mut listed = Vec::new();
    while let Some(piece) = stream.message().await.unwrap() {
        listed.extend(piece.range_response.unwrap().kvs.into_iter().map(|kv| kv.key));
    }
    assert_eq!(listed, keys);
}

#[tokio::test]
async fn large_values_behind_many_small_ones_come_in_messages_that_clients_accept() {
    let subject = Subject::start(&Options::default());
    let channel = Channel::from_shared(subject.endpoint().url()).unwrap().connect().await.unwrap();
    // gRPC accepts 4 MiB by default.
    let mut kv = KvClient::new(channel);
    for number in 0..340 {
        let bytes = if number < 320 { 10 } else { 1_000_000 };
        put(&mut kv, format!("k/{number:03}"), vec![b'v'; bytes]).await;
    }
    let range = pb::RangeRequest { key: "k/".into(), range_end: "k0".into(), ..Default::default() };
    let mut stream = kv.range_stream(range).await.unwrap().into_inner();
    let mut keys = 0;
    while let Some(piece) = stream.message().await.unwrap() {
        keys += piece.range_response.unwrap().kvs.len();
    }
    assert_eq!(keys, 340);
}
