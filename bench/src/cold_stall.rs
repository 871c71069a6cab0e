//! Stalls the leader's card while its state is not cached. Its reads must wait, writes through the
//! followers must not, and the leader must not change.

use std::error::Error;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::load::puts;
use crate::measures::{self, Measures};

const OBJECTS: u64 = 20_000;
const READERS: u64 = 500;
const PAUSE: Duration = Duration::from_secs(12);
/// The timeout of client calls, which is longer than the stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of the writes through the followers, which is shorter than the stall.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const WRITES_PER_SECOND: f64 = 20.0;

/// Stores more objects than a server caches, and leaves none of them in memory.
async fn store_uncached_objects(cluster: &mut Cluster) -> Result<(), Box<dyn Error>> {
    puts::fill(&cluster.connections(9, CALL_TIMEOUT).await?, OBJECTS, 2_048).await;
    // Restart each server, so that neither the process nor the kernel has anything cached.
    for index in 0..cluster.len() {
        cluster.end(index, crate::sys::SIGTERM);
        cluster.media[index].forget_cache()?;
        cluster.launch(index)?;
        cluster.wait_until_serves(index).await?;
    }
    cluster.wait_until_quiet().await?;
    cluster.slow(true)
}

/// Counts the `elections` during the stall, and the reads that `failed`.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Box<dyn Error>> {
    store_uncached_objects(cluster).await?;
    let (term, leader) = cluster.term_and_leader().await?;
    let client = cluster.connect(leader, CALL_TIMEOUT).await?;
    cluster.media[leader].stall(PAUSE)?;
    let mut reads = JoinSet::new();
    for reader in 0..READERS {
        let (mut client, key) = (client.kv_client(), puts::key(reader * OBJECTS / READERS));
        reads.spawn(async move { client.get(key, None).await });
    }
    tokio::time::sleep(PAUSE).await;
    let failed = reads.join_all().await.iter().filter(|read| read.is_err()).count();
    let elections = cluster.term_and_leader().await?.0 - term;
    Ok([("elections".into(), elections as f64), ("failed".into(), failed as f64)].into())
}

/// Changes old objects through the followers during the stall, and measures those writes.
/// `leader_write_ms` is the time of one such write through the leader. It is nearly as long as the
/// stall if the leader did have to read from its card.
pub async fn measure_writes(cluster: &mut Cluster) -> Result<Measures, Box<dyn Error>> {
    store_uncached_objects(cluster).await?;
    let (term, leader) = cluster.term_and_leader().await?;
    let mut through_leader = cluster.connect(leader, CALL_TIMEOUT).await?.kv_client();
    let mut followers = Vec::new();
    for index in (0..cluster.len()).filter(|index| *index != leader) {
        followers.push(cluster.connect(index, WRITE_TIMEOUT).await?);
        // A follower's own stall would delay its writes too.
        cluster.media[index].set_garbage_collection(false)?;
    }

    cluster.media[leader].stall(PAUSE)?;
    let leader_write = async {
        let begin = Instant::now();
        // Only the time matters, and etcd may give up before the stall ends.
        drop(through_leader.put(puts::key(OBJECTS / 2), "changed", None).await);
        begin.elapsed()
    };
    let (recorder, leader_write_time) =
        tokio::join!(puts::open_loop(&followers, WRITES_PER_SECOND, PAUSE), leader_write);

    let mut measures = measures::clients(&recorder, PAUSE.as_secs_f64());
    let elections = cluster.term_and_leader().await?.0 - term;
    measures.insert("elections".into(), elections as f64);
    measures.insert("leader_write_ms".into(), leader_write_time.as_secs_f64() * 1e3);
    Ok(measures)
}
