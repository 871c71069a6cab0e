//! Requests that their client cancels between two steps.

use std::time::Duration;

use k3s_server::proto::etcdserverpb as pb;
use k3s_server::proto::node::admin_client::AdminClient;
use k3s_server::proto::node::{ChangeFlagRequest, FlagsRequest};
use pb::kv_client::KvClient;

use crate::support::cluster::Cluster;
use crate::support::events::EventId;
use crate::support::machine::until;

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_although_the_write_that_exceeded_the_quota_was_cancelled() {
    let mut cluster = Cluster::of(2, "etcd-arg: [quota-backend-bytes=16777216]\n");
    let leader = cluster.leader();
    cluster.machines.swap(0, leader);
    let [leader, follower] = &mut cluster.machines[..] else { unreachable!() };
    let mut kv = KvClient::new(leader.channel().await);
    let value = vec![0; 1_450_000].into();
    let put = pb::PutRequest { key: "large".into(), value, ..Default::default() };
    let mut revision = 0;
    for _ in 0..11 {
        revision = kv.put(put.clone()).await.unwrap().into_inner().header.unwrap().revision;
    }

    follower.pause();
    let cancelled = tokio::time::timeout(Duration::from_secs(1), kv.put(put.clone())).await;
    assert!(cancelled.is_err(), "{cancelled:?}");
    // This call follows the cancellation on the same connection.
    let read = pb::RangeRequest { key: "none".into(), serializable: true, ..Default::default() };
    kv.range(read).await.unwrap();
    follower.resume();
    // On a slow machine, the first write may have been cancelled before it arrived.
    until("the quorum is back", || leader.kv().value("none").is_ok());
    kv.put(put).await.unwrap_err();
    leader.wait_for_with(EventId::AlarmRaised, &["alarm=NOSPACE"]);
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();

    until("writes resume", || leader.kv().put("a", "b").is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_change_of_a_flag_is_finished_and_logged() {
    let mut cluster = Cluster::of(2, "");
    let [server, other] = &mut cluster.machines[..] else { unreachable!() };
    let mut admin = AdminClient::new(server.channel().await);
    let mut changing = admin.clone();
    let change = ChangeFlagRequest { flag: "disable".into(), value: "traefik".into() };
    // These calls need no quorum, and let the server catch up with the connection.
    let mut round_trips = async || {
        for _ in 0..10 {
            admin.flags(FlagsRequest { local: true }).await.unwrap();
        }
    };

    other.pause();
    tokio::select! {
        changed = changing.change_flag(change) => panic!("no quorum, but {changed:?}"),
        () = round_trips() => {}
    }
    round_trips().await;
    other.resume();

    server.wait_for_with(EventId::FlagChanged, &["value_cluster=traefik"]);
}
