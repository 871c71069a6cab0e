//! Measures the jobs that may read all data: a new member, compactions and a backup.

use std::error::Error;
use std::process;
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, Process};
use crate::load::{Random, puts};
use crate::measures::Measures;
use crate::sys;
use crate::upkeep::compact;

type Failure = Box<dyn Error>;

/// These objects make 280 MB. They are more than either datastore keeps in its log, so both send a
/// snapshot.
const JOIN_OBJECTS: u64 = 40_000;
/// The objects that are compacted or backed up, which make 200 MB.
const OBJECTS: u64 = 29_000;
/// The number of changes that a small cluster makes between two compactions.
const CHANGES: u64 = 1_000;
/// These objects exceed our log's memory cache, and both datastores still have them in their log.
const MISSED_OBJECTS: u64 = 3_000;
const OBJECT_BYTES: usize = 7_000;

const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns an object of which only one half can be compressed, like a Secret. Objects that compress
/// better would all fit into our log, and the new member would replay that instead.
fn object(random: &mut Random) -> Vec<u8> {
    [random.object(OBJECT_BYTES / 2), random.noise(OBJECT_BYTES / 2)].concat()
}

/// Writes the first `count` objects, and waits until they are on the cards.
async fn fill(cluster: &Cluster, count: u64) -> Result<(), Failure> {
    let connections = cluster.connections(2, CALL_TIMEOUT).await?;
    let recorder = puts::fill_with(&connections, count, object).await;
    if let Some(failure) = &recorder.tally().first_failure {
        return Err(format!("cannot write the objects: {failure}").into());
    }
    cluster.wait_until_quiet().await
}

/// Returns the processor seconds that a compaction costs a single server.
async fn compaction_cpu_s(cluster: &Cluster) -> Result<f64, Failure> {
    let mut client = cluster.connect(0, CALL_TIMEOUT).await?;
    let before = cluster.process(0)?.cpu_s;
    compact(&mut client).await?;
    Ok(cluster.process(0)?.cpu_s - before)
}

/// Measures the compaction after the creation of all objects, one after [`CHANGES`] updates, and one
/// after as many updates and a restart.
pub async fn compaction(cluster: &mut Cluster) -> Result<Measures, Failure> {
    let mut measures = Measures::new();
    fill(cluster, OBJECTS).await?;
    measures.insert("first_cpu_s".into(), compaction_cpu_s(cluster).await?);
    fill(cluster, CHANGES).await?;
    measures.insert("next_cpu_s".into(), compaction_cpu_s(cluster).await?);
    fill(cluster, CHANGES).await?;
    cluster.restart_all().await?;
    cluster.wait_until_quiet().await?;
    measures.insert("restarted_cpu_s".into(), compaction_cpu_s(cluster).await?);
    Ok(measures)
}

/// Measures the time from the start of a follower that was stopped until it has applied all writes.
pub async fn catch_up(cluster: &mut Cluster) -> Result<Measures, Failure> {
    cluster.wait_until_quiet().await?;
    let leader = cluster.term_and_leader().await?.1;
    let follower = (leader + 1) % cluster.len();
    cluster.end(follower, sys::SIGTERM);
    let connection = cluster.connect(leader, CALL_TIMEOUT).await?;
    let recorder = puts::fill_with(&[connection], MISSED_OBJECTS, object).await;
    if let Some(failure) = &recorder.tally().first_failure {
        return Err(format!("cannot write the objects: {failure}").into());
    }
    cluster.slow(true)?;
    let there = cluster.connect(leader, CALL_TIMEOUT).await?.status().await?.raft_index();
    let began = Instant::now();
    cluster.catch_up(follower, there).await?;
    Ok(Measures::from([("seconds".to_owned(), began.elapsed().as_secs_f64())]))
}

/// Measures a backup onto the card of a single server. The processor time includes this process,
/// which receives and stores etcd's backup as K3s would.
pub async fn backup(cluster: &Cluster) -> Result<Measures, Failure> {
    fill(cluster, OBJECTS).await?;
    cluster.slow(true)?;
    let cpu_s = || Ok::<_, Failure>(cluster.process(0)?.cpu_s + Process::of(process::id())?.cpu_s);
    let before = cpu_s()?;
    let began = Instant::now();
    cluster.back_up(0).await?;
    let seconds = began.elapsed().as_secs_f64();
    Ok(Measures::from([("seconds".into(), seconds), ("backup_cpu_s".into(), cpu_s()? - before)]))
}

/// Fills the cluster, and lets its last server join.
pub async fn new_member(cluster: &mut Cluster) -> Result<Measures, Failure> {
    fill(cluster, JOIN_OBJECTS).await?;
    let (leader, new) = (cluster.term_and_leader().await?.1, cluster.len() - 1);
    let (before, began) = (cluster.process(leader)?.cpu_s, Instant::now());
    cluster.join(new).await?;
    let seconds = began.elapsed().as_secs_f64();
    let (sending, receiving) =
        (cluster.process(leader)?.cpu_s - before, cluster.process(new)?.cpu_s);
    let measures = [
        ("seconds", seconds),
        ("sending_cpu_s", sending),
        ("receiving_cpu_s", receiving),
        ("both_cpu_s", sending + receiving),
    ];
    Ok(measures.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}
