//! Transfers the whole state to a follower that is too far behind to catch up from the log.
//!
//! The snapshot is neither prepared in advance nor held in memory. The sender reads a consistent
//! view of the store chunk by chunk, at no more than [`limits::SNAPSHOT_BYTES_PER_SECOND`], which
//! leaves network and card capacity for heartbeats and writes. The receiver writes the chunks to a
//! new file, and keeps using its old store until the new file is complete.
//!
//! `mvcc::dump` defines the format of the chunks, and openraft decides when a follower needs a
//! snapshot.
//!
//! # Invariants
//!
//! - Each side holds at most a few chunks in memory.
//! - A snapshot is completely verified and durable before it is installed. A crash at any point
//!   leaves either the old state or the new one.
//! - A node receives one snapshot at a time.
//! - Either side aborts if it receives nothing for [`IDLE_TIMEOUT`]. A busy receiver sends a
//!   keepalive every [`KEEPALIVE_INTERVAL`].

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::StorageError;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::type_config::TypeConfigExt as _;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::rpc_error::{RpcError, rpc_error, undecodable_response};
use super::wire::{self, SnapshotHeader, SnapshotReply};
use crate::stats::{Counters, SnapshotTransfer};
use crate::storage::promise::Promise;
use crate::transport::{BoxStream, CallError, Refused, StreamMethod, Transport};
use crate::types::{self, RaftVote, TypeConfig};
use crate::{Member, Node};
use k3s_server_base::limits;
use k3s_server_base::types::NodeId;
use k3s_server_store::mvcc::{DumpStream, ReadTxn, Received, Receiving, Store, StoreError};

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The idle timeout of a snapshot transfer, on both sides.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which the receiver sends a keepalive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The snapshot handle that openraft passes around.
#[derive(Debug)]
pub enum SnapshotData {
    /// A consistent view of the local store, from which a sender reads.
    View(Box<ReadTxn>),
    /// A complete and durable file that was received from another node and is not installed yet.
    Received(Received),
}

/// An error sending a snapshot.
pub(crate) enum SendError {
    /// The receiver sent nothing for this long.
    Silent(Duration),
    /// Any other error, as openraft represents it.
    Streaming(StreamingError<TypeConfig>),
}

impl From<RpcError> for SendError {
    fn from(error: RpcError) -> Self {
        Self::Streaming(error.into())
    }
}

/// Sends a snapshot, and returns the receiver's vote once the receiver has installed or declined
/// it.
pub(crate) async fn send(
    transport: &dyn Transport,
    to: &Member,
    vote: RaftVote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed>,
    counters: &Arc<Counters>,
) -> Result<RaftVote, SendError> {
    let SnapshotData::View(view) = snapshot.snapshot else {
        unreachable!("only a view of the local store is sent, never a received snapshot")
    };
    // The count is used only to report progress.
    let records = view.counts().map_or(0, |counts| counts.keys + counts.changes);
    let header = SnapshotHeader { vote, meta: snapshot.meta, records_estimate: records };
    let (failed, failure) = oneshot::channel();
    let requests = Sending {
        header: Some(wire::encode_snapshot_header(&header)),
        units: view.into_stream(),
        free_at: Instant::now(),
        failed: Some(failed),
        transfer: counters.sends_snapshot(records),
    };
    tokio::select! {
        biased;
        closed = cancel => Err(SendError::Streaming(closed.into())),
        error = broken(failure) => {
            let source = TypeConfig::err_from_error(&error);
            let error = StorageError::read_snapshot(None, source);
            Err(SendError::Streaming(error.into()))
        }
        done = deliver(transport, to, requests) => done,
    }
}

/// Completes with the error if reading the store fails, and stays pending otherwise.
async fn broken(failure: oneshot::Receiver<StoreError>) -> StoreError {
    match failure.await {
        Ok(error) => error,
        Err(_sent) => std::future::pending().await,
    }
}

