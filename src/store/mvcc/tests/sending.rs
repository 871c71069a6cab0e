//! Tests snapshot streams and defragmentation.

use super::*;

fn dump(store: &Store) -> Vec<u8> {
    let mut stream = Vec::new();
    let summary = store.dump(&mut stream).unwrap();
    assert_eq!(summary.hash, store.read().unwrap().state_hash().unwrap());
    stream
}

fn big_history() -> Fixture {
    let fixture = history();
    let mut random = Random::new(1);
    fixture
        .store
        .write(|txn| {
            txn.set_cluster_id(ClusterId::new(4));
            txn.set_lease(&LeaseRecord { id: LeaseId::new(7), ttl_secs: 60, remaining_secs: 0 })?;
            for n in 0..200 {
                let value = Bytes::from(random.noise(5_000));
                txn.put(&bytes(&format!("big{}", n % 50)), &value, i64::from(n % 2) * 7)?;
                txn.end_revision();
            }
            Ok(())
        })
        .unwrap();
    fixture
}

#[test]
fn snapshot_stream_carries_everything_and_replaces_everything() {
    let source = big_history();
    let target = fixture();
    put(&target.store, "must", "go");
    let stream = dump(&source.store);
    let old_reader = target.store.read().unwrap();

    let summary = wait(target.store.restore(&mut stream.as_slice())).unwrap();

    assert_eq!(summary.hash, source.store.read().unwrap().state_hash().unwrap());
    assert_eq!(target.store.read().unwrap().state_hash().unwrap(), summary.hash);
    assert_eq!(target.store.size().unwrap().in_use, source.store.size().unwrap().in_use);
    assert!(old_reader.get(b"must", None).unwrap().is_some(), "the old reader's view changed");
    put(&target.store, "a", "goes on");
    let Fixture { store, dir } = target;
    drop((old_reader, store));
    let reopened = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap();
    assert_eq!(value_at(&reopened, "a", 207).unwrap(), "goes on");
    assert_eq!(leftovers(&dir), Vec::<PathBuf>::new());
}

/// Returns the temporary files that a replacement has left behind.
fn leftovers(dir: &TempDir) -> Vec<PathBuf> {
    let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let beside = |name: &PathBuf| {
        let name = name.to_string_lossy();
        name.contains("incoming") || name.contains("received")
    };
    names.filter(beside).collect()
}

#[test]
fn snapshot_stream_builds_a_store_where_there_is_none() {
    let source = big_history();
    let stream = dump(&source.store);
    let dir = tempfile::tempdir().unwrap();

    let store = wait(Store::load_from(&host::env(), &path(&dir), &OPTIONS, &mut stream.as_slice()))
        .unwrap();

    assert_eq!(dump(&store), stream);
}

#[test]
fn cut_or_altered_snapshot_streams_are_refused_and_change_nothing() {
    let source = big_history();
    let target = history();
    let stream = dump(&source.store);
    let before = target.store.read().unwrap().state_hash().unwrap();
    let step = stream.len() / 41;

    let mut altered: Vec<Vec<u8>> =
        (0..stream.len()).step_by(step).map(|cut| stream[..cut].to_vec()).collect();
    altered.extend((0..stream.len()).step_by(step).map(|at| {
        let mut copy = stream.clone();
        copy[at] ^= 0x10;
        copy
    }));

    for (case, bad) in altered.iter().enumerate() {
        let error = wait(target.store.restore(&mut bad.as_slice())).unwrap_err();
        assert!(matches!(error, StoreError::Stream(_)), "case {case}: {error}");
        assert_eq!(target.store.read().unwrap().state_hash().unwrap(), before, "case {case}");
    }
    assert_eq!(leftovers(&target.dir), Vec::<PathBuf>::new());
    put(&target.store, "a", "still writable");
}

#[test]
fn half_built_file_of_an_earlier_run_is_removed() {
    let Fixture { store, dir } = history();
    drop(store);
    let leftover = dir.path().join("state.redb.incoming");
    std::fs::write(&leftover, b"half").unwrap();

    let store = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap();

    assert!(!leftover.exists());
    assert_eq!(value_at(&store, "a", 6).unwrap(), "3");
}

