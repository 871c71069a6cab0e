//! Tests what a watcher that is behind reads from a real store: its events against a model, and its
//! cost as the number of records that are read.

use bytes::Bytes;
use k3s_server_base::env::host;
use k3s_server_base::proto::mvccpb::Event;
use k3s_server_base::testkit::Random;
use k3s_server_base::types::Revision;
use tempfile::TempDir;

use super::{Body, Create, History, Hub, Limits, WatcherOptions};
use crate::mvcc::{
    DrainOn, KeyRange, RevisionEvents, Store, StoreError, StoreOptions, WriteTxn, records_read,
};

/// A store, with the events that its writes have returned as the model.
struct Recorded {
    store: Store,
    written: Vec<RevisionEvents>,
    _dir: TempDir,
}

impl Recorded {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { cache_bytes: 16 << 20, drain: DrainOn::Thread };
        let store = Store::open(&host::env(), &dir.path().join("state.redb"), &options).unwrap();
        Self { store, written: Vec::new(), _dir: dir }
    }

    /// Runs `command` `count` times, each time as one revision.
    fn write(
        &mut self,
        count: usize,
        mut command: impl FnMut(&mut WriteTxn<'_>, usize) -> Result<(), StoreError>,
    ) {
        let written = self.store.write(|txn| {
            let mut written = Vec::new();
            for number in 0..count {
                command(txn, number)?;
                written.extend(txn.end_revision());
            }
            Ok(written)
        });
        self.written.extend(written.unwrap());
    }

    /// Writes the first `count` objects of a kind.
    fn put(&mut self, kind: &str, count: usize, bytes: usize) {
        let value = Bytes::from(vec![7; bytes]);
        self.write(count, |txn, number| txn.put(&key(kind, number), &value, 0));
    }

    fn compact(&self, to: Revision) {
        self.store.write(|txn| txn.compact(to)).unwrap().unwrap();
    }

    fn revision(&self) -> Revision {
        self.store.read().unwrap().revision()
    }

    fn expected(&self, range: &KeyRange, from: Revision, options: WatcherOptions) -> Vec<Event> {
        let revisions = self.written.iter().filter(|events| events.revision >= from);
        let is_wanted = |event: &&Event| {
            range.contains(&event.kv.as_ref().unwrap().key) && options.wants(event.r#type())
        };
        revisions.flat_map(|events| &events.events).filter(is_wanted).cloned().collect()
    }

    /// Reads as a watcher does, until it has reached the newest revision.
    fn replay(
        &self,
        range: &KeyRange,
        mut from: Revision,
        options: WatcherOptions,
        bytes_max: usize,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        loop {
            let read = self.store.replay(from, range, options, bytes_max).unwrap();
            assert!((from..=read.current).contains(&read.looked), "{from} to {}", read.looked);
            for revision in read.events {
                assert!((from..=read.looked).contains(&revision.revision));
                events.extend(revision.events);
            }
            if read.looked == read.current {
                return events;
            }
            from = read.looked.next();
        }
    }

    /// Checks the events of a kind's watcher with the shipped limits, and returns the number of
    /// records that were read for it.
    fn cost(&self, kind: &str, from: Revision) -> u64 {
        let range = prefix(kind);
        let options = WatcherOptions::default();

        let before = records_read();
        let events = self.replay(&range, from, options, Limits::default().replay_bytes_max);
        let cost = records_read() - before;

        assert!(events == self.expected(&range, from, options), "the events of {kind} differ");
        cost
    }
}

fn key(kind: &str, number: usize) -> Bytes {
    format!("/registry/{kind}/{number:05}").into()
}

fn prefix(kind: &str) -> KeyRange {
    KeyRange::Span(format!("/registry/{kind}/").into(), format!("/registry/{kind}0").into())
}

/// The kinds of a random history, with their numbers of keys.
const KINDS: [(&str, usize); 4] = [("a", 1), ("b", 4), ("c", 30), ("d", 200)];

/// Writes or deletes up to four different keys, or deletes a whole kind. Most changes are of the
/// kind `busy`.
fn random_command(
    txn: &mut WriteTxn<'_>,
    random: &mut Random,
    busy: (&str, usize),
) -> Result<(), StoreError> {
    if random.one_in(100) {
        return txn.delete_range(&prefix(random.pick(&KINDS).0)).map(drop);
    }

    let mut changed = Vec::new();
    for _ in 0..*random.pick(&[1, 1, 1, 4]) {
        let (kind, keys) = if random.percent(75) { busy } else { *random.pick(&KINDS) };
        let key = key(kind, random.index(keys));
        if changed.contains(&key) {
            continue;
        }
        changed.push(key.clone());

        if random.percent(25) {
            txn.delete_range(&KeyRange::One(key))?;
        } else {
            let bytes = *random.pick(&[0, 20, 300, 8_000]);
            txn.put(&key, &vec![7; bytes].into(), 0)?;
        }
    }
    Ok(())
}

fn random_range(random: &mut Random) -> KeyRange {
    let (kind, keys) = *random.pick(&KINDS);
    let start = key(kind, random.index(keys));
    match random.index(6) {
        0 => KeyRange::One(start),
        1 => KeyRange::From(start),
        2 => KeyRange::Span(start, key(random.pick(&KINDS).0, random.index(keys))),
        _ => prefix(kind),
    }
}

#[test]
fn replay_returns_exactly_the_written_events_of_random_histories() {
    for seed in 0..12 {
        let mut random = Random::new(seed);
        let mut history = Recorded::new();
        let mut compacted = 1;

        for _ in 0..5 {
            let busy = *random.pick(&KINDS);
            history.write(100, |txn, _| random_command(txn, &mut random, busy));
            let current = history.revision().get();
            let mut after = |oldest: i64| {
                oldest + random.below((current - oldest + 1).cast_unsigned()).cast_signed()
            };
            let to = after(compacted + 1);
            let starts = [compacted, to, after(to), after(to), current];

            for start in starts {
                if start == to && to > compacted && random.percent(50) {
                    history.compact(Revision::new(to));
                    compacted = to;
                }
                for _ in 0..6 {
                    check_random_watcher(&history, &mut random, Revision::new(start), seed);
                }
            }
        }
    }
}

fn check_random_watcher(history: &Recorded, random: &mut Random, from: Revision, seed: u64) {
    let range = random_range(random);
    let options = WatcherOptions {
        no_put: random.one_in(6),
        no_delete: random.one_in(6),
        ..WatcherOptions::default()
    };
    let bytes_max = *random.pick(&[1, 5_000, 50_000, Limits::default().replay_bytes_max]);

    let events = history.replay(&range, from, options, bytes_max);

    assert!(
        events == history.expected(&range, from, options),
        "seed {seed}: {range:?} from {from} with {options:?}, in reads of {bytes_max} bytes"
    );
}

#[test]
fn watcher_of_a_small_kind_reads_no_change_of_another_kind() {
    let mut history = Recorded::new();
    history.put("nodes", 5, 100);
    history.put("quiet", 5, 100);
    let from = history.revision().next();
    history.put("early", 1, 100);
    history.put("nodes", 1, 100);
    history.put("pods", 1_000, 3_300);
    history.put("secrets", 10, 300_000);
    history.put("nodes", 2, 100);
    history.put("late", 1, 100);

    // A read takes the store's head, each key once, and each change twice.
    assert_eq!(history.cost("unused", from), 1);
    assert_eq!(history.cost("quiet", from), 1 + 5);
    assert_eq!(history.cost("early", from), 1 + 1 + 2);
    assert_eq!(history.cost("late", from), 1 + 1 + 2);
    assert_eq!(history.cost("nodes", from), 1 + 5 + 2 * 3);
}

#[test]
fn cost_of_a_large_kind_does_not_grow_with_the_changes_of_other_kinds() {
    let [behind_few, behind_many] = [500, 2_500].map(|events| {
        let mut history = Recorded::new();
        history.put("pods", 2_000, 100);
        let from = history.revision().next();
        history.put("pods", 10, 100);
        history.put("events", events, 3_300);
        history.put("pods", 20, 100);
        history.cost("pods", from)
    });

    assert_eq!(behind_many, behind_few);
    assert!(behind_many < 2_500, "{behind_many} records");
}

#[test]
fn watcher_of_the_busy_kind_reads_little_more_than_its_changes() {
    let mut history = Recorded::new();
    history.put("pods", 3_000, 10);
    let from = history.revision().next();
    let value = Bytes::from(vec![7; 3_300]);
    history.write(3_000, |txn, number| {
        let kind = if number % 4 == 0 { "leases" } else { "pods" };
        txn.put(&key(kind, number), &value, 0)
    });

    let cost = history.cost("pods", from);

    // Each of the three reads first spends its initial budget on some of the 3,000 keys.
    assert!(cost < 3_000 + 3 * 300, "{cost} records");
}

#[test]
fn watcher_of_a_large_kind_that_is_slightly_behind_does_not_visit_its_keys() {
    let mut history = Recorded::new();
    history.put("pods", 2_000, 10);
    let from = history.revision().next();
    history.put("leases", 3, 500);

    let cost = history.cost("pods", from);

    assert!(cost < 40, "{cost} records");
}

#[test]
fn deletion_is_replayed_from_the_compacted_revision_and_an_earlier_start_is_refused() {
    let mut history = Recorded::new();
    history.put("nodes", 3, 100);
    history
        .write(2, |txn, number| txn.delete_range(&KeyRange::One(key("nodes", number))).map(drop));
    let compacted = history.revision();
    history.put("nodes", 1, 100);
    history.put("pods", 200, 100);
    history.compact(compacted);

    assert_eq!(history.cost("nodes", compacted), 1 + 3 + 2 * 2);

    let earlier = Revision::new(compacted.get() - 1);
    let read = history.store.replay(earlier, &prefix("nodes"), WatcherOptions::default(), 1 << 20);
    let read = read.unwrap();
    assert_eq!((read.compacted, read.events), (compacted, Vec::new()));
}

#[test]
fn key_that_changed_twice_in_one_revision_is_replayed_before_and_after_its_compaction() {
    let mut history = Recorded::new();
    history.write(1, |txn, _| {
        txn.put(&key("nodes", 0), &"first".into(), 0)?;
        txn.put(&key("nodes", 0), &"second".into(), 0)
    });
    let from = history.revision();
    history.put("pods", 200, 100);
    assert_eq!(history.cost("nodes", from), 1 + 1 + 2 * 2);

    history.compact(from);
    history.written[0].events.remove(0);

    assert_eq!(history.cost("nodes", from), 1 + 1 + 2);
}

#[tokio::test]
async fn resumed_watcher_gets_its_events_and_then_progress_at_the_newest_revision() {
    let mut history = Recorded::new();
    history.put("nodes", 1, 100);
    history.put("nodes", 1, 200);
    let from = history.revision();
    history.put("pods", 200, 100);
    let current = history.revision();
    let stream = Hub::new(current, Limits::default()).open(history.store.clone());
    let options = WatcherOptions { prev_kv: true, ..WatcherOptions::default() };
    stream.create(Create { id: 0, range: prefix("nodes"), start: from.get(), options }, current);
    assert!(matches!(stream.take(0).await.unwrap()[0].body, Body::Created));

    stream.request_progress();
    let message = stream.take(0).await.unwrap().remove(0);
    let view = history.store.read().unwrap();
    let response = super::response(&message, Default::default(), |changed| {
        view.previous(&changed.key, Revision::new(changed.mod_revision))
    });
    let [event] = &response.unwrap().events[..] else { panic!("{message:?}") };
    assert_eq!(event.kv.as_ref().unwrap().value.len(), 200);
    assert_eq!(event.prev_kv.as_ref().unwrap().value.len(), 100);

    stream.request_progress();
    let progress = stream.take(0).await.unwrap().remove(0);
    assert!(matches!(progress.body, Body::Progress));
    assert_eq!(progress.revision, current);
}
