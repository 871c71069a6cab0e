//! The state and helpers that all services share: deadlines, read barriers, response headers and
//! proposals.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use super::budget::{Account, Budget, Permit};
use super::counts::Counts;
use super::error::{EtcdError, store_failed};
use super::intake::Intake;
use super::response_body::Meter;
use super::timeout::client_timeout;
use super::{ApiParts, ApiSettings};
use k3s_server_base::env::io_priority;
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::Revision;
use k3s_server_raft as raft;
use k3s_server_raft::{ReadBarrier, WriteSlot};
use k3s_server_store::apply::{Outcome, QueryError, Refusal, Reply};
use k3s_server_store::command::{Class, Command};
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The maximum number of concurrent reads of many keys, across all connections.
const SCANS_MAX: usize = 8;

/// The maximum number of concurrent reads of a few keys. Such reads overlap only when they wait for
/// the card, and each then occupies a thread.
const LOOKUPS_MAX: usize = 48;

/// The maximum number of concurrent backups. Each occupies a thread, and holds a view of the store
/// whose pages later writes cannot reuse.
const BACKUPS_MAX: usize = 4;

/// The initial memory reservation for the response to a single-key read.
const FIRST_BYTES_ONE_KEY: u64 = 4 << 10;
const FIRST_BYTES_MANY_KEYS: u64 = limits::RESPONSE_MEMORY_PER_CONNECTION_MIN;

/// The state that all etcd services share. Clones refer to the same state.
#[derive(Clone)]
pub struct Api {
    parts: Arc<ApiParts>,
    status: watch::Receiver<raft::Status>,
    scans: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
    backups: Arc<Semaphore>,
    budget: Budget,
    intake: Intake,
    counts: Arc<Counts>,
    compacting: Arc<Mutex<()>>,
    quota_alarm_wanted: watch::Sender<bool>,
}

/// The deadlines and the memory account of one client request.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) deadline: Instant,
    /// The deadline of a write while a quorum responds, so that it can wait for a stalled card.
    pub(super) latest: Instant,
    pub(super) account: Account,
}

/// Keeps the planned wait of a lease renewal out of the latency that etcd's alert rules watch.
fn note_batching(class: Class) {
    if class == Class::Lease {
        k3s_server_base::metrics::grpc::mark_batched();
    }
}

fn applied(outcome: Result<Outcome, raft::ProposeError>) -> Result<Applied, Status> {
    let outcome = outcome.map_err(EtcdError::from)?;
    Ok((outcome.reply.map_err(EtcdError::from)?, outcome.revision))
}

/// The size class of a read, by how much of the store it may touch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// A read that is small enough to run directly in the request's task.
    FewKeys,
    /// A read that may be large, and runs on a blocking thread so that it does not delay other
    /// clients.
    ManyKeys,
}

impl Extent {
    pub(super) const fn of(request: &pb::RangeRequest) -> Self {
        if request.range_end.is_empty() { Self::FewKeys } else { Self::ManyKeys }
    }
}

/// The sizes above which a read gives up building its result in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeLimit {
    /// The limit while memory is free.
    pub(super) built: u64,
    /// The largest reservation for which the read waits.
    awaited: u64,
}

impl SizeLimit {
    /// The limit of a result that can only be built in memory.
    const MEMORY: Self = Self {
        built: limits::RESPONSE_MEMORY_SINGLE_MAX,
        awaited: limits::RESPONSE_MEMORY_SINGLE_MAX,
    };

    /// The limit of a result that can be streamed instead. It does not wait for a connection's
    /// whole share, which is never free while another response is streamed.
    pub(super) const STREAMABLE: Self = Self {
        built: limits::RESPONSE_MEMORY_PER_CONNECTION_MAX,
        awaited: limits::RESPONSE_MEMORY_PER_CONNECTION_MAX / 2,
    };

    /// The limit of a write's response, which the leader sends to a follower in one message.
    pub(super) const RELAYED: Self = {
        let bytes = raft::transport::MESSAGE_BYTES_MAX as u64 / 4 * 3;
        Self { built: bytes, awaited: bytes }
    };
}

/// The result of a read, its revision, and the permit for its memory.
pub(super) type Read<T> = (T, Revision, Permit);

/// The consistency level of a read.
#[derive(Debug)]
pub(super) enum Freshness {
    /// The read sees every write that was acknowledged before the read barrier.
    Linearizable(ReadBarrier),
    /// The read sees this node's local state, which may be stale. The client has requested this.
    Serializable,
}

