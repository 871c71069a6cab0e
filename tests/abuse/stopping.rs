//! Calls that never end by themselves must not delay the server's shutdown.

use std::time::{Duration, Instant};

use k3s_server::proto::etcdserverpb as pb;
use k3s_server::proto::node::admin_client::AdminClient;
use k3s_server::proto::node::backups_request::Operation;
use k3s_server::proto::node::{BackupsRequest, SaveBackup};
use k3s_server::proto::v3electionpb::election_client::ElectionClient;
use k3s_server::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use k3s_server::proto::v3lockpb::LockRequest;
use k3s_server::proto::v3lockpb::lock_client::LockClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::host::Host;
use crate::support::client;
use crate::support::load::alone;

/// The limit is shorter than the server's grace period for running calls, so the test fails if any
/// call uses that period.
const STOP_MAX: Duration = Duration::from_millis(1_400);

fn ended(status: &Status, what: &str) {
    // This status makes a client fail over to another member.
    assert_eq!(status.code(), Code::Unavailable, "{what}: {status}");
    assert_eq!(status.message(), "etcdserver: server stopped", "{what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_and_waiting_calls_end_when_the_server_begins_to_stop() {
    alone();
    let host = Host::plain().await;
    let channel = client::channel(host.endpoint()).await.unwrap();
    let mut leases = LeaseClient::new(channel.clone());
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    leases.lease_grant(grant).await.unwrap();

    let (alive, renewals) = mpsc::channel(1);
    let renewed = leases.lease_keep_alive(ReceiverStream::new(renewals)).await.unwrap();
    let mut renewed = renewed.into_inner();
    alive.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    assert_eq!(renewed.next().await.unwrap().unwrap().ttl, 600);

    let (watch, requests) = mpsc::channel(1);
    let mut watches = WatchClient::new(channel.clone());
    let watched = watches.watch(ReceiverStream::new(requests)).await.unwrap();
    let mut watched = watched.into_inner();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    watch.send(create).await.unwrap();
    assert!(watched.next().await.unwrap().unwrap().created);

    let mut elections = ElectionClient::new(channel.clone());
    let campaign =
        |lease| CampaignRequest { name: "e".into(), lease, value: format!("{lease}").into() };
    elections.campaign(campaign(7)).await.unwrap();
    let observed = elections.observe(LeaderRequest { name: "e".into() }).await.unwrap();
    let mut observed = observed.into_inner();
    assert_eq!(observed.next().await.unwrap().unwrap().kv.unwrap().value, "7");
    let mut second = elections.clone();
    let campaigning = tokio::spawn(async move { second.campaign(campaign(0)).await });

    let mut locks = LockClient::new(channel.clone());
    let lock = |lease| LockRequest { name: "l".into(), lease };
    locks.lock(lock(7)).await.unwrap();
    let waiting = tokio::spawn(async move { locks.lock(lock(0)).await });
    // Wait until the second campaign and the second lock are queued.
    let queued = |queue: &'static str| pb::RangeRequest {
        key: format!("{queue}/").into(),
        range_end: format!("{queue}0").into(),
        count_only: true,
        ..Default::default()
    };
    for queue in ["e", "l"] {
        while host.kv().range(queued(queue)).await.unwrap().into_inner().count < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    let start = Instant::now();
    host.stops().await;
    let took = start.elapsed();

    assert!(took < STOP_MAX, "stopping took {took:?}");
    ended(&renewed.next().await.unwrap().unwrap_err(), "renewals");
    ended(&watched.next().await.unwrap().unwrap_err(), "a watch");
    for (answer, what) in [
        (observed.next().await.unwrap().map(drop), "an observer"),
        (campaigning.await.unwrap().map(drop), "a campaign"),
        (waiting.await.unwrap().map(drop), "a lock"),
    ] {
        // As in etcd, these services use an internal client, which passes on the text but not the
        // code.
        let status = answer.unwrap_err();
        assert_eq!(status.message(), "etcdserver: server stopped", "{what}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_during_a_backup_leaves_no_partial_file() {
    let mut host = Host::with_tls().await;
    // Random data is slow to compress.
    let mut value = vec![0; 1 << 20];
    getrandom::fill(&mut value).unwrap();
    for key in 0..64 {
        host.write(key.to_string(), value.clone()).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let files = || std::fs::read_dir(dir.path()).unwrap().count();
    let save = SaveBackup { compress: Some(true), ..Default::default() };
    let request = BackupsRequest {
        operation: Some(Operation::Save(save)),
        dir: dir.path().display().to_string(),
        ..Default::default()
    };
    let mut admin = AdminClient::new(host.channel());
    let saving = tokio::spawn(async move { admin.backups(request).await });
    while files() == 0 && !saving.is_finished() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    host.stops().await;

    // The server saves its state before it stops, and on a slow disk the backup may finish first.
    match saving.await.unwrap() {
        Ok(_) => assert_eq!(files(), 1),
        Err(status) => assert_eq!(files(), 0, "{status}"),
    }
}
