//! Coalesces the writes of a connection into a few large ones.
//!
//! Entries that are applied together get their responses from separate tasks. Each wakes the
//! connection, which would otherwise run after the first task and send that response alone. HTTP/2
//! also writes a long response in frames of 16 KiB and flushes each. Every small write costs a TLS
//! record, a packet, a system call and a context switch to the reader.
//!
//! The first write therefore yields once to the runnable tasks, while HTTP/2 collects short
//! responses. Full frames are buffered here.
//!
//! # Invariants
//!
//! - Buffered bytes that were flushed are sent the next time the connection runs. The [`Outbox`]
//!   wakes the connection for that.
//! - [`BUFFER_PERMITS`] limits how many connections buffer at once, because no other budget counts
//!   these bytes. A connection without a permit writes directly.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;
use tokio::sync::{Semaphore, SemaphorePermit};

use k3s_server_base::env::threads::blocking;
use k3s_server_base::limits::GATHERING_CONNECTIONS_MAX;

/// The maximum size of one connection's buffer.
const BYTES_MAX: usize = 64 << 10;

/// The default maximum frame size of HTTP/2.
const FRAME_BYTES: usize = 16 << 10;

/// The permits for buffering, shared by all connections.
pub(super) static BUFFER_PERMITS: Semaphore = Semaphore::const_new(GATHERING_CONNECTIONS_MAX);

/// The write buffer of one connection.
#[derive(Debug)]
pub(super) struct Outbox {
    permits: &'static Semaphore,
    /// The permit, which is held as long as `bytes` is allocated.
    permit: Option<SemaphorePermit<'static>>,
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that is already written.
    written: usize,
    is_flush_due: bool,
    /// Whether this connection has already yielded to other tasks since the last flush.
    has_yielded: bool,
}

impl Outbox {
    pub(super) const fn new(permits: &'static Semaphore) -> Self {
        Self {
            permits,
            permit: None,
            bytes: Vec::new(),
            written: 0,
            is_flush_due: false,
            has_yielded: false,
        }
    }

