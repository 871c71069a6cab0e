//! Simulates pod churn: everything that the control plane writes for a pod, from creation to
//! deletion.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use etcd_client::{Client, Compare, CompareOp, KvClient, Txn, TxnOp};
use tokio::task::JoinSet;

use super::{Random, Recorder};

/// The number of pods that exist at the same time.
const AT_ONCE: usize = 16;

/// Creates and deletes `pods` pods as fast as possible.
pub async fn churn(connections: &[Client], pods: usize) -> Recorder {
    let recorder = Recorder::new();
    // Events outlive their pods, so each burst uses new names.
    let burst = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut tasks = JoinSet::new();
    for number in 0..AT_ONCE {
        let mut client = connections[number % connections.len()].kv_client();
        let recorder = recorder.clone();
        tasks.spawn(async move {
            let mut random = Random::new(number as u64 + 1);
            for pod in (number..pods).step_by(AT_ONCE) {
                let name = format!("burst-{burst}-{pod:05}");
                write_pod_life_cycle(&mut client, &recorder, &mut random, &name).await;
            }
        });
    }
    tasks.join_all().await;
    recorder.run_for(Duration::ZERO).await;
    recorder
}

/// Writes the life cycle of one pod: created, bound, started, ready, added to its EndpointSlice and
/// deleted, with the events.
async fn write_pod_life_cycle(
    client: &mut KvClient,
    recorder: &Recorder,
    random: &mut Random,
    pod: &str,
) {
    let key = format!("/registry/pods/default/{pod}");
    let mut revision = 0;
    for (step, size) in [2_600, 2_700, 3_300, 3_600].into_iter().enumerate() {
        write(client, recorder, &key, &mut revision, random.object(size)).await;
        let event = format!("/registry/events/default/{pod}.{step}");
        write(client, recorder, &event, &mut 0, random.object(700)).await;
    }
    let slice = format!("/registry/endpointslices/default/{pod}");
    write(client, recorder, &slice, &mut 0, random.object(1_200)).await;
    let begin = Instant::now();
    let transaction = Txn::new()
        .when([Compare::mod_revision(key.clone(), CompareOp::Equal, revision)])
        .and_then([TxnOp::delete(key.clone(), None)]);
    match client.txn(transaction).await {
        Ok(_) => recorder.succeeded("delete", begin.elapsed(), key.len()),
        Err(error) => recorder.failed(&error),
    }
}

async fn write(
    client: &mut KvClient,
    recorder: &Recorder,
    key: &str,
    revision: &mut i64,
    value: Vec<u8>,
) {
    let bytes = key.len() + value.len();
    let transaction = Txn::new()
        .when([Compare::mod_revision(key, CompareOp::Equal, *revision)])
        .and_then([TxnOp::put(key, value, None)])
        .or_else([TxnOp::get(key, None)]);
    let begin = Instant::now();
    match client.txn(transaction).await {
        Ok(response) if response.succeeded() => {
            *revision = response.header().map_or(0, |header| header.revision());
            recorder.succeeded("txn", begin.elapsed(), bytes);
        }
        Ok(_) => {
            recorder.failed(&"the update was refused because the key has an unexpected revision")
        }
        Err(error) => recorder.failed(&error),
    }
}