fn units(store: &Store) -> Vec<Bytes> {
    let mut stream = store.read().unwrap().into_stream();
    let mut units = Vec::new();
    while let Some(unit) = stream.next_unit().unwrap() {
        units.push(unit);
    }
    units
}

#[test]
fn snapshot_is_transferred_unit_by_unit_while_both_stores_accept_writes() {
    let (source, target) = (big_history(), history());
    let whole = dump(&source.store);
    let units = units(&source.store);
    assert_eq!(units.concat(), whole, "the stream is the same, wherever it is cut");
    assert!(4 < units.len(), "{} units", units.len());

    let mut receiving = target.store.receive().unwrap().unwrap();
    assert!(target.store.receive().unwrap().is_none(), "only one snapshot is received at a time");
    for unit in &units {
        assert!(!receiving.has_ended());
        receiving.take(unit).unwrap();
        put(&target.store, "meanwhile", "written");
    }
    assert!(receiving.has_ended());
    let received = wait(receiving.finish()).unwrap();
    put(&target.store, "meanwhile", "written once more");
    wait(target.store.defragment()).unwrap();
    wait(target.store.adopt(received)).unwrap();

    assert_eq!(dump(&target.store), whole);
    assert_eq!(leftovers(&target.dir), Vec::<PathBuf>::new());
    put(&target.store, "a", "goes on");
    let Fixture { store, dir } = target;
    drop(store);
    let reopened = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap();
    assert_eq!(value_at(&reopened, "a", 207).unwrap(), "goes on");
}

#[test]
fn snapshot_that_ends_early_or_is_not_adopted_leaves_nothing() {
    let (source, target) = (big_history(), history());
    let before = dump(&target.store);
    let units = units(&source.store);

    let mut cut = target.store.receive().unwrap().unwrap();
    for unit in &units[..units.len() - 1] {
        cut.take(unit).unwrap();
    }
    assert!(matches!(wait(cut.finish()), Err(StoreError::Stream(_))));

    let mut altered = target.store.receive().unwrap().unwrap();
    altered.take(&units[0]).unwrap();
    let long = [units[1].as_ref(), b"more"].concat();
    assert!(matches!(altered.take(&long), Err(StoreError::Stream(_))));
    assert!(
        matches!(altered.take(&units[1]), Err(StoreError::Stream(_))),
        "no unit is accepted after an error"
    );
    drop(altered);

    let mut whole = target.store.receive().unwrap().unwrap();
    units.iter().for_each(|unit| whole.take(unit).unwrap());
    assert!(whole.take(&units[1]).is_err(), "no unit is accepted after the end");
    drop(whole);
    let mut whole = target.store.receive().unwrap().unwrap();
    units.iter().for_each(|unit| whole.take(unit).unwrap());
    drop(wait(whole.finish()).unwrap());

    assert_eq!(leftovers(&target.dir), Vec::<PathBuf>::new());
    assert_eq!(dump(&target.store), before);
    assert!(target.store.receive().unwrap().is_some());
}

#[test]
fn defragmentation_shrinks_the_file_and_changes_no_record() {
    let Fixture { store, dir } = big_history();
    let revision = store.read().unwrap().revision().get();
    compact(&store, revision).unwrap();
    wait(store.checkpoint().unwrap().durable()).unwrap();
    let before = (store.size().unwrap(), store.read().unwrap().state_hash().unwrap());
    let file_len = || std::fs::metadata(path(&dir)).unwrap().len();
    let len_before = file_len();
    let reader = store.read().unwrap();

    let after = wait(store.defragment()).unwrap();

    assert!(after.total < before.0.total, "{after:?} after {before:?}");
    assert_eq!(after.in_use, before.0.in_use);
    assert!(file_len() < len_before, "{} after {len_before}", file_len());
    assert_eq!(store.read().unwrap().state_hash().unwrap(), before.1);
    assert_eq!(reader.state_hash().unwrap(), before.1);
    put(&store, "a", "goes on");
}
