//! Limits the memory of requests while they are received, queued and executed.
//!
//! A client can open thousands of calls on one connection and send 1.5 MiB on each, all of which
//! would be in memory before a handler runs. A request is therefore read only once memory is
//! reserved for its whole length, which its first five bytes specify.
//!
//! `budget` limits the memory of responses. `raft` limits the entries that are committed but not
//! applied, by delaying proposals above [`limits::APPLY_BACKLOG_MAX`]. It also limits the number of
//! small writes, which reserve nothing here, to [`k3s_server_raft::SMALL_WRITES_MAX`].
//!
//! # Structure
//!
//! The process has one [`Intake`], and each connection has a [`RequestAccounts`]. [`meter`] wraps
//! the body of a call, and [`Scan`] finds the start and length of each message in it. The body is
//! not read while its message waits for memory, so HTTP/2's flow control blocks the client. The
//! memory is released when the call returns its response, or in a stream when the next message
//! begins.
//!
//! # Invariants
//!
//! - No call waits for memory while holding some, so there is no deadlock.
//! - Memory is reserved for a whole message, so an admitted call needs only its own bytes to
//!   proceed. These can always arrive, because the waiting calls of a connection together never
//!   fill its flow control window. Further calls are rejected immediately with etcd's "too many
//!   requests".
//! - Small requests never wait, and ordinary requests wait only for other ordinary requests.
//! - A call that does not send its message loses its reservation after
//!   [`limits::REQUEST_ARRIVAL_MAX`].

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use hyper::body::Frame;
use tonic::Status;

use super::ApiSettings;
use super::budget::{Account, Budget, Permit};
use super::error::EtcdError;
use super::timeout::client_timeout;
use k3s_server_base::env::{BoxFuture, Clock};
use k3s_server_base::limits;

/// The memory budgets for the requests of all connections. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Intake {
    ordinary: Budget,
    bulk: Budget,
    waiting: Arc<AtomicUsize>,
}

impl Intake {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        let new_budget = |total, account| Budget::of_requests(Arc::clone(clock), total, account);
        Self {
            ordinary: new_budget(
                limits::ORDINARY_BYTES_MAX,
                limits::ORDINARY_BYTES_PER_CONNECTION_MAX,
            ),
            bulk: new_budget(limits::BULK_BYTES_MAX, limits::BULK_BYTES_PER_CONNECTION_MAX),
            waiting: Arc::default(),
        }
    }

    /// Opens the request accounts for a new connection.
    pub(super) fn open(&self) -> RequestAccounts {
        RequestAccounts {
            ordinary: self.ordinary.open(),
            bulk: self.bulk.open(),
            waiting: Arc::default(),
            waiting_in_all: Arc::clone(&self.waiting),
        }
    }

    /// Fails all waiting and future reservations, because the server is stopping.
    pub(super) fn close(&self) {
        self.ordinary.close();
        self.bulk.close();
    }
}

/// A connection's accounts in the memory budgets for requests. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct RequestAccounts {
    ordinary: Account,
    bulk: Account,
    waiting: Arc<AtomicUsize>,
    waiting_in_all: Arc<AtomicUsize>,
}

/// Returns the error for a call above the limit. The call was not read, so the status code marks it
/// as safe to retry.
fn too_many() -> Status {
    Status::resource_exhausted("etcdserver: too many requests")
}

impl RequestAccounts {
    /// Waits until memory for one message is reserved.
    async fn reserve(&self, bytes: u64, deadline: Instant) -> Result<Permit, Status> {
        let account =
            if bytes <= limits::REQUEST_BYTES_ORDINARY { &self.ordinary } else { &self.bulk };
        if let Some(permit) = account.try_reserve(bytes) {
            return Ok(permit);
        }
        let own = WaitingSlot::take(&self.waiting, limits::REQUESTS_WAITING_PER_CONNECTION_MAX);
        let _own = own.ok_or_else(too_many)?;
        let all = WaitingSlot::take(&self.waiting_in_all, limits::REQUESTS_WAITING_MAX);
        let _all = all.ok_or_else(too_many)?;
        account.reserve(bytes, Some(deadline)).await.map_err(|error| {
            if error == EtcdError::TooManyRequests { too_many() } else { error.into() }
        })
    }
}

/// A guard that counts one call as waiting until it is dropped.
struct WaitingSlot(Arc<AtomicUsize>);