async fn deliver(
    transport: &dyn Transport,
    to: &Member,
    requests: Sending,
) -> Result<RaftVote, SendError> {
    let transfer = requests.transfer.clone();
    let silent = |_elapsed| SendError::Silent(IDLE_TIMEOUT);
    let opened = transport.stream(to, StreamMethod::Snapshot, requests.into_stream());
    let opened = tokio::time::timeout(IDLE_TIMEOUT, opened).await.map_err(silent)?;
    let mut replies = opened.map_err(rpc_error)?;
    loop {
        let reply = tokio::time::timeout(IDLE_TIMEOUT, replies.next()).await.map_err(silent)?;
        let cut = || {
            Err(CallError::Interrupted("the snapshot stream ended without a response".to_owned()))
        };
        let reply = reply.unwrap_or_else(cut).map_err(rpc_error)?;
        match wire::decode_snapshot_reply(reply).map_err(undecodable_response)? {
            SnapshotReply::Working(_chunks) => {}
            SnapshotReply::Done(vote) => {
                transfer.done();
                return Ok(vote);
            }
        }
    }
}

/// The state of an outgoing snapshot, which produces its messages at a limited rate.
struct Sending {
    header: Option<Bytes>,
    units: DumpStream,
    /// The time at which the rate limit allows the next chunk.
    free_at: Instant,
    failed: Option<oneshot::Sender<StoreError>>,
    transfer: SnapshotTransfer,
}

impl Sending {
    fn into_stream(self) -> BoxStream<Bytes> {
        Box::pin(stream::unfold(self, |mut sending| async move {
            let message = sending.next().await?;
            Some((message, sending))
        }))
    }

    async fn next(&mut self) -> Option<Bytes> {
        if let Some(header) = self.header.take() {
            return Some(header);
        }
        tokio::time::sleep_until(self.free_at).await;
        match self.units.next_unit() {
            Ok(unit) => {
                let unit = unit?;
                self.transfer.moved(unit.len() as u64, self.units.records());
                // Count from the scheduled time, because a timer can fire late by as much as the
                // whole budget of a small chunk.
                self.free_at = (self.free_at + time_of(unit.len() as u64)).max(Instant::now());
                Some(unit)
            }
            Err(error) => {
                // The receiver notices that the stream ends early, and `send` reports the error to
                // openraft.
                if let Some(failed) = self.failed.take() {
                    drop(failed.send(error));
                }
                None
            }
        }
    }
}

/// Returns the minimum time that the rate limit allows for this many bytes.
fn time_of(bytes: u64) -> Duration {
    let micros = bytes.saturating_mul(1_000_000) / limits::SNAPSHOT_BYTES_PER_SECOND;
    Duration::from_micros(micros)
}

/// Copies a view of another store into a new file of `store`, as if it had been received as a
/// snapshot.
pub(crate) async fn copy(view: ReadTxn, store: &Store) -> Result<Received, StoreError> {
    let Some(mut receiving) = store.receive()? else {
        return Err(StoreError::Stream("another snapshot is being received".to_owned()));
    };
    let mut units = view.into_stream();
    while let Some(unit) = units.next_unit()? {
        receiving.take(&unit)?;
    }
    receiving.finish().await
}

/// The incoming messages of a snapshot stream.
type Requests = BoxStream<Result<Bytes, CallError>>;

/// Receives and installs a snapshot. Returns the response stream, which consists of keepalives and
/// then the result.
pub(crate) fn handle_stream(
    node: Node,
    from: NodeId,
    requests: Requests,
) -> BoxStream<Result<Bytes, Refused>> {
    let (chunks, stored) = watch::channel(0);
    let work = AbortOnDropHandle::new(tokio::spawn(accept(node, from, requests, chunks)));
    Box::pin(stream::unfold(Some((work, stored)), |state| async move {
        let (mut work, stored) = state?;
        tokio::select! {
            biased;
            done = &mut work => {
                let done = match done {
                    Ok(Ok(vote)) => Ok(wire::encode_snapshot_reply(SnapshotReply::Done(vote))),
                    Ok(Err(refused)) => Err(refused),
                    Err(_stopped) => Err(Refused::NotReady("stopping".to_owned())),
                };
                Some((done, None))
            }
            () = tokio::time::sleep(KEEPALIVE_INTERVAL) => {
                let alive = SnapshotReply::Working(*stored.borrow());
                Some((Ok(wire::encode_snapshot_reply(alive)), Some((work, stored))))
            }
        }
    }))
}

