//! Gathers what a connection writes, so that it leaves in few large pieces.
//!
//! What is applied together is answered by as many tasks, and each wakes the connection, which
//! would run right after the first of them and send that one answer alone. And HTTP/2 hands over
//! one frame of a long answer after the other, 16 KiB each, and wants each to be flushed. Both cost
//! a record, a packet, a system call and a switch to the reader for each.
//!
//! So the first write waits for one turn of the tasks that can run now, while HTTP/2 gathers short
//! answers; and full frames are gathered here.
//!
//! # Invariants
//!
//! - What is held leaves when the connection runs the next time, if it was flushed. An [`Outbox`]
//!   wakes the connection for that.
//! - All connections together gather no more than [`PLACES`] allow, because no other budget counts
//!   these bytes. A connection that finds no place writes directly.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;
use tokio::sync::{Semaphore, SemaphorePermit};

use k3s_server_base::env::threads::blocking;
use k3s_server_base::limits::GATHERING_CONNECTIONS_MAX;

/// At most so much is gathered.
const BYTES_MAX: usize = 64 << 10;

/// The longest frame of HTTP/2, if the client does not ask for longer ones.
const FRAME_BYTES: usize = 16 << 10;

/// Where connections gather that may do so now.
pub(super) static PLACES: Semaphore = Semaphore::const_new(GATHERING_CONNECTIONS_MAX);

/// What a connection has written and not yet sent.
#[derive(Debug)]
pub(super) struct Outbox {
    places: &'static Semaphore,
    /// Held as long as there is memory for `bytes`.
    place: Option<SemaphorePermit<'static>>,
    bytes: Vec<u8>,
    /// Of these, how many are written.
    written: usize,
    is_flush_due: bool,
    /// Whether the first write of this flush has waited.
    has_waited: bool,
}

impl Outbox {
    pub(super) const fn new(places: &'static Semaphore) -> Self {
        Self {
            places,
            place: None,
            bytes: Vec::new(),
            written: 0,
            is_flush_due: false,
            has_waited: false,
        }
    }

