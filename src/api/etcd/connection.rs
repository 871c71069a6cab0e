//! Ties a client's connection to its accounts for responses and for requests.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::budget::Account;
use super::intake::RequestAccounts;

/// The minimum size of a write that counts as progress. Smaller writes are ping acknowledgements or
/// responses to puts.
const NOTABLE_BYTES: usize = 4 << 10;

/// A client connection that records its progress in its account. Its requests have a
/// [`ConnectionAccounts`] in their extensions.
pub(super) struct TrackedConnection<IO> {
    io: IO,
    account: Account,
    request_accounts: RequestAccounts,
}

impl<IO> TrackedConnection<IO> {
    pub(super) const fn new(io: IO, account: Account, request_accounts: RequestAccounts) -> Self {
        Self { io, account, request_accounts }
    }

    fn wrote(&self, result: &Poll<io::Result<usize>>) {
        if let Poll::Ready(Ok(bytes)) = result
            && NOTABLE_BYTES <= *bytes
        {
            self.account.activity().touch();
        }
    }
}

/// The accounts to which a connection's requests are charged, together with the underlying
/// connection's own information.
#[derive(Clone, Debug)]
pub(super) struct ConnectionAccounts<Info> {
    pub(super) account: Account,
    pub(super) request_accounts: RequestAccounts,
    pub(super) info: Info,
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
        self.account.activity().check(cx)?;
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
