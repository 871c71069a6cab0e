//! Updates as an API server makes them: each names the revision that it replaces. kine accepts no
//! other writes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, Error, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse,
};
use tokio::task::JoinSet;

use super::{Random, Recorder};

/// The number of objects per client. No two clients share an object.
pub const OBJECTS: usize = 50;

fn prefix(client: usize) -> String {
    format!("/registry/bench/{client:04}/")
}

/// Returns the key of one object of one client.
pub fn key(client: usize, object: usize) -> String {
    format!("{}{object:04}", prefix(client))
}

/// Replaces the value that has this revision, where 0 means that the key does not exist. Returns
/// the new revision, or `Err` with the current one.
pub async fn replace(
    client: &mut KvClient,
    key: &str,
    value: Vec<u8>,
    revision: i64,
) -> Result<Result<i64, i64>, Error> {
    let same = Compare::mod_revision(key, CompareOp::Equal, revision);
    let put = TxnOp::put(key, value, None);
    let txn = Txn::new().when([same]).and_then([put]).or_else([TxnOp::get(key, None)]);
    let response = client.txn(txn).await?;
    if response.succeeded() {
        return Ok(Ok(response.header().map_or(0, etcd_client::ResponseHeader::revision)));
    }
    let found = response.op_responses().into_iter().find_map(|op_response| match op_response {
        TxnOpResponse::Get(got) => got.kvs().first().map(etcd_client::KeyValue::mod_revision),
        _ => None,
    });
    Ok(Err(found.unwrap_or(0)))
}

/// Reads the revisions that earlier rounds have left, for each client. Learning them from refused
/// updates would take most of a slow subject's round.
pub async fn revisions(client: &Client, clients: usize) -> Result<Vec<[i64; OBJECTS]>, Error> {
    let mut all = Vec::new();
    for number in 0..clients {
        let options = Some(GetOptions::new().with_prefix());
        let listed = client.kv_client().get(prefix(number), options).await?;
        let found: BTreeMap<_, _> =
            listed.kvs().iter().map(|kv| (kv.key(), kv.mod_revision())).collect();
        all.push(std::array::from_fn(|object| {
            found.get(key(number, object).as_bytes()).copied().unwrap_or(0)
        }));
    }
    Ok(all)
}

/// Runs one client per element of `revisions` for `length`. Each updates its objects in turn with
/// values of `size` bytes.
pub async fn closed_loop(
    connections: &[Client],
    revisions: Vec<[i64; OBJECTS]>,
    size: usize,
    length: Duration,
) -> Recorder {
    let recorder = Recorder::new();
    let mut tasks = JoinSet::new();
    for (number, revisions) in revisions.into_iter().enumerate() {
        let client = connections[number % connections.len()].kv_client();
        tasks.spawn(update_repeatedly(client, recorder.clone(), number, revisions, size));
    }
    recorder.run_for(length).await;
    tasks.join_all().await;
    recorder
}

async fn update_repeatedly(
    mut client: KvClient,
    recorder: Recorder,
    number: usize,
    mut revisions: [i64; OBJECTS],
    size: usize,
) {
    let mut random = Random::new(number as u64 + 1);
    for turn in 0.. {
        if !recorder.should_continue() {
            return;
        }
        let object = turn % OBJECTS;
        let key = key(number, object);
        let (bytes, value) = (key.len() + size, random.object(size));
        let begin = Instant::now();
        match replace(&mut client, &key, value, revisions[object]).await {
            Ok(Ok(revision)) => {
                revisions[object] = revision;
                recorder.succeeded("update", begin.elapsed(), bytes);
            }
            // An earlier write was applied although it reported an error.
            Ok(Err(revision)) => revisions[object] = revision,
            Err(error) => {
                recorder.failed(&error);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}