    /// Takes from these slices what there is room for.
    pub(super) fn poll_write<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let is_full_frame = FRAME_BYTES <= slices.iter().map(|slice| slice.len()).sum();
        if self.bytes.is_empty() && !(is_full_frame && self.has_place()) {
            ready!(self.poll_turn(cx));
            return Pin::new(to).poll_write_vectored(cx, slices);
        }
        if BYTES_MAX <= self.bytes.len() {
            match self.poll_empty(to, cx) {
                Poll::Ready(done) => done?,
                // The client takes it slowly. The task that watches the connection sees that only
                // by what is taken here.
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
            let room = BYTES_MAX - self.bytes.len();
            self.bytes.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        Poll::Ready(Ok(self.bytes.len() - before))
    }

    fn has_place(&mut self) -> bool {
        if self.place.is_none() {
            self.place = self.places.try_acquire().ok();
        }
        self.place.is_some()
    }

    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.has_waited {
            return Poll::Ready(());
        }
        self.has_waited = true;
        // A task that wakes itself comes after those that wait already.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Flushes, or promises to do so soon.
    pub(super) fn poll_flush<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes.is_empty() {
            ready!(Pin::new(to).poll_flush(cx))?;
            // What comes next is gathered again.
            self.has_waited = false;
            return Poll::Ready(Ok(()));
        }
        if !self.is_flush_due {
            self.is_flush_due = true;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    /// The connection runs again: does what was promised, as far as the other side takes it.
    pub(super) fn run<W: AsyncWrite + Unpin>(
        &mut self,
        to: &mut W,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        if self.is_flush_due && self.poll_all(to, cx)?.is_ready() {
            self.is_flush_due = false;
            // Most connections are idle most of the time.
            self.bytes = Vec::new();
            self.place = None;
        }
        Ok(())
    }

    /// Writes and flushes everything.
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
            // A Pi has no instructions for ciphers: a long list would keep all other tasks waiting.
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

    struct World {
        outbox: Outbox,
        socket: DuplexStream,
        client: DuplexStream,
    }

    /// A connection whose client has room for so many bytes.
    fn world(room: usize) -> World {
        let (socket, client) = duplex(room);
        let places = Box::leak(Box::new(Semaphore::new(1)));
        World { outbox: Outbox::new(places), socket, client }
    }

    impl World {
        /// Writes as HTTP/2 does, a head and the rest. How much was taken.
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

        /// What the client gets without waiting.
        fn received(&mut self) -> Vec<u8> {
            let mut bytes = vec![0; 1 << 20];
            let read = self.client.read(&mut bytes).now_or_never().map_or(0, Result::unwrap);
            bytes.truncate(read);
            bytes
        }
    }

    #[test]
    fn only_the_first_write_of_a_flush_waits_for_a_turn() {
        let mut world = world(1 << 20);
        for text in ["one", "two"] {
            assert_eq!(world.send(text.as_bytes()), 0);
            assert_eq!(world.received(), b"");
            assert_eq!(world.send(text.as_bytes()), 3);
            assert_eq!(world.received(), text.as_bytes());
        }
    }

    #[test]
    fn full_frames_and_what_follows_them_leave_together_in_the_next_turn() {
        let mut world = world(1 << 20);
        let frame = [7; FRAME_BYTES + 9];
        assert_eq!(
            world.send(&frame) + world.send(&frame) + world.send(b"end"),
            2 * frame.len() + 3
        );
        assert_eq!(world.received(), b"");
        world.run();
        assert_eq!(world.received(), [&frame[..], &frame, b"end"].concat());
        assert_eq!(world.outbox.bytes.capacity(), 0, "an idle connection keeps no memory");
    }

    #[test]
    fn long_answer_leaves_in_large_pieces_and_whole_however_slowly_it_is_read() {
        for room in [1_000, 50_000, 1 << 20] {
            let mut world = world(room);
            let sent: Vec<Vec<u8>> = (0..20).map(|fill| vec![fill; FRAME_BYTES + 9]).collect();
            let (mut received, mut pieces) = (Vec::new(), 0);
            let mut receive = |world: &mut World| {
                let piece = world.received();
                pieces += usize::from(!piece.is_empty());
                received.extend(piece);
            };
            for frame in &sent {
                let mut rest = &frame[..];
                while !rest.is_empty() {
                    rest = &rest[world.send(rest)..];
                    if !rest.is_empty() {
                        receive(&mut world);
                    }
                }
            }
            for _ in 0..1 + 2 * BYTES_MAX / room {
                world.run();
                receive(&mut world);
            }
            assert!(received == sent.concat(), "room for {room}");
            assert!(room < BYTES_MAX || pieces == 1, "{pieces} pieces");
        }
    }

    #[test]
    fn without_a_place_full_frames_are_written_directly() {
        let frame = [7; FRAME_BYTES + 9];
        let mut world = world(1 << 20);
        let place = world.outbox.places.try_acquire().unwrap();
        assert_eq!(world.send(&frame), 0, "it waits for its turn, as short answers do");
        assert_eq!(world.send(&frame), frame.len());
        assert_eq!(world.received(), frame);
        drop(place);
        assert_eq!(world.send(&frame), frame.len());
        assert_eq!(world.received(), b"", "gathered");
        assert!(world.outbox.places.try_acquire().is_err());
        world.run();
        assert_eq!(world.received(), frame);
        assert!(world.outbox.places.try_acquire().is_ok());
    }

    #[test]
    fn client_that_reads_slowly_is_seen_to_read() {
        let mut world = world(1_000);
        let frame = vec![7; 2 * BYTES_MAX];
        let mut taken = world.send(&frame);
        assert_eq!(taken, BYTES_MAX);
        let mut read = 0;
        while taken == BYTES_MAX {
            read += world.received().len();
            taken += world.send(&frame[taken..]);
        }
        assert!(read <= FRAME_BYTES + 1_000, "nothing was taken before {read} bytes had left");
    }

    #[test]
    fn everything_is_written_before_the_end() {
        let mut world = world(1 << 20);
        assert_eq!(world.send(&[7; FRAME_BYTES]), FRAME_BYTES);
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        assert!(world.outbox.poll_all(&mut world.socket, cx).is_ready());
        assert_eq!(world.received(), [7; FRAME_BYTES]);
    }
}
