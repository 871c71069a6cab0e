//! Many more small writes than a server admits, while none of them can be committed.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k3s_server::limits::{CONCURRENT_STREAMS_MAX, MEMORY_MAX};
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::raft::SMALL_WRITES_MAX;
use pb::kv_client::KvClient;

use crate::support::cluster::Cluster;
use crate::support::load::alone;
use crate::support::machine::until;

const CONNECTIONS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
async fn small_writes_above_the_limit_are_refused_while_the_others_wait_for_a_quorum() {
    alone();
    let mut cluster = Cluster::of(2, "");
    let leader = cluster.leader();
    cluster.machines.swap(0, leader);
    let [leader, follower] = &mut cluster.machines[..] else { unreachable!() };
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(KvClient::new(leader.channel().await));
    }

    follower.pause();
    let mut puts = FuturesUnordered::new();
    for client in &clients {
        for _ in 0..CONCURRENT_STREAMS_MAX {
            let mut client = client.clone();
            let put = pb::PutRequest { key: "small".into(), ..Default::default() };
            puts.push(async move { client.put(put).await });
        }
    }

    // The others end at their timeout, which on a slow machine frees slots for later ones.
    let mut refused = 0;
    let mut rss_kib = 0;
    while let Some(result) = puts.next().await {
        if result.unwrap_err().message() == "etcdserver: too many requests" {
            refused += 1;
        }
        if puts.len() == SMALL_WRITES_MAX {
            rss_kib = leader.usage().rss_kib;
        }
    }
    let sent = CONNECTIONS * CONCURRENT_STREAMS_MAX as usize;
    assert!((1..=sent - SMALL_WRITES_MAX).contains(&refused), "{refused} of {sent} were refused");
    assert!(rss_kib * 1024 < MEMORY_MAX / 2, "{rss_kib} KiB");

    follower.resume();
    until("writes resume", || leader.kv().put("a", "b").is_ok());
}
