//! A pipelined stream of append requests to one follower.
//!
//! By default, openraft sends an append request only after the response to the previous one. A
//! follower may let a lease renewal linger (`wal::Urgency::Lease`), which would then delay every
//! urgent write behind it. With pipelining, the urgent write arrives immediately, and its fsync
//! also covers the renewal.
//!
//! # Invariants
//!
//! - At most [`IN_FLIGHT_MAX`] requests, or [`IN_FLIGHT_BYTES_MAX`] bytes plus one request, are
//!   in flight. This bounds the follower's memory, and the data that is resent after a connection
//!   breaks.
//! - The stream ends if a peer with pending requests sends nothing for [`PEER_TIMEOUT`]. A peer
//!   sends keepalives while a request is arriving, and while its card is slow.
//! - After the last request, the stream also ends if the peer does not close it within that time.
//!   openraft keeps the task of a stopped replication until its stream has ended.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::delivery::Delivery;
use super::rpc_error::{RpcError, network_error, rpc_error, undecodable_response};
use super::wire::{self, Append, AppendReply, Appended};
use crate::Member;
use crate::transport::{BoxStream, CallError, StreamMethod, Transport};
use k3s_server_base::limits::PEER_TIMEOUT;

/// The maximum number of requests in flight. openraft's receiving side accepts 64.
const IN_FLIGHT_MAX: usize = 48;
const IN_FLIGHT_BYTES_MAX: usize = 2 << 20;

/// The interval at which a follower with a pending response sends a keepalive.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// The requests that were sent and have no response yet.
#[derive(Debug, Default)]
struct InFlight {
    sizes: VecDeque<usize>,
    bytes: usize,
    /// The start of the idle timeout: the time of the peer's last message, or of the first pending
    /// request. It is `None` while no request is pending and more requests may follow.
    idle_since: Option<Instant>,
    /// Whether the requests have ended, so that the peer must close the stream.
    has_ended: bool,
}

impl InFlight {
    fn has_capacity(&self) -> bool {
        self.sizes.is_empty()
            || (self.sizes.len() < IN_FLIGHT_MAX && self.bytes < IN_FLIGHT_BYTES_MAX)
    }

    fn sent(&mut self, now: Instant, bytes: usize) {
        if self.sizes.is_empty() {
            self.idle_since = Some(now);
        }
        self.sizes.push_back(bytes);
        self.bytes += bytes;
    }

    fn responded(&mut self, now: Instant) {
        self.bytes -= self.sizes.pop_front().unwrap_or(0);
        self.working(now);
    }

    /// Restarts the idle timeout after a message from the peer.
    fn working(&mut self, now: Instant) {
        self.idle_since = (self.has_ended || !self.sizes.is_empty()).then_some(now);
    }

    fn ended(&mut self, now: Instant) {
        self.has_ended = true;
        self.idle_since.get_or_insert(now);
    }
}

/// Opens an append stream, and returns its responses. Dropping the result always drops `input`,
/// regardless of the transport.
pub(crate) async fn open(
    transport: &dyn Transport,
    to: &Member,
    input: BoxStream<Append>,
    delivery: Delivery,
    is_lasting: bool,
) -> Result<BoxStream<Result<Appended, RpcError>>, CallError> {
    let (queue, requests) = mpsc::channel(1);
    let requests = Box::pin(ReceiverStream::new(requests));
    let mut outgoing =
        Outgoing { source: Some((input, queue)), in_flight: InFlight::default(), delivery };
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
    outgoing.opened();
    let open = Open { replies, outgoing };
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
    in_flight: InFlight,
    delivery: Delivery,
}

impl Outgoing {
    /// Starts the timeouts anew, because no request could leave while the stream was being opened.
    fn opened(&mut self) {
        self.in_flight.working(Instant::now());
        self.delivery.opened();
    }

