//! Measures the resumption of watches behind the changes of another kind, as after a restart of
//! K3s' datastore.

use std::error::Error;
use std::time::{Duration, Instant};

use etcd_client::{Client, WatchOptions};

use crate::cluster::Cluster;
use crate::load::puts;
use crate::measures::Measures;
use crate::plan::MissedKind;

type Failure = Box<dyn Error>;

/// The number of kinds that are watched. A real K3s has 62 watches.
const WATCHES: usize = 100;

const PODS: u64 = 5_000;
const POD_BYTES: usize = 3_300;

/// These Secrets make 30 MB, and have the size of a large Helm release.
const SECRETS: u64 = 100;
const SECRET_BYTES: usize = 300_000;

/// The number of times that all watches resume. The kernel counts processor time in steps of 10 ms,
/// which is too coarse for a single time.
const REPETITIONS: u32 = 20;

const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the processor time of all servers, less their idle cost, for resuming [`WATCHES`]
/// watches through a follower. Each has one event, which follows the missed changes.
pub async fn measure(cluster: &Cluster, missed: MissedKind) -> Result<Measures, Failure> {
    let follower = (cluster.term_and_leader().await?.1 + 1) % cluster.len();
    let mut client = cluster.connect(follower, CALL_TIMEOUT).await?;

    write_objects(&client, missed).await?;
    let listed = client.get(prefix(0), None).await?;
    let start = listed.header().ok_or("a response has no header")?.revision() + 1;
    write_objects(&client, missed).await?;
    for kind in 0..WATCHES {
        client.put(prefix(kind) + "object", "changed", None).await?;
    }
    cluster.wait_until_quiet().await?;

    let before = cpu_s(cluster)?;
    let began = Instant::now();
    for _ in 0..REPETITIONS {
        let resumed = resume_all(&mut client, start);
        tokio::time::timeout(CALL_TIMEOUT, resumed).await??;
    }
    let duration = began.elapsed();
    let after = cpu_s(cluster)?;

    tokio::time::sleep(duration).await;
    let idle = cpu_s(cluster)? - after;

    let repetitions = f64::from(REPETITIONS);
    Ok(Measures::from([
        ("resume_cpu_ms".to_owned(), (after - before - idle) * 1e3 / repetitions),
        ("resume_ms".to_owned(), duration.as_secs_f64() * 1e3 / repetitions),
    ]))
}

fn prefix(kind: usize) -> String {
    format!("/registry/kind-{kind:03}/")
}

fn cpu_s(cluster: &Cluster) -> Result<f64, Failure> {
    (0..cluster.len()).map(|index| Ok(cluster.process(index)?.cpu_s)).sum()
}

/// Creates or updates all objects of the kind that no watch covers.
async fn write_objects(client: &Client, kind: MissedKind) -> Result<(), Failure> {
    let connections = std::slice::from_ref(client);
    let recorder = match kind {
        MissedKind::Pods => {
            puts::fill_with(connections, PODS, |random| random.object(POD_BYTES)).await
        }
        MissedKind::Secrets => puts::fill(connections, SECRETS, SECRET_BYTES).await,
    };

    if let Some(failure) = &recorder.tally().first_failure {
        return Err(format!("cannot write the objects: {failure}").into());
    }
    Ok(())
}

/// Opens a stream for each kind as an API server does, and waits until each has sent its event.
async fn resume_all(client: &mut Client, start: i64) -> Result<(), Failure> {
    let mut streams = Vec::new();
    for kind in 0..WATCHES {
        let options = WatchOptions::new().with_prefix().with_prev_key().with_start_revision(start);
        streams.push(client.watch(prefix(kind), Some(options)).await?);
    }

    for (kind, stream) in streams.iter_mut().enumerate() {
        let mut events = 0;
        while events == 0 {
            let message = stream.message().await?.filter(|message| !message.canceled());
            events = message.ok_or("a watch has ended before its event")?.events().len();
        }
        if events > 1 {
            return Err(format!("{} has {events} events, expected 1", prefix(kind)).into());
        }
    }
    Ok(())
}
