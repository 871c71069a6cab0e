//! Tests the store on a card that fails permanently at its k-th operation, for every k.

use std::path::Path;

use bytes::Bytes;

use super::tests::wait;
use super::*;
use k3s_server_base::testkit::FaultDisk;
use k3s_server_base::testkit::disk::{DiskOperation, FailureMode, Fault};

/// Returns whether an operation may allocate space on the card.
fn allocates(operation: DiskOperation) -> bool {
    use DiskOperation::{Open, Rename, SetLen, Sync, Write};
    matches!(operation, Open | Rename | Write | SetLen | Sync)
}

fn write(store: &Store, keys: std::ops::Range<u32>) -> Result<(), StoreError> {
    store.write(|txn| {
        for n in keys {
            txn.put(&Bytes::from(format!("key{n}")), &Bytes::from(vec![1; 900]), 0)?;
            txn.end_revision();
        }
        Ok(())
    })
}

/// The result of one run on a failing card.
struct Run {
    before: StateHash,
    result: Result<(), StoreError>,
    /// The state that a later start on a healthy card finds.
    found: StateHash,
    survived: bool,
}

fn run(work: fn(&Store) -> Result<(), StoreError>, operations: u64) -> Run {
    let disk = FaultDisk::with_dir(Path::new("db"));
    let (env, path) = (disk.env(), Path::new("db/state.redb"));
    let options = StoreOptions { cache_bytes: 64 << 10, drain: DrainOn::Thread };
    let store = Store::open(&env, path, &options).unwrap();
    write(&store, 0..40).unwrap();
    wait(store.checkpoint().unwrap().durable()).unwrap();
    let before = store.read().unwrap().state_hash().unwrap();

    disk.fail(Fault {
        only: allocates,
        ..Fault::permanent(operations.saturating_add(1), FailureMode::Enospc)
    });
    let result = work(&store);
    let survived = !disk.has_failed();
    drop(store);
    disk.restart();

    let store = Store::open(&env, path, &options).unwrap();
    let found = store.read().unwrap().state_hash().unwrap();
    write(&store, 0..1).unwrap();
    Run { before, result, found, survived }
}

/// Runs `work` on a card that fails at operation `k`, for every `k` until the work succeeds. The
/// file must then open with the old or the new state, and with the new one if the work reported
/// success. After an error either is allowed, because the effect of a failed fsync is unknown.
fn dies_at_every_operation(work: fn(&Store) -> Result<(), StoreError>) {
    let after = run(work, u64::MAX).found;
    for k in 0.. {
        assert!(k < 2_000, "the work never ends");
        let Run { before, result, found, survived } = run(work, k);
        match &result {
            Ok(()) => assert_eq!(found, after, "{k}: the work reported success"),
            Err(error) => {
                assert!(error.is_no_space() || matches!(error, StoreError::Closed), "{k}: {error}");
                assert!(
                    found == before || found == after,
                    "{k}: neither the old nor the new state"
                );
            }
        }
        if survived {
            assert!(result.is_ok(), "{k}: {result:?}");
            return;
        }
    }
}

#[test]
fn card_that_dies_during_a_checkpoint_leaves_a_whole_state() {
    dies_at_every_operation(|store| {
        write(store, 10..60)?;
        wait(store.checkpoint()?.durable())
    });
}

#[test]
fn card_that_dies_during_a_defragmentation_leaves_a_whole_state() {
    dies_at_every_operation(|store| wait(store.defragment()).map(drop));
}

#[test]
fn card_that_dies_during_a_restore_leaves_a_whole_state() {
    dies_at_every_operation(|store| {
        let mut stream = Vec::new();
        store.dump(&mut stream)?;
        wait(store.restore(&mut stream.as_slice())).map(drop)
    });
}
