//! A byte stream that can be closed, and whose end can be awaited, by code that does not own it.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};
use tonic::transport::server::Connected;

/// A byte stream that fails once its [`Leash`] is dropped.
#[derive(Debug)]
pub(super) struct Tracked<S> {
    io: S,
    cut: oneshot::Receiver<Infallible>,
    was_cut: bool,
    /// A sender that is dropped with the stream, which notifies every [`End`].
    _open: watch::Sender<()>,
}

/// A guard that closes its [`Tracked`] stream on drop.
#[derive(Debug)]
#[must_use = "the connection is closed when this is dropped"]
pub(super) struct Leash {
    _cut: oneshot::Sender<Infallible>,
    end: End,
}

/// A handle for awaiting the end of a stream. It does not keep the stream open.
#[derive(Clone, Debug)]
pub(super) struct End(watch::Receiver<()>);

impl End {
    /// Returns whether the stream was closed.
    pub(super) fn has_come(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Completes when the stream is closed.
    pub(super) async fn comes(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

impl Leash {
    /// Returns whether the stream was closed.
    pub(super) fn has_ended(&self) -> bool {
        self.end.has_come()
    }

    /// Returns a handle for awaiting the end of the stream.
    pub(super) fn end(&self) -> End {
        self.end.clone()
    }
}

impl<S> Tracked<S> {
    pub(super) fn new(io: S) -> (Self, Leash) {
        let (sender, cut) = oneshot::channel();
        let (open, end) = watch::channel(());
        let leash = Leash { _cut: sender, end: End(end) };
        (Self { io, cut, was_cut: false, _open: open }, leash)
    }

    /// Fails if the guard was dropped. Otherwise registers the waker for that event.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.was_cut = self.was_cut || Pin::new(&mut self.cut).poll(cx).is_ready();
        if self.was_cut {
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
        if self.was_cut {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.was_cut {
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
    async fn dropping_the_leash_cuts_a_stream_that_waits_for_bytes() {
        let (near, mut far) = tokio::io::duplex(64);
        let (mut tracked, leash) = Tracked::new(near);
        far.write_all(b"x").await.unwrap();
        assert_eq!(tracked.read_u8().await.unwrap(), b'x');
        let reading = tokio::spawn(async move { tracked.read_u8().await });
        tokio::task::yield_now().await;
        assert!(!leash.has_ended());

        let end = leash.end();
        drop(leash);
        let error = reading.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        end.comes().await;
    }
}
