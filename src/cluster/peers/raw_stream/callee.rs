//! The server side of a raw stream. [`Service`] decides which callers are accepted, as for gRPC.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::wire::{RawStream, send};
use crate::peers::call_metadata::CallMetadata;
use crate::peers::envelope;
use crate::peers::service::{self, Service};
use crate::pki::Caller;

/// Serves the single stream of a raw stream connection.
pub(in crate::peers) async fn serve<S>(service: Arc<Service>, caller: Caller, io: S)
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let Ok(node) = service.node_of(&caller) else { return };
    let traffic = service.shared.peer(node).map(|peer| Arc::clone(&peer.traffic));
    let RawStream { reader, mut writer } = RawStream::new(io, traffic.unwrap_or_default());
    let (back, returned) = oneshot::channel();
    let mut requests = BorrowedStream(Some((reader, back))).map_err(|error| error.to_string());
    let started = service::opening(&mut requests).await.and_then(|opening| {
        let calling_peer =
            service.calling_peer(node, caller.remote, CallMetadata::of_lines(&opening.body)?)?;
        service.start(&calling_peer, &opening, requests)
    });
    // The service holds the node, whose shutdown must not wait for an idle caller.
    drop(service);
    let mut replies = service::enveloped(started).chain(stream::iter([envelope::last()]));
    if send(&mut writer, &mut replies).await.is_err() {
        return service::drain(replies).await;
    }
    drop(replies);
    // Closing a socket with unread bytes resets it, which could discard the last response.
    let unread = returned.map(stream::iter).flatten_stream().flatten();
    service::drain(unread).await;
}

/// A borrowed stream, whose remainder is sent back to its owner on drop.
struct BorrowedStream<S>(Option<(S, oneshot::Sender<S>)>);

impl<S: Stream + Unpin> Stream for BorrowedStream<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        self.0.as_mut().map_or(Poll::Ready(None), |(stream, _)| stream.poll_next_unpin(cx))
    }
}

impl<S> Drop for BorrowedStream<S> {
    fn drop(&mut self) {
        if let Some((rest, back)) = self.0.take() {
            drop(back.send(rest));
        }
    }
}
