//! Tests range scans, reads at a revision, and event history.

use super::*;

#[test]
fn scan_respects_range_and_limit_and_counts_everything() {
    let Fixture { store, .. } = history();
    let read = store.read().unwrap();
    let scan = |range: KeyRange, at, limit| {
        let found = read.scan(&range, revision(at), limit).unwrap();
        let keys: Vec<_> = found.kvs.iter().map(|kv| kv.key.escape_ascii().to_string()).collect();
        (keys.join(""), found.count)
    };

    assert_eq!(scan(KeyRange::From(bytes("a")), 6, None), ("ac".to_owned(), 2));
    assert_eq!(scan(KeyRange::From(bytes("a")), 4, Some(1)), ("a".to_owned(), 2));
    assert_eq!(scan(KeyRange::Span(bytes("a"), bytes("c")), 3, None), ("ab".to_owned(), 2));
    assert_eq!(scan(KeyRange::Span(bytes("c"), bytes("a")), 6, None), (String::new(), 0));
    assert_eq!(scan(KeyRange::One(bytes("b")), 6, None), (String::new(), 0));
    assert_eq!(scan(KeyRange::From(bytes("a")), 1, None), (String::new(), 0));
}

#[test]
fn key_range_reads_etcds_encoding() {
    assert_eq!(KeyRange::new(bytes("a"), bytes("")), KeyRange::One(bytes("a")));
    assert_eq!(KeyRange::new(bytes("a"), bytes("\0")), KeyRange::From(bytes("a")));
    assert_eq!(KeyRange::new(bytes("a"), bytes("b")), KeyRange::Span(bytes("a"), bytes("b")));
    assert!(KeyRange::Span(bytes("a"), bytes("b")).contains(b"a"));
    assert!(!KeyRange::Span(bytes("a"), bytes("b")).contains(b"b"));
}

#[test]
fn previous_is_the_state_before_the_change_unless_compacted() {
    let Fixture { store, .. } = history();
    let previous = |key: &str, at| {
        let found = store.read().unwrap().previous(key.as_bytes(), revision(at)).unwrap();
        found.map(|kv| (kv.value, kv.mod_revision))
    };

    assert_eq!(previous("a", 2), None);
    assert_eq!(previous("a", 4), Some((bytes("1"), 2)));
    assert_eq!(previous("b", 5), Some((bytes("2"), 3)));
    compact(&store, 4).unwrap();
    assert_eq!(previous("a", 4), None);
    assert_eq!(previous("b", 5), Some((bytes("2"), 3)));
}

#[test]
fn events_come_in_whole_revisions_up_to_the_limit() {
    let Fixture { store, .. } = fixture();
    store
        .write(|txn| {
            for revision in 0..3 {
                for key in ["a", "b"] {
                    txn.put(&bytes(key), &bytes(&revision.to_string()), 0)?;
                }
                txn.end_revision();
            }
            Ok(())
        })
        .unwrap();
    let read = store.read().unwrap();

    let (first, seen) = read.events(revision(2), None, 1).unwrap();
    let (rest, end) = read.events(seen.next(), None, usize::MAX).unwrap();
    let only_b = read.events(revision(0), Some(&KeyRange::One(bytes("b"))), usize::MAX).unwrap();
    let nothing = read.events(revision(0), Some(&KeyRange::One(bytes("z"))), 1).unwrap();

    assert_eq!((first.len(), first[0].events.len(), seen), (1, 2, revision(2)));
    assert_eq!(rest.iter().map(|r| r.revision.get()).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(end, revision(4));
    assert_eq!(only_b.0.iter().map(|r| r.events.len()).collect::<Vec<_>>(), [1, 1, 1]);
    assert_eq!((nothing.0.len(), nothing.1), (0, revision(2)));
}

#[test]
fn event_of_a_deletion_carries_only_key_and_revision() {
    let Fixture { store, .. } = history();
    let (events, _) = store.read().unwrap().events(revision(5), None, 1).unwrap();

    let kv = events[0].events[0].kv.clone().unwrap();

    assert_eq!(kv, KeyValue { key: bytes("b"), mod_revision: 5, ..Default::default() });
}