impl WaitingSlot {
    fn take(count: &Arc<AtomicUsize>, most: usize) -> Option<Self> {
        let taken = count.try_update(Relaxed, Relaxed, |now| (now < most).then_some(now + 1));
        taken.ok().map(|_| Self(Arc::clone(count)))
    }
}

impl Drop for WaitingSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A call's memory permit, shared by its body and by the task that awaits its response.
#[derive(Clone, Default)]
pub(super) struct RequestPermit(Arc<Mutex<Option<Permit>>>);

impl RequestPermit {
    fn lock(&self) -> MutexGuard<'_, Option<Permit>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wraps a request's body so that each message is read only after memory is reserved for it. The
/// caller must keep the returned permit until the call has its response.
pub(super) fn meter(
    clock: &Arc<dyn Clock>,
    settings: &ApiSettings,
    request: Request,
) -> (Request, RequestPermit) {
    let request_permit = RequestPermit::default();
    let Some(request_accounts) = request.extensions().get::<RequestAccounts>().cloned() else {
        // Only requests in tests arrive without a connection.
        return (request, request_permit);
    };
    let requested = client_timeout(request.headers());
    let body = Metered {
        request_accounts,
        request_permit: request_permit.clone(),
        clock: Arc::clone(clock),
        until: requested.map(|requested| clock.now() + requested),
        wait_limit: settings.request_timeout(),
        largest: u64::try_from(settings.message_bytes_max()).unwrap_or(u64::MAX),
        scan: Scan::default(),
        waiting: None,
        arrival: None,
        held: None,
        body: Body::empty(),
    };
    let request = request.map(|inner| Body::new(Metered { body: inner, ..body }));
    (request, request_permit)
}

/// A request body that is read only as far as memory has been reserved.
struct Metered {
    body: Body,
    request_accounts: RequestAccounts,
    request_permit: RequestPermit,
    clock: Arc<dyn Clock>,
    /// The client's deadline, if it sent one. Otherwise the default timeout applies.
    until: Option<Instant>,
    wait_limit: Duration,
    /// The maximum message size. The service rejects a longer message as soon as it sees the
    /// length.
    largest: u64,
    scan: Scan,
    waiting: Option<BoxFuture<'static, Result<Permit, Status>>>,
    /// The timer that expires if a message with a reservation does not arrive in time.
    arrival: Option<BoxFuture<'static, ()>>,
    /// The frame that contains the start of the message that is waiting for memory.
    held: Option<Frame<Bytes>>,
}

impl Metered {
    /// Scans a chunk of the body, and starts a reservation if a message that needs one begins in
    /// it.
    fn notice(&mut self, piece: &[u8]) {
        let begun = self.scan.feed(piece);
        if self.scan.is_between() {
            self.arrival = None;
        }
        let needs =
            begun.filter(|bytes| (limits::REQUEST_BYTES_FREE + 1..=self.largest).contains(bytes));
        let Some(bytes) = needs else { return };
        // In a stream, the previous message has been handled or no longer needs its reservation.
        drop(self.request_permit.lock().take());
        let now = self.clock.now();
        let longest = now + limits::REQUEST_WAIT_MAX;
        let deadline = self.until.map_or(now + self.wait_limit, |until| until.min(longest));
        let request_accounts = self.request_accounts.clone();
        self.waiting =
            Some(Box::pin(async move { request_accounts.reserve(bytes, deadline).await }));
    }

