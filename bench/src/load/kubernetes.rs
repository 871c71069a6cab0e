//! Simulates the datastore load of an idle Kubernetes cluster with three servers and five nodes.
//!
//! Each lease holder is a task on its own server's connection, and writes as the API server does,
//! with a transaction that compares the object's revision. The load is reconstructed from
//! Kubernetes' intervals, not recorded: controller leases every 2 s; node, API server, master and
//! peer leases every 10 s; an event every 20 s; a node status and a compaction every 5 minutes; and
//! for each server two reads a second and five watches.

use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, GetOptions, KvClient, PutOptions, Txn, TxnOp, TxnOpResponse,
    WatchOptions,
};
use tokio::task::JoinSet;

use super::{Random, Recorder};

const CONTROLLERS: &[&str] =
    &["kube-controller-manager", "kube-scheduler", "cloud-controller-manager"];
const SERVERS: usize = 3;
const NODES: usize = 5;

pub(super) const EVENT_BYTES: usize = 850;
pub(super) const EVENT_TTL_SECONDS: i64 = 3_660;

/// An object that is updated repeatedly.
pub(super) struct Object {
    pub(super) key: String,
    revision: i64,
    size: usize,
}

impl Object {
    pub(super) fn new(key: String, size: usize) -> Self {
        Self { key, revision: 0, size }
    }

    /// Updates the object. After a conflict it adopts the current revision, so that the next update
    /// succeeds.
    pub(super) async fn update(
        &mut self,
        client: &mut KvClient,
        recorder: &Recorder,
        operation: &str,
        random: &mut Random,
        lease: i64,
    ) {
        let options = (lease != 0).then(|| PutOptions::new().with_lease(lease));
        self.write(client, recorder, operation, random.object(self.size), options).await;
    }

    /// Works like [`Self::update`], with a value that the caller has chosen.
    pub(super) async fn write(
        &mut self,
        client: &mut KvClient,
        recorder: &Recorder,
        operation: &str,
        value: Vec<u8>,
        options: Option<PutOptions>,
    ) {
        let bytes = self.key.len() + value.len();
        let transaction = Txn::new()
            .when([Compare::mod_revision(self.key.clone(), CompareOp::Equal, self.revision)])
            .and_then([TxnOp::put(self.key.clone(), value, options)])
            .or_else([TxnOp::get(self.key.clone(), None::<GetOptions>)]);
        let begin = Instant::now();
        match client.txn(transaction).await {
            Ok(response) if response.succeeded() => {
                self.revision = response.header().map_or(0, |header| header.revision());
                recorder.succeeded(operation, begin.elapsed(), bytes);
            }
            Ok(response) => {
                for op_response in response.op_responses() {
                    if let TxnOpResponse::Get(found) = op_response {
                        self.revision = found.kvs().first().map_or(0, |kv| kv.mod_revision());
                    }
                }
            }
            Err(error) => recorder.failed(&error),
        }
    }
}

/// Starts the clients, which run until the recorder stops them.
pub fn spawn(connections: &[Client], recorder: &Recorder) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let at = |index: usize| connections[index % connections.len()].clone();
    for (index, name) in CONTROLLERS.iter().enumerate() {
        let object = Object::new(format!("/registry/leases/kube-system/{name}"), 480);
        tasks.spawn(renew(at(index), recorder.clone(), object, 2.0, 0.3 * index as f64));
    }
    for node in 0..NODES {
        let phase = node as f64 / NODES as f64;
        let lease = Object::new(format!("/registry/leases/kube-node-lease/node{node}"), 420);
        tasks.spawn(renew(at(node), recorder.clone(), lease, 10.0, phase));
        let status = Object::new(format!("/registry/minions/node{node}"), 9_000);
        tasks.spawn(renew(at(node), recorder.clone(), status, 300.0, phase));
    }
    for server in 0..SERVERS {
        let phase = server as f64 / SERVERS as f64;
        let key = format!("/registry/leases/kube-system/apiserver-{server:032x}");
        let object = Object::new(key, 460);
        tasks.spawn(renew(at(server), recorder.clone(), object, 10.0, 0.1 + phase));
        for (kind, offset) in [("masterleases", 0.0), ("peerserverleases", 0.2)] {
            let key = format!("/registry/{kind}/10.0.0.{server}");
            tasks.spawn(reconcile_endpoint(at(server), recorder.clone(), key, phase + offset));
        }
        tasks.spawn(read_leases(at(server), recorder.clone()));
        for kind in ["leases", "minions", "events", "pods", "masterleases"] {
            tasks.spawn(follow(at(server), recorder.clone(), format!("/registry/{kind}/")));
        }
    }
    tasks.spawn(emit_events(at(0), recorder.clone()));
    tasks.spawn(compact(at(0), recorder.clone()));
    tasks
}

