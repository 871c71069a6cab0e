//! Tests that the key-value hash matches etcd's, and is the same on every server.

use super::*;

/// The numbers were returned by a real etcd for the same requests.
#[test]
fn hash_kv_equals_that_of_an_etcd_compacted_at_the_same_revision() {
    let empty = fixture();
    let Fixture { store, .. } = history();
    let hash = |store: &Store| store.read().unwrap().hash_kv(None).unwrap().unwrap();

    assert_eq!(hash(&empty.store), (1_084_519_789, revision(-1), revision(1)));
    compact(&store, 5).unwrap();
    assert_eq!(hash(&store), (168_415_639, revision(5), revision(6)));
    compact(&store, 6).unwrap();
    assert_eq!(hash(&store), (168_415_639, revision(6), revision(6)));
}

/// The stores have compacted in steps, at once, partly, and not at all.
#[test]
fn hash_kv_does_not_depend_on_when_or_how_a_store_compacted() {
    let stores: [Fixture; 4] = std::array::from_fn(|_| fixture());
    let mut random = Random::new(3);
    for at in 2..=60 {
        let (key, removes) = (format!("k{}", random.below(6)), random.percent(30));
        for (nth, Fixture { store, .. }) in stores.iter().enumerate() {
            // This creates a revision whether or not the key exists.
            if !removes || delete(store, &key) == 0 {
                put(store, &key, &format!("value {at}"));
            }
            if nth == 0 && at % 7 == 0 {
                compact(store, at - 3).unwrap();
            }
        }
    }
    compact(&stores[0].store, 53).unwrap_err();
    compact(&stores[1].store, 53).unwrap();
    compact(&stores[2].store, 20).unwrap();

    let hash = |fixture: &Fixture, at| {
        fixture.store.read().unwrap().hash_kv(Some(revision(at))).unwrap().map(|found| found.0)
    };
    for at in 53..=60 {
        let hashes: Vec<_> = stores.iter().map(|fixture| hash(fixture, at).unwrap()).collect();
        assert!(hashes.iter().all(|one| *one == hashes[0]), "at {at}: {hashes:?}");
        assert_ne!(hash(&stores[3], at - 1), hash(&stores[3], at), "at {at}");
    }
    assert_eq!(hash(&stores[1], 52), Err(RevisionError::Compacted(revision(53))));
    assert_eq!(hash(&stores[2], 52), hash(&stores[3], 52));
}

#[test]
fn hash_kv_at_a_revision_does_not_depend_on_what_came_later() {
    let Fixture { store, .. } = history();
    let before = store.read().unwrap().hash_kv(None).unwrap();

    put(&store, "d", "5");
    let read = store.read().unwrap();

    assert_eq!(read.hash_kv(Some(revision(6))).unwrap(), before);
    assert_ne!(read.hash_kv(None).unwrap(), before);
    assert_eq!(read.hash_kv(Some(revision(8))).unwrap(), Err(RevisionError::Future));
}
