//! Tests that writes are atomic, and become visible to all readers together.

use super::*;

#[test]
fn empty_store_is_at_revision_1_and_has_no_cluster_id() {
    let read = fixture().store.read().unwrap();

    assert_eq!(read.revision(), revision(1));
    assert_eq!(read.compacted(), revision(0));
    assert_eq!(read.applied(), None);
    assert_eq!(read.cluster_id(), None);
    assert_eq!(read.membership().unwrap(), None);
}

#[test]
fn every_revision_of_every_key_can_be_read() {
    let Fixture { store, .. } = history();

    let a: Vec<_> = (1..=6).map(|at| value_at(&store, "a", at)).collect();
    let b: Vec<_> = (1..=6).map(|at| value_at(&store, "b", at)).collect();

    let some = |text: &str| Some(text.to_owned());
    assert_eq!(a, [None, some("1"), some("1"), some("3"), some("3"), some("3")]);
    assert_eq!(b, [None, None, some("2"), some("2"), None, None]);
}

#[test]
fn put_counts_versions_and_a_deletion_ends_the_generation() {
    let Fixture { store, .. } = history();
    put(&store, "b", "5");
    let read = store.read().unwrap();

    let a = read.get(b"a", None).unwrap().unwrap();
    let b = read.get(b"b", None).unwrap().unwrap();

    assert_eq!((a.create_revision, a.mod_revision, a.version), (2, 4, 2));
    assert_eq!((b.create_revision, b.mod_revision, b.version), (7, 7, 1));
}

#[test]
fn reader_keeps_its_view_while_the_writer_continues() {
    let Fixture { store, .. } = history();
    let before = store.read().unwrap();

    put(&store, "a", "new");
    compact(&store, 7).unwrap();

    assert_eq!(before.revision(), revision(6));
    assert_eq!(before.get(b"a", Some(revision(2))).unwrap().unwrap().value, "1");
}

#[test]
fn failed_closure_changes_nothing() {
    let Fixture { store, .. } = history();
    let before = store.read().unwrap().state_hash().unwrap();

    let result: Result<(), _> = store.write(|txn| {
        txn.put(&bytes("a"), &bytes("lost"), 0)?;
        txn.end_revision();
        Err(StoreError::Engine("on purpose".to_owned()))
    });

    assert!(result.is_err());
    assert_eq!(store.read().unwrap().state_hash().unwrap(), before);
    assert_eq!(value_at(&store, "a", 6).unwrap(), "3");
}

fn put_lazily(store: &Store, key: &str, value: &str) {
    store
        .write_lazily(|txn| {
            txn.put(&bytes(key), &bytes(value), 0)?;
            txn.end_revision();
            Ok(())
        })
        .unwrap();
}

fn fail_lazily(store: &Store) {
    let failed: Result<(), _> = store.write_lazily(|txn| {
        txn.put(&bytes("a"), &bytes("lost"), 0)?;
        txn.end_revision();
        Err(StoreError::Engine("on purpose".to_owned()))
    });
    assert!(matches!(failed, Err(StoreError::Engine(_))));
}

#[test]
fn lazy_writes_are_read_at_once_and_leave_the_same_state_as_others() {
    let (lazy, eager) = (history(), history());
    for round in 0..200 {
        let (key, value) = (format!("k{}", round % 7), round.to_string());
        put_lazily(&lazy.store, &key, &value);
        put(&eager.store, &key, &value);
        // Read after a single write, and after several.
        if round % 10 < 3 {
            let read = lazy.store.read().unwrap();
            assert_eq!(read.get(key.as_bytes(), None).unwrap().unwrap().value, value);
        }
    }
    let hash = |fixture: &Fixture| fixture.store.read().unwrap().state_hash().unwrap();
    assert_eq!(hash(&lazy), hash(&eager));
    assert_eq!(lazy.store.size().unwrap().in_use, eager.store.size().unwrap().in_use);
}

#[test]
fn failed_write_does_not_roll_back_earlier_lazy_writes() {
    let Fixture { store, .. } = history();
    put_lazily(&store, "a", "kept");
    let failed: Result<(), _> = store.write(|_| Err(StoreError::Engine("on purpose".to_owned())));
    assert!(failed.is_err());
    assert_eq!(store.read().unwrap().get(b"a", None).unwrap().unwrap().value, "kept");
}

