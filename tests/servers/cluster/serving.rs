//! Reads, writes, watches and leases through every member and across a leader change, and etcdctl's
//! cluster commands.

use std::time::Instant;

use etcd_client::{EventType, PutOptions, WatchOptions};

use crate::cluster::ledger::{connect, runtime};
use crate::support::cluster::Cluster;
use crate::support::machine::{LONG, until};

#[test]
fn acknowledged_write_is_read_through_every_member() {
    let cluster = Cluster::of(3, "");
    let runtime = runtime();
    let rounds = 30;
    let began = Instant::now();
    runtime.block_on(async {
        let mut clients = Vec::new();
        for machine in &cluster.machines {
            clients.push(connect(machine).await);
        }
        for round in 0..rounds {
            for writer in 0..clients.len() {
                let value = format!("{round} by {writer}");
                let put = clients[writer].put("linear", value.clone(), None).await.unwrap();
                let revision = put.header().unwrap().revision();
                for reader in &mut clients {
                    let reply = reader.get("linear", None).await.unwrap();
                    assert_eq!(reply.kvs()[0].value_str().unwrap(), value);
                    assert!(revision <= reply.header().unwrap().revision());
                }
            }
        }
    });
    println!("{} writes and {} reads in {:?}", rounds * 3, rounds * 9, began.elapsed());
}

#[test]
fn watches_and_leases_work_through_every_member_and_across_a_new_leader() {
    /// The TTL of leases that are not renewed until there is a new leader.
    const TTL: i64 = 600;
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let followers = cluster.followers();
    let runtime = runtime();
    // Connect to the members that will survive, and grant a lease through each of them.
    let (mut watches, mut keepers) = (Vec::new(), Vec::new());
    runtime.block_on(async {
        for at in &followers {
            let mut client = connect(&cluster.machines[*at]).await;
            let options = WatchOptions::new().with_prefix();
            watches.push(client.watch("seen/", Some(options)).await.unwrap());
            let lease = client.lease_grant(TTL, None).await.unwrap().id();
            let options = PutOptions::new().with_lease(lease);
            client.put(format!("leased/{at}"), "alive", Some(options)).await.unwrap();
            let (keeper, replies) = client.lease_keep_alive(lease).await.unwrap();
            keepers.push((client, lease, keeper, replies));
        }
    });
    let lapsing = cluster.machines[leader].json(&["lease", "grant", "20"])["ID"].as_i64().unwrap();
    let lease = format!("--lease={lapsing:x}");
    cluster.machines[leader].ctl(&["put", "seen/lapsing", "soon gone", &lease]);
    cluster.machines[leader].put("seen/before", "1");

    cluster.machines[leader].kill();
    let began = Instant::now();
    // A write that was forwarded to the old leader may fail, so the first write uses a key that the
    // test does not check.
    until("a write through the new leader", || {
        cluster.machines[followers[0]].kv().put("unseen", "2")
    });
    println!("written {:?} after the leader was killed", began.elapsed());
    cluster.machines[followers[0]].put("seen/after", "2");

    runtime.block_on(async {
        for (client, lease, keeper, replies) in &mut keepers {
            // The renewal goes to whichever member is the new leader.
            let before_renewal = Instant::now();
            keeper.keep_alive().await.unwrap();
            let reply = tokio::time::timeout(LONG, replies.message()).await.unwrap().unwrap();
            assert_eq!(reply.unwrap().ttl(), TTL);
            let left = client.lease_time_to_live(*lease, None).await.unwrap();
            // The remaining time is rounded down to whole seconds.
            let passed = i64::try_from(before_renewal.elapsed().as_secs()).unwrap() + 1;
            assert!((TTL - passed..=TTL).contains(&left.ttl()), "after {passed} s: {left:?}");
        }
        for stream in &mut watches {
            let mut events = Vec::new();
            while events.len() < 4 {
                let reply = tokio::time::timeout(LONG, stream.message()).await.unwrap();
                for event in reply.unwrap().unwrap().events() {
                    let kind = event.event_type() == EventType::Delete;
                    events.push((event.kv().unwrap().key_str().unwrap().to_owned(), kind));
                }
            }
            let names: Vec<_> = events.iter().map(|(key, gone)| (key.as_str(), *gone)).collect();
            let expected = [
                ("seen/lapsing", false),
                ("seen/before", false),
                ("seen/after", false),
                ("seen/lapsing", true),
            ];
            assert_eq!(names, expected, "every event once and in order");
        }
        for (client, lease, ..) in &mut keepers {
            client.lease_revoke(*lease).await.unwrap();
        }
    });
    for at in &followers {
        assert_eq!(cluster.machines[*at].value(&format!("leased/{at}")), "");
    }
}

#[test]
fn etcdctl_cluster_commands_reach_every_member() {
    let mut cluster = Cluster::of(3, "");
    let machine = cluster.any();
    let health = machine.ctl(&["endpoint", "health", "--cluster"]);
    assert_eq!(health.matches("is healthy").count(), 3, "{health}");
    let status = machine.json(&["endpoint", "status", "--cluster"]);
    let status = status.as_array().unwrap();
    assert_eq!(status.len(), 3);
    let leaders: Vec<_> = status.iter().map(|one| one["Status"]["leader"].as_u64()).collect();
    assert!(leaders.iter().all(|leader| leader.is_some() && *leader == leaders[0]), "{leaders:?}");
    let terms: Vec<_> = status.iter().map(|one| one["Status"]["raftTerm"].as_u64()).collect();
    assert!(terms.iter().all(|term| *term == terms[0]), "{terms:?}");
    println!("{}", machine.ctl(&["endpoint", "status", "--cluster", "-w", "table"]));

    for _ in 0..2 {
        let (leader, to) = (cluster.leader(), cluster.followers()[0]);
        let began = Instant::now();
        let id = format!("{:x}", cluster.machines[to].id());
        let output = cluster.machines[leader].ctl(&["move-leader", &id]);
        assert!(output.contains("transferred"), "{output}");
        until("the new leader leads", || cluster.leader() == to);
        println!("leadership moved in {:?}", began.elapsed());
        cluster.serves("moved");
    }
    let follower = cluster.followers()[0];
    let leader = format!("{:x}", cluster.machines[cluster.leader()].id());
    let (status, output) = cluster.machines[follower].etcdctl(&["move-leader", &leader]);
    assert!(status != 0 && output.contains("no leader endpoint given"), "{output}");
    // A member that is down is reported as unhealthy.
    cluster.machines[follower].kill();
    let (status, output) =
        cluster.any().etcdctl(&["endpoint", "health", "--cluster", "--command-timeout=3s"]);
    assert_ne!(status, 0);
    assert_eq!(output.matches("is healthy").count(), 2, "{output}");
}
