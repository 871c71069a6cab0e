//! Servers are killed or paused under load. Writes continue, and no acknowledged write is lost.
//!
//! These tests print how long recovery took. The simulator asserts the time limits.

use std::thread;
use std::time::{Duration, Instant};

use etcd_client::GetOptions;

use crate::cluster::ledger::{Load, connect, connect_needing_leader, connect_within, runtime};
use crate::support::cluster::Cluster;
use crate::support::events::{Code, EventId, find};
use crate::support::machine::{Machine, until};

/// A time that is longer than any follower waits for a silent leader.
const BEYOND_LEASE: Duration = Duration::from_secs(5);

/// Starts three servers with the timings of a release.
fn with_release_timings() -> Cluster {
    Cluster::with(3, "", |machine| machine.real_timings = true)
}

#[test]
fn killed_leader_loses_no_acknowledged_write() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(30);

    cluster.machines[leader].kill();
    load.wait_for_writes(30);

    let next = cluster.leader();
    assert_ne!(next, leader);
    let back = cluster.machines[leader].up();
    load.wait_for_writes(30);
    let ledger = load.stop();
    println!(
        "longest gap {:?}, back in {back:?}, {} acknowledged writes",
        ledger.gap,
        ledger.promises()
    );
    for machine in &cluster.machines {
        ledger.check(machine);
    }
    cluster.serves("again");
}

#[test]
fn survivors_accept_writes_with_release_timings() {
    let mut cluster = with_release_timings();
    let leader = cluster.leader();
    let followers = cluster.followers();
    let load = Load::start(followers.iter().map(|at| &cluster.machines[*at]));
    load.wait_for_writes(30);

    cluster.machines[leader].kill();
    let wait_for_writes = load.wait_for_writes(1);
    load.wait_for_writes(50);

    let ledger = load.stop();
    println!("first answer {wait_for_writes:?} after the kill, longest gap {:?}", ledger.gap);
    for at in followers {
        ledger.check(&cluster.machines[at]);
    }
}

/// The timeout that Kubernetes' API server gives a write.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(34);

#[test]
fn killed_leader_fails_no_write_of_the_other_servers() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let followers = cluster.followers();
    let machines = followers.iter().map(|at| &cluster.machines[*at]);
    let load = Load::with_timeout(machines, KUBERNETES_TIMEOUT);
    load.wait_for_writes(30);

    cluster.machines[leader].kill();
    load.wait_for_writes(30);

    let ledger = load.stop();
    assert_eq!(ledger.failed, 0);
    ledger.check(&cluster.machines[followers[0]]);
}

#[test]
fn frozen_leader_fails_no_write_even_of_its_own_clients() {
    let cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let load = Load::with_timeout(&cluster.machines, KUBERNETES_TIMEOUT);
    load.wait_for_writes(30);

    cluster.machines[leader].pause();
    load.wait_for_writes(30);
    cluster.machines[leader].resume();
    load.wait_for_writes(30);

    let ledger = load.stop();
    assert_eq!(ledger.failed, 0);
    ledger.check(&cluster.machines[leader]);
}

/// Returns how many bytes the kernel has received for a machine's client port and not delivered.
fn unread_bytes(machine: &Machine) -> u64 {
    let local = format!("{:08X}:{:04X}", u32::from_ne_bytes(machine.address.octets()), 2379);
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let sockets = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let queues = sockets.filter(|columns| columns[1] == local).map(|columns| {
        let (_sent, received) = columns[4].split_once(':').unwrap();
        u64::from_str_radix(received, 16).unwrap()
    });
    queues.sum()
}

