//! Responses whose memory is accounted for, from the store to the socket.
//!
//! tonic encodes a message when the connection polls for it, into a buffer that doubles as it grows
//! and that a stream never releases. Large responses are therefore encoded here instead, once, into
//! a buffer of exactly the reserved size. The reservation is released when HTTP/2 drops the last
//! reference to the bytes, because they were written or the call was cancelled.
//!
//! # Structure
//!
//! A [`Meter`] grows a [`Permit`] while a response is built ([`ResponseBudget`]).
//! [`MeteredResponse`] is a response together with its permit. [`MeteredResponse::respond`] and
//! [`stream`] create tonic responses with an empty message, and store the encoded bytes in an
//! extension. [`unwrap_body`] runs outside tonic's services, and makes those bytes the body. The
//! store encodes long lists itself ([`super::list`]).
//!
//! # Invariants
//!
//! - A frame's permit lives exactly as long as its bytes.
//! - Every body ends with trailers that contain its status, as gRPC requires.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::{BufMut, Bytes};
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use http::HeaderMap;
use hyper::body::Frame;
use prost::Message;
use tonic::{Response, Status};

use super::budget::Permit;
use k3s_server_base::limits;
use k3s_server_store::apply::ResponseBudget;

/// The size of the prefix of each gRPC message: a flag and a length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The minimum amount by which a permit grows, because growing takes a lock.
const STEP_BYTES: u64 = 64 << 10;

/// Counts the memory that a response uses while it is built, and grows its permit as needed.
#[derive(Debug)]
pub(super) struct Meter {
    permit: Mutex<Permit>,
    /// The size of the permit. It only grows, while `permit` is locked. A stale relaxed load merely
    /// causes that lock to be taken.
    granted: AtomicU64,
    used: AtomicU64,
    limit: u64,
}

impl Meter {
    /// Creates a meter for a permit that was reserved for `granted` bytes, and may grow to `limit`.
    pub(super) const fn new(permit: Permit, granted: u64, limit: u64) -> Self {
        Self {
            permit: Mutex::new(permit),
            granted: AtomicU64::new(granted),
            used: AtomicU64::new(0),
            limit,
        }
    }

