//! HTTP/2 floods and malformed frames. The server may close the offending connection, but no other.

use std::time::Duration;

use k3s_server::proto::etcdserverpb as pb;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::host::Host;
use crate::support::events::EventId;
use crate::support::wire::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, Wire, block, call, call_headers, frame, message, stream,
};

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_are_reset_at_once_cost_their_own_connection_at_most() {
    let mut host = Host::plain().await;
    let mut wire = Wire::listening(host.endpoint()).await;
    let cancel = 8_u32.to_be_bytes();

    wire.flood(20_000, |number| {
        let id = stream(number);
        [call(id, RANGE), frame(RST_STREAM, 0, id, &cancel)].concat()
    })
    .await;

    if wire.is_closed_within(TIMEOUT).await {
        assert_eq!(wire.seen().count(GOAWAY), 1);
    } else {
        // A server that keeps up with the resets has no reason to close the connection, which must
        // then still work.
        wire.send(&frame(PING, 0, 0, &[7; 8])).await.unwrap();
        assert!(wire.has_seen(PING, 1).await, "neither closed nor served");
    }
    host.assert_healthy().await;
    host.stops().await;
}

/// Kubernetes cancels every request that times out. The cancellations must not cost it the watches
/// on the same connection.
#[tokio::test(flavor = "multi_thread")]
async fn client_that_gave_up_many_requests_on_a_frozen_server_keeps_its_watch() {
    const GIVEN_UP: u32 = 800;
    let mut host = Host::plain().await;
    let mut wire = Wire::listening(host.endpoint()).await;
    let create = pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: b"watched".to_vec().into(),
        ..Default::default()
    });
    let create = pb::WatchRequest { request_union: Some(create) }.encode_to_vec();
    wire.send(&[call(1, WATCH), message(1, 0, &create)].concat()).await.unwrap();
    assert!(wire.has_seen(DATA, 1).await, "the watch is not there");

    let sent = host
        .frozen(wire.flood(GIVEN_UP, |number| {
            let id = stream(number + 1);
            let cancel = 8_u32.to_be_bytes();
            [call(id, RANGE), frame(RST_STREAM, 0, id, &cancel)].concat()
        }))
        .await;
    assert_eq!(sent, GIVEN_UP);
    host.write("watched", "still").await;

    assert!(wire.has_seen(DATA, 2).await, "the watch was lost with its connection");
    assert_eq!(wire.seen().count(GOAWAY), 0);
    host.assert_healthy().await;
    drop(wire);
    host.stops().await;
}

