//! Tests of `quota-backend-bytes`: as much data fits as into a real etcd, and compaction frees
//! space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use etcd_client::{Client, DeleteOptions, Error};
use k3s_server::testkit::Random;

use crate::support::etcd::{Etcd, Release};
use crate::support::machine::{Machine, until};
use crate::support::{Endpoint, Options};

/// The writes that fill the store.
#[derive(Clone, Copy)]
struct Load {
    quota: u64,
    value_bytes: usize,
    /// The number of keys that are written in turn.
    keys: u64,
    /// The number of concurrent clients.
    writers: u64,
}

fn is_full(error: &Error) -> bool {
    let full = error.to_string().contains("mvcc: database space exceeded");
    assert!(full, "{error}");
    full
}

/// Writes until the quota is used up. Returns how many values fitted.
async fn fill(client: &Client, load: Load) -> u64 {
    let written = Arc::new(AtomicU64::new(0));
    let writers = (0..load.writers).map(|seed| {
        let (mut client, written) = (client.clone(), Arc::clone(&written));
        tokio::spawn(async move {
            let mut random = Random::new(seed);
            loop {
                // Random bytes, because this server compresses values and etcd does not.
                let mut value = Vec::with_capacity(load.value_bytes + 8);
                while value.len() < load.value_bytes {
                    value.extend_from_slice(&random.next_u64().to_le_bytes());
                }
                value.truncate(load.value_bytes);
                let key = format!("k{}", written.load(Ordering::Relaxed) % load.keys);
                match client.put(key, value, None).await {
                    Ok(_) => written.fetch_add(1, Ordering::Relaxed),
                    Err(error) if is_full(&error) => return,
                    Err(error) => panic!("{error}"),
                };
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    written.load(Ordering::Relaxed)
}

/// The number of values that fit under the quota.
#[derive(Debug)]
struct FillCounts {
    /// The values that an empty store accepted.
    first: u64,
    /// The share of those values that lies within the quota. etcd updates its size only every
    /// 100 ms, so a fast client exceeds its quota by an amount that depends on the machine.
    within_quota: u64,
    /// The keys that were then deleted, compacted and defragmented.
    deleted: u64,
    /// The values that fit afterwards.
    second: u64,
}

async fn fills(release: &Release, endpoint: &Endpoint, load: Load) -> FillCounts {
    let mut client = Client::connect([endpoint.url()], None).await.unwrap();
    let first = fill(&client, load).await;
    let status = client.status().await.unwrap();
    println!("{first} fit: {} bytes, {} in use", status.db_size(), status.raft_used_db_size());
    let used = u64::try_from(status.raft_used_db_size()).unwrap();
    let within_quota = first * load.quota / used.max(load.quota);
    let upper_half = DeleteOptions::new().with_range("l");
    let deleted = client.delete("k5", Some(upper_half)).await.unwrap();
    assert!(0 < deleted.deleted());
    let revision = deleted.header().unwrap().revision();
    client.compact(revision, None).await.unwrap();
    client.defragment().await.unwrap();
    let disarmed = release.etcdctl(endpoint).args(["alarm", "disarm"]).output().unwrap();
    assert!(disarmed.status.success(), "{disarmed:?}");
    let deleted = u64::try_from(deleted.deleted()).unwrap();
    FillCounts { first, within_quota, deleted, second: fill(&client, load).await }
}

fn assert_as_much_fits_as_into_etcd(load: Load) {
    let release = Release::newest();
    let settings = vec![format!("quota-backend-bytes={}", load.quota)];
    let options = Options { etcd_settings: settings, ..Default::default() };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let theirs = Etcd::start(&release, &options);
    let theirs = runtime.block_on(fills(&release, theirs.endpoint(), load));
    let ours = Machine::like_etcd(&options).started();
    let ours = runtime.block_on(fills(&release, &ours.endpoint(), load));
    println!("values of {} bytes: etcd {theirs:?}, ours {ours:?}", load.value_bytes);
    assert!(theirs.within_quota * 9 <= ours.first * 10, "less fits than into etcd");
    // etcd's file has gaps between large values and ours has none, so more may fit, up to the
    // quota.
    assert!(ours.first * load.value_bytes as u64 <= load.quota);
    // A page holds 512 KiB.
    assert!(ours.deleted * 7 <= ours.second * 10, "deleted space was not reclaimed");
}

#[test]
fn as_many_large_values_fit_under_a_quota_as_into_etcd() {
    assert_as_much_fits_as_into_etcd(Load {
        quota: 32 << 20,
        value_bytes: 500_000,
        keys: 1_000,
        writers: 1,
    });
}

#[test]
fn as_many_changes_of_few_small_keys_fit_under_a_quota_as_into_etcd() {
    assert_as_much_fits_as_into_etcd(Load {
        quota: 16 << 20,
        value_bytes: 1_024,
        keys: 100,
        writers: 16,
    });
}

/// Starts a server whose quota is used up by the history of one key, and returns the newest
/// revision.
async fn stopped_by_history(has_kubernetes: bool) -> (Machine, Client, i64) {
    let settings = vec![format!("quota-backend-bytes={}", 16 << 20)];
    let server = Machine::like_etcd(&Options { etcd_settings: settings, ..Default::default() });
    let server = server.started();
    let mut client = Client::connect([server.endpoint().url()], None).await.unwrap();
    if has_kubernetes {
        client.put("compact_rev_key", "1", None).await.unwrap();
    }
    fill(&client, Load { quota: 16 << 20, value_bytes: 500_000, keys: 1, writers: 1 }).await;
    let status = client.status().await.unwrap();
    assert!(status.errors().iter().any(|error| error.contains("NOSPACE")), "{status:?}");
    (server, client, status.header().unwrap().revision())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_a_compaction_without_defragmenting_or_disarming() {
    let (server, mut client, revision) = stopped_by_history(false).await;

    client.compact(revision, None).await.unwrap();

    until("writes resume", || server.etcdctl(&["put", "a", "b"]).0 == 0);
    let load = Load { quota: 16 << 20, value_bytes: 500_000, keys: 1, writers: 1 };
    assert!(30 <= fill(&client, load).await, "the free pages count against the quota");
}

#[tokio::test(flavor = "multi_thread")]
async fn history_that_kubernetes_can_no_longer_compact_does_not_stop_writes_for_good() {
    let (server, mut client, _) = stopped_by_history(true).await;

    until("writes resume", || server.etcdctl(&["put", "a", "b"]).0 == 0);

    assert_eq!(client.get("k0", None).await.unwrap().kvs()[0].value().len(), 500_000);
}
