//! Measures the effect of a cluster's background work on its clients.
//!
//! 16 clients write 160 times a second throughout, far below any subject's capacity. The cost of a
//! background job is the p99 of these writes while it runs, compared with that of a quiet period.

use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{Client, CompactionOptions};

use crate::cluster::{Cluster, JOIN_LIMIT};
use crate::load::{Recorder, puts};
use crate::measures::{Measures, clients};
use crate::sys;

type Failure = Box<dyn Error>;

const CLIENTS: usize = 16;
const WRITES_S: f64 = 160.0;
/// The shortest measurement. A compaction finishes sooner.
const LEAST: Duration = Duration::from_secs(10);
/// The duration of the checkpoint measurement. A log of 16 MiB fills in half this time, which
/// triggers a checkpoint on every server. The quiet period and the backups take as long, so that
/// they include as many of the cards' own stalls.
const CHECKPOINTS: Duration = Duration::from_secs(50);
/// The timeout of client calls, which is longer than any stall.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// More objects than any subject keeps in its log for a server that was down.
const MISSED_OBJECTS: u64 = 40_000;
/// A duration that is longer than the resync of a server.
const REFILL: Duration = Duration::from_secs(30);

/// Measures a new cluster's first minute. Then, with 100 MB of data, measures a quiet period, a
/// checkpoint, a compaction, backups, the resync of a server, and a join.
pub async fn measure(cluster: &mut Cluster) -> Result<Measures, Failure> {
    let mut measures = Measures::new();
    cluster.slow(true)?;
    note(&mut measures, "young", &write(cluster, Duration::from_secs(60)).await?);

    cluster.slow(false)?;
    let connections = cluster.connections(9, CALL_TIMEOUT).await?;
    puts::fill(&connections, 50_000, 2_048).await;
    let leader = cluster.term_and_leader().await?.1;
    let mut client = cluster.connect(leader, Duration::from_secs(120)).await?;
    // Clean up after the fill, so that it does not affect the measurements.
    compact(&mut client).await?;
    client.defragment().await?;
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    note(&mut measures, "quiet", &write(cluster, CHECKPOINTS).await?);
    note(&mut measures, "checkpoint", &write(cluster, CHECKPOINTS).await?);

    // Write as much history as a small cluster produces in five minutes.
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
    let began = Instant::now();
    note(&mut measures, "join", &join(cluster).await?);
    measures.insert("join_s".into(), began.elapsed().as_secs_f64());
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
    let connections = cluster.connections(CLIENTS, CALL_TIMEOUT).await?;
    Ok(puts::open_loop(&connections, WRITES_S, length).await)
}

/// Compacts the whole history, and returns when that is complete.
pub async fn compact(client: &mut Client) -> Result<(), Failure> {
    let revision = client.status().await?.header().map_or(0, etcd_client::ResponseHeader::revision);
    client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
    Ok(())
}

/// Makes backups on the leader's card, one after the other, and returns their number.
async fn back_up(cluster: &Cluster, leader: usize) -> Result<f64, Failure> {
    let (begin, mut count) = (Instant::now(), 0.0);
    while begin.elapsed() < CHECKPOINTS {
        cluster.back_up(leader).await?;
        count += 1.0;
    }
    Ok(count)
}

/// Lets the last server join and receive the whole state.
async fn join(cluster: &mut Cluster) -> Result<Recorder, Failure> {
    cluster.wait_until_quiet().await?;
    let connections = cluster.connections(CLIENTS, CALL_TIMEOUT).await?;
    let recorder = Recorder::new();
    let writing = tokio::spawn({
        let recorder = recorder.clone();
        async move { puts::write_steadily(&connections, WRITES_S, JOIN_LIMIT, recorder).await }
    });
    let joined = cluster.join(cluster.len() - 1).await;
    recorder.stop();
    writing.await?;
    joined.map(|()| recorder)
}

/// Stops a follower until the others' logs no longer cover what it missed, and restarts it. With
/// two of three servers, clients notice every stall of a card, so the time before the restart is
/// measured too.
async fn refill(
    cluster: &mut Cluster,
    leader: usize,
    measures: &mut Measures,
) -> Result<(), Failure> {
    // The last server has not joined yet, so choose another.
    let away = usize::from(leader == 0);
    cluster.end(away, sys::SIGTERM);
    cluster.slow(false)?;
    let connections = cluster.connections(9, CALL_TIMEOUT).await?;
    puts::fill(&connections, MISSED_OBJECTS, 2_048).await;
    drop(connections);
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    note(measures, "two", &write(cluster, CHECKPOINTS).await?);
    let connections = cluster.connections(CLIENTS, CALL_TIMEOUT).await?;
    let writing =
        tokio::spawn(async move { puts::open_loop(&connections, WRITES_S, REFILL).await });
    cluster.launch(away)?;
    cluster.wait_until_serves(away).await?;
    note(measures, "refill", &writing.await?);
    Ok(())
}
