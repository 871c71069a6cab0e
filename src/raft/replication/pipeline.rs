//! A pipelined stream of append requests to one follower.
//!
//! By default, openraft sends an append request only after the response to the previous one. A
//! follower may let a lease renewal linger (`wal::Urgency::Lease`), which would then delay every
//! urgent write behind it. With pipelining, the urgent write arrives immediately, and its fsync
//! also covers the renewal.
//!
//! # Invariants
//!
//! - At most [`UNANSWERED_MAX`] requests, or [`UNANSWERED_BYTES_MAX`] bytes plus one request, are
//!   in flight. This bounds the follower's memory, and the data that is resent after a connection
//!   breaks.
//! - The stream ends if a peer with pending requests sends nothing for [`PATIENCE`]. A peer whose
//!   card is slow sends keepalives.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::delivery::Delivery;
use super::rpc_error::{RpcError, network_error, not_understood, rpc_error};
use super::wire::{self, Append, AppendReply, Appended};
use crate::Member;
use crate::transport::{BoxStream, CallError, StreamMethod, Transport};

/// The maximum number of requests in flight. openraft's receiving side accepts 64.
const UNANSWERED_MAX: usize = 48;
const UNANSWERED_BYTES_MAX: usize = 2 << 20;

/// The minimum timeout for a peer's response. A full request takes this long on a slow wireless
/// link, and resending it would not help.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// The interval at which a follower with a pending response sends a keepalive.
pub(crate) const SIGN_OF_LIFE: Duration = Duration::from_millis(500);

/// The requests that were sent and have no response yet.
#[derive(Debug, Default)]
struct Unanswered {
    sizes: VecDeque<usize>,
    bytes: usize,
    /// The start of the idle timeout: the time of the peer's last message, or of the first pending
    /// request. It is `None` while no request is pending.
    heard: Option<Instant>,
}

impl Unanswered {
    fn has_room(&self) -> bool {
        self.sizes.is_empty()
            || (self.sizes.len() < UNANSWERED_MAX && self.bytes < UNANSWERED_BYTES_MAX)
    }

    fn sent(&mut self, now: Instant, bytes: usize) {
        if self.sizes.is_empty() {
            self.heard = Some(now);
        }
        self.sizes.push_back(bytes);
        self.bytes += bytes;
    }

    fn answered(&mut self, now: Instant) {
        self.bytes -= self.sizes.pop_front().unwrap_or(0);
        self.working(now);
    }

    /// Restarts the idle timeout after a message from the peer.
    fn working(&mut self, now: Instant) {
        self.heard = (!self.sizes.is_empty()).then_some(now);
    }
}

/// Opens an append stream, and returns its responses. Dropping the result always drops `input`,
/// regardless of the transport, because openraft waits for that before it opens the next stream.
pub(crate) async fn open(
    transport: &dyn Transport,
    to: &Member,
    input: BoxStream<Append>,
    delivery: Delivery,
    is_lasting: bool,
    soft_ttl: Duration,
) -> Result<BoxStream<Result<Appended, RpcError>>, CallError> {
    let (queue, requests) = mpsc::channel(1);
    let requests = Box::pin(ReceiverStream::new(requests));
    let mut outgoing =
        Outgoing { source: Some((input, queue)), unanswered: Unanswered::default(), delivery };
    let mut opening = if is_lasting {
        transport.lasting_stream(to, StreamMethod::Append, requests)
    } else {
        transport.stream(to, StreamMethod::Append, requests)
    };
    let replies = loop {
        tokio::select! {
            biased;
            replies = &mut opening => break replies?,
            () = outgoing.send_next() => {}
        }
    };
    let open = Open { replies, outgoing, patience: soft_ttl.max(PATIENCE) };
    Ok(Box::pin(stream::unfold(Some(open), |open| async move {
        let mut open = open?;
        match open.next().await? {
            Ok(Ok(upto)) => Some((Ok(Ok(upto)), Some(open))),
            last @ (Ok(Err(_)) | Err(_)) => Some((last, None)),
        }
    })))
}

