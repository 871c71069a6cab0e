//! Tests that a store on a corrupted card returns either correct data or an error.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::FutureExt;
use redb::ReadableTable;

use super::format::RevisionPosition;
use super::tests::wait;
use super::*;
use k3s_server_base::env::{Disk, Env, host};
use k3s_server_base::testkit::FaultDisk;
use k3s_server_base::testkit::disk::FailureMode::Eio;
use k3s_server_base::testkit::disk::{DiskOperation, Fault as DiskFault};

pub(super) const MIB: u64 = 1 << 20;

pub(super) fn state() -> PathBuf {
    PathBuf::from("db/state.redb")
}

pub(super) fn options(drain: DrainOn) -> StoreOptions {
    StoreOptions { cache_bytes: 128 << 10, drain }
}

pub(super) fn put(store: &Store, key: &str, value: &[u8]) {
    store
        .write(|txn| {
            txn.put(&Bytes::copy_from_slice(key.as_bytes()), &Bytes::copy_from_slice(value), 0)?;
            txn.end_revision();
            Ok(())
        })
        .unwrap();
}

/// The results of all reads of a store, and its whole state.
#[derive(Debug, PartialEq)]
struct Everything {
    kvs: Vec<KeyValue>,
    events: Vec<RevisionEvents>,
    hash: StateHash,
    kv_hash: KvHash,
}

fn read_everything(store: &Store) -> Result<Everything, StoreError> {
    let read = store.read()?;
    let all = KeyRange::From(Bytes::new());
    Ok(Everything {
        kvs: read.scan(&all, read.revision(), None)?.kvs,
        events: read.events(Revision::new(0), None, usize::MAX)?.0,
        hash: read.state_hash()?,
        kv_hash: read.hash_kv(None)?.unwrap(),
    })
}

/// Returns every offset of `pattern` in the file. Stale pages may contain it too.
fn find(file: &[u8], pattern: &[u8]) -> Vec<usize> {
    let windows = file.windows(pattern.len()).enumerate();
    windows.filter(|(_, window)| *window == pattern).map(|(at, _)| at).collect()
}

#[test]
fn bit_flip_on_the_card_is_reported_once_with_its_offset() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let open = || Store::open(&host::env(), &path, &options(DrainOn::Thread)).unwrap();
    let store = open();
    (0..100).for_each(|n| put(&store, &format!("key{n}"), &[n; 3_000]));
    put(&store, "rotten", b"a value nobody else has");
    wait(store.close()).unwrap();
    let store = open();
    let failed = store.failed();
    let mut file = std::fs::read(&path).unwrap();
    let places = find(&file, b"a value nobody else has");
    places.iter().for_each(|at| file[*at] ^= 4);
    std::fs::write(&path, &file).unwrap();

    let read = || store.read().and_then(|read| read.get(b"rotten", None));
    let error = read().unwrap_err();
    let later = read().unwrap_err();

    assert!(error.is_damage(), "{error}");
    assert_eq!(later.to_string(), error.to_string());
    let failure = wait(failed);
    let BackendFailure::Damaged(damage) = &failure else { panic!("{failure}") };
    assert!(
        places.iter().any(|at| (0..4096).contains(&(*at as i64 - damage.offset as i64))),
        "{damage} of {places:?}"
    );
    assert_eq!(failure.to_string(), error.to_string());
    assert!(store.write(|txn| txn.set_membership(b"x")).unwrap_err().is_damage());
}

/// The card holds the correct data, and only the page cache is corrupt.
#[tokio::test]
async fn bad_page_in_the_cache_is_read_again_from_the_card() {
    let disk = FaultDisk::with_dir(Path::new("/db"));
    let env = disk.env();
    let path = Path::new("/db/state.redb");
    let open = || Store::open(&env, path, &options(DrainOn::Task)).unwrap();
    let store = open();
    (0..200).for_each(|n| put(&store, &format!("key{n}"), &[n; 3_000]));
    let before = read_everything(&store).unwrap();
    store.close().await.unwrap();
    let blocks = || 1..disk.content(path).unwrap().len() as u64 / 4096;

    let store = open();
    blocks().for_each(|block| disk.flip_cached(path, block * 4096 + 77, 3));
    assert_eq!(read_everything(&store).unwrap(), before);
    // Every cached read is corrupt, while every read from the card is correct.
    disk.fail(DiskFault {
        only: |kind| kind == DiskOperation::Read,
        ..DiskFault::permanent(1, Eio)
    });
    store.close().await.unwrap();
    disk.restart();
    let store = open();
    disk.fail(DiskFault {
        only: |kind| kind == DiskOperation::Read,
        ..DiskFault::permanent(1, Eio)
    });
    assert_eq!(read_everything(&store).unwrap(), before);
    assert!(disk.has_failed());

    // Corruption on the card itself is reported as damage.
    disk.heal();
    store.close().await.unwrap();
    blocks().for_each(|block| disk.flip(path, block * 4096 + 77, 3));
    disk.restart();
    let found =
        Store::open(&env, path, &options(DrainOn::Task)).and_then(|store| read_everything(&store));
    assert!(found.unwrap_err().is_damage());
}