    /// Returns the number of bytes requested, whether or not they were granted.
    pub(super) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn into_permit(self) -> Permit {
        self.permit.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResponseBudget for Meter {
    fn keep(&self, bytes: usize) -> bool {
        let bytes = bytes as u64;
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if used <= self.granted.load(Ordering::Relaxed) {
            return true;
        }
        if self.limit < used {
            return false;
        }
        let mut permit = self.permit.lock().unwrap_or_else(PoisonError::into_inner);
        if used <= self.granted.load(Ordering::Relaxed) {
            return true;
        }
        // Reserve ahead, but not so far that the only slot for large responses is taken needlessly.
        let share = limits::RESPONSE_MEMORY_PER_CONNECTION_MAX;
        let generous = (used + STEP_BYTES.max(used / 4)).min(share.max(used));
        let granted = [generous, used].into_iter().find(|bytes| permit.grow(*bytes));
        if let Some(granted) = granted {
            self.granted.store(granted, Ordering::Relaxed);
        }
        granted.is_some()
    }
}

/// A response together with the permit for its memory. A response of a few bytes has no permit.
#[derive(Debug)]
pub(super) struct MeteredResponse<T> {
    pub(super) payload: T,
    pub(super) permit: Option<Permit>,
}

impl<T> MeteredResponse<T> {
    pub(super) const fn new(payload: T, permit: Permit) -> Self {
        Self { payload, permit: Some(permit) }
    }

    /// Transforms the response and keeps the permit. The result must not be larger than the
    /// original.
    pub(super) fn map<U>(self, change: impl FnOnce(T) -> U) -> MeteredResponse<U> {
        MeteredResponse { payload: change(self.payload), permit: self.permit }
    }
}

impl<T: Message + Default> MeteredResponse<T> {
    /// Converts this into the tonic response of a unary call.
    pub(super) fn respond(self) -> Response<T> {
        let Some(permit) = self.permit else { return Response::new(self.payload) };
        let frame = frame(vec![self.payload], permit);
        with_encoded_body(T::default(), stream::once(async { Ok(frame) }).boxed())
    }
}

/// Encodes messages into one buffer of gRPC frames. The permit is released when the last reference
/// to the buffer is dropped.
pub(super) fn frame<T: Message>(messages: Vec<T>, mut permit: Permit) -> Bytes {
    let lengths = messages.iter().map(Message::encoded_len);
    let mut bytes = Vec::with_capacity(lengths.map(|length| PREFIX_BYTES + length).sum());
    for message in messages {
        bytes.put_slice(&prefix(message.encoded_len()));
        message.encode_raw(&mut bytes);
    }
    permit.settle(bytes.len() as u64);
    charged(bytes, Arc::new(permit))
}

/// Returns the gRPC prefix for a message of this length.
pub(super) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    // Neither the meter nor the log allows a message anywhere near 4 GiB.
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

pub(super) fn charged(bytes: Vec<u8>, permit: Arc<Permit>) -> Bytes {
    Bytes::from_owner(Charged { bytes, permit })
}

struct Charged {
    bytes: Vec<u8>,
    permit: Arc<Permit>,
}

impl Drop for Charged {
    fn drop(&mut self) {
        self.permit.delivered();
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The empty message stream of a streaming method whose frames are sent pre-encoded.
pub(super) type NoMessages<T> = stream::Empty<Result<T, Status>>;

/// Creates the tonic response of a streaming call from buffers that [`frame`] has encoded.
pub(super) fn stream<T>(
    frames: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<NoMessages<T>> {
    with_encoded_body(stream::empty(), frames.boxed())
}

type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// Pre-encoded frames that replace a response's body. They are taken once; the `Arc` is needed
/// because extensions must be `Clone`.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Option<Frames>>>);

pub(super) fn with_encoded_body<T>(message: T, frames: Frames) -> Response<T> {
    let mut response = Response::new(message);
    response.extensions_mut().insert(EncodedBody(Arc::new(Mutex::new(Some(frames)))));
    response
}

/// Replaces the body of a response by the pre-encoded frames in its extension, if it has any.
pub(super) fn unwrap_body(response: http::Response<Body>) -> http::Response<Body> {
    let (mut parts, body) = response.into_parts();
    let encoded = parts.extensions.remove::<EncodedBody>();
    let frames =
        encoded.and_then(|one| one.0.lock().unwrap_or_else(PoisonError::into_inner).take());
    let body = match frames {
        Some(frames) => Body::new(FrameBody { frames, ended: false }),
        None => body,
    };
    http::Response::from_parts(parts, body)
}

/// A gRPC body that consists of pre-encoded frames.
struct FrameBody {
    frames: Frames,
    ended: bool,
}

impl hyper::body::Body for FrameBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let status = match std::task::ready!(self.frames.as_mut().poll_next(cx)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.ended = true;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

/// Ties a permit that was reserved in advance to a whole response body. This is for third-party
/// services, which do not account for their memory.
pub(super) fn charge_body(response: http::Response<Body>, permit: Permit) -> http::Response<Body> {
    response.map(|body| Body::new(ChargedBody { body, permit: Arc::new(permit) }))
}

struct ChargedBody {
    body: Body,
    permit: Arc<Permit>,
}

struct Shared {
    bytes: Bytes,
    _permit: Arc<Permit>,
}

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl hyper::body::Body for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        let charged = frame.map(|frame| {
            frame.map(|frame| {
                frame.map_data(|bytes| {
                    Bytes::from_owner(Shared { bytes, _permit: Arc::clone(&self.permit) })
                })
            })
        });
        Poll::Ready(charged)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use hyper::body::Body as _;

    use super::super::budget::Budget;
    use super::*;
    use futures_util::FutureExt as _;
    use k3s_server_base::env::host;
    use k3s_server_base::proto::etcdserverpb as pb;

    fn permit(budget: &Budget, bytes: u64) -> Permit {
        budget.open().reserve(bytes, None).now_or_never().unwrap().unwrap()
    }

    fn budget() -> Budget {
        Budget::new(host::env().clock)
    }

    fn range(value_bytes: usize) -> pb::RangeResponse {
        let value = vec![b'v'; value_bytes].into();
        let kv = k3s_server_base::proto::mvccpb::KeyValue { value, ..Default::default() };
        pb::RangeResponse { kvs: vec![kv], count: 1, ..Default::default() }
    }

    fn next(body: &mut Body) -> Frame<Bytes> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        frame.now_or_never().unwrap().unwrap().unwrap()
    }

    fn body_of<T>(response: Response<T>) -> Body {
        let (_, _, extensions) = response.into_parts();
        let mut http = http::Response::new(Body::empty());
        *http.extensions_mut() = extensions;
        unwrap_body(http).into_body()
    }

    #[test]
    fn frame_has_grpc_framing_and_holds_its_permit_while_any_slice_exists() {
        let budget = budget();
        let (one, two) = (range(100), range(3));
        let bytes = frame(vec![one.clone(), two.clone()], permit(&budget, 1 << 20));
        let mut expected = Vec::new();
        for message in [one, two] {
            expected.put_u8(0);
            expected.put_u32(u32::try_from(message.encoded_len()).unwrap());
            message.encode(&mut expected).unwrap();
        }
        assert_eq!(bytes, expected);
        assert_eq!(budget.used(), expected.len() as u64);
        let part = bytes.slice(7..9);
        drop(bytes);
        assert_eq!(budget.used(), expected.len() as u64);
        drop(part);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn unary_response_is_its_message_and_an_ok_status() {
        let budget = budget();
        let response = MeteredResponse::new(range(5_000), permit(&budget, 10_000)).respond();
        assert_eq!(response.get_ref(), &pb::RangeResponse::default());
        let mut body = body_of(response);
        let data = next(&mut body).into_data().unwrap();
        assert_eq!(pb::RangeResponse::decode(&data[PREFIX_BYTES..]), Ok(range(5_000)));
        assert!(!body.is_end_stream());
        let trailers = next(&mut body).into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
        assert!(body.is_end_stream());
        drop(body);
        assert_ne!(budget.used(), 0, "a slice of the frame still exists");
        drop(data);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn unsent_response_releases_its_memory() {
        let budget = budget();
        drop(MeteredResponse::new(range(5_000), permit(&budget, 10_000)).respond());
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn failed_stream_reports_its_status_in_the_trailers() {
        let failed = Status::out_of_range("etcdserver: mvcc: required revision has been compacted");
        let frames = [Ok(Bytes::from_static(b"frame")), Err(failed)];
        let mut body = body_of(stream::<pb::RangeResponse>(stream::iter(frames)));
        assert_eq!(next(&mut body).into_data().unwrap(), "frame");
        let trailers = next(&mut body).into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "11");
        assert!(body.is_end_stream());
    }

    #[test]
    fn meter_grows_its_permit_in_steps_and_fails_without_memory() {
        let budget = budget();
        let account = budget.open();
        let reserve = |bytes| account.reserve(bytes, None).now_or_never();
        let meter = Meter::new(reserve(1_000).unwrap().unwrap(), 1_000, u64::MAX);
        assert!(meter.keep(1_000));
        assert_eq!(budget.used(), 1_000);
        assert!(meter.keep(1));
        assert_eq!(budget.used(), 1_001 + STEP_BYTES);
        // The permit covers nearly all of the connection's share, but does not take the slot for
        // large responses.
        let share = usize::try_from(limits::RESPONSE_MEMORY_PER_CONNECTION_MAX).unwrap();
        assert!(meter.keep(share - 2_000));
        assert_eq!(budget.used(), share as u64);

        let second = Meter::new(reserve(0).unwrap().unwrap(), 0, u64::MAX);
        assert!(!second.keep(1));
        assert!(meter.keep(2_000), "the first large response gets the slot");
        assert!(second.keep(share - 1), "the large slot releases its share");
        assert!(!second.keep(1), "there is only one large slot");
        drop(meter);
        assert!(second.keep(1));
    }

    #[test]
    fn response_above_the_absolute_limit_is_refused_even_with_free_memory() {
        let budget = budget();
        let meter = Meter::new(permit(&budget, 1), 1, limits::RESPONSE_MEMORY_SINGLE_MAX);
        let most = usize::try_from(limits::RESPONSE_MEMORY_SINGLE_MAX).unwrap();
        assert!(meter.keep(most));
        assert!(!meter.keep(1));
    }
}
