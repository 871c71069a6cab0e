//! Tests replacing the state file while it is still in use.

use std::path::Path;

use futures_util::FutureExt;
use redb::StorageBackend;

use super::backend::{self, Backend};
use super::damage_tests::{MIB, options, put, state};
use super::*;
use k3s_server_base::env::Disk;
use k3s_server_base::testkit::FaultDisk;
use k3s_server_base::testkit::disk::DiskOperation;

/// The old engine still has writes to do after its name was given to another file.
#[test]
fn file_that_was_replaced_is_never_written_under_its_old_name() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let env = disk.env();
    let open = |path: &Path| {
        let (backend, drain) =
            Backend::open(&env, path, backend::BackendOptions::default()).unwrap();
        (backend, drain.spawn_thread().unwrap())
    };
    let write = |backend: &Backend, rounds: u8| {
        for round in 0..rounds {
            backend.write(0, &[round; 4096]).unwrap();
            backend.sync_data().unwrap();
        }
    };
    let incoming = Path::new("db/state.redb.incoming");
    let (old, old_drain) = open(&state());
    write(&old, 3);
    let (new, new_drain) = open(incoming);
    write(&new, 3);
    new.close().unwrap();
    new_drain.join().unwrap().unwrap();
    backend::install(&env, incoming, &state()).unwrap();
    let files = || {
        let names = disk.list(Path::new("db")).unwrap();
        names.into_iter().map(|name| (disk.content(&name).unwrap(), name)).collect::<Vec<_>>()
    };
    let installed = files();

    // More records than fit into the map, twice over.
    write(&old, 200);
    old.close().unwrap();
    old_drain.join().unwrap().unwrap();

    assert_eq!(installed.len(), 1);
    assert!(files() == installed, "the new file's bytes were changed");
}

#[tokio::test]
async fn write_that_overtakes_a_replacement_is_not_lost() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    put(&store, "a", b"1");
    let mut stream = Vec::new();
    store.dump(&mut stream).unwrap();

    struct Meddling<'a>(&'a [u8], Store);
    impl std::io::Read for Meddling<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            put(&self.1, "b", b"2");
            self.0.read(buffer)
        }
    }
    let mut input = Meddling(&stream, store.clone());
    let error = store.restore(&mut input).await.unwrap_err();

    assert!(matches!(error, StoreError::Overtaken), "{error}");
    assert!(store.read().unwrap().get(b"b", None).unwrap().is_some());
    put(&store, "c", b"3");
    store.restore(&mut stream.as_slice()).await.unwrap();
    assert!(store.read().unwrap().get(b"c", None).unwrap().is_none());
}

/// A lazy write is dropped in favour of a snapshot that contains it. The reader arrives after the
/// snapshot was renamed into place, but before the store has opened it.
#[tokio::test]
async fn reader_during_a_replacement_misses_no_write() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    let peers_disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let peer = Store::open(&peers_disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    for key in ["a", "b", "c", "d", "e"] {
        put(&peer, key, b"1");
        let mut stream = Vec::new();
        peer.dump(&mut stream).unwrap();
        // The first lazy write after a read is committed at once.
        store.write_lazily(|_| Ok(())).unwrap();
        let write = store.write_lazily(|txn| {
            txn.put(&key.into(), &"1".into(), 0)?;
            txn.end_revision();
            Ok(())
        });
        write.unwrap();

        let renames = |disk: &FaultDisk| disk.operations(|it| it == DiskOperation::Rename);
        let (before, seen, reading) = (renames(&disk), disk.clone(), store.clone());
        let reader = std::thread::spawn(move || {
            while renames(&seen) == before {
                std::thread::yield_now();
            }
            reading.read().unwrap().get(key.as_bytes(), None).unwrap()
        });
        store.restore(&mut stream.as_slice()).await.unwrap();
        assert!(reader.join().unwrap().is_some(), "{key}");
    }
}

#[tokio::test]
async fn concurrent_replacements_run_in_sequence() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    put(&store, "a", b"1");

    let (first, second) = tokio::join!(store.defragment(), store.defragment());

    first.unwrap();
    second.unwrap();
    assert!(store.read().unwrap().get(b"a", None).unwrap().is_some());
}

#[tokio::test]
async fn close_waits_for_readers_but_makes_the_data_durable_first() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    put(&store, "a", b"1");
    let reader = store.read().unwrap();
    let failed = store.failed();

    let closing = store.clone();
    let closing = tokio::spawn(async move { closing.close().await });
    while !store.is_closed() {
        tokio::task::yield_now().await;
    }
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }

    assert!(!closing.is_finished(), "the store closed while a reader was active");
    assert!(matches!(store.write(|_| Ok(())), Err(StoreError::Closed)));
    assert_eq!(reader.get(b"a", None).unwrap().unwrap().value, "1");
    let image = Store::open(&disk.fork().env(), &state(), &options(DrainOn::Task)).unwrap();
    assert!(image.read().unwrap().get(b"a", None).unwrap().is_some());
    drop(reader);
    closing.await.unwrap().unwrap();
    assert!(matches!(store.close().await, Err(StoreError::Closed)));
    assert!(failed.now_or_never().is_none(), "a clean close was reported as a failure");
}
