//! Measures a GET as the API server of Kubernetes 1.38 serves it from its watch cache: it reads the
//! current revision, and then waits until the kind's watch has reached that revision.
//!
//! The pattern is that of `cacher/delegator.go` and `cacher/progress/watch_progress.go` in
//! `k8s.io/apiserver/pkg/storage`.

use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions, WatchOptions, WatchStream};

use crate::cluster::Cluster;
use crate::load::{Random, Recorder, apps, kubernetes, puts};
use crate::measures::{Measures, between};
use crate::plan::OtherWrites;

type Failure = Box<dyn Error>;

/// The kind that is read. Nothing writes it, so only a progress notification advances its cache.
const PREFIX: &str = "/registry/cached-kind/";

/// The mean interval between the GETs through one server.
const INTERVAL: Duration = Duration::from_millis(50);

/// The interval at which an API server repeats a progress request, which etcd may drop.
const PROGRESS_PERIOD: Duration = Duration::from_millis(100);

/// The time after which an API server gives up waiting for its cache.
const CACHE_TIMEOUT: Duration = Duration::from_secs(3);

const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The rate of the writes that clients wait for.
const WRITES_S: f64 = 50.0;

/// Runs GETs through the leader and through a follower for `length`, beside other writes.
pub async fn measure(
    cluster: &Cluster,
    beside: OtherWrites,
    length: Duration,
) -> Result<Measures, Failure> {
    cluster.wait_until_quiet().await?;
    cluster.slow(true)?;
    let writers = cluster.connections(cluster.len(), CALL_TIMEOUT).await?;
    let before = cluster.sample().await?;
    let follower = (before.leader + 1) % cluster.len();

    let (writes, through_leader, through_follower) = tokio::join!(
        write(&writers, beside, length),
        read_repeatedly(cluster, before.leader, length),
        read_repeatedly(cluster, follower, length),
    );

    let mut measures = between(&before, &cluster.sample().await?, &writes);
    for (server, reads) in [("leader", through_leader?), ("follower", through_follower?)] {
        let tally = reads.tally();
        let latencies = tally.latencies.get("read").ok_or("no GET had to wait for the watch")?;
        for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
            let milliseconds = latencies.value_at_quantile(quantile) as f64 / 1e3;
            measures.insert(format!("get_{server}_{name}_ms"), milliseconds);
        }
        measures.insert(format!("get_{server}_count"), latencies.len() as f64);
    }
    Ok(measures)
}

async fn write(connections: &[Client], kind: OtherWrites, length: Duration) -> Recorder {
    if kind == OtherWrites::Objects {
        return puts::open_loop(connections, WRITES_S, length).await;
    }

    let recorder = Recorder::new();
    let clients = [kubernetes::spawn(connections, &recorder), apps::spawn(connections, &recorder)];
    recorder.run_for(length).await;
    for tasks in clients {
        tasks.join_all().await;
    }
    recorder
}

/// Records the GETs through one server that had to wait for the watch. The others are plain reads.
async fn read_repeatedly(
    cluster: &Cluster,
    server: usize,
    length: Duration,
) -> Result<Recorder, Failure> {
    let mut cache = WatchCache::open(cluster.connect(server, CALL_TIMEOUT).await?).await?;
    let recorder = Recorder::new();
    let mut random = Random::new(server as u64);

    let end = Instant::now() + length;
    while Instant::now() < end {
        // Random intervals keep the GETs from running in step with the writes.
        tokio::time::sleep(INTERVAL.mul_f64(2.0 * random.fraction())).await;

        let began = Instant::now();
        let revision = cache.current_revision().await?;
        if cache.revision < revision {
            let waited = tokio::time::timeout(CACHE_TIMEOUT, cache.wait_for(revision)).await;
            waited.map_err(|_| format!("the watch has not reached the revision {revision}"))??;
            recorder.succeeded("read", began.elapsed(), 0);
        }
    }
    Ok(recorder)
}

/// The watch cache of one kind.
struct WatchCache {
    client: Client,
    stream: WatchStream,
    /// The revision up to which the watch has delivered all events.
    revision: i64,
}

impl WatchCache {
    async fn open(mut client: Client) -> Result<Self, Failure> {
        let options = WatchOptions::new().with_prefix().with_progress_notify();
        let stream = client.watch(PREFIX, Some(options)).await?;
        Ok(Self { client, stream, revision: 0 })
    }

    /// Reads the datastore's revision with a linearizable read.
    async fn current_revision(&mut self) -> Result<i64, Failure> {
        let response = self.client.get(PREFIX, Some(GetOptions::new().with_limit(1))).await?;
        Ok(response.header().ok_or("a response has no header")?.revision())
    }

    async fn wait_for(&mut self, revision: i64) -> Result<(), Failure> {
        while self.revision < revision {
            self.stream.request_progress().await?;
            if let Ok(received) =
                tokio::time::timeout(PROGRESS_PERIOD, self.receive(revision)).await
            {
                received?;
            }
        }
        Ok(())
    }

    /// Receives notifications until one has this revision.
    async fn receive(&mut self, revision: i64) -> Result<(), Failure> {
        while self.revision < revision {
            let message = self.stream.message().await?.filter(|message| !message.canceled());
            let message = message.ok_or("the watch has ended")?;
            if !message.created() {
                self.revision = message.header().ok_or("a notification has no header")?.revision();
            }
        }
        Ok(())
    }
}