#[tokio::test]
async fn invalid_record_is_reported_by_readers_and_by_the_writer() {
    for by_writer in [false, true] {
        let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
        let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
        put(&store, "a", b"1");
        let failed = store.failed();
        store
            .write(|txn| {
                let mut record = txn.cur.get(b"a".as_slice())?.unwrap().value().to_vec();
                record[9] ^= 1;
                txn.cur.insert(b"a".as_slice(), record.as_slice())?;
                Ok(())
            })
            .unwrap();

        let error = if by_writer {
            store.write(|txn| txn.put(&Bytes::from("a"), &Bytes::from("2"), 0)).unwrap_err()
        } else {
            store.read().unwrap().get(b"a", None).unwrap_err()
        };

        assert!(error.is_damage(), "{error}");
        let failure = failed.await;
        assert!(matches!(failure, BackendFailure::Record { table: "cur", .. }), "{failure}");
        assert_eq!(failure.to_string(), error.to_string());
    }
}

#[tokio::test]
async fn damage_in_a_replaced_file_concerns_only_its_readers() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    put(&store, "a", b"1");
    let failed = store.failed();
    store
        .write(|txn| {
            txn.rev.remove(&RevisionPosition::new(2, 0).to_key())?;
            Ok(())
        })
        .unwrap();
    let old_reader = store.read().unwrap();
    let whole = Store::open(&disk.env(), Path::new("db/other"), &options(DrainOn::Task)).unwrap();
    put(&whole, "a", b"1");
    let mut stream = Vec::new();
    whole.dump(&mut stream).unwrap();

    store.restore(&mut stream.as_slice()).await.unwrap();

    assert!(old_reader.get(b"a", None).unwrap_err().is_damage());
    drop(old_reader);
    assert_eq!(store.read().unwrap().get(b"a", None).unwrap().unwrap().value, "1");
    assert!(failed.now_or_never().is_none(), "the new file was blamed for the old one");
}

#[tokio::test]
async fn failure_of_the_new_file_reaches_subscribers_from_before_the_replacement() {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    put(&store, "a", b"1");
    let failed = store.failed();
    store.defragment().await.unwrap();

    store
        .write(|txn| {
            txn.rev.remove(&RevisionPosition::new(2, 0).to_key())?;
            Ok(())
        })
        .unwrap();
    store.read().unwrap().get(b"a", None).unwrap_err();

    assert_eq!(failed.await.fault(), FailureKind::Damaged);
}

fn open_and_read(env: &Env) -> Result<Everything, StoreError> {
    let store = Store::open(env, &state(), &options(DrainOn::Task))?;
    read_everything(&store)
}

/// Returns a disk with a small, cleanly closed store that has all kinds of records.
async fn small_state() -> FaultDisk {
    let disk = FaultDisk::sparse(Path::new("db"), 64 * MIB);
    let store = Store::open(&disk.env(), &state(), &options(DrainOn::Task)).unwrap();
    let lease = LeaseRecord { id: LeaseId::new(7), ttl_secs: 60, remaining_secs: 0 };
    store
        .write(|txn| {
            txn.set_lease(&lease)?;
            txn.raise_alarm(k3s_server_base::types::NodeId::new(1), 1)?;
            txn.set_membership(b"one node")?;
            for n in 0..20_u8 {
                let key = Bytes::from(format!("key{}", n % 6));
                txn.put(&key, &Bytes::from(vec![n; 700]), i64::from(n % 2) * 7)?;
                txn.end_revision();
            }
            Ok(())
        })
        .unwrap();
    store.close().await.unwrap();
    disk
}

/// Selects the bits to flip: several in each used block, and one in each other block.
fn bits(bytes: &[u8]) -> Vec<usize> {
    let zeros = |block: &[u8]| block.iter().all(|byte| *byte == 0);
    let mut bits = Vec::new();
    for (block, content) in bytes.chunks(4096).enumerate() {
        let step = if zeros(content) { 32_768 } else { 499 };
        bits.extend((0..4096 * 8).step_by(step).map(|bit| block * 4096 * 8 + bit));
    }
    bits
}

#[tokio::test]
async fn no_flipped_bit_of_any_file_is_served() {
    let pristine = small_state().await;
    let expected = open_and_read(&pristine.fork().env()).unwrap();
    let (mut flips, mut refused) = (0_u32, 0_u32);
    for name in pristine.list(Path::new("db")).unwrap() {
        for bit in bits(&pristine.content(&name).unwrap()) {
            let disk = pristine.fork();
            disk.flip(&name, bit as u64 / 8, (bit % 8).try_into().unwrap());
            let env = disk.env();
            let found = std::panic::catch_unwind(AssertUnwindSafe(|| open_and_read(&env)));
            let what = format!("bit {bit} of {}", name.display());
            match found.unwrap_or_else(|_| panic!("{what}: panicked")) {
                Ok(found) => assert!(found == expected, "{what}: wrong data was served"),
                Err(error) => {
                    assert!(error.is_damage(), "{what}: {error}");
                    refused += 1;
                }
            }
            flips += 1;
            tokio::task::yield_now().await;
        }
    }
    // The map has a second copy, while damage to a block that redb reads is an error.
    assert!(100 < refused && refused < flips, "{refused} of {flips} refused");
}
