//! The gRPC codec: tonic's encoding, with buffers sized to each message.
//!
//! By default, tonic starts every call and stream with 8 KiB each for reading and writing. Most
//! messages have a few hundred bytes, for which allocators have a fast path. A larger message gets
//! a buffer of its own size.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::BufferSettings;
use tonic_prost::ProstCodec;

/// The initial size of a buffer, and the step by which it grows.
const BUFFER_BYTES: usize = 1 << 10;

/// The amount of encoded data at which a stream yields it to the transport. This is tonic's
/// default.
const YIELD_BYTES: usize = 32 << 10;

fn buffers() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

/// A codec that encodes `T` and decodes `U`, in buffers sized to each message. `build.rs` refers to
/// it by name.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as tonic::codec::Codec>::Encoder;
    type Decoder = <ProstCodec<T, U> as tonic::codec::Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(buffers())
    }
}