/// A command's reply and the store's revision after it.
pub(super) type Applied = (Reply, Revision);

impl fmt::Debug for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Api").field("parts", &self.parts).finish_non_exhaustive()
    }
}

impl Api {
    /// Creates the shared state of the services from its components.
    pub fn new(parts: ApiParts) -> Self {
        let status = parts.node.watch_status();
        let budget = Budget::new(Arc::clone(&parts.env.clock));
        let intake = Intake::new(&parts.env.clock);
        let [scans, lookups, backups] =
            [SCANS_MAX, LOOKUPS_MAX, BACKUPS_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self {
            parts: Arc::new(parts),
            status,
            scans,
            lookups,
            backups,
            budget,
            intake,
            counts: Arc::default(),
            compacting: Arc::default(),
            quota_alarm_wanted: watch::Sender::default(),
        }
    }

    /// Ends all current and future operations that have no end of their own: watches, lease
    /// keep-alives, and waits for locks or memory.
    pub(super) fn stop(&self) {
        self.parts.hub.close();
        self.budget.close();
        self.intake.close();
    }

    /// Completes when [`Api::stop`] was called.
    pub(super) async fn stopped(&self) {
        self.parts.hub.closed().await;
    }

    pub(super) const fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(super) const fn intake(&self) -> &Intake {
        &self.intake
    }

    /// Returns the cache of key counts per range.
    pub(super) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Returns the lock that is held while this server runs a compaction, or a defragmentation for
    /// a client.
    pub(super) const fn compacting(&self) -> &Arc<Mutex<()>> {
        &self.compacting
    }

    /// Returns the flag that a write sets when it exceeds the quota. The task that owns this
    /// member's NOSPACE alarm resets it after it has tried to raise the alarm.
    pub const fn quota_alarm_wanted(&self) -> &watch::Sender<bool> {
        &self.quota_alarm_wanted
    }

    /// Runs a request of several steps to its end, even if its client cancels it. A request without
    /// a client ends when the server stops.
    pub(super) async fn run_to_completion<T: Send + 'static>(
        &self,
        steps: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let (mut respond, response) = oneshot::channel();
        let api = self.clone();
        tokio::spawn(async move {
            let abandoned = async { tokio::join!(respond.closed(), api.stopped()) };
            tokio::select! {
                result = steps => drop(respond.send(result)),
                ((), ()) = abandoned => {}
            }
        });
        response.await.map_err(|_ended| EtcdError::Stopped)?
    }

    /// Returns the deadlines and the memory account of a request. A request that did not arrive on
    /// an accepted connection gets a new account.
    pub(super) fn call<T>(&self, request: &Request<T>) -> Call {
        let account = request.extensions().get::<Account>().cloned();
        let requested = client_timeout(request.metadata().as_ref()).unwrap_or_default();
        let latest = self.now() + requested.min(limits::WRITE_WAIT_MAX);
        Call {
            deadline: self.deadline(request.metadata()),
            latest,
            account: account.unwrap_or_else(|| self.budget.open()),
        }
    }

    /// Returns the context for a request that the server makes on behalf of a client, charged to
    /// that client's account.
    pub(super) fn own_call(&self, caller: &Account) -> Call {
        let deadline = self.own_deadline();
        Call { deadline, latest: deadline, account: caller.clone() }
    }

    pub(super) fn parts(&self) -> &ApiParts {
        &self.parts
    }

    pub(super) fn settings(&self) -> &ApiSettings {
        &self.parts.settings
    }