    /// Buffers or writes as much of `slices` as fits, and returns the number of bytes taken.
    pub(super) fn poll_write<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let is_full_frame = FRAME_BYTES <= slices.iter().map(|slice| slice.len()).sum();
        if self.bytes.is_empty() && !(is_full_frame && self.has_permit()) {
            ready!(self.poll_yield(cx));
            return Pin::new(to).poll_write_vectored(cx, slices);
        }
        if BYTES_MAX <= self.bytes.len() {
            match self.poll_empty(to, cx) {
                Poll::Ready(done) => done?,
                // The client reads slowly. Accept more bytes, because the task that watches for
                // stalled connections only sees progress through them.
                Poll::Pending if FRAME_BYTES <= self.written => {
                    self.bytes.drain(..self.written);
                    self.written = 0;
                }
                Poll::Pending => return Poll::Pending,
            }
        }
        self.bytes.reserve_exact(BYTES_MAX - self.bytes.len());
        let before = self.bytes.len();
        for slice in slices {
            let capacity = BYTES_MAX - self.bytes.len();
            self.bytes.extend_from_slice(&slice[..slice.len().min(capacity)]);
        }
        Poll::Ready(Ok(self.bytes.len() - before))
    }

    fn has_permit(&mut self) -> bool {
        if self.permit.is_none() {
            self.permit = self.permits.try_acquire().ok();
        }
        self.permit.is_some()
    }

    fn poll_yield(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.has_yielded {
            return Poll::Ready(());
        }
        self.has_yielded = true;
        // A task that wakes itself is queued behind the tasks that are already runnable.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Flushes now if nothing is buffered, and otherwise schedules a flush for the next
    /// [`Self::run`].
    pub(super) fn poll_flush<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes.is_empty() {
            ready!(Pin::new(to).poll_flush(cx))?;
            // The next write yields again.
            self.has_yielded = false;
            return Poll::Ready(Ok(()));
        }
        if !self.is_flush_due {
            self.is_flush_due = true;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    /// Performs a scheduled flush, as far as the socket accepts data.
    pub(super) fn run<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        if self.is_flush_due && self.poll_all(to, cx)?.is_ready() {
            self.is_flush_due = false;
            // Free the buffer, because most connections are idle most of the time.
            self.bytes = Vec::new();
            self.permit = None;
        }
        Ok(())
    }

    /// Writes all buffered bytes, and flushes the stream.
    pub(super) fn poll_all<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_empty(to, cx))?;
        Pin::new(to).poll_flush(cx)
    }

    fn poll_empty<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while let rest @ [_, ..] = &self.bytes[self.written..] {
            // A Pi has no cipher instructions, so encrypting a long response would block other
            // tasks.
            let mut write = || Pin::new(&mut *to).poll_write(cx, rest);
            let is_long = BYTES_MAX <= rest.len();
            match ready!(if is_long { blocking(write) } else { write() })? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        self.written = 0;
        self.bytes.clear();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};

    use super::*;

    struct Fixture {
        outbox: Outbox,
        socket: DuplexStream,
        client: DuplexStream,
    }

    /// A test connection whose client accepts a limited number of bytes.
    fn fixture(capacity: usize) -> Fixture {
        let (socket, client) = duplex(capacity);
        let permits = Box::leak(Box::new(Semaphore::new(1)));
        Fixture { outbox: Outbox::new(permits), socket, client }
    }

    impl Fixture {
        /// Writes a frame header and payload as HTTP/2 does. Returns the number of bytes taken.
        fn send(&mut self, frame: &[u8]) -> usize {
            let cx = &mut Context::from_waker(std::task::Waker::noop());
            let mut left = frame;
            while !left.is_empty() {
                let (head, payload) = left.split_at(left.len().min(9));
                let slices = [IoSlice::new(head), IoSlice::new(payload)];
                match self.outbox.poll_write(&mut self.socket, cx, &slices) {
                    Poll::Ready(written) => left = &left[written.unwrap()..],
                    Poll::Pending => return frame.len() - left.len(),
                }
            }
            assert!(self.outbox.poll_flush(&mut self.socket, cx).is_ready());
            frame.len()
        }

        fn run(&mut self) {
            let cx = &mut Context::from_waker(std::task::Waker::noop());
            self.outbox.run(&mut self.socket, cx).unwrap();
        }

        /// Returns the bytes that the client can read without waiting.
        fn received(&mut self) -> Vec<u8> {
            let mut bytes = vec![0; 1 << 20];
            let read = self.client.read(&mut bytes).now_or_never().map_or(0, Result::unwrap);
            bytes.truncate(read);
            bytes
        }
    }

    #[test]
    fn only_the_first_write_of_a_flush_yields() {
        let mut fixture = fixture(1 << 20);
        for text in ["one", "two"] {
            assert_eq!(fixture.send(text.as_bytes()), 0);
            assert_eq!(fixture.received(), b"");
            assert_eq!(fixture.send(text.as_bytes()), 3);
            assert_eq!(fixture.received(), text.as_bytes());
        }
    }

    #[test]
    fn full_frames_and_later_writes_are_sent_together_at_the_next_poll() {
        let mut fixture = fixture(1 << 20);
        let frame = [7; FRAME_BYTES + 9];
        assert_eq!(
            fixture.send(&frame) + fixture.send(&frame) + fixture.send(b"end"),
            2 * frame.len() + 3
        );
        assert_eq!(fixture.received(), b"");
        fixture.run();
        assert_eq!(fixture.received(), [&frame[..], &frame, b"end"].concat());
        assert_eq!(fixture.outbox.bytes.capacity(), 0, "an idle connection keeps no memory");
    }

    #[test]
    fn long_response_is_sent_completely_in_large_writes_at_any_read_speed() {
        for capacity in [1_000, 50_000, 1 << 20] {
            let mut fixture = fixture(capacity);
            let sent: Vec<Vec<u8>> = (0..20).map(|fill| vec![fill; FRAME_BYTES + 9]).collect();
            let (mut received, mut pieces) = (Vec::new(), 0);
            let mut receive = |fixture: &mut Fixture| {
                let piece = fixture.received();
                pieces += usize::from(!piece.is_empty());
                received.extend(piece);
            };
            for frame in &sent {
                let mut rest = &frame[..];
                while !rest.is_empty() {
                    rest = &rest[fixture.send(rest)..];
                    if !rest.is_empty() {
                        receive(&mut fixture);
                    }
                }
            }
            for _ in 0..1 + 2 * BYTES_MAX / capacity {
                fixture.run();
                receive(&mut fixture);
            }
            assert!(received == sent.concat(), "capacity {capacity}");
            assert!(capacity < BYTES_MAX || pieces == 1, "{pieces} pieces");
        }
    }

    #[test]
    fn without_a_permit_full_frames_are_written_directly() {
        let frame = [7; FRAME_BYTES + 9];
        let mut fixture = fixture(1 << 20);
        let permit = fixture.outbox.permits.try_acquire().unwrap();
        assert_eq!(fixture.send(&frame), 0, "the first write yields, as for a short response");
        assert_eq!(fixture.send(&frame), frame.len());
        assert_eq!(fixture.received(), frame);
        drop(permit);
        assert_eq!(fixture.send(&frame), frame.len());
        assert_eq!(fixture.received(), b"", "gathered");
        assert!(fixture.outbox.permits.try_acquire().is_err());
        fixture.run();
        assert_eq!(fixture.received(), frame);
        assert!(fixture.outbox.permits.try_acquire().is_ok());
    }

    #[test]
    fn progress_of_a_slow_reader_is_visible_to_the_writer() {
        let mut fixture = fixture(1_000);
        let frame = vec![7; 2 * BYTES_MAX];
        let mut taken = fixture.send(&frame);
        assert_eq!(taken, BYTES_MAX);
        let mut read = 0;
        while taken == BYTES_MAX {
            read += fixture.received().len();
            taken += fixture.send(&frame[taken..]);
        }
        assert!(
            read <= FRAME_BYTES + 1_000,
            "no more bytes were accepted until {read} bytes had been read"
        );
    }

    #[test]
    fn buffered_bytes_are_written_before_shutdown() {
        let mut fixture = fixture(1 << 20);
        assert_eq!(fixture.send(&[7; FRAME_BYTES]), FRAME_BYTES);
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        assert!(fixture.outbox.poll_all(&mut fixture.socket, cx).is_ready());
        assert_eq!(fixture.received(), [7; FRAME_BYTES]);
    }
}
