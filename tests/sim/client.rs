//! Simulated clients, which put, compare-and-swap, delete and read through any node, and record the
//! responses in the history.

use std::time::Duration;

use bytes::Bytes;
use k3s_server::apply::{self, Reply};
use k3s_server::command::Command;
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::raft::ProposeError;
use k3s_server::testkit::Random;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::history::{CallResult, Contents, History, SHARED_VALUE};
use crate::machine::NodeHandle;
use crate::world::{World, trace};

/// The timeout of a client request. etcd's request timeout is of the same order.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that Kubernetes gives a request to its datastore.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(10);

const KEYS: u64 = 8;

/// A client that sends random requests to random nodes.
pub(crate) struct Client {
    pub(crate) number: u64,
    pub(crate) world: World,
    pub(crate) cluster: Cluster,
    pub(crate) history: History,
    pub(crate) random: Random,
    /// Whether the client only writes Kubernetes leases, as in an idle cluster.
    pub(crate) renews: bool,
    /// The mean interval between two requests.
    pub(crate) pause: Duration,
}

/// Returns the key with this number. Odd numbers are Kubernetes leases, whose writes may linger to
/// share an fsync.
fn key(number: u64) -> Bytes {
    let kind = if number.is_multiple_of(2) { "pods" } else { "leases" };
    Bytes::from(format!("/registry/{kind}/k{number}"))
}

/// A client's request.
pub(crate) struct Request {
    /// The write, or `None` to read all keys.
    command: Option<Command>,
    key: Bytes,
    /// The value that the request writes.
    tag: Option<Bytes>,
    /// The value that a compare-and-swap expects.
    expected: Option<Bytes>,
}

impl Request {
    fn read() -> Self {
        Self { command: None, key: key(0), tag: None, expected: None }
    }

    fn put(key: Bytes, value: Bytes) -> Self {
        let command = Some(Command::Put(put_request(&key, &value)));
        Self { command, key, tag: Some(value), expected: None }
    }
}

impl Client {
    /// Sends requests until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut calls = 0;
        // The result of the last read, which supplies the expected values for compare-and-swap.
        let mut known = Contents::new();
        loop {
            self.pause().await;
            let Some(live) = self.cluster.any_live(&mut self.random) else { continue };
            calls += 1;
            let request = if self.random.percent(65) {
                self.random_write(calls, &known)
            } else {
                Request::read()
            };
            if let CallResult::Read { contents, .. } =
                self.call(&live, request, REQUEST_TIMEOUT).await
            {
                known = contents;
            }
        }
    }

    /// Waits for a random time between two requests.
    pub(crate) async fn pause(&mut self) {
        let pause = u64::try_from(self.pause.as_micros()).unwrap_or(0);
        sleep(Duration::from_micros(self.random.below(2 * pause + 1))).await;
    }

    /// Returns a put, a compare-and-swap or a deletion. Other clients send the same deletions, and
    /// the same put of [`SHARED_VALUE`].
    pub(crate) fn random_write(&mut self, number: u64, known: &Contents) -> Request {
        let shared_key = key(u64::from(self.renews));
        let key = key(self.random.below(KEYS) | u64::from(self.renews));
        let tag = Bytes::from(format!("c{}-{number}", self.number));

        match self.random.below(100) {
            0..20 => Request::put(shared_key, SHARED_VALUE),
            20..50 => {
                let expected = known.get(&key).cloned();
                let command = Some(swap(&key, expected.as_ref(), &tag));
                Request { command, key, tag: Some(tag), expected }
            }
            50..65 if !self.renews => {
                Request { command: Some(delete(&key)), key, tag: None, expected: None }
            }
            _ => Request::put(key, tag),
        }
    }

    /// Sends a request through a node, records the call and returns its result.
    pub(crate) async fn call(
        &self,
        live: &NodeHandle,
        request: Request,
        timeout: Duration,
    ) -> CallResult {
        let tag = request.tag.clone();
        let result = record(live, &self.history, request, timeout).await;
        let node = live.node.status().node;
        trace!(self.world, "client {} at {node} {tag:?}: {result:?}", self.number);

        result.unwrap_or_else(|message| {
            self.world.violation(|| message);
            CallResult::Unknown
        })
    }
}

/// Writes the unique value `tag` to an ordinary key, records the call and returns its result.
pub(crate) async fn write_once(
    live: &NodeHandle,
    history: &History,
    tag: Bytes,
) -> Result<CallResult, String> {
    write_one(live, history, key(0), tag).await
}

/// Writes the unique value `tag` to a Kubernetes lease, records the call and returns its result.
/// The write may linger.
pub(crate) async fn renew_once(
    live: &NodeHandle,
    history: &History,
    tag: Bytes,
) -> Result<CallResult, String> {
    write_one(live, history, key(1), tag).await
}

/// Writes the unique value `tag` to `key`, records the call and returns its result.
pub(crate) async fn write_one(
    live: &NodeHandle,
    history: &History,
    key: Bytes,
    tag: Bytes,
) -> Result<CallResult, String> {
    record(live, history, Request::put(key, tag), REQUEST_TIMEOUT).await
}

