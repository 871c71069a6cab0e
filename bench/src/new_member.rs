//! Measures the processor time that a new member costs the leader and itself.

use std::error::Error;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::load::{Random, puts};
use crate::measures::Measures;

/// These objects make 280 MB. They are more than either datastore keeps in its log, so both send a
/// snapshot.
const OBJECTS: u64 = 40_000;
const OBJECT_BYTES: usize = 7_000;

/// Returns an object of which only one half can be compressed, like a Secret. Objects that compress
/// better would all fit into our log, and the new member would replay that instead.
fn object(random: &mut Random) -> Vec<u8> {
    [random.object(OBJECT_BYTES / 2), random.noise(OBJECT_BYTES / 2)].concat()
}

/// Fills the cluster, and lets its last server join.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Box<dyn Error>> {
    let connections = cluster.connections(2, Duration::from_secs(60)).await?;
    puts::fill_with(&connections, OBJECTS, object).await;
    cluster.wait_until_quiet().await?;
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