    fn poll_reservation(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let Some(waiting) = &mut self.waiting else { return Poll::Ready(Ok(())) };
        let permit = ready!(waiting.as_mut().poll(cx));
        self.waiting = None;
        *self.request_permit.lock() = Some(permit?);
        if !self.scan.is_between() {
            self.arrival = Some(self.clock.sleep(limits::REQUEST_ARRIVAL_MAX));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_late(&mut self, cx: &mut Context<'_>) -> bool {
        self.arrival.as_mut().is_some_and(|arrival| arrival.as_mut().poll(cx).is_ready())
    }
}

impl hyper::body::Body for Metered {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        loop {
            if let Err(status) = ready!(this.poll_reservation(cx)) {
                this.held = None;
                this.body = Body::empty();
                return Poll::Ready(Some(Err(axum::Error::new(status))));
            }
            if let Some(frame) = this.held.take() {
                return Poll::Ready(Some(Ok(frame)));
            }
            let frame = match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => frame,
                Poll::Ready(ended) => return Poll::Ready(ended),
                Poll::Pending if this.poll_late(cx) => {
                    this.arrival = None;
                    drop(this.request_permit.lock().take());
                    this.body = Body::empty();
                    let late = Status::from(EtcdError::TimedOut);
                    return Poll::Ready(Some(Err(axum::Error::new(late))));
                }
                Poll::Pending => return Poll::Pending,
            };
            if let Some(piece) = frame.data_ref() {
                this.notice(piece);
            }
            this.held = Some(frame);
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.waiting.is_none() && self.body.is_end_stream()
    }
}

/// An incremental parser of gRPC's framing: one byte of flags, four bytes of length, and the
/// message.
#[derive(Debug, Default)]
struct Scan {
    header: [u8; 5],
    have: usize,
    left: u64,
}

impl Scan {
    /// Parses the next chunk. Returns the length of the longest message that begins in it, if any.
    fn feed(&mut self, mut piece: &[u8]) -> Option<u64> {
        let mut longest = None;
        while !piece.is_empty() {
            if 0 < self.left {
                let skipped = usize::try_from(self.left).unwrap_or(usize::MAX).min(piece.len());
                piece = &piece[skipped..];
                self.left -= skipped as u64;
                continue;
            }
            let taken = (self.header.len() - self.have).min(piece.len());
            self.header[self.have..self.have + taken].copy_from_slice(&piece[..taken]);
            (self.have, piece) = (self.have + taken, &piece[taken..]);
            if self.have == self.header.len() {
                let [_, length @ ..] = self.header;
                self.have = 0;
                self.left = u64::from(u32::from_be_bytes(length));
                longest = longest.max(Some(self.left));
            }
        }
        longest
    }