    /// Passes one request to the transport. Stays pending while there is no request, or while too
    /// many requests are in flight.
    async fn send_next(&mut self) {
        let Some((input, queue)) = self.source.as_mut().filter(|_| self.in_flight.has_capacity())
        else {
            return std::future::pending().await;
        };
        if let Ok(permit) = queue.reserve().await
            && let Some(request) = input.next().await
        {
            let message = wire::encode_append(&request);
            self.in_flight.sent(Instant::now(), message.len());
            self.delivery.sent(!request.entries.is_empty());
            permit.send(message);
            return;
        }
        self.source = None;
        self.in_flight.ended(Instant::now());
    }
}

struct Open {
    replies: BoxStream<Result<Bytes, CallError>>,
    outgoing: Outgoing,
}

impl Open {
    /// Sends requests until the next response arrives, and returns that response. Returns `None` at
    /// the end of the stream.
    async fn next(&mut self) -> Option<Result<Appended, RpcError>> {
        loop {
            let idle_expiry = idle_expiry(self.outgoing.in_flight.idle_since);
            let reply = tokio::select! {
                biased;
                reply = self.replies.next() => reply?,
                () = self.outgoing.send_next() => continue,
                () = idle_expiry => {
                    return Some(Err(network_error(format!("no response for {PEER_TIMEOUT:?}"))));
                }
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(error) => return Some(Err(rpc_error(error))),
            };
            let Outgoing { in_flight, delivery, .. } = &mut self.outgoing;
            match wire::decode_append_reply(reply) {
                Ok(AppendReply::Working) => {
                    in_flight.working(Instant::now());
                    delivery.working();
                }
                Ok(AppendReply::Done(appended)) => {
                    in_flight.responded(Instant::now());
                    delivery.responded();
                    return Some(Ok(appended));
                }
                Err(error) => return Some(Err(undecodable_response(error))),
            }
        }
    }
}

/// Completes when a peer with pending requests has sent nothing for the timeout.
async fn idle_expiry(idle_since: Option<Instant>) {
    match idle_since {
        Some(idle_since) => tokio::time::sleep_until(idle_since + PEER_TIMEOUT).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_requests_and_bytes_are_limited_but_one_always_fits() {
        let now = Instant::now();
        let mut in_flight = InFlight::default();
        in_flight.sent(now, 10 * IN_FLIGHT_BYTES_MAX);
        assert!(!in_flight.has_capacity());
        in_flight.responded(now);
        assert!(in_flight.has_capacity());
        for _ in 0..IN_FLIGHT_MAX {
            assert!(in_flight.has_capacity());
            in_flight.sent(now, 1);
        }
        assert!(!in_flight.has_capacity());
        in_flight.responded(now);
        assert!(in_flight.has_capacity());
        assert_eq!(in_flight.bytes, IN_FLIGHT_MAX - 1);
    }

    #[test]
    fn idle_time_counts_from_the_last_message_and_only_with_pending_requests() {
        let start = Instant::now();
        let later = |seconds| start + Duration::from_secs(seconds);
        let mut in_flight = InFlight::default();
        in_flight.working(later(1));
        assert_eq!(in_flight.idle_since, None);
        in_flight.sent(later(2), 1);
        in_flight.sent(later(3), 1);
        assert_eq!(in_flight.idle_since, Some(later(2)));
        in_flight.working(later(4));
        assert_eq!(in_flight.idle_since, Some(later(4)));
        in_flight.responded(later(5));
        assert_eq!(in_flight.idle_since, Some(later(5)));
        in_flight.responded(later(6));
        assert_eq!(in_flight.idle_since, None);
    }

    #[test]
    fn idle_time_counts_after_the_last_request_even_if_none_is_pending() {
        let (start, mut in_flight) = (Instant::now(), InFlight::default());
        in_flight.ended(start);
        assert_eq!(in_flight.idle_since, Some(start));
        let later = start + Duration::from_secs(1);
        in_flight.working(later);
        assert_eq!(in_flight.idle_since, Some(later));
    }
}
