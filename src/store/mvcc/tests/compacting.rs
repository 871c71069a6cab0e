//! Tests what a compaction keeps, and how it affects the store's size.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::*;
use k3s_server_base::env::Env;
use k3s_server_base::testkit::WatchedDisk;
use k3s_server_base::testkit::disk::DiskOperation;

#[test]
fn compaction_keeps_the_newest_of_each_key_and_no_older_tombstone() {
    let Fixture { store, .. } = history();

    compact(&store, 6).unwrap();

    assert_eq!(revisions_kept(&store), [4, 6]);
    assert_eq!(value_at(&store, "a", 6).unwrap(), "3");
    assert_eq!(value_at(&store, "b", 6), None);
}

#[test]
fn tombstone_at_the_compacted_revision_stays_until_the_next_compaction() {
    let Fixture { store, .. } = history();

    compact(&store, 5).unwrap();
    let kept = revisions_kept(&store);
    let (events, _) = store.read().unwrap().events(revision(5), None, usize::MAX).unwrap();
    compact(&store, 6).unwrap();

    assert_eq!(kept, [4, 5, 6]);
    assert_eq!(events[0].events[0].r#type, EventType::Delete as i32);
    assert_eq!(revisions_kept(&store), [4, 6]);
}

#[test]
fn compaction_refuses_what_is_compacted_or_not_written_yet() {
    let Fixture { store, .. } = history();

    assert_eq!(compact(&store, -1), Err(RevisionError::Compacted(revision(-1))));
    assert_eq!(compact(&store, 7), Err(RevisionError::Future));
    assert_eq!(compact(&store, 0), Ok(()));
    assert_eq!(compact(&store, 0), Err(RevisionError::Compacted(revision(0))));
    assert_eq!(compact(&store, 4), Ok(()));
    assert_eq!(compact(&store, 3), Err(RevisionError::Compacted(revision(4))));
    let read = store.read().unwrap();
    assert_eq!(read.resolve(3), Err(RevisionError::Compacted(revision(4))));
    assert_eq!(read.resolve(4), Ok(revision(4)));
    assert_eq!(read.resolve(7), Err(RevisionError::Future));
    assert_eq!(read.resolve(-9), Ok(revision(6)));
}

#[test]
fn key_recreated_after_a_compacted_tombstone_has_no_history() {
    let Fixture { store, .. } = history();
    compact(&store, 6).unwrap();
    put(&store, "b", "again");

    assert_eq!(value_at(&store, "b", 6), None);
    assert_eq!(value_at(&store, "b", 7).unwrap(), "again");
    assert_eq!(store.read().unwrap().previous(b"b", revision(7)).unwrap(), None);
}

#[test]
fn compaction_in_many_steps_gives_the_same_as_in_one() {
    let fill = |store: &Store| {
        store
            .write(|txn| {
                for n in 0..3_000 {
                    let key = bytes(&format!("key{}", n % 7));
                    if n % 5 == 0 {
                        txn.delete_range(&KeyRange::One(key))?;
                    } else {
                        txn.put(&key, &bytes(&n.to_string()), 0)?;
                    }
                    txn.end_revision();
                }
                Ok(())
            })
            .unwrap();
    };
    let (at_once, bit_by_bit) = (fixture(), fixture());
    fill(&at_once.store);
    fill(&bit_by_bit.store);

    compact(&at_once.store, 2_500).unwrap();
    for to in (100..=2_500).step_by(100) {
        compact(&bit_by_bit.store, to).unwrap();
    }

    let hash = |fixture: &Fixture| fixture.store.read().unwrap().state_hash().unwrap();
    assert_eq!(hash(&at_once), hash(&bit_by_bit));
}

#[test]
fn compaction_after_a_restart_reads_the_changes_and_not_all_data() {
    let reads_with = |objects: i64| {
        let Fixture { store, dir } = fixture();
        let value = "x".repeat(7_000);
        let write = |count| (0..count).for_each(|key: i64| put(&store, &key.to_string(), &value));
        write(objects);
        compact(&store, objects + 1).unwrap();
        write(20);
        wait(store.checkpoint().unwrap().durable()).unwrap();
        wait(store.close()).unwrap();
        drop(store);
        let reads = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&reads);
        let disk = WatchedDisk::new(host::HostDisk, move |operation, _| {
            counter.fetch_add(u64::from(operation == DiskOperation::Read), Relaxed);
            Ok(())
        });
        let env = Env { disk: Arc::new(disk), ..host::env() };
        let store =
            Store::open(&env, &path(&dir), &StoreOptions { cache_bytes: 0, ..OPTIONS }).unwrap();
        reads.store(0, Relaxed);
        compact(&store, objects + 21).unwrap();
        reads.load(Relaxed)
    };

    let [few, many] = [100, 1_000].map(reads_with);

    assert!(many < 2 * few, "{few} reads with 100 objects, and {many} with 1,000");
}

#[test]
fn size_in_use_returns_to_nothing_when_everything_is_deleted_and_compacted() {
    let Fixture { store, .. } = fixture();
    let lease = LeaseRecord { id: LeaseId::new(7), ttl_secs: 60, remaining_secs: 0 };
    store.write(|txn| txn.set_lease(&lease)).unwrap();
    put_lease(&store, "a", "1", 7);
    put_lease(&store, "a", "2", 7);
    put(&store, "b", "3");
    let full = store.size().unwrap();
    assert!(0 < full.in_use && full.in_use <= full.total, "{full:?}");

    delete(&store, "a");
    delete(&store, "b");
    put(&store, "c", "4");
    delete(&store, "c");
    compact(&store, 7).unwrap();
    put(&store, "d", "");
    compact(&store, 8).unwrap();
    delete(&store, "d");
    put(&store, "d", "");
    delete(&store, "d");
    put(&store, "e", "");
    let only_e = {
        compact(&store, 13).unwrap();
        store.size().unwrap().in_use
    };

    let alone = fixture();
    put(&alone.store, "e", "");
    assert_eq!(only_e, alone.store.size().unwrap().in_use);
}

/// The file's length would be twice that at times, because redb extends it long before it is full.
#[test]
fn total_size_tracks_the_stored_data_and_shrinks_after_defragmentation() {
    const VALUE: usize = 500_000;
    let Fixture { store, dir: _dir } = fixture();
    let mut random = Random::new(4);
    let mut stored = 0;
    let mut fill = |count: u64| {
        for _ in 0..count {
            stored += 1;
            let value = Bytes::from(random.noise(VALUE));
            let key = bytes(&format!("{stored}"));
            store.write(|txn| txn.put(&key, &value, 0).map(|_| txn.end_revision())).unwrap();
            let (total, least) = (store.size().unwrap().total, stored * VALUE as u64);
            assert!((least..least * 11 / 10 + (1 << 20)).contains(&total), "{stored}: {total}");
        }
    };
    fill(70);
    let full = store.size().unwrap().total;
    let all = KeyRange::From(bytes("3"));
    store.write(|txn| txn.delete_range(&all).map(|_| txn.end_revision())).unwrap();
    let newest = store.read().unwrap().revision().get();
    compact(&store, newest).unwrap();
    assert!(full * 9 / 10 < store.size().unwrap().total, "free pages count, as in etcd");

    let left = wait(store.defragment()).unwrap();

    assert!(left.in_use <= left.total, "{left:?}");
    assert!(left.total < left.in_use * 11 / 10 + (1 << 20), "{left:?} of {full}");
}
