//! Compares streamed responses with those that are built in memory.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::apply::tests::random::Random;
use crate::apply::tests::{Machine, b};
use crate::apply::{self, Reply};
use crate::command::Command;
use crate::watch::{self, Body, Create, Hub, Limits};
use k3s_server_base::limits::REVISION_EVENTS_BYTES_MAX;
use k3s_server_base::proto::mvccpb::Event;

/// Measures and reads a response in portions of `bytes_max`, each from a new view.
fn decoded<T: Message + Default>(machine: &Machine, mut response: Streamed, bytes_max: usize) -> T {
    let view = || machine.store.read().unwrap();
    let mut steps = std::iter::repeat_with(|| response.measure(&view(), bytes_max).unwrap());
    let length = steps.find_map(|length| length).unwrap();
    let mut bytes = Vec::new();
    while !response.has_ended() {
        bytes.extend(response.read(&view(), bytes_max).unwrap().concat());
    }
    assert_eq!(bytes.len() as u64, length);
    T::decode(&*bytes).unwrap()
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(pb::PutRequest { key: b(key), value: b(value), ..Default::default() })
}

fn delete_all() -> Command {
    Command::DeleteRange(pb::DeleteRangeRequest { key: b("a"), range_end: b("z"), prev_kv: false })
}

#[test]
fn ranges_in_any_order_are_the_same_and_ignore_later_writes() {
    let (mut machine, mut random, mut long) = (Machine::new(), Random(5), 0);
    for step in 0..3_000 {
        let revision = Revision::new(machine.revision());
        let request = random.range(revision.get());
        let count = pb::RangeRequest { count_only: true, ..request.clone() };
        let [whole, outline] = [&request, &count]
            .map(|request| apply::range(&machine.store.read().unwrap(), request).unwrap());
        machine.apply(put(&format!("c{}", random.below(12)), &random.below(9).to_string()));
        machine.apply(random.command(revision.get()));

        assert_eq!(outline.as_ref().err(), whole.as_ref().err());
        let (Ok(whole), Ok(outline)) = (whole, outline) else { continue };
        let response = Streamed::range(&request, &outline, revision);
        if response.can_read(&machine.store.read().unwrap()) {
            long += usize::from(response.sorts() && 8 < whole.kvs.len());
            let found: pb::RangeResponse = decoded(&machine, response, step % 90);
            assert_eq!(found, whole, "{request:?}");
        }
    }
    assert!(10 < long, "only {long} sorted ranges needed several windows");
}

#[test]
fn writes_without_their_reads_have_the_same_effects_and_responses() {
    let (mut whole, mut streaming, mut random) = (Machine::new(), Machine::new(), Random(6));
    for step in 0..3_000 {
        let command = random.command(whole.revision());
        let outline = if let Command::Txn(request) = &command {
            Command::Txn(outline_request(request))
        } else if let Command::DeleteRange(request) = &command {
            Command::DeleteRange(pb::DeleteRangeRequest { prev_kv: false, ..request.clone() })
        } else {
            command.clone()
        };
        let (expected, done) = (whole.apply(command.clone()), streaming.apply(outline));
        assert_eq!(done.events, expected.events);

        let (revision, bytes_max) = (done.outcome.revision, step % 90);
        let reply = done.outcome.reply.map(|reply| match (&command, reply) {
            (Command::Txn(request), Reply::Txn(outline)) => {
                let response = Streamed::txn(request, &outline, revision);
                Reply::Txn(decoded(&streaming, response, bytes_max))
            }
            (Command::DeleteRange(request), Reply::DeleteRange(outline)) => {
                let response = Streamed::delete_range(request, &outline, revision);
                Reply::DeleteRange(decoded(&streaming, response, bytes_max))
            }
            (_, reply) => reply,
        });
        assert_eq!(reply, expected.outcome.reply, "{command:?}");
    }
}

#[test]
fn response_cannot_be_read_after_its_revision_is_compacted() {
    let mut machine = Machine::new();
    machine.batch(&[put("a", "1"), put("a", "2")]);
    let request = pb::RangeRequest { key: b("a"), ..Default::default() };
    let response = Streamed::range(&request, &pb::RangeResponse::default(), Revision::new(2));
    let can_read = [2, 3].map(|revision| {
        machine.apply(Command::Compact(pb::CompactionRequest { revision, physical: false }));
        response.can_read(&machine.store.read().unwrap())
    });
    assert_eq!(can_read, [true, false]);
}