/// Updates one object every `seconds`. The first update comes after the fraction `phase` of that
/// interval.
pub(super) async fn renew(
    client: Client,
    recorder: Recorder,
    mut object: Object,
    seconds: f64,
    phase: f64,
) {
    let mut client = client.kv_client();
    let mut random = Random::new(object.key.len() as u64 + (phase * 1e3) as u64);
    let begin = Instant::now();
    for round in 0.. {
        let due = begin + Duration::from_secs_f64(seconds * (f64::from(round) + phase));
        if !recorder.pause_until(due).await {
            return;
        }
        object.update(&mut client, &recorder, "renew", &mut random, 0).await;
    }
}

/// Simulates the API server's endpoint reconciler, which every 10 s grants a lease of 15 s and
/// writes a key under it.
async fn reconcile_endpoint(client: Client, recorder: Recorder, key: String, phase: f64) {
    let (mut kv, mut leases) = (client.kv_client(), client.lease_client());
    let mut object = Object::new(key, 140);
    let mut random = Random::new(phase.to_bits());
    let begin = Instant::now();
    for round in 0.. {
        let due = begin + Duration::from_secs_f64(10.0 * (f64::from(round) + phase));
        if !recorder.pause_until(due).await {
            return;
        }
        let sent_at = Instant::now();
        match leases.grant(15, None).await {
            Ok(lease) => {
                recorder.succeeded("grant", sent_at.elapsed(), 16);
                object.update(&mut kv, &recorder, "masterlease", &mut random, lease.id()).await;
            }
            Err(error) => recorder.failed(&error),
        }
    }
}

/// Writes an event every 20 s under a one-hour lease, which the API server shares between the
/// events of a minute.
async fn emit_events(client: Client, recorder: Recorder) {
    let (mut kv, mut leases) = (client.kv_client(), client.lease_client());
    let mut random = Random::new(4242);
    let mut lease = 0;
    let begin = Instant::now();
    for round in 0u32.. {
        if !recorder.pause_until(begin + Duration::from_secs(20) * round).await {
            return;
        }
        if round % 3 == 0 {
            match leases.grant(EVENT_TTL_SECONDS, None).await {
                Ok(granted) => lease = granted.id(),
                Err(error) => recorder.failed(&error),
            }
        }
        let key = format!("/registry/events/default/event.{:016x}", random.next());
        let mut event = Object::new(key, EVENT_BYTES);
        event.update(&mut kv, &recorder, "event", &mut random, lease).await;
    }
}

/// Simulates the API servers' compaction: every 5 minutes they agree on a revision, and compact up
/// to the previous one.
async fn compact(client: Client, recorder: Recorder) {
    let mut client = client.kv_client();
    let mut object = Object::new("compact_rev_key".to_owned(), 8);
    let mut random = Random::new(77);
    let begin = Instant::now();
    for round in 0u32.. {
        let due = begin + Duration::from_secs(150) + Duration::from_secs(300) * round;
        if !recorder.pause_until(due).await {
            return;
        }
        let last = object.revision;
        object.update(&mut client, &recorder, "compact-key", &mut random, 0).await;
        if last > 0
            && let Err(error) = client.compact(last, None).await
        {
            recorder.failed(&error);
        }
    }
}

/// Simulates the candidates that poll a lease which they do not hold.
async fn read_leases(client: Client, recorder: Recorder) {
    let mut client = client.kv_client();
    let begin = Instant::now();
    for round in 0u32.. {
        if !recorder.pause_until(begin + Duration::from_millis(500) * round).await {
            return;
        }
        let name = CONTROLLERS[round as usize % CONTROLLERS.len()];
        let sent_at = Instant::now();
        match client.get(format!("/registry/leases/kube-system/{name}"), None).await {
            Ok(_) => recorder.succeeded("read", sent_at.elapsed(), 0),
            Err(error) => recorder.failed(&error),
        }
    }
}

/// Simulates the watch cache of an API server.
async fn follow(mut client: Client, recorder: Recorder, prefix: String) {
    let options = WatchOptions::new().with_prefix().with_progress_notify();
    let Ok(mut stream) = client.watch(prefix, Some(options)).await else {
        recorder.failed(&"a watch was refused");
        return;
    };
    while recorder.should_continue() {
        let next = tokio::time::timeout(Duration::from_millis(500), stream.message()).await;
        if matches!(next, Ok(Err(_) | Ok(None))) {
            recorder.failed(&"a watch ended unexpectedly");
            return;
        }
    }
}
