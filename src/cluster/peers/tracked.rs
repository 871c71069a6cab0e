//! A byte stream that can be closed, and whose end can be awaited, by code that does not own it.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};
use tonic::transport::server::Connected;

/// A byte stream that fails once its [`CloseGuard`] is dropped.
#[derive(Debug)]
pub(super) struct Tracked<S> {
    io: S,
    cut: oneshot::Receiver<Infallible>,
    was_closed: bool,
    /// A sender that is dropped with the stream, which notifies every [`EndWatcher`].
    _open: watch::Sender<()>,
}

/// A guard that closes its [`Tracked`] stream on drop.
#[derive(Debug)]
#[must_use = "the connection is closed when this is dropped"]
pub(super) struct CloseGuard {
    _cut: oneshot::Sender<Infallible>,
    end: EndWatcher,
}

/// A handle for awaiting the end of a stream. It does not keep the stream open.
#[derive(Clone, Debug)]
pub(super) struct EndWatcher(watch::Receiver<()>);

impl EndWatcher {
    /// Returns whether the stream was closed.
    pub(super) fn has_ended(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Completes when the stream is closed.
    pub(super) async fn wait(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

impl CloseGuard {
    /// Returns whether the stream was closed.
    pub(super) fn has_ended(&self) -> bool {
        self.end.has_ended()
    }

    /// Returns a handle for awaiting the end of the stream.
    pub(super) fn end(&self) -> EndWatcher {
        self.end.clone()
    }
}

impl<S> Tracked<S> {
    pub(super) fn new(io: S) -> (Self, CloseGuard) {
        let (sender, cut) = oneshot::channel();
        let (open, end) = watch::channel(());
        let guard = CloseGuard { _cut: sender, end: EndWatcher(end) };
        (Self { io, cut, was_closed: false, _open: open }, guard)
    }

    /// Fails if the guard was dropped. Otherwise registers the waker for that event.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.was_closed = self.was_closed || Pin::new(&mut self.cut).poll(cx).is_ready();
        if self.was_closed {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the connection was closed locally",
            ));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.was_closed {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.was_closed {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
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

impl<S: Connected> Connected for Tracked<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn dropping_the_guard_aborts_a_pending_read() {
        let (near, mut far) = tokio::io::duplex(64);
        let (mut tracked, guard) = Tracked::new(near);
        far.write_all(b"x").await.unwrap();
        assert_eq!(tracked.read_u8().await.unwrap(), b'x');
        let reading = tokio::spawn(async move { tracked.read_u8().await });
        tokio::task::yield_now().await;
        assert!(!guard.has_ended());

        let end = guard.end();
        drop(guard);
        let error = reading.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        end.wait().await;
    }
}