/// Returns the events of a message with their previous values, and whether they were streamed.
fn events_of(machine: &Machine, message: &watch::WatchMessage) -> (Vec<Event>, bool) {
    let view = machine.store.read().unwrap();
    let response = watch::response(message, pb::ResponseHeader::default(), |kv| {
        view.previous(&kv.key, Revision::new(kv.mod_revision))
    });
    let Body::Stored { revision, range, options } = message.body.clone() else {
        return (response.unwrap().events, false);
    };
    let streamed = Streamed::events(&response.unwrap(), revision, range, options);
    (decoded::<pb::WatchResponse>(machine, streamed, 10_000).events, true)
}

fn watcher(start: &str, end: &str) -> Create {
    let options = WatcherOptions { prev_kv: true, ..WatcherOptions::default() };
    Create { id: 0, range: KeyRange::new(b(start), b(end)), start: 0, options }
}

#[tokio::test]
async fn bulk_delete_keeps_no_events_and_its_watchers_get_all_of_them_in_order() {
    const KEY_BYTES: usize = 2_000;
    let count = usize::try_from(REVISION_EVENTS_BYTES_MAX).unwrap() / KEY_BYTES;
    let keys: Vec<String> =
        (0..count).map(|n| format!("k{n:04}{}", "-".repeat(KEY_BYTES))).collect();
    let mut machine = Machine::new();
    machine.batch(&keys.iter().map(|key| put(key, &key[..5])).collect::<Vec<_>>());
    let hub = Hub::new(Revision::new(machine.revision()), Limits::default());
    let streams = [watcher("a", "z"), watcher("k0007", "k0009")].map(|create| {
        let stream = hub.open(machine.store.clone());
        stream.create(create, hub.published());
        stream
    });

    let applied = machine.batch(&[put("k0008", "before"), delete_all(), put("k0008", "after")]);
    let batch: Vec<_> = applied.into_iter().map(|done| Arc::new(done.events.unwrap())).collect();
    assert!(batch.iter().map(|events| events.are_omitted()).eq([false, true, false]));
    hub.publish(&batch, Revision::new(machine.revision()));

    for (stream, deleted, is_large) in
        [(&streams[0], &keys[..], true), (&streams[1], &keys[7..9], false)]
    {
        let (mut events, mut was_streamed) = (Vec::new(), false);
        while let [message] = &stream.take(0).await.unwrap()[..] {
            let (more, is_streamed) = events_of(&machine, message);
            events.extend(more);
            was_streamed |= is_streamed;
        }
        let previous = |event: &Event| event.prev_kv.clone().unwrap_or_default().value;
        let mut expected: Vec<Bytes> = deleted.iter().map(|key| b(&key[..5])).collect();
        expected.insert(expected.iter().position(|value| value == "k0008").unwrap(), b("before"));
        let expected = [&[b("")], &expected[..], &[b("")]].concat();
        assert!(events.iter().map(previous).eq(expected));
        assert_eq!(was_streamed, is_large);
    }
}

#[tokio::test]
async fn message_that_is_split_or_put_back_has_the_same_events() {
    let mut machine = Machine::new();
    machine.batch(&["a", "b", "c", "d"].map(|key| put(key, key)));
    let hub = Hub::new(Revision::new(machine.revision()), Limits::default());
    let stream = hub.open(machine.store.clone());
    stream.create(watcher("b", "d"), hub.published());
    let applied = machine.batch(&[put("b", "2"), delete_all(), put("c", "3")]);
    let batch: Vec<_> = applied.into_iter().map(|done| Arc::new(done.events.unwrap())).collect();
    hub.publish(&batch, Revision::new(machine.revision()));
    let whole = stream.take(u64::MAX).await.unwrap().pop().unwrap();
    let (expected, _) = events_of(&machine, &whole);

    let mut messages = whole.split(batch[1].revision);
    let rest = messages.pop().unwrap();
    messages.extend(rest.split(batch[1].revision));
    stream.put_back(messages);

    let messages = stream.take(u64::MAX).await.unwrap();
    let (events, are_streamed): (Vec<_>, Vec<_>) =
        messages.iter().map(|message| events_of(&machine, message)).unzip();
    assert_eq!((events.concat(), are_streamed), (expected, vec![false, true, false]));
    assert_eq!(hub.statistics().queued_bytes, 0);
}