#[test]
fn when_lazy_writes_are_lost_nothing_older_is_served() {
    let Fixture { store, .. } = history();
    // Without earlier lazy writes, a failure loses nothing.
    fail_lazily(&store);
    assert_eq!(store.read().unwrap().get(b"a", None).unwrap().unwrap().value, "3");

    put_lazily(&store, "a", "was read");
    assert!(store.read().is_ok());
    put_lazily(&store, "a", "was read");
    put_lazily(&store, "a", "was not read");
    fail_lazily(&store);
    assert!(matches!(store.read(), Err(StoreError::Closed)));
    assert!(matches!(store.write(|_| Ok(())), Err(StoreError::Closed)));
    assert!(matches!(store.write_lazily(|_| Ok(())), Err(StoreError::Closed)));
    assert!(matches!(store.checkpoint(), Err(StoreError::Closed)));
}

#[test]
fn revoking_a_lease_deletes_its_keys_sorted_in_one_revision() {
    let Fixture { store, .. } = fixture();
    let id = LeaseId::new(7);
    let lease = LeaseRecord { id, ttl_secs: 60, remaining_secs: 0 };
    store.write(|txn| txn.set_lease(&lease)).unwrap();
    for key in ["c", "a", "b"] {
        put_lease(&store, key, "v", 7);
    }
    put(&store, "b", "detached");
    assert_eq!(store.read().unwrap().lease_keys(id).unwrap(), ["a", "c"]);

    let events = store
        .write(|txn| {
            txn.revoke_lease(id)?;
            Ok(txn.end_revision().unwrap())
        })
        .unwrap();

    let keys: Vec<_> = events.events.iter().map(|e| e.kv.clone().unwrap().key).collect();
    let read = store.read().unwrap();
    assert_eq!(keys, ["a", "c"]);
    assert_eq!(events.revision, read.revision());
    assert!(read.leases().unwrap().is_empty() && read.lease_keys(id).unwrap().is_empty());
    assert!(read.get(b"b", None).unwrap().is_some());
}

#[test]
fn leases_alarms_and_meta_survive_a_reopen() {
    let Fixture { store, dir } = fixture();
    let lease = LeaseRecord { id: LeaseId::new(5), ttl_secs: 60, remaining_secs: 12 };
    let applied = LogId { term: Term::new(1), leader: NodeId::new(2), index: LogIndex::new(3) };
    store
        .write(|txn| {
            txn.set_lease(&lease)?;
            txn.raise_alarm(NodeId::new(9), 1)?;
            txn.raise_alarm(NodeId::new(8), 2)?;
            txn.raise_alarm(NodeId::new(8), 2)?;
            assert!(txn.clear_alarm(NodeId::new(9), 1)?);
            assert!(!txn.clear_alarm(NodeId::new(9), 1)?);
            txn.set_applied(applied);
            txn.set_cluster_id(ClusterId::new(4));
            txn.set_membership(b"three nodes")
        })
        .unwrap();
    let checkpoint = store.checkpoint().unwrap();
    assert_eq!(checkpoint.applied(), Some(applied));
    wait(checkpoint.durable()).unwrap();
    drop(store);

    let store = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap();
    let read = store.read().unwrap();

    assert_eq!(read.leases().unwrap(), [lease]);
    assert_eq!(read.lease(LeaseId::new(5)).unwrap(), Some(lease));
    assert_eq!(read.alarms().unwrap(), [(NodeId::new(8), 2)]);
    assert_eq!(read.applied(), Some(applied));
    assert_eq!(read.cluster_id(), Some(ClusterId::new(4)));
    assert_eq!(read.membership().unwrap().unwrap(), "three nodes");
    assert_eq!(store.write(|txn| Ok(txn.alarms().len())).unwrap(), 1);
}

#[test]
fn store_and_readers_can_be_sent_between_threads() {
    const fn shared<T: Send + Sync>() {}
    shared::<Store>();
    shared::<ReadTxn>();
}

#[test]
fn uncheckpointed_writes_are_readable_and_checkpointed_ones_survive_a_crash() {
    let Fixture { store, dir } = history();
    wait(store.checkpoint().unwrap().durable()).unwrap();
    put(&store, "a", "after the checkpoint");
    assert_eq!(value_at(&store, "a", 7).unwrap(), "after the checkpoint");

    // Simulate a power cut by using the file as it is, without a clean close.
    let image = dir.path().join("image.redb");
    std::fs::copy(path(&dir), &image).unwrap();
    let store = Store::open(&host::env(), &image, &OPTIONS).unwrap();

    assert_eq!(store.read().unwrap().revision(), revision(6));
    assert_eq!(value_at(&store, "a", 6).unwrap(), "3");
}
