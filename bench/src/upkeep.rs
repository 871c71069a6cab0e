//! How much clients notice of what a cluster does besides serving them.
//!
//! 16 clients write 160 times a second all the while, far below what any subject can do. What a piece of upkeep costs is the p99 of
//! these writes while it lasts, beside that of a quiet time.

use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{Client, CompactionOptions};

use crate::cluster::Cluster;
use crate::load::{Recorder, puts};
use crate::measures::{Measures, clients};
use crate::sys;

type Failure = Box<dyn Error>;

const CLIENTS: usize = 16;
const WRITES_S: f64 = 160.0;
/// A compaction is over sooner, and is looked at for so long.
const LEAST: Duration = Duration::from_secs(10);
/// A log of 16 MiB fills in half this time, and then a checkpoint is due on every server. The quiet time is as long, so
/// that it has as many of the cards' own pauses. Backups are made one after the other for the same time.
const CHECKPOINTS: Duration = Duration::from_secs(50);
/// Client calls wait longer than any pause.
const PATIENCE: Duration = Duration::from_secs(15);
/// More than any subject keeps of its log for a server that was away.
const MISSED_OBJECTS: u64 = 40_000;
/// Longer than the state takes to a server that lacks it.
const REFILL: Duration = Duration::from_secs(30);
/// Longer than it takes to one that joins.
const JOIN: Duration = Duration::from_secs(300);

/// A new cluster's first minute, and with 100 MB of data: a quiet time, a checkpoint, a compaction,
/// backups, a server that was away and gets the whole state again, and one that joins.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Failure> {
    let mut measures = Measures::new();
    cluster.slow(true)?;
    note(&mut measures, "young", &write(cluster, Duration::from_secs(60)).await?);

    cluster.slow(false)?;
    let connections = cluster.connections(9, PATIENCE).await?;
    puts::fill(&connections, 50_000, 2_048).await;
    let leader = cluster.term_and_leader().await?.1;
    let mut client = cluster.connect(leader, Duration::from_secs(120)).await?;
    // What the filling left is no part of what follows.
    compact(&mut client).await?;
    client.defragment().await?;
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    note(&mut measures, "quiet", &write(cluster, CHECKPOINTS).await?);
    note(&mut measures, "checkpoint", &write(cluster, CHECKPOINTS).await?);

    // As much history as a small cluster makes in five minutes, but all at once.
    cluster.slow(false)?;
    puts::fill(&connections, 3_000, 2_048).await;
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    let (recorder, done) = tokio::join!(write(cluster, LEAST), compact(&mut client));
    done?;
    note(&mut measures, "compaction", &recorder?);

    let (recorder, done) = tokio::join!(write(cluster, CHECKPOINTS), back_up(cluster, leader));
    measures.insert("backups".into(), done?);
    note(&mut measures, "backup", &recorder?);

    refill(cluster, leader, &mut measures).await?;
    note(&mut measures, "join", &join(cluster).await?);
    let quiet = measures["quiet_p99_ms"];
    for (name, value) in measures.clone() {
        if let Some(what) = name.strip_suffix("_p99_ms").filter(|what| *what != "quiet") {
            measures.insert(format!("{what}_x_quiet"), value / quiet);
        }
    }
    Ok(measures)
}

fn note(measures: &mut Measures, what: &str, recorder: &Recorder) {
    let seen = clients(recorder, 1.0);
    for measure in ["p99_ms", "max_ms", "failed"] {
        measures.insert(format!("{what}_{measure}"), seen[measure]);
    }
}

async fn write(cluster: &Cluster, length: Duration) -> Result<Recorder, Failure> {
    let connections = cluster.connections(CLIENTS, PATIENCE).await?;
    Ok(puts::open_loop(&connections, WRITES_S, length).await)
}

async fn compact(client: &mut Client) -> Result<(), Failure> {
    let revision = client.status().await?.header().map_or(0, etcd_client::ResponseHeader::revision);
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    Ok(())
}

/// One backup after the other on the leader's card; how many.
async fn back_up(cluster: &Cluster, leader: usize) -> Result<f64, Failure> {
    let (begin, mut count) = (Instant::now(), 0.0);
    while begin.elapsed() < CHECKPOINTS {
        cluster.back_up(leader).await?;
        count += 1.0;
    }
    Ok(count)
}

/// The last server joins, and gets the whole state.
async fn join(cluster: &mut Cluster) -> Result<Recorder, Failure> {
    cluster.wait_until_quiet().await?;
    let connections = cluster.connections(CLIENTS, PATIENCE).await?;
    let recorder = Recorder::new();
    let writing = tokio::spawn({
        let recorder = recorder.clone();
        async move { puts::write_steadily(&connections, WRITES_S, JOIN, recorder).await }
    });
    let joined = cluster.join(cluster.len() - 1).await;
    recorder.stop();
    writing.await?;
    joined.map(|()| recorder)
}

/// A follower was away for so long that the others' logs no longer have what it lacks. With two of three servers each pause of a card is
/// noticed, so the time before it comes back is measured too.
async fn refill(
    cluster: &mut Cluster,
    leader: usize,
    measures: &mut Measures,
) -> Result<(), Failure> {
    // Not the last one, which has not joined yet.
    let away = usize::from(leader == 0);
    cluster.end(away, sys::SIGTERM);
    cluster.slow(false)?;
    let connections = cluster.connections(9, PATIENCE).await?;
    puts::fill(&connections, MISSED_OBJECTS, 2_048).await;
    drop(connections);
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    note(measures, "two", &write(cluster, CHECKPOINTS).await?);
    let connections = cluster.connections(CLIENTS, PATIENCE).await?;
    let writing =
        tokio::spawn(async move { puts::open_loop(&connections, WRITES_S, REFILL).await });
    cluster.launch(away)?;
    cluster.wait_until_serves(away).await?;
    note(measures, "refill", &writing.await?);
    Ok(())
}
