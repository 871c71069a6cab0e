//! Tests that corrupted records cause an error and are never served.

use super::*;

#[test]
fn file_of_a_newer_release_is_rejected_but_not_reported_as_damaged() {
    let Fixture { store, dir } = history();
    store
        .write(|txn| {
            let record = format::encode_file_version(2);
            txn.meta.insert(format::FORMAT_KEY, record.as_slice())?;
            Ok(())
        })
        .unwrap();
    drop(store);

    let error = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap_err();

    assert!(matches!(error, StoreError::Format { found: 2, supported: 1 }), "{error}");
}

#[test]
fn file_that_is_not_a_state_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(path(&dir), vec![0x5a; 8192]).unwrap();

    assert!(Store::open(&host::env(), &path(&dir), &OPTIONS).is_err());
}

/// Runs every kind of read, and fails if any of them does.
fn read_everything(store: &Store) -> Result<Vec<KeyValue>, StoreError> {
    let read = store.read()?;
    let mut found = Vec::new();
    for at in 1..=read.revision().get() {
        found.extend(read.scan(&KeyRange::From(bytes("a")), revision(at), None)?.kvs);
    }
    read.events(revision(0), None, usize::MAX)?;
    read.hash_kv(None)?.ok();
    Ok(found)
}

fn rewrite_rev(store: &Store, at: RevisionPosition, change: impl FnOnce(&mut Vec<u8>)) {
    store
        .write(|txn| {
            let mut record = txn.rev.get(&at.to_key())?.unwrap().value().to_vec();
            change(&mut record);
            txn.rev.insert(&at.to_key(), record.as_slice())?;
            Ok(())
        })
        .unwrap();
}

fn assert_damaged(error: &StoreError) {
    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
}

#[test]
fn flipped_bits_in_stored_records_are_reported_and_never_served() {
    let whole = read_everything(&history().store).unwrap();
    for at in 2..=6 {
        let position = RevisionPosition::new(at, 0);
        let len = {
            let Fixture { store, .. } = history();
            let read = store.read().unwrap();
            read.rev.get(&position.to_key()).unwrap().unwrap().value().len()
        };
        let Fixture { store, .. } = history();
        for bit in (0..len * 8).step_by(5) {
            rewrite_rev(&store, position, |record| record[bit / 8] ^= 1 << (bit % 8));
            assert_damaged(&read_everything(&store).unwrap_err());
            assert_damaged(&store.dump(&mut std::io::sink()).unwrap_err());
            rewrite_rev(&store, position, |record| record[bit / 8] ^= 1 << (bit % 8));
        }
        assert_eq!(read_everything(&store).unwrap(), whole);
    }
}

#[test]
fn records_in_the_wrong_place_are_damage() {
    let Fixture { store, .. } = history();
    let stolen = {
        let read = store.read().unwrap();
        read.rev.get(&RevisionPosition::new(6, 0).to_key()).unwrap().unwrap().value().to_vec()
    };
    rewrite_rev(&store, RevisionPosition::new(4, 0), |record| *record = stolen);
    assert_damaged(&store.read().unwrap().get(b"a", None).unwrap_err());

    let Fixture { store, .. } = history();
    store
        .write(|txn| {
            let other = txn.cur.get(b"c".as_slice())?.unwrap().value().to_vec();
            txn.cur.insert(b"a".as_slice(), other.as_slice())?;
            Ok(())
        })
        .unwrap();
    assert_damaged(&store.read().unwrap().get(b"a", None).unwrap_err());
    assert_damaged(&store.write(|txn| txn.put(&bytes("a"), &bytes("x"), 0)).unwrap_err());
}

#[test]
fn missing_records_are_damage_and_not_absence() {
    for missing in [2, 3, 4] {
        let Fixture { store, .. } = history();
        store
            .write(|txn| {
                txn.rev.remove(&RevisionPosition::new(missing, 0).to_key())?;
                Ok(())
            })
            .unwrap();
        assert_damaged(&read_everything(&store).unwrap_err());
    }
}

#[test]
fn search_for_the_changes_of_a_key_reports_a_missing_record() {
    for missing in [2, 4] {
        let Fixture { store, .. } = history();
        let position = RevisionPosition::new(missing, 0).to_key();
        store.write(|txn| Ok(txn.rev.remove(&position).map(drop)?)).unwrap();

        let range = KeyRange::One(bytes("a"));
        let read = store.read().unwrap().changes_in(&range, revision(2), usize::MAX, &mut |_| {
            Ok(std::ops::ControlFlow::Continue(()))
        });

        assert_damaged(&read.unwrap_err());
    }
}

#[test]
fn a_key_index_that_disagrees_with_history_is_damage() {
    let Fixture { store, .. } = history();
    store
        .write(|txn| {
            let stale = CurRecord {
                at: RevisionPosition::new(4, 0),
                tombstone: false,
                create: 2,
                version: 1,
                lease: 0,
            };
            txn.cur.insert(b"a".as_slice(), stale.encode(b"a").as_slice())?;
            Ok(())
        })
        .unwrap();

    assert_damaged(&store.read().unwrap().get(b"a", None).unwrap_err());
}

#[test]
fn a_link_that_leads_forward_is_damage_and_not_an_endless_walk() {
    let Fixture { store, .. } = history();
    let at = RevisionPosition::new(4, 0);
    let record = RevRecord {
        tombstone: false,
        previous: Some(RevisionPosition::new(6, 0)),
        create: 2,
        version: 2,
        lease: 0,
        key: b"a",
        value: b"3",
    };
    rewrite_rev(&store, at, |bytes| record.encode(at, bytes));

    assert_damaged(&store.read().unwrap().get(b"a", Some(revision(2))).unwrap_err());
}