/// The sending half of an append stream.
struct Outgoing {
    /// The stream of append requests and the channel to the peer, until the requests end.
    source: Option<(BoxStream<Append>, mpsc::Sender<Bytes>)>,
    unanswered: Unanswered,
    delivery: Delivery,
}

impl Outgoing {
    /// Passes one request to the transport. Stays pending while there is no request, or while too
    /// many requests are in flight.
    async fn send_next(&mut self) {
        let Some((input, queue)) = self.source.as_mut().filter(|_| self.unanswered.has_room())
        else {
            return std::future::pending().await;
        };
        if let Ok(place) = queue.reserve().await
            && let Some(request) = input.next().await
        {
            let message = wire::encode_append(&request);
            self.unanswered.sent(Instant::now(), message.len());
            self.delivery.sent(!request.entries.is_empty());
            place.send(message);
            return;
        }
        self.source = None;
    }
}

struct Open {
    replies: BoxStream<Result<Bytes, CallError>>,
    outgoing: Outgoing,
    patience: Duration,
}

impl Open {
    /// Sends requests until the next response arrives, and returns that response. Returns `None` at
    /// the end of the stream.
    async fn next(&mut self) -> Option<Result<Appended, RpcError>> {
        loop {
            let silence = silence(self.outgoing.unanswered.heard, self.patience);
            let reply = tokio::select! {
                biased;
                reply = self.replies.next() => reply?,
                () = self.outgoing.send_next() => continue,
                () = silence => {
                    let patience = self.patience;
                    return Some(Err(network_error(format!("no response for {patience:?}"))));
                }
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(error) => return Some(Err(rpc_error(error))),
            };
            let Outgoing { unanswered, delivery, .. } = &mut self.outgoing;
            match wire::decode_append_reply(reply) {
                Ok(AppendReply::Working) => {
                    unanswered.working(Instant::now());
                    delivery.working();
                }
                Ok(AppendReply::Done(appended)) => {
                    unanswered.answered(Instant::now());
                    delivery.answered();
                    return Some(Ok(appended));
                }
                Err(error) => return Some(Err(not_understood(error))),
            }
        }
    }
}

/// Completes when a peer with pending requests has sent nothing for the timeout.
async fn silence(heard: Option<Instant>, patience: Duration) {
    match heard {
        Some(heard) => tokio::time::sleep_until(heard + patience).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_for_so_many_requests_and_bytes_and_always_for_one() {
        let now = Instant::now();
        let mut unanswered = Unanswered::default();
        unanswered.sent(now, 10 * UNANSWERED_BYTES_MAX);
        assert!(!unanswered.has_room());
        unanswered.answered(now);
        assert!(unanswered.has_room());
        for _ in 0..UNANSWERED_MAX {
            assert!(unanswered.has_room());
            unanswered.sent(now, 1);
        }
        assert!(!unanswered.has_room());
        unanswered.answered(now);
        assert!(unanswered.has_room());
        assert_eq!(unanswered.bytes, UNANSWERED_MAX - 1);
    }

    #[test]
    fn silence_counts_from_the_last_word_and_only_while_an_answer_is_owed() {
        let start = Instant::now();
        let later = |seconds| start + Duration::from_secs(seconds);
        let mut unanswered = Unanswered::default();
        unanswered.working(later(1));
        assert_eq!(unanswered.heard, None);
        unanswered.sent(later(2), 1);
        unanswered.sent(later(3), 1);
        assert_eq!(unanswered.heard, Some(later(2)));
        unanswered.working(later(4));
        assert_eq!(unanswered.heard, Some(later(4)));
        unanswered.answered(later(5));
        assert_eq!(unanswered.heard, Some(later(5)));
        unanswered.answered(later(6));
        assert_eq!(unanswered.heard, None);
    }
}