/// Reads all keys, records the call and returns its result.
pub(crate) async fn read_once(live: &NodeHandle, history: &History) -> Result<CallResult, String> {
    record(live, history, Request::read(), REQUEST_TIMEOUT).await
}

/// Writes the unique value `tag`, or reads all keys if there is none, and waits as long as
/// Kubernetes does. Records the call, and returns whether it has succeeded.
pub(crate) async fn call_like_kubernetes(
    live: &NodeHandle,
    history: &History,
    tag: Option<Bytes>,
) -> Result<bool, String> {
    let request = tag.map_or_else(Request::read, |tag| Request::put(key(0), tag));
    let result = record(live, history, request, KUBERNETES_TIMEOUT).await?;
    Ok(matches!(result, CallResult::Wrote { .. } | CallResult::Read { .. }))
}

async fn record(
    live: &NodeHandle,
    history: &History,
    request: Request,
    timeout: Duration,
) -> Result<CallResult, String> {
    let began = history.begin(request.tag.clone());
    let result = tokio::select! {
        biased;
        () = live.gone() => CallResult::Unknown,
        result = send_request(live, request, timeout) => result?,
    };
    history.end(began, result.clone())?;
    Ok(result)
}

/// Sends a request. Returns an error if the node gives up on a write although it could still learn
/// the result, which it can unless a snapshot has replaced its log.
async fn send_request(
    live: &NodeHandle,
    request: Request,
    timeout: Duration,
) -> Result<CallResult, String> {
    let deadline = Instant::now() + timeout;
    let Request { command, key, expected, .. } = request;
    let Some(command) = command else { return Ok(read(live, deadline).await) };
    let swaps = matches!(command, Command::Txn(_));
    let snapshots_before = live.node.stats().snapshots_received;
    let has_got_snapshot = || {
        let stats = live.node.stats();
        stats.snapshots_received > snapshots_before || stats.receiving.is_some()
    };

    Ok(match live.node.propose(command, deadline.into_std()).await {
        Ok(outcome) => {
            let revision = outcome.revision.get();
            match outcome.reply {
                Ok(Reply::Put(_)) => CallResult::Wrote { revision },
                Ok(Reply::DeleteRange(reply)) if reply.deleted != 0 => {
                    CallResult::Deleted { key, revision }
                }
                Ok(Reply::DeleteRange(_)) => CallResult::Found { key, value: None, revision },
                Ok(Reply::Txn(reply)) if reply.succeeded => {
                    CallResult::Swapped { key, expected, revision }
                }
                Ok(Reply::Txn(_)) if swaps => CallResult::Differed { key, expected, revision },
                // The state machine rejected the command, so nothing was changed.
                Err(_) => CallResult::Refused,
                Ok(other) => unreachable!("unexpected response to a client request: {other:?}"),
            }
        }
        Err(ProposeError::NoLeader | ProposeError::TooManyRequests) => CallResult::Refused,
        Err(error @ (ProposeError::TooLarge { .. } | ProposeError::Undecodable(_))) => {
            return Err(format!("an ordinary write was refused: {error}"));
        }
        Err(ProposeError::LeaderChanged) if !has_got_snapshot() => {
            let node = live.node.status().node;
            return Err(format!("node {node} gave up on a write before its deadline"));
        }
        Err(ProposeError::TimedOut | ProposeError::LeaderChanged | ProposeError::Stopped) => {
            CallResult::Unknown
        }
    })
}

async fn read(live: &NodeHandle, deadline: Instant) -> CallResult {
    let Ok(_barrier) = live.node.read_barrier(deadline.into_std()).await else {
        return CallResult::Refused;
    };
    let request = pb::RangeRequest {
        key: Bytes::from_static(b"/registry/"),
        range_end: Bytes::from_static(b"/registry0"),
        ..Default::default()
    };
    let Ok(view) = live.node.store().read() else { return CallResult::Refused };
    let revision = view.revision().get();
    match apply::range(&view, &request) {
        Ok(Ok(response)) => {
            let contents = response.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
            CallResult::Read { contents, revision }
        }
        Ok(Err(_)) | Err(_) => CallResult::Refused,
    }
}

fn put_request(key: &Bytes, value: &Bytes) -> pb::PutRequest {
    pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() }
}

fn delete(key: &Bytes) -> Command {
    Command::DeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
}

/// Builds a transaction that writes `value` if the key has the `expected` value. `None` expects the
/// key to be absent.
fn swap(key: &Bytes, expected: Option<&Bytes>, value: &Bytes) -> Command {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (target, union) = match expected {
        Some(value) => (CompareTarget::Value, TargetUnion::Value(value.clone())),
        None => (CompareTarget::Version, TargetUnion::Version(0)),
    };
    Command::Txn(pb::TxnRequest {
        compare: vec![pb::Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key.clone(),
            target_union: Some(union),
            ..Default::default()
        }],
        success: vec![pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(put_request(key, value))),
        }],
        failure: Vec::new(),
    })
}