/// Receives a snapshot, verifies it and installs it. Returns this node's vote, which differs from
/// the sender's if that is no longer the leader.
async fn accept(
    node: Node,
    from: NodeId,
    mut requests: Requests,
    stored: watch::Sender<u64>,
) -> Result<RaftVote, Refused> {
    let header = wire::decode_snapshot_header(next(&mut requests).await?)?;
    wire::caller(from, &header.vote)?;
    if let Some(vote) = not_wanted(&node, &header).await? {
        return Ok(vote);
    }

    let receiving = node.store().receive().map_err(|error| not_stored(&error))?;
    let Some(receiving) = receiving else { return Err(Refused::Busy) };
    let transfer = node.counters().receives_snapshot(header.records_estimate);
    tracing::info!(%from, records = header.records_estimate, "receiving a snapshot");
    let received = store_all(receiving, &mut requests, &stored, &transfer).await?;

    if let Some(cluster) = received.cluster_id()
        && cluster != node.status().cluster
    {
        return Err(Refused::WrongCluster(format!("the snapshot belongs to cluster {cluster}")));
    }
    let last = received.applied().map(types::raft_log_id);
    if last != header.meta.last_log_id {
        let found = received.applied().map_or_else(|| "nothing".to_owned(), |id| id.to_string());
        return Err(Refused::Malformed(format!(
            "the snapshot ends at {found}, which differs from its header"
        )));
    }

    let promise = Promise { vote: Some(header.vote), upto: last };
    let snapshot = Snapshot { meta: header.meta, snapshot: SnapshotData::Received(received) };
    let done = node.raft().install_full_snapshot(header.vote, snapshot).await;
    let vote = done.map_err(|fatal| Refused::NotReady(fatal.to_string()))?.vote;
    if vote == header.vote {
        node.keep(promise)?;
        transfer.done();
        tracing::info!(%from, "snapshot installed");
    }
    Ok(vote)
}

/// Returns the vote to respond with if the snapshot is not needed, because this node follows a
/// newer leader or already has all of its entries.
async fn not_wanted(node: &Node, header: &SnapshotHeader) -> Result<Option<RaftVote>, Refused> {
    let now =
        node.raft().with_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
    let (vote, committed) = now.await.map_err(|fatal| Refused::NotReady(fatal.to_string()))?;
    if header.vote.leader_id < vote.leader_id {
        return Ok(Some(vote));
    }
    let has_it = header.meta.last_log_id <= committed;
    if has_it {
        // The response acknowledges these entries, but committed entries may not be durable on this
        // node's card yet.
        let _durable =
            node.wal().flush().await.map_err(|failed| Refused::NotReady(failed.to_string()))?;
        node.keep(Promise { vote: None, upto: header.meta.last_log_id })?;
    }
    Ok(has_it.then_some(header.vote))
}

async fn store_all(
    mut receiving: Receiving,
    requests: &mut Requests,
    stored: &watch::Sender<u64>,
    transfer: &SnapshotTransfer,
) -> Result<Received, Refused> {
    while !receiving.has_ended() {
        let unit = next(requests).await?;
        receiving.take(&unit).map_err(|error| not_stored(&error))?;
        stored.send_modify(|chunks| *chunks += 1);
        transfer.moved(unit.len() as u64, receiving.records());
        // Let other tasks on this thread run between two chunks.
        tokio::task::yield_now().await;
    }
    receiving.finish().await.map_err(|error| not_stored(&error))
}

async fn next(requests: &mut Requests) -> Result<Bytes, Refused> {
    match tokio::time::timeout(IDLE_TIMEOUT, requests.next()).await {
        Ok(Some(Ok(message))) => Ok(message),
        Ok(Some(Err(error))) => {
            Err(Refused::Malformed(format!("the snapshot stream was cut off: {error}")))
        }
        Ok(None) => {
            Err(Refused::Malformed("the snapshot stream was cut off before its end".to_owned()))
        }
        Err(_elapsed) => {
            Err(Refused::Malformed(format!("received no snapshot data for {IDLE_TIMEOUT:?}")))
        }
    }
}

fn not_stored(error: &StoreError) -> Refused {
    tracing::warn!(%error, "failed to receive a snapshot");
    if let StoreError::Stream(what) = error {
        Refused::Malformed(what.clone())
    } else {
        Refused::NotReady(error.to_string())
    }
}
