//! A watch through etcd's API.

use std::task::Poll;

use futures_util::FutureExt as _;
use tonic::Streaming;

use k3s_server_base::proto::etcdserverpb::watch_client::WatchClient;
use k3s_server_base::proto::etcdserverpb::watch_request::RequestUnion;
use k3s_server_base::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::view::{KeySpan, RESPONSE_BYTES_MAX, ReadError};

/// The changes of some keys. A watch has its own connection, so that the responses which its task
/// has not read yet delay no other request.
pub struct KeyWatch(Streaming<WatchResponse>);

impl KeyWatch {
    /// Watches the keys under some prefixes. Each prefix begins with a response without events, and
    /// no change after that response is missed.
    pub async fn of_prefixes(target: &ClientTarget, prefixes: &[&str]) -> Result<Self, ReadError> {
        let create = |prefix: &&str| {
            let KeySpan { start, end } = KeySpan::under(prefix);
            WatchCreateRequest { key: start, range_end: end, ..WatchCreateRequest::default() }
        };
        Self::open(target, prefixes.iter().map(create).collect()).await
    }

    pub async fn open(
        target: &ClientTarget,
        watchers: Vec<WatchCreateRequest>,
    ) -> Result<Self, ReadError> {
        let mut requests = Vec::new();
        for watcher in watchers {
            let create = WatchCreateRequest { fragment: true, ..watcher };
            requests
                .push(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        }

        let channel = target.open().await.map_err(|error| ReadError::Failed(error.to_string()))?;
        let mut client = WatchClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        match client.watch(futures_util::stream::iter(requests)).await {
            Ok(responses) => Ok(Self(responses.into_inner())),
            Err(status) => Err(ReadError::Failed(status.message().to_owned())),
        }
    }

    /// Waits for the next response. Returns `None` if the watch has ended, so that changes may have
    /// been missed. The call can be cancelled without a loss.
    pub async fn next(&mut self) -> Option<WatchResponse> {
        self.0.message().await.ok().flatten()
    }

    /// Returns the result of [`Self::next`], if that needs no wait.
    pub fn poll(&mut self) -> Poll<Option<WatchResponse>> {
        self.next().now_or_never().map_or(Poll::Pending, Poll::Ready)
    }
}
