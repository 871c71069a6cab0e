//! Clients that request large responses and never read them. Each request costs the client a few
//! kilobytes, and would cost the server megabytes.

use std::time::{Duration, Instant};

use k3s_server::proto::etcdserverpb as pb;
use pb::request_op::Request;
use prost::Message;

use crate::host::Host;
use crate::support::Endpoint;
use crate::support::load::alone;
use crate::support::wire::{
    END_STREAM, SETTINGS, WINDOW_UPDATE, Wire, call, frame, message, stream,
};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The number of values in each response.
const VALUES: usize = 4;
const VALUE_BYTES: usize = 1 << 20;
const CALLS: u32 = 400;

/// The time for which a well-behaved client measures the server.
const MEASUREMENT_TIME: Duration = Duration::from_secs(2);

/// The time limit of a single-key read. A read that was queued behind the unread responses would
/// wait 5 s, until the server closes their connection.
const LATENCY_MAX: Duration = Duration::from_secs(4);

/// The time limit of a short list.
const LIST_LATENCY_MAX: Duration = Duration::from_secs(5);

/// The budget for responses is 64 MiB. The limit also covers an idle server, its caches, and the
/// freed memory that glibc keeps in its arenas, which is more than the budget again. Without the
/// budget, the server would need 2 GiB.
const RSS_MIB_MAX: u64 = 256;

/// The way in which a client fails to read.
#[derive(Clone, Copy, Debug)]
enum Stall {
    /// The client leaves its socket full.
    Socket,
    /// The client leaves its socket full, and has announced the largest flow-control window.
    SocketWithEndlessWindow,
    /// The client reads its socket, but never extends the flow-control window.
    Window,
}

const ALL: [Stall; 3] = [Stall::Socket, Stall::SocketWithEndlessWindow, Stall::Window];

async fn connect(endpoint: &Endpoint, stall: Stall) -> Wire {
    let mut wire = match stall {
        Stall::Socket | Stall::SocketWithEndlessWindow => Wire::never_reading(endpoint).await,
        Stall::Window => Wire::listening(endpoint).await,
    };
    if matches!(stall, Stall::SocketWithEndlessWindow) {
        let window = [&[0, 4][..], &0x7fff_ffff_u32.to_be_bytes()].concat();
        wire.send(&frame(SETTINGS, 0, 0, &window)).await.unwrap();
        let more = (0x7fff_ffff_u32 - 65_535).to_be_bytes();
        wire.send(&frame(WINDOW_UPDATE, 0, 0, &more)).await.unwrap();
    }
    wire
}

/// Sends the same request `calls` times.
async fn send_repeatedly(wire: &mut Wire, calls: u32, path: &str, request: &impl Message) {
    let request = request.encode_to_vec();
    let taken = wire
        .flood(calls, |number| {
            let id = stream(number);
            [call(id, path), message(id, END_STREAM, &request)].concat()
        })
        .await;
    assert_eq!(taken, calls, "the requests were not even read");
}

fn everything_big() -> pb::RangeRequest {
    pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() }
}

async fn with_big_values() -> Host {
    let mut host = Host::plain().await;
    for number in 0..VALUES {
        host.write(format!("big/{number}"), vec![b'v'; VALUE_BYTES]).await;
    }
    host.write("small", "value").await;
    host
}

async fn get(host: &Host, range: pb::RangeRequest) -> (Duration, usize) {
    let start = Instant::now();
    let answer = host.kv().range(range).await.expect("an ordinary get").into_inner();
    (start.elapsed(), answer.kvs.iter().map(|kv| kv.value.len()).sum())
}

/// The worst latencies and memory use that a well-behaved client saw during the abuse.
#[derive(Debug, Default)]
struct Measurements {
    slowest_get: Duration,
    slowest_list: Duration,
    rss_mib_max: u64,
}

async fn meanwhile(host: &Host) -> Measurements {
    let mut seen = Measurements::default();
    let start = Instant::now();
    while start.elapsed() < MEASUREMENT_TIME {
        let small = pb::RangeRequest { key: "small".into(), ..Default::default() };
        let (took, bytes) = get(host, small).await;
        assert_eq!(bytes, "value".len());
        seen.slowest_get = seen.slowest_get.max(took);
        let (took, bytes) = get(host, everything_big()).await;
        assert_eq!(bytes, VALUES * VALUE_BYTES);
        seen.slowest_list = seen.slowest_list.max(took);
        seen.rss_mib_max = seen.rss_mib_max.max(host.rss_mib());
    }
    seen
}

