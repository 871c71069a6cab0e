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
use crate::history::{CallResult, Contents, History};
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

impl Client {
    /// Sends requests until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut calls = 0;
        // The result of the last read, which supplies the expected values for compare-and-swap.
        let mut known = Contents::new();
        loop {
            let pause = u64::try_from(self.pause.as_micros()).unwrap_or(0);
            sleep(Duration::from_micros(self.random.below(2 * pause + 1))).await;
            let Some(live) = self.cluster.any_live(&mut self.random) else { continue };
            calls += 1;
            self.call(&live, calls, &mut known).await;
        }
    }

    async fn call(&mut self, live: &NodeHandle, number: u64, known: &mut Contents) {
        let key = key(self.random.below(KEYS) | u64::from(self.renews));
        let tag = Bytes::from(format!("c{}-{number}", self.number));
        let choice = self.random.below(100);
        let expected = known.get(&key).cloned();
        let (tag, command) = match choice {
            0..35 => (Some(tag.clone()), Some(put(&key, &tag))),
            35..55 => (Some(tag.clone()), Some(swap(&key, expected.as_ref(), &tag))),
            55..65 if !self.renews => (None, Some(delete(&key))),
            _ => (None, None),
        };
        let began = self.history.begin(tag.clone());
        let result = tokio::select! {
            biased;
            () = live.gone() => CallResult::Unknown,
            result = send_request(live, command, key, expected, REQUEST_TIMEOUT) => result,
        };
        trace!(
            self.world,
            "client {} at {} {:?}: {result:?}",
            self.number,
            live.node.status().node,
            tag
        );
        if let CallResult::Read { contents, .. } = &result {
            known.clone_from(contents);
        }
        if let Err(message) = self.history.end(began, result) {
            self.world.violation(|| message);
        }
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

async fn write_one(
    live: &NodeHandle,
    history: &History,
    key: Bytes,
    tag: Bytes,
) -> Result<CallResult, String> {
    call_once(live, history, key, Some(tag), REQUEST_TIMEOUT).await
}

/// Reads all keys, records the call and returns its result.
pub(crate) async fn read_once(live: &NodeHandle, history: &History) -> Result<CallResult, String> {
    call_once(live, history, key(0), None, REQUEST_TIMEOUT).await
}

/// Writes the unique value `tag`, or reads all keys if there is none, and waits as long as
/// Kubernetes does. Records the call, and returns whether it has succeeded.
pub(crate) async fn call_like_kubernetes(
    live: &NodeHandle,
    history: &History,
    tag: Option<Bytes>,
) -> Result<bool, String> {
    let result = call_once(live, history, key(0), tag, KUBERNETES_TIMEOUT).await?;
    Ok(matches!(result, CallResult::Wrote { .. } | CallResult::Read { .. }))
}

async fn call_once(
    live: &NodeHandle,
    history: &History,
    key: Bytes,
    tag: Option<Bytes>,
    timeout: Duration,
) -> Result<CallResult, String> {
    let command = tag.as_ref().map(|tag| put(&key, tag));
    let began = history.begin(tag);
    let result = tokio::select! {
        biased;
        () = live.gone() => CallResult::Unknown,
        result = send_request(live, command, key, None, timeout) => result,
    };
    history.end(began, result.clone())?;
    Ok(result)
}

async fn send_request(
    live: &NodeHandle,
    command: Option<Command>,
    key: Bytes,
    expected: Option<Bytes>,
    timeout: Duration,
) -> CallResult {
    let deadline = Instant::now() + timeout;
    let Some(command) = command else { return read(live, deadline).await };
    let swaps = matches!(command, Command::Txn(_));
    match live.node.propose(command, deadline.into_std()).await {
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
        Err(ProposeError::TimedOut | ProposeError::LeaderChanged | ProposeError::Stopped) => {
            CallResult::Unknown
        }
    }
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

fn put(key: &Bytes, value: &Bytes) -> Command {
    Command::Put(put_request(key, value))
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
