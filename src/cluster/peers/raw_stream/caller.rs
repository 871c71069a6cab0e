//! The client side of a raw stream.

use std::io;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::wire::{RawStream, send};
use crate::peers::dial::{self, Link};
use crate::peers::envelope;
use crate::peers::lane::Peer;
use crate::peers::traffic::Traffic;
use crate::pki::ALPN_RAW_STREAM;
use k3s_server_base::proto::node::Envelope;
use k3s_server_raft::transport::{BoxStream, CallError, StreamMethod};

/// Opens a raw stream, and returns it with the callee's first envelope, which accepts or refuses
/// it. The caller must apply a timeout.
pub(in crate::peers) async fn open(
    peer: &Peer,
    link: &Link,
    method: StreamMethod,
) -> io::Result<(RawStream<TlsStream<TcpStream>>, Envelope)> {
    let mut config = ClientConfig::clone(&*peer.tls().map_err(io::Error::other)?);
    config.alpn_protocols = vec![ALPN_RAW_STREAM.to_vec()];
    let connection = dial::tls(link.address, Arc::new(config)).await?;
    let mut raw_stream = RawStream::new(connection, Arc::clone(&peer.traffic));
    let call_metadata = peer.own().call_metadata.to_lines();
    let opening = envelope::open(method.number(), link.version, call_metadata);
    send(&mut raw_stream.writer, stream::iter([opening])).await?;
    let first = raw_stream.reader.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
    Ok((raw_stream, first))
}

impl RawStream<TlsStream<TcpStream>> {
    /// Returns the stream of the callee's responses. Polling that stream also sends `requests`.
    pub(in crate::peers) fn carry(
        mut self,
        requests: BoxStream<Bytes>,
        link: Arc<Link>,
        traffic: Arc<Traffic>,
    ) -> BoxStream<Result<Bytes, CallError>> {
        let sent = Arc::clone(&traffic);
        let requests = requests.inspect(move |body| sent.sent(body.len())).map(envelope::message);
        let requests = requests.chain(stream::iter([envelope::last()]));
        let broken = async move {
            tokio::select! {
                biased;
                Err(error) = send(&mut self.writer, requests) => error,
                () = link.ended() => io::Error::other("the main connection to the peer was closed"),
            }
        };
        let mut open = Some((self.reader, Box::pin(broken)));
        Box::pin(stream::poll_fn(move |cx| {
            let Some((reader, broken)) = &mut open else { return Poll::Ready(None) };
            let read = match reader.poll_next_unpin(cx) {
                Poll::Ready(read) => read.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into())),
                Poll::Pending => Err(std::task::ready!(broken.poll_unpin(cx))),
            };
            let reply = match read {
                Ok(envelope) => (!envelope.last).then(|| envelope::parse_response(envelope)),
                Err(error) => {
                    traffic.sending_failed();
                    Some(Err(CallError::Interrupted(error.to_string())))
                }
            };
            match &reply {
                Some(Ok(body)) => traffic.received(body.len()),
                Some(Err(_)) | None => open = None,
            }
            Poll::Ready(reply)
        }))
    }
}