/// The HTTP/2 library rejects such a request before our code sees it, so the log must explain why
/// an old K3s does not start.
#[tokio::test(flavor = "multi_thread")]
async fn outdated_client_is_logged_with_the_version_that_works() {
    let mut host = Host::plain().await;
    let wire = {
        let mut wire = Wire::listening(host.endpoint()).await;
        let headers = call_headers(RANGE).map(|(name, value)| match name {
            // etcd's client 3.5.0 sends this authority.
            ":authority" => (name, "#initially=[http://127.0.0.1:2379]"),
            _ => (name, value),
        });
        wire.send(&frame(HEADERS, END_HEADERS, 1, &block(headers))).await.unwrap();
        wire
    };
    assert!(wire.responds_within(TIMEOUT).await);
    host.wait_for(EventId::ClientOutdated, &["1.23.2", "#initially=[http://127.0.0.1:2379]"]);
    host.assert_healthy().await;
    drop(wire);
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_are_opened_and_left_cost_little() {
    let mut host = Host::plain().await;
    let idle_mib = host.rss_mib();
    let mut wire = Wire::listening(host.endpoint()).await;

    let taken = wire.flood(20_000, |number| call(stream(number), RANGE)).await;
    println!("{taken} open calls: {} MiB more", host.rss_mib() - idle_mib);

    host.assert_healthy().await;
    drop(wire);
    host.assert_healthy().await;
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_header_lists_are_refused() {
    let mut host = Host::plain().await;
    let long = "x".repeat(8 << 10);
    let headers = call_headers(RANGE).into_iter().chain((0..64).map(|_| ("x-long", &*long)));
    let block = block(headers);
    let mut wire = Wire::listening(host.endpoint()).await;

    let chunks: Vec<_> = block.chunks(16 << 10).collect();
    let mut bytes = frame(HEADERS, END_STREAM, 1, chunks[0]);
    for (number, chunk) in chunks.iter().enumerate().skip(1) {
        let last = number + 1 == chunks.len();
        bytes.extend(frame(CONTINUATION, if last { END_HEADERS } else { 0 }, 1, chunk));
    }
    // The server may close the connection before it has read everything.
    drop(wire.send(&bytes).await);

    assert!(wire.responds_within(TIMEOUT).await, "half a MiB of headers was taken for a call");
    assert_eq!(wire.seen().count(DATA), 0);
    host.assert_healthy().await;
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_without_end_close_the_connection() {
    let mut host = Host::plain().await;
    for filler in [0, 1, 1_000] {
        let mut wire = Wire::listening(host.endpoint()).await;
        let start = frame(HEADERS, 0, 1, &block(call_headers(RANGE)));
        wire.send(&start).await.unwrap();
        let header = block([("x", &*"y".repeat(filler))]);
        let empty = Vec::new();
        let piece = if filler == 0 { &empty } else { &header };

        let taken = wire.flood(200_000, |_| frame(CONTINUATION, 0, 1, piece)).await;

        assert!(
            wire.is_closed_within(TIMEOUT).await,
            "{taken} frames of {filler} were put up with"
        );
    }
    host.assert_healthy().await;
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_acknowledgements_do_not_accumulate() {
    let mut host = Host::plain().await;
    let frames = [
        frame(PING, 0, 0, &[7; 8]),
        frame(SETTINGS, 0, 0, &[]),
        frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0xff, 0xff]),
    ];
    let mut wires = Vec::new();
    for one in &frames {
        let mut wire = Wire::never_reading(host.endpoint()).await;
        wire.flood(300_000, |_| one.clone()).await;
        wires.push(wire);
    }
    host.assert_healthy().await;
    drop(wires);
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_that_break_the_rules_close_only_their_connection() {
    let mut host = Host::plain().await;
    let broken: Vec<(&str, Vec<u8>)> = vec![
        ("data on stream 0", frame(DATA, 0, 0, b"x")),
        ("data on an idle stream", frame(DATA, 0, 9, b"x")),
        ("headers on an even stream", call(2, RANGE)),
        ("a frame larger than allowed", frame(DATA, 0, 1, &[0; 20_000])),
        ("settings of a wrong length", frame(SETTINGS, 0, 0, &[1])),
        ("settings on a stream", frame(SETTINGS, 0, 1, &[])),
        ("a ping of a wrong length", frame(PING, 0, 0, &[1])),
        ("a window update by zero", frame(WINDOW_UPDATE, 0, 0, &[0; 4])),
        (
            "a window beyond 2 GiB",
            [[0x7f, 0xff, 0xff, 0xff]; 2].map(|by| frame(WINDOW_UPDATE, 0, 0, &by)).concat(),
        ),
        ("a continuation of nothing", frame(CONTINUATION, END_HEADERS, 1, b"")),
        ("a header block that is none", frame(HEADERS, END_HEADERS, 1, &[0xff; 40])),
        (
            "an upper-case header",
            frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                1,
                &block(call_headers(RANGE).into_iter().chain([("X-Upper", "1")])),
            ),
        ),
        ("padding longer than the frame", frame(HEADERS, END_HEADERS | 8, 1, &[200, 0])),
        ("a stream opened backwards", [call(9, RANGE), call(3, RANGE)].concat()),
        ("noise", (0..4_000_u32).map(|n| (n * 167 % 251) as u8).collect()),
    ];
    for (what, bytes) in broken {
        let mut wire = Wire::listening(host.endpoint()).await;
        drop(wire.send(&bytes).await);
        assert!(wire.is_closed_within(TIMEOUT).await, "{what}: the connection stays");
    }
    host.assert_healthy().await;
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_break_the_rules_are_refused_alone() {
    let mut host = Host::plain().await;
    let bad: Vec<(&str, Vec<u8>)> = vec![
        (
            "no path",
            frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                1,
                &block([(":method", "POST"), (":scheme", "http")]),
            ),
        ),
        (
            "a header of a connection",
            frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                1,
                &block(call_headers(RANGE).into_iter().chain([("connection", "close")])),
            ),
        ),
        (
            "a message that never comes",
            frame(HEADERS, END_HEADERS | END_STREAM, 1, &block(call_headers(RANGE))),
        ),
        (
            "half a message",
            [call(1, RANGE), frame(DATA, END_STREAM, 1, &[0, 0, 0, 1, 0, 9])].concat(),
        ),
        (
            "a length of 4 GiB",
            [call(1, RANGE), frame(DATA, END_STREAM, 1, &[0, 0xff, 0xff, 0xff, 0xff])].concat(),
        ),
        (
            "an unknown compression flag",
            [call(1, RANGE), frame(DATA, END_STREAM, 1, &[7, 0, 0, 0, 0])].concat(),
        ),
    ];
    for (what, bytes) in bad {
        let wire = {
            let mut wire = Wire::listening(host.endpoint()).await;
            wire.send(&bytes).await.unwrap();
            wire
        };
        assert!(wire.responds_within(TIMEOUT).await, "{what}: no answer");
        assert_eq!(wire.seen().count(GOAWAY), 0, "{what}: the connection was closed");
    }
    host.assert_healthy().await;
    host.stops().await;
}

/// The client's window limits the responses, so the server must stop reading requests when it
/// cannot send.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_sends_without_being_read_is_held_back() {
    let mut host = Host::plain().await;
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
            pb::WatchCreateRequest { key: b"k".to_vec().into(), ..Default::default() },
        )),
    };
    let create = create.encode_to_vec();
    let mut wire = Wire::never_reading(host.endpoint()).await;
    wire.send(&call(1, WATCH)).await.unwrap();
    // The requests exceed one window, and each needs a response.
    wire.flood(100_000, |_| message(1, 0, &create)).await;
    host.assert_healthy().await;
    drop(wire);
    host.stops().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_http1_requests_are_refused() {
    let mut host = Host::plain().await;
    let request = b"GET /health HTTP/1.1\r\nHost: x\r\n";
    // Each connection sends half a request, and stays open until the server closes it.
    let mut half = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect(&host.endpoint().address).await.unwrap();
        stream.write_all(request).await.unwrap();
        half.push(stream);
    }
    for bytes in [
        b"PRI * HTTP/3.0\r\n\r\n".to_vec(),
        b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec(),
        [b"GET / HTTP/1.1\r\nX: ".to_vec(), vec![b'x'; 2 << 20]].concat(),
        [b"GET /".to_vec(), vec![b'x'; 2 << 20]].concat(),
        b"GET http://[ HTTP/9.9\r\n\r\n".to_vec(),
    ] {
        let mut stream = TcpStream::connect(&host.endpoint().address).await.unwrap();
        drop(timeout(TIMEOUT, stream.write_all(&bytes)).await.expect("read or refused"));
        let mut answer = Vec::new();
        drop(
            timeout(TIMEOUT, stream.read_to_end(&mut answer))
                .await
                .unwrap_or_else(|_| panic!("no end after {}", bytes[..20].escape_ascii())),
        );
        assert!(!answer.starts_with(b"HTTP/1.1 200"), "{}", answer.escape_ascii());
    }
    host.assert_healthy().await;
    drop(half);
    host.stops().await;
}