    /// Borrows the node's status. The guard must not be held across an await.
    pub(super) fn status(&self) -> watch::Ref<'_, raft::Status> {
        self.status.borrow()
    }

    pub(super) fn watch_status(&self) -> watch::Receiver<raft::Status> {
        self.status.clone()
    }

    /// Returns the current time of the node's monotonic clock.
    pub fn now(&self) -> Instant {
        self.parts.env.clock.now()
    }

    /// Returns the deadline for a request that the server makes itself.
    pub(super) fn own_deadline(&self) -> Instant {
        self.now() + self.settings().request_timeout()
    }

    /// Returns a request's deadline: etcd's limit, or the client's if that is sooner.
    pub(super) fn deadline(&self, metadata: &MetadataMap) -> Instant {
        let limit = self.settings().request_timeout();
        self.now() + client_timeout(metadata.as_ref()).unwrap_or(limit).min(limit)
    }

    /// Returns a response header whose revision is zero.
    pub(super) fn header(&self) -> pb::ResponseHeader {
        let status = self.status();
        pb::ResponseHeader {
            cluster_id: status.cluster.get(),
            member_id: status.node.get(),
            revision: 0,
            raft_term: status.term.get(),
        }
    }

    /// Returns a response header with the given revision.
    pub(super) fn header_at(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: revision.get(), ..self.header() })
    }

    /// Returns a response header with the store's current revision.
    pub(super) fn header_now(&self) -> Result<Option<pb::ResponseHeader>, Status> {
        Ok(self.header_at(self.revision()?))
    }

    /// Returns the store's current revision.
    pub(super) fn revision(&self) -> Result<Revision, Status> {
        Ok(self.local_view()?.revision())
    }

    /// Replicates a command, and returns its reply and the revision after it.
    pub(super) async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Applied, Status> {
        note_batching(command.class());
        applied(self.parts.node.propose(command, deadline).await)
    }

    /// Admits a client's write, or refuses it at once if too many small writes are waiting. This
    /// must precede every wait of the call.
    pub(super) fn admit_write(
        &self,
        request: &impl prost::Message,
    ) -> Result<WriteSlot, EtcdError> {
        self.parts.node.admit_write(request.encoded_len()).ok_or(EtcdError::TooManyRequests)
    }

    /// Replicates a client's write. While a quorum responds, the write waits beyond
    /// the normal timeout, up to the client's own deadline.
    pub(super) async fn write(
        &self,
        command: Command,
        slot: WriteSlot,
        call: &Call,
    ) -> Result<Applied, Status> {
        let class = command.class();
        note_batching(class);
        let node = &self.parts.node;
        applied(node.propose_until(command, class, slot, call.deadline, call.latest).await)
    }

    /// Confirms with a quorum that a local read will see every acknowledged write.
    pub(super) async fn barrier(&self, deadline: Instant) -> Result<Freshness, Status> {
        let barrier = self.parts.node.read_barrier(deadline).await.map_err(EtcdError::from)?;
        Ok(Freshness::Linearizable(barrier))
    }

    /// Establishes the freshness that a serializable or linearizable read requires.
    pub(super) async fn freshness(
        &self,
        serializable: bool,
        deadline: Instant,
    ) -> Result<Freshness, Status> {
        if serializable { Ok(Freshness::Serializable) } else { self.barrier(deadline).await }
    }

    /// Returns a view of the store. The `Freshness` argument proves that any required read barrier
    /// has been passed.
    pub(super) fn view(&self, _freshness: &Freshness) -> Result<ReadTxn, Status> {
        self.local_view()
    }

    fn local_view(&self) -> Result<ReadTxn, Status> {
        self.parts.node.store().read().map_err(|error| store_failed(&error))
    }

    /// Runs a read whose result must fit into memory.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        call: &Call,
        freshness: &Freshness,
        extent: Extent,
        read: impl Fn(&ReadTxn, &Meter) -> Result<Result<T, Refusal>, QueryError>
        + Clone
        + Send
        + 'static,
    ) -> Result<Read<T>, Status> {
        let found = self.read_within(call, freshness, extent, SizeLimit::MEMORY, read).await?;
        found.ok_or_else(|| response_too_large(SizeLimit::MEMORY.built))
    }

    /// Runs a read whose result may be large, once memory for it is reserved. If the reservation
    /// cannot grow enough, the partial result is dropped and the read is repeated with a larger
    /// one, so that no call waits for memory while holding some. Returns `None` if the result
    /// exceeds `limit`.
    pub(super) async fn read_within<T: Send + 'static>(
        &self,
        call: &Call,
        freshness: &Freshness,
        extent: Extent,
        limit: SizeLimit,
        read: impl Fn(&ReadTxn, &Meter) -> Result<Result<T, Refusal>, QueryError>
        + Clone
        + Send
        + 'static,
    ) -> Result<Option<Read<T>>, Status> {
        let mut bytes = match extent {
            Extent::FewKeys => FIRST_BYTES_ONE_KEY,
            Extent::ManyKeys => FIRST_BYTES_MANY_KEYS,
        };

        loop {
            let permit = call.account.reserve(bytes, Some(call.deadline)).await?;
            let meter = Meter::new(permit, bytes, limit.built);
            let read = read.clone();

            // Open the view as late as possible. It then satisfies the read barrier all the same,
            // and pins fewer old pages.
            let (found, revision, meter) = match extent {
                Extent::FewKeys => {
                    let read = move |view: ReadTxn| (read(&view, &meter), view.revision(), meter);
                    self.look_up(|| self.view(freshness).map(read)).await?
                }
                Extent::ManyKeys => {
                    let slot = self.scan_slot(call).await?;
                    let view = self.view(freshness)?;
                    let read = move || (read(&view, &meter), view.revision(), meter);
                    scan(slot, || io_priority::for_client(read)).await?
                }
            };

            match found {
                Ok(found) => {
                    let found = found.map_err(EtcdError::from)?;
                    return Ok(Some((found, revision, meter.into_permit())));
                }
                Err(QueryError::Store(error)) => return Err(store_failed(&error)),
                Err(QueryError::OverBudget) if meter.used() > limit.awaited => return Ok(None),
                Err(QueryError::OverBudget) => {
                    bytes = (2 * meter.used().max(bytes)).min(limit.awaited);
                }
            }
        }
    }

    /// Runs a read of a few keys in the current task.
    pub(super) async fn look_up<T>(&self, read: impl FnOnce() -> T) -> T {
        let _slot = self.lookups.acquire().await;
        self.parts.node.store().beside_writer(|| io_priority::for_client(read))
    }

    /// Runs a read that scans many keys but has a small result, such as a hash, on a blocking
    /// thread.
    pub(super) async fn digest<T: Send + 'static>(
        &self,
        call: &Call,
        view: ReadTxn,
        read: impl FnOnce(&ReadTxn) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let slot = self.scan_slot(call).await?;
        scan(slot, move || read(&view)).await?.map_err(|error| store_failed(&error))
    }

    /// Waits for a slot to scan many keys. One connection can hold only some of the slots, so that
    /// it cannot starve the others.
    pub(super) async fn scan_slot(&self, call: &Call) -> Result<ScanSlot, EtcdError> {
        let acquire = |semaphore: Arc<Semaphore>| async {
            semaphore.acquire_owned().await.map_err(|_closed| EtcdError::Stopped)
        };
        Ok(ScanSlot {
            _of_account: acquire(call.account.scans()).await?,
            _of_all: acquire(Arc::clone(&self.scans)).await?,
        })
    }

    /// Takes a slot for making a backup, or fails immediately if none is free.
    pub(super) fn backup_slot(&self) -> Result<OwnedSemaphorePermit, EtcdError> {
        Arc::clone(&self.backups).try_acquire_owned().map_err(|_full| EtcdError::TooManyRequests)
    }

    /// Returns an error if this node is a learner. A learner serves only serializable ranges, its
    /// status and snapshots.
    pub(super) fn refuse_on_learner(&self) -> Result<(), EtcdError> {
        match self.status().role {
            raft::Role::Learner => Err(EtcdError::NotSupportedForLearner),
            raft::Role::Leader | raft::Role::Follower | raft::Role::Candidate => Ok(()),
        }
    }
}

/// A permit to run one scan of many keys, which counts against the connection's limit and the
/// global limit.
#[derive(Debug)]
pub(super) struct ScanSlot {
    _of_account: OwnedSemaphorePermit,
    _of_all: OwnedSemaphorePermit,
}

/// Returns grpc-go's error for a message above its size limit.
pub(super) fn response_too_large(max: u64) -> Status {
    Status::resource_exhausted(format!("grpc: trying to send message larger than max ({max})"))
}

/// Runs a scan on a blocking thread, so that it does not delay other clients.
pub(super) async fn scan<T: Send + 'static>(
    slot: ScanSlot,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let scan = tokio::task::spawn_blocking(move || {
        let result = read();
        drop(slot);
        result
    });
    scan.await.map_err(|_| EtcdError::Stopped.into())
}

/// Logs and returns the error for a reply that does not match the proposed command. This is a bug,
/// but does not justify stopping the process.
pub(super) fn wrong_reply(reply: &Reply) -> Status {
    tracing::error!(?reply, "the state machine's reply does not match the proposed command");
    Status::internal("etcdserver: the state machine's reply does not match the proposed command")
}