#[test]
fn paused_leader_never_serves_a_stale_read() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    cluster.machines[leader].put("truth", "old");
    let runtime = runtime();
    let mut client =
        runtime.block_on(connect_within(&cluster.machines[leader], Duration::from_secs(40)));
    runtime.block_on(client.get("truth", None)).unwrap();

    cluster.machines[leader].pause();
    let others = cluster.followers_without(leader);
    let began = Instant::now();
    let endpoints = others.iter().map(|at| cluster.machines[*at].client_url());
    let endpoints = endpoints.collect::<Vec<_>>().join(",");
    until("the other servers accept a write", || {
        cluster.machines[others[0]].etcdctl_at(&endpoints, &["put", "truth", "new"]).0 == 0
    });
    println!("a write was accepted {:?} after the leader was paused", began.elapsed());
    let unread = unread_bytes(&cluster.machines[leader]);
    // The reads are sent during the pause, so they are the first thing that the old leader handles.
    let pending_reads: Vec<_> = (0..8)
        .map(|_| {
            let mut client = client.clone();
            runtime.spawn(async move { client.get("truth", None).await })
        })
        .collect();
    until("the reads have arrived", || unread < unread_bytes(&cluster.machines[leader]));
    let term = cluster.machines[others[0]].term();
    cluster.machines[leader].resume();

    let mut responses = Vec::new();
    for one in pending_reads {
        match runtime.block_on(one).unwrap() {
            Ok(reply) => {
                let value = reply.kvs()[0].value_str().unwrap().to_owned();
                assert_eq!(value, "new", "a stale answer from a leader that had been paused");
                responses.push(value);
            }
            Err(error) => responses.push(error.to_string()),
        }
    }
    println!("{responses:?}");
    cluster.machines[leader].wait_until("follows the new leader", |old| term <= old.term());
    assert_eq!(cluster.machines[leader].value("truth"), "new");
    cluster.serves("again");
}

#[test]
fn paused_follower_fails_no_write() {
    let cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let [one, other] = cluster.followers()[..] else { panic!() };
    let load = Load::start([&cluster.machines[leader], &cluster.machines[other]]);
    load.wait_for_writes(20);
    cluster.machines[one].pause();
    // The length of the fault: the follower's election timer has expired when it resumes.
    thread::sleep(BEYOND_LEASE);
    let went_on = load.wait_for_writes(20);
    cluster.machines[one].resume();
    load.wait_for_writes(20);
    let ledger = load.stop();
    println!("20 writes in {went_on:?} with a follower that hangs, longest gap {:?}", ledger.gap);
    assert_eq!(cluster.leader(), leader, "the paused follower caused an election");
    assert_eq!(ledger.failed, 0, "a paused follower made a write fail");
    ledger.check(&cluster.machines[one]);
}

/// All permutations of three servers.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

#[test]
fn cluster_recovers_from_a_power_cut_in_every_start_order() {
    let mut cluster = with_release_timings();
    for (round, order) in ORDERS.into_iter().enumerate() {
        let load = Load::start(&cluster.machines);
        load.wait_for_writes(30);
        cluster.machines.iter_mut().for_each(Machine::kill);
        let ledger = load.stop();
        for at in order {
            cluster.machines[at].start();
        }
        let (began, client) = (Instant::now(), &cluster.machines[order[2]]);
        until("a write", || client.etcdctl(&["put", "power", &round.to_string()]).0 == 0);
        let served = began.elapsed();
        println!(
            "{order:?}: serves {served:?} after the last start; {} acknowledged writes",
            ledger.promises()
        );
        cluster.machines.iter_mut().for_each(|machine| {
            machine.ready();
        });
        cluster.machines.iter().for_each(|machine| ledger.check(machine));
        cluster.all_have("power", &round.to_string());
    }
}

#[test]
fn minority_serves_only_serializable_reads() {
    let mut cluster = Cluster::of(3, "");
    let leader = cluster.leader();
    let [one, other] = cluster.followers()[..] else { panic!() };
    cluster.machines[leader].put("before", "yes");
    cluster.machines[one].kill();
    cluster.machines[other].kill();
    let machine = &cluster.machines[leader];
    let (status, output) = machine.etcdctl(&["put", "lonely", "no", "--command-timeout=4s"]);
    assert_ne!(status, 0, "{output}");
    // The remaining server still serves serializable reads.
    assert_eq!(
        machine.ctl(&["get", "before", "--consistency=s", "--print-value-only"]).trim(),
        "yes"
    );
    let (status, output) = machine.etcdctl(&["get", "before", "--command-timeout=4s"]);
    assert_ne!(status, 0, "{output}");
    // A client with a long timeout gets its response when the quorum is back.
    let runtime = runtime();
    let mut client = runtime.block_on(connect(machine));
    let waiting = runtime.spawn(async move { client.put("patient", "yes", None).await });
    cluster.machines[one].start();
    let back = cluster.machines[one].ready();
    println!(
        "one back in {back:?}; the waiting write: {:?}",
        runtime.block_on(waiting).unwrap().is_ok()
    );
    cluster.serves("two of three");
    cluster.machines[other].up();
    cluster.serves("three of three");
    let mut client = runtime.block_on(connect(&cluster.machines[other]));
    let options = GetOptions::new().with_count_only();
    let reply = runtime.block_on(client.get("before", Some(options))).unwrap();
    assert_eq!(reply.count(), 1);
}

