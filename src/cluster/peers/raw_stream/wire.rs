//! Frames envelopes on a byte stream, each with a length prefix.

use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, BytesMut};
use futures_util::{Stream, StreamExt, future};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio_util::codec::{Decoder, FramedRead};

use crate::peers::envelope::ENVELOPE_BYTES_MAX;
use crate::peers::traffic::Traffic;
use k3s_server_base::proto::node::Envelope;

const LENGTH_BYTES: usize = size_of::<u32>();

/// The size at which a batch of envelopes is written: one full TLS record.
const BATCH_BYTES: usize = 16 << 10;

fn checked(len: usize) -> io::Result<u32> {
    let fits = u32::try_from(len).ok().filter(|_| len <= ENVELOPE_BYTES_MAX);
    fits.ok_or_else(|| {
        io::Error::other(format!(
            "the message is too large: found {len} bytes, expected at most {ENVELOPE_BYTES_MAX}"
        ))
    })
}

fn encode(envelope: &Envelope, out: &mut Vec<u8>) -> io::Result<()> {
    let len = checked(envelope.encoded_len())?;
    out.reserve(LENGTH_BYTES + len as usize);
    out.put_u32(len);
    Ok(envelope.encode(out)?)
}

/// Writes each envelope as soon as it is ready. Envelopes that are ready together share one write,
/// as when one fsync of a follower acknowledges many appends.
pub(super) async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    envelopes: impl Stream<Item = Envelope> + Unpin,
) -> io::Result<()> {
    let mut envelopes = envelopes.fuse();
    while let Some(first) = envelopes.next().await {
        let mut bytes = Vec::new();
        encode(&first, &mut bytes)?;
        while bytes.len() < BATCH_BYTES
            && let Some(Some(next)) = future::poll_immediate(envelopes.next()).await
        {
            encode(&next, &mut bytes)?;
        }
        writer.write_all(&bytes).await?;
        writer.flush().await?;
    }
    Ok(())
}

/// The decoder for length-prefixed envelopes.
pub(super) struct Codec {
    /// The peer's counters, which record the arrival of each part of a large envelope.
    traffic: Arc<Traffic>,
}

impl Decoder for Codec {
    type Item = Envelope;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<Envelope>> {
        let Some(len) = bytes.first_chunk() else { return Ok(None) };
        let len = checked(u32::from_be_bytes(*len) as usize)? as usize;
        if bytes.len() < LENGTH_BYTES + len {
            bytes.reserve(LENGTH_BYTES + len - bytes.len());
            self.traffic.received_partial_message();
            return Ok(None);
        }
        bytes.advance(LENGTH_BYTES);
        Ok(Some(Envelope::decode(bytes.split_to(len).freeze())?))
    }
}

/// One end of a raw stream, split into a framed reader and a writer.
pub(in crate::peers) struct RawStream<S> {
    pub(super) reader: FramedRead<ReadHalf<S>, Codec>,
    pub(super) writer: WriteHalf<S>,
}

impl<S: AsyncRead + AsyncWrite> RawStream<S> {
    pub(super) fn new(io: S, traffic: Arc<Traffic>) -> Self {
        let (reader, writer) = tokio::io::split(io);
        Self { reader: FramedRead::new(reader, Codec { traffic }), writer }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::peers::envelope;

    #[test]
    fn envelopes_are_decoded_from_any_fragmentation() {
        let sent = [Bytes::new(), vec![7; 300].into()].map(envelope::message);
        let mut wire = Vec::new();
        for envelope in &sent {
            encode(envelope, &mut wire).unwrap();
        }
        for piece in 1..=wire.len() {
            let (mut arrived, mut read) = (BytesMut::new(), Vec::new());
            let mut codec = Codec { traffic: Arc::default() };
            for bytes in wire.chunks(piece) {
                arrived.extend_from_slice(bytes);
                read.extend(std::iter::from_fn(|| codec.decode(&mut arrived).unwrap()));
            }
            assert_eq!(read, sent, "pieces of {piece}");
            let was_partial = codec.traffic.since_partial_message().is_some();
            assert_eq!(was_partial, piece < wire.len(), "pieces of {piece}");
        }
    }

    #[test]
    fn a_length_above_the_limit_is_refused_before_it_takes_memory() {
        let mut bytes = BytesMut::from(&[0xff; LENGTH_BYTES][..]);
        let mut codec = Codec { traffic: Arc::default() };
        let error = codec.decode(&mut bytes).unwrap_err().to_string();
        assert!(
            error.starts_with("the message is too large: found 4294967295 bytes, expected at most"),
            "{error}"
        );
        assert!(bytes.capacity() < 1_000);
    }
}
