//! Stalls the leader's card during uncached reads. The reads must wait, and the leader must not
//! change.

use std::error::Error;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::load::puts;
use crate::measures::Measures;

const OBJECTS: u64 = 20_000;
const READERS: u64 = 500;
const PAUSE: Duration = Duration::from_secs(12);
/// The timeout of client calls, which is longer than the stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the `elections` during the stall, and the reads that `failed`.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Box<dyn Error>> {
    puts::fill(&cluster.connections(9, CALL_TIMEOUT).await?, OBJECTS, 2_048).await;
    // Restart each server, so that neither the process nor the kernel has anything cached.
    for index in 0..cluster.len() {
        cluster.end(index, crate::sys::SIGTERM);
        cluster.media[index].forget_cache()?;
        cluster.launch(index)?;
        cluster.wait_until_serves(index).await?;
    }
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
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