/// Repeated log lines would wear out an SD card.
#[test]
fn dead_member_causes_few_log_lines() {
    let mut cluster = with_release_timings();
    let dead = cluster.followers()[0];
    cluster.machines[dead].kill();
    let leader = cluster.leader();
    cluster.machines[leader].wait_for(Code("peer-unreachable"));
    cluster.serves("two");
    let lines = |cluster: &Cluster| -> usize {
        let running = cluster.machines.iter().filter(|machine| machine.runs());
        running.map(|machine| machine.printed().lines().count()).sum()
    };
    let before = lines(&cluster);
    let waited = Duration::from_secs(6);
    // The window in which log lines are counted.
    thread::sleep(waited);
    let output = lines(&cluster) - before;
    println!("{output} lines in {waited:?}");
    assert!(output < 5, "{}", cluster.machines[leader].printed());
}

/// After a power cut one board may be up long before the others. Its clients should wait for the
/// first election instead of failing repeatedly with "no leader".
#[test]
fn watches_opened_before_the_first_leader_wait_for_it() {
    // A long election timeout leaves time to observe a running server that has no leader.
    let mut cluster = Cluster::of(3, "etcd-arg: election-timeout=8000\n");
    cluster.machines[0].put("before", "yes");
    for machine in &mut cluster.machines {
        machine.kill();
    }
    cluster.machines[1].start();
    cluster.machines[2].start();
    let machine = &cluster.machines[1];
    until("the client port answers", || {
        machine.etcdctl(&["get", "before", "--consistency=s", "--command-timeout=2s"]).0 == 0
    });
    let runtime = runtime();
    let mut client = runtime.block_on(connect_needing_leader(machine));
    let watching = runtime.spawn(async move {
        let mut stream = client.watch("after", None).await?;
        loop {
            let message = stream.message().await?.expect("a stream that goes on");
            if let Some(event) = message.events().first() {
                return Ok::<_, etcd_client::Error>(event.kv().unwrap().value().to_vec());
            }
        }
    });
    // etcdctl 3.5 would ask for a linearizable list, which waits for the leader.
    let members = runtime.block_on(async { connect(machine).await.member_list().await });
    assert_eq!(members.unwrap().members().len(), 3);
    let elected = find(&machine.printed(), EventId::LeaderChanged, &["term=2"]);
    assert!(elected.is_empty(), "a leader was elected too early for this test");
    assert!(!watching.is_finished(), "refused, or answered without a leader");
    cluster.machines[2].ready();
    until("the watch is there, and sees a write", || {
        cluster.machines[2].put("after", "yes");
        watching.is_finished()
    });
    assert_eq!(runtime.block_on(watching).unwrap().unwrap(), b"yes");
}

/// Raft keeps reporting the old leader until there is a new one. An API server that believed this
/// would serve stale data from its cache.
#[test]
fn isolated_follower_reports_no_leader_and_refuses_compaction() {
    let mut cluster = Cluster::of(3, "");
    let alone = cluster.followers()[0];
    cluster.machines[alone].put("a", "1");
    cluster.machines[alone].put("a", "2");
    let runtime = runtime();
    let mut client = runtime.block_on(connect_needing_leader(&cluster.machines[alone]));
    let mut stream = runtime.block_on(client.watch("a", None)).unwrap();
    for number in (0..3).filter(|number| *number != alone) {
        cluster.machines[number].kill();
    }
    runtime.block_on(async { while let Ok(Some(_created)) = stream.message().await {} });
    let machine = &cluster.machines[alone];
    let status = machine.json(&["endpoint", "status"]);
    assert_eq!(status[0]["Status"].get("leader"), None, "{status}");
    let compacted = machine.etcdctl(&["compact", "3", "--command-timeout=6s"]);
    assert_ne!(compacted.0, 0, "{}", compacted.1);
    assert_eq!(
        machine.ctl(&["get", "a", "--rev=2", "--consistency=s", "--print-value-only"]).trim(),
        "1"
    );
}
