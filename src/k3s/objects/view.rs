//! Reads the datastore at one revision through etcd's API, in pages of a bounded size.

use std::cell::Cell;

use bytes::Bytes;
use thiserror::Error;

use k3s_server_base::proto::etcdserverpb::{RangeRequest, RangeResponse};
use k3s_server_base::proto::mvccpb::KeyValue;

/// The size of the largest response that a [`RangeSource`] has to accept. It fits two of the
/// largest values that a client can write.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The number of keys in a page, unless they are too large for one response.
const PAGE_KEYS: i64 = 128;
const PAGE_KEYS_WITHOUT_VALUES: i64 = 2_048;

/// The number of bytes that take about as long to read as one more request.
const REQUEST_COST: usize = 8 << 10;

/// The reason why a read has no result.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ReadError {
    #[error("the datastore has compacted the revision that was being read")]
    Compacted,
    #[error("a value in the datastore is larger than {RESPONSE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("cannot read the datastore: {0}")]
    Failed(String),
}

/// A server that answers range requests.
pub trait RangeSource {
    /// Returns the response with its header. Blocks.
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, ReadError>;
}

/// The content of the datastore at the revision of the first read. It needs no quorum.
pub struct DatastoreView<'a> {
    source: &'a dyn RangeSource,
    /// The revision of the view, or 0 before its first read.
    revision: Cell<i64>,
    /// The cost of all reads so far; see [`Self::read_cost`].
    read_cost: Cell<usize>,
}

/// The keys from `start` up to, but not including, `end`.
pub struct KeySpan {
    pub start: Bytes,
    pub end: Bytes,
}

impl KeySpan {
    /// Returns the span of all keys under a prefix that ends in a slash.
    pub fn under(prefix: &str) -> Self {
        let end = format!("{}0", prefix.trim_end_matches('/'));
        Self { start: prefix.to_owned().into(), end: end.into() }
    }

    fn into_request(self) -> RangeRequest {
        RangeRequest { key: self.start, range_end: self.end, ..RangeRequest::default() }
    }
}

/// A function that gets each key of a span, and may end the read with an error.
pub type Visitor<'a> = dyn FnMut(KeyValue) -> Result<(), ReadError> + 'a;

impl<'a> DatastoreView<'a> {
    pub const fn new(source: &'a dyn RangeSource) -> Self {
        Self { source, revision: Cell::new(0), read_cost: Cell::new(0) }
    }

    /// Returns the view of the same server at an earlier revision.
    pub const fn at(&self, revision: i64) -> Self {
        Self { source: self.source, revision: Cell::new(revision), read_cost: Cell::new(0) }
    }

    /// Returns the revision of the view, which is 0 before its first read.
    pub const fn revision(&self) -> i64 {
        self.revision.get()
    }

    /// Returns the bytes of the values read so far, plus a fixed amount for each request.
    pub const fn read_cost(&self) -> usize {
        self.read_cost.get()
    }

    fn range(&self, request: RangeRequest) -> Result<RangeResponse, ReadError> {
        let revision = self.revision();
        let response =
            self.source.range(RangeRequest { revision, serializable: true, ..request })?;
        if revision == 0 {
            self.revision.set(response.header.map_or(0, |header| header.revision));
        }

        let bytes: usize = response.kvs.iter().map(|stored| stored.value.len()).sum();
        self.read_cost.update(|cost| cost.saturating_add(REQUEST_COST + bytes));
        Ok(response)
    }

    /// Returns a key with its value.
    pub fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, ReadError> {
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        Ok(self.range(request)?.kvs.pop().map(detached))
    }

    /// Returns a key without its value.
    pub fn entry(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, ReadError> {
        let request = RangeRequest { key: key.into(), keys_only: true, ..RangeRequest::default() };
        Ok(self.range(request)?.kvs.pop())
    }

    /// Calls `see` for every key of a span, without its value.
    pub fn each_entry(&self, span: KeySpan, see: &mut Visitor<'_>) -> Result<(), ReadError> {
        let request = RangeRequest { keys_only: true, ..span.into_request() };
        self.each_page(request, PAGE_KEYS_WITHOUT_VALUES, see)
    }

    /// Calls `see` for every key of a span, with its value.
    pub fn each(&self, span: KeySpan, see: &mut Visitor<'_>) -> Result<(), ReadError> {
        self.each_page(span.into_request(), PAGE_KEYS, see)
    }

    /// Reads a range in pages. A page that is too large is repeated with fewer keys.
    fn each_page(
        &self,
        mut request: RangeRequest,
        keys_max: i64,
        see: &mut Visitor<'_>,
    ) -> Result<(), ReadError> {
        request.limit = keys_max;
        loop {
            let page = match self.range(request.clone()) {
                Err(ReadError::TooLarge) if request.limit > 1 => {
                    request.limit = (request.limit / 8).max(1);
                    continue;
                }
                page => page?,
            };

            let mut page_bytes = 0;
            for stored in page.kvs {
                page_bytes += stored.key.len() + stored.value.len();
                request.key = [&stored.key[..], &[0]].concat().into();
                see(detached(stored))?;
            }
            if !page.more {
                return Ok(());
            }
            if page_bytes < RESPONSE_BYTES_MAX / 4 {
                request.limit = keys_max.min(2 * request.limit);
            }
        }
    }
}

/// Copies a key and its value out of their response, which they would otherwise keep in memory.
fn detached(stored: KeyValue) -> KeyValue {
    let key = Bytes::copy_from_slice(&stored.key);
    let value = Bytes::copy_from_slice(&stored.value);
    KeyValue { key, value, ..stored }
}

/// Lets a unit test read a real store without a server.
#[cfg(any(test, feature = "testkit"))]
impl RangeSource for k3s_server_store::mvcc::ReadTxn {
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, ReadError> {
        use k3s_server_base::proto::etcdserverpb::ResponseHeader;
        use k3s_server_store::apply::{self, Refusal};
        use prost::Message as _;

        let header = ResponseHeader { revision: self.revision().get(), ..Default::default() };
        match apply::range(self, &request) {
            Ok(Ok(page)) if page.encoded_len() > RESPONSE_BYTES_MAX => Err(ReadError::TooLarge),
            Ok(Ok(page)) => Ok(RangeResponse { header: Some(header), ..page }),
            Ok(Err(Refusal::Compacted)) => Err(ReadError::Compacted),
            failed => Err(ReadError::Failed(format!("{failed:?}"))),
        }
    }
}