async fn is_bounded(host: &mut Host, idle_mib: u64, what: &str) {
    let seen = meanwhile(host).await;
    println!("{what}: {idle_mib} MiB before, then {seen:?}");
    assert!(seen.rss_mib_max <= RSS_MIB_MAX, "{what}: {seen:?}");
    assert!(seen.slowest_get <= LATENCY_MAX, "{what}: {seen:?}");
    assert!(seen.slowest_list <= LIST_LATENCY_MAX, "{what}: {seen:?}");
    host.assert_healthy().await;
}

/// Requests 4 MiB 400 times on one connection and reads nothing, once for each [`Stall`].
async fn is_bounded_when_unread(path: &str, request: impl Message) {
    for stall in ALL {
        let mut host = with_big_values().await;
        let idle_mib = host.rss_mib();
        let mut wire = connect(host.endpoint(), stall).await;
        send_repeatedly(&mut wire, CALLS, path, &request).await;

        is_bounded(&mut host, idle_mib, &format!("400 of {path}, {stall:?}")).await;

        drop(wire);
        host.assert_healthy().await;
        host.stops().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_ranges_are_bounded() {
    alone();
    is_bounded_when_unread(RANGE, everything_big()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_range_streams_are_bounded() {
    alone();
    is_bounded_when_unread(RANGE_STREAM, everything_big()).await;
}

/// The response to a write is built while the write is applied, which cannot wait for memory.
#[tokio::test(flavor = "multi_thread")]
async fn unread_write_responses_are_bounded() {
    alone();
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    is_bounded_when_unread(
        TXN,
        pb::TxnRequest {
            success: vec![
                op(Request::RequestPut(put)),
                op(Request::RequestRange(everything_big())),
            ],
            ..Default::default()
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_previous_values_are_bounded() {
    let host = with_big_values().await;
    let idle_mib = host.rss_mib();
    let mut wire = connect(host.endpoint(), Stall::Socket).await;
    // Only the first delete finds keys, but the server cannot know that when it admits the others.
    let delete =
        pb::DeleteRangeRequest { key: "big/".into(), range_end: "big0".into(), prev_kv: true };
    send_repeatedly(&mut wire, CALLS, DELETE, &delete).await;
    let gone = async {
        while !host.kv().range(everything_big()).await.unwrap().into_inner().kvs.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), gone)
        .await
        .expect("the first delete was applied");
    assert!(host.rss_mib() <= RSS_MIB_MAX, "{idle_mib} MiB, then {}", host.rss_mib());
    drop(wire);
    host.stops().await;
}

/// A client requests the whole history 400 times and reads none of it.
#[tokio::test(flavor = "multi_thread")]
async fn unread_watch_history_is_bounded() {
    alone();
    let create = pb::WatchCreateRequest {
        key: "big/".into(),
        range_end: "big0".into(),
        start_revision: 1,
        prev_kv: true,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let request = request.encode_to_vec();
    for stall in ALL {
        let mut host = with_big_values().await;
        let idle_mib = host.rss_mib();
        let mut wire = connect(host.endpoint(), stall).await;
        // The streams stay open.
        let open = |number| {
            let id = stream(number);
            [call(id, WATCH), message(id, 0, &request)].concat()
        };
        assert_eq!(wire.flood(CALLS, open).await, CALLS);

        is_bounded(&mut host, idle_mib, &format!("400 watches, {stall:?}")).await;

        drop(wire);
        host.assert_healthy().await;
        host.stops().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_snapshots_and_descriptors_are_bounded() {
    alone();
    let file = b"rpc.proto";
    // ServerReflectionRequest.file_by_filename.
    let descriptor = [&[0x1a, u8::try_from(file.len()).unwrap()][..], file].concat();
    for stall in ALL {
        let mut host = with_big_values().await;
        let idle_mib = host.rss_mib();
        let mut backups = connect(host.endpoint(), stall).await;
        send_repeatedly(&mut backups, CALLS, SNAPSHOT, &pb::SnapshotRequest::default()).await;
        let mut descriptors = connect(host.endpoint(), stall).await;
        let open = |number| {
            let id = stream(number);
            [call(id, REFLECTION), message(id, END_STREAM, &descriptor)].concat()
        };
        assert_eq!(descriptors.flood(4_000, open).await, 4_000);

        is_bounded(&mut host, idle_mib, &format!("backups and descriptors, {stall:?}")).await;

        drop((backups, descriptors));
        host.assert_healthy().await;
        host.stops().await;
    }
}

/// A stopping server does not wait for clients that do not read.
#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_do_not_block_the_shutdown() {
    alone();
    for stall in ALL {
        let host = with_big_values().await;
        let mut wires = Vec::new();
        for (path, request) in [
            (RANGE, everything_big().encode_to_vec()),
            (RANGE_STREAM, everything_big().encode_to_vec()),
            (SNAPSHOT, Vec::new()),
        ] {
            let mut wire = connect(host.endpoint(), stall).await;
            let open = |number| {
                let id = stream(number);
                [call(id, path), message(id, END_STREAM, &request)].concat()
            };
            assert_eq!(wire.flood(20, open).await, 20);
            wires.push(wire);
        }
        // A response on another connection shows that the server has begun on the earlier requests.
        get(&host, everything_big()).await;

        let start = Instant::now();
        host.stops().await;

        // The stop takes two seconds on an idle machine. It would never end if the server did not
        // close the connections.
        println!("{stall:?}: stopped in {:?}", start.elapsed());
        assert!(start.elapsed() < Duration::from_secs(30), "{stall:?}: {:?}", start.elapsed());
        drop(wires);
    }
}

/// Sixty connections request 2 GiB and read nothing, which exhausts the budget. A small request is
/// still served at once, and a large one as soon as the server has closed some of those
/// connections.
#[tokio::test(flavor = "multi_thread")]
async fn many_stalled_connections_do_not_starve_a_reading_client() {
    alone();
    let mut hosts = Vec::new();
    for _ in ALL {
        hosts.push(with_big_values().await);
    }
    // Each case mostly waits for the timeouts of its own server, so they run at the same time.
    let cases = hosts.iter().zip(ALL).map(|(host, stall)| reads_beside_stalled(host, stall));
    futures_util::future::join_all(cases).await;
    for mut host in hosts {
        host.assert_healthy().await;
        host.stops().await;
    }
}

async fn reads_beside_stalled(host: &Host, stall: Stall) {
    const CONNECTIONS: u32 = 60;
    let idle_mib = host.rss_mib();
    let mut wires = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut wire = connect(host.endpoint(), stall).await;
        send_repeatedly(&mut wire, 8, RANGE, &everything_big()).await;
        wires.push(wire);
    }

    let mut slowest = Duration::ZERO;
    let mut rss_mib_max = 0;
    // The list uses its own connection, so that it cannot delay the small reads.
    let channel = crate::support::client::channel(host.endpoint()).await.unwrap();
    let listed = async move {
        let mut kv = pb::kv_client::KvClient::new(channel).max_decoding_message_size(usize::MAX);
        while let Err(status) = kv.range(everything_big()).await {
            assert_eq!(status.message(), "etcdserver: too many requests");
        }
    };
    let mut listed = Box::pin(listed);
    let start = Instant::now();
    loop {
        let small = pb::RangeRequest { key: "small".into(), ..Default::default() };
        let (took, _) = get(host, small).await;
        slowest = slowest.max(took);
        rss_mib_max = rss_mib_max.max(host.rss_mib());
        tokio::select! {
            biased;
            () = &mut listed => break,
            () = tokio::time::sleep(Duration::from_millis(5)) => {}
        }
        assert!(start.elapsed() < Duration::from_secs(30), "a list was never answered");
    }
    println!(
        "60 connections, {stall:?}: list after {:?}, slowest get {slowest:?}, {idle_mib} MiB, then {rss_mib_max}",
        start.elapsed()
    );
    assert!(slowest <= LATENCY_MAX, "{slowest:?}");
    assert!(rss_mib_max <= RSS_MIB_MAX, "{idle_mib} MiB, then {rss_mib_max}");
}