    /// Returns whether the last message is complete and the next one has not begun.
    const fn is_between(&self) -> bool {
        self.left == 0 && self.have == 0
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::FutureExt as _;
    use hyper::body::Body as _;

    use super::*;
    use k3s_server_base::testkit::ManualClock;

    fn message(bytes: usize) -> Vec<u8> {
        let mut framed = vec![0];
        framed.extend(u32::try_from(bytes).unwrap().to_be_bytes());
        framed.resize(bytes + 5, b'm');
        framed
    }

    #[test]
    fn messages_are_found_at_any_chunk_boundaries() {
        let all = [message(7), message(0), message(300), message(1)].concat();
        for size in 1..all.len() {
            let mut scan = Scan::default();
            let found: Vec<u64> = all.chunks(size).filter_map(|piece| scan.feed(piece)).collect();
            assert!(found.contains(&300) && scan.is_between(), "{size}: {found:?}");
            if size == 1 {
                assert_eq!(found, [7, 0, 300, 1]);
            }
        }
        let mut scan = Scan::default();
        assert_eq!(scan.feed(&all), Some(300), "the longest message that begins in the chunk");
        assert_eq!(scan.feed(&message(9)[..8]), Some(9));
        assert!(!scan.is_between());
    }

    struct World {
        clock: Arc<dyn Clock>,
        manual: ManualClock,
        intake: Intake,
    }

    fn world() -> World {
        let manual = ManualClock::new();
        let clock: Arc<dyn Clock> = Arc::new(manual.clone());
        World { intake: Intake::new(&clock), clock, manual }
    }

    fn metered(
        world: &World,
        request_accounts: &RequestAccounts,
        body: Vec<u8>,
    ) -> (Metered, RequestPermit) {
        let request_permit = RequestPermit::default();
        let metered = Metered {
            body: Body::from(body),
            request_accounts: request_accounts.clone(),
            request_permit: request_permit.clone(),
            clock: Arc::clone(&world.clock),
            until: None,
            wait_limit: Duration::from_secs(7),
            largest: 2 << 20,
            scan: Scan::default(),
            waiting: None,
            arrival: None,
            held: None,
        };
        (metered, request_permit)
    }

    fn poll(body: &mut Metered) -> Poll<Option<Result<usize, String>>> {
        let polled = Pin::new(body).poll_frame(&mut Context::from_waker(Waker::noop()));
        polled.map(|frame| {
            frame.map(|frame| match frame {
                Ok(frame) => Ok(frame.into_data().unwrap().len()),
                Err(error) => {
                    let status = Status::from_error(error.into());
                    Err(format!("{:?}: {}", status.code(), status.message()))
                }
            })
        })
    }

    #[tokio::test]
    async fn request_is_read_only_after_its_memory_is_reserved() {
        let world = world();
        let request_accounts = world.intake.open();
        let large = 1_400_000;
        let mut inside = Vec::new();
        loop {
            let (mut body, request_permit) = metered(&world, &request_accounts, message(large));
            if poll(&mut body) == Poll::Pending {
                drop(request_permit);
                let (mut small, _) = metered(&world, &request_accounts, message(4_096));
                assert_eq!(
                    poll(&mut small),
                    Poll::Ready(Some(Ok(4_101))),
                    "small requests never wait"
                );
                let (mut ordinary, _) = metered(&world, &request_accounts, message(60_000));
                assert_eq!(poll(&mut ordinary), Poll::Ready(Some(Ok(60_005))));
                let first: RequestPermit = inside.remove(0);
                drop(first);
                assert_eq!(poll(&mut body), Poll::Ready(Some(Ok(large + 5))), "the next one");
                break;
            }
            drop(body);
            inside.push(request_permit);
        }
        let share = usize::try_from(limits::BULK_BYTES_PER_CONNECTION_MAX).unwrap() / large;
        assert_eq!(inside.len() + 1, share);
    }

    #[tokio::test]
    async fn excess_calls_are_refused_at_once_and_waiting_calls_at_their_deadline() {
        let world = world();
        let request_accounts = world.intake.open();
        let fill = request_accounts
            .bulk
            .reserve(limits::BULK_BYTES_PER_CONNECTION_MAX, None)
            .now_or_never();
        let _full = fill.unwrap().unwrap();
        let most = limits::REQUESTS_WAITING_PER_CONNECTION_MAX;
        let mut waiting: Vec<_> =
            (0..most).map(|_| metered(&world, &request_accounts, message(100_000)).0).collect();
        assert!(waiting.iter_mut().all(|body| poll(body) == Poll::Pending));
        let refused =
            Poll::Ready(Some(Err("ResourceExhausted: etcdserver: too many requests".to_owned())));
        let (mut more, _) = metered(&world, &request_accounts, message(100_000));
        assert_eq!(poll(&mut more), refused);
        assert_eq!(poll(&mut more), Poll::Ready(None));
        let elsewhere = world.intake.open();
        let (mut other, _) = metered(&world, &elsewhere, message(100_000));
        assert_eq!(poll(&mut other), Poll::Ready(Some(Ok(100_005))), "another connection");
        world.manual.advance(Duration::from_secs(8));
        assert_eq!(poll(&mut waiting[0]), refused);
    }

    #[tokio::test]
    async fn reservation_is_released_if_the_request_does_not_arrive() {
        let world = world();
        let request_accounts = world.intake.open();
        let (mut body, request_permit) =
            metered(&world, &request_accounts, message(1_000_000)[..50].to_vec());
        let half = futures_util::stream::iter([Ok::<_, std::io::Error>(Bytes::from(
            message(1_000_000)[..50].to_vec(),
        ))]);
        use futures_util::StreamExt as _;
        body.body = Body::from_stream(half.chain(futures_util::stream::pending()));
        assert_eq!(poll(&mut body), Poll::Ready(Some(Ok(50))));
        assert_eq!(poll(&mut body), Poll::Pending);
        assert!(request_permit.lock().is_some());
        world.manual.advance(limits::REQUEST_ARRIVAL_MAX);
        let late = "Unavailable: etcdserver: request timed out".to_owned();
        assert_eq!(poll(&mut body), Poll::Ready(Some(Err(late))));
        assert!(request_permit.lock().is_none());
    }

    #[tokio::test]
    async fn stream_reserves_memory_for_one_message_at_a_time() {
        let world = world();
        let request_accounts = world.intake.open();
        let pieces = [message(100_000), message(10), message(200_000)].map(Ok::<_, std::io::Error>);
        let (mut body, request_permit) = metered(&world, &request_accounts, Vec::new());
        body.body = Body::from_stream(futures_util::stream::iter(pieces));
        for (bytes, held) in [(100_005, 100_000), (15, 100_000), (200_005, 200_000)] {
            assert_eq!(poll(&mut body), Poll::Ready(Some(Ok(bytes))));
            assert_eq!(world.intake.bulk.used(), held);
        }
        drop(request_permit);
        assert_eq!(world.intake.bulk.used(), 200_000, "the stream goes on");
        drop(body);
        assert_eq!(world.intake.bulk.used(), 0);
    }
}
