//! Tracks the writes to a connection, so that one that holds memory without reading can be closed.
//!
//! A client that does not read its responses keeps their memory reserved. That is allowed, because
//! it is limited to its own share. But if other connections are waiting for memory, and nothing
//! significant has been written to the client for a while, its connection is closed and its
//! responses are dropped.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::Account;
use crate::etcd::intake::RequestAccounts;
use k3s_server_base::env::Clock;

/// The minimum size of a write that counts as progress. Smaller writes are ping acknowledgements or
/// responses to puts.
const NOTABLE_BYTES: usize = 4 << 10;

/// The time of a connection's last progress, and whether the server has closed it.
pub(super) struct Activity {
    clock: Arc<dyn Clock>,
    opened: Instant,
    /// The time of the last progress, in milliseconds after `opened`.
    last: AtomicU64,
    /// Whether the server has closed the connection. Relaxed ordering is sufficient, because the
    /// flag is set before `task` is woken and read after `task` is registered, and those operations
    /// synchronise.
    ended: AtomicBool,
    /// The waker of the connection's task.
    task: AtomicWaker,
}

impl Activity {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            opened: clock.now(),
            clock,
            last: AtomicU64::new(0),
            ended: AtomicBool::new(false),
            task: AtomicWaker::new(),
        }
    }

    /// Records that the connection has made progress now.
    pub(super) fn touch(&self) {
        let since = self.clock.now().saturating_duration_since(self.opened);
        self.last.fetch_max(u64::try_from(since.as_millis()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the time since the connection's last progress.
    pub(super) fn idle(&self) -> Duration {
        let last = Duration::from_millis(self.last.load(Relaxed));
        self.clock.now().saturating_duration_since(self.opened).saturating_sub(last)
    }

    /// Closes the connection. Returns `false` if it was already closed.
    pub(super) fn end(&self) -> bool {
        let first = !self.ended.swap(true, Relaxed);
        self.task.wake();
        first
    }

    fn check(&self, cx: &Context<'_>) -> io::Result<()> {
        self.task.register(cx.waker());
        if self.ended.load(Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server has closed the connection",
            ));
        }
        Ok(())
    }
}

/// A client connection that records its progress in its account. Its requests have a
/// [`ConnectionAccounts`] in their extensions.
pub(in crate::etcd) struct TrackedConnection<IO> {
    io: IO,
    account: Account,
    request_accounts: RequestAccounts,
}

impl<IO> TrackedConnection<IO> {
    pub(in crate::etcd) const fn new(
        io: IO,
        account: Account,
        request_accounts: RequestAccounts,
    ) -> Self {
        Self { io, account, request_accounts }
    }

    fn wrote(&self, result: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = result
            && NOTABLE_BYTES <= *bytes
        {
            self.account.0.activity.touch();
        }
    }
}

/// The accounts to which a connection's requests are charged, together with the underlying
/// connection's own information.
#[derive(Clone, Debug)]
pub(in crate::etcd) struct ConnectionAccounts<Info> {
    pub(in crate::etcd) account: Account,
    pub(in crate::etcd) request_accounts: RequestAccounts,
    pub(in crate::etcd) info: Info,
}

impl<IO: Connected> Connected for TrackedConnection<IO> {
    type ConnectInfo = ConnectionAccounts<IO::ConnectInfo>;

    fn connect_info(&self) -> Self::ConnectInfo {
        ConnectionAccounts {
            account: self.account.clone(),
            request_accounts: self.request_accounts.clone(),
            info: self.io.connect_info(),
        }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for TrackedConnection<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A connection's task is always polling for input, so this check is sufficient to close it.
        self.account.0.activity.check(cx)?;
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for TrackedConnection<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.wrote(&result);
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.wrote(&result);
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
