//! Tests the store's guarantees for history, compaction, damage, snapshots and replacement.

use std::path::PathBuf;

use bytes::Bytes;
use redb::ReadableTable;
use tempfile::TempDir;

use super::format::{CurRecord, RevRecord, RevisionPosition};
use super::*;
use k3s_server_base::env::host;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::testkit::Random;
pub(super) use k3s_server_base::testkit::wait;
use k3s_server_base::types::{ClusterId, LogId, LogIndex, NodeId, Term};

mod compacting;
mod damage;
mod hashing;
mod reading;
mod sending;
mod writing;

const OPTIONS: StoreOptions = StoreOptions { cache_bytes: 1 << 20, drain: DrainOn::Thread };

struct Fixture {
    store: Store,
    dir: TempDir,
}

fn path(dir: &TempDir) -> PathBuf {
    dir.path().join("state.redb")
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&host::env(), &path(&dir), &OPTIONS).unwrap();
    Fixture { store, dir }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn revision(raw: i64) -> Revision {
    Revision::new(raw)
}

fn put_lease(store: &Store, key: &str, value: &str, lease: i64) {
    store
        .write(|txn| {
            txn.put(&bytes(key), &bytes(value), lease)?;
            txn.end_revision();
            Ok(())
        })
        .unwrap();
}

fn put(store: &Store, key: &str, value: &str) {
    put_lease(store, key, value, 0);
}

fn delete(store: &Store, key: &str) -> u64 {
    store
        .write(|txn| {
            let count = txn.delete_range(&KeyRange::One(bytes(key)))?;
            txn.end_revision();
            Ok(count)
        })
        .unwrap()
}

fn compact(store: &Store, to: i64) -> Result<(), RevisionError> {
    store.write(|txn| txn.compact(revision(to))).unwrap()
}

fn value_at(store: &Store, key: &str, at: i64) -> Option<String> {
    let found = store.read().unwrap().get(key.as_bytes(), Some(revision(at))).unwrap();
    found.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

fn revisions_kept(store: &Store) -> Vec<i64> {
    let read = store.read().unwrap();
    read.rev
        .range(..)
        .unwrap()
        .map(|item| RevisionPosition::from_key(item.unwrap().0.value()).main)
        .collect()
}

/// Returns a store in which `a` is written at revisions 2 and 4, `b` is written at 3 and deleted at
/// 5, and `c` is written at 6.
fn history() -> Fixture {
    let fixture = fixture();
    put(&fixture.store, "a", "1");
    put(&fixture.store, "b", "2");
    put(&fixture.store, "a", "3");
    delete(&fixture.store, "b");
    put(&fixture.store, "c", "4");
    fixture
}
