//! Collects the next bytes of a response up to a size limit, or only counts them.

use prost::encoding::{WireType, encode_key, encode_varint, key_len};

use crate::apply::PIECE_BYTES;

/// A consecutive part of a response. It ends between two protobuf fields.
#[derive(Debug)]
pub(super) struct Portion {
    bytes: usize,
    bytes_max: usize,
    /// The encoded bytes, or `None` if they are only counted.
    pieces: Option<Vec<Vec<u8>>>,
}

impl Portion {
    pub(super) const fn counting(bytes_max: usize) -> Self {
        Self { bytes: 0, bytes_max, pieces: None }
    }

    pub(super) const fn encoding(bytes_max: usize) -> Self {
        Self { bytes: 0, bytes_max, pieces: Some(Vec::new()) }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_pieces(self) -> Vec<Vec<u8>> {
        self.pieces.unwrap_or_default()
    }

    /// Adds encoded fields. Returns `false` if they do not fit.
    pub(super) fn add_bytes(&mut self, bytes: &[u8]) -> bool {
        bytes.is_empty() || self.add(bytes.len(), |piece| piece.extend_from_slice(bytes))
    }

    /// Adds a field with a message of `length` bytes, which `encode` appends. Returns `false` if it
    /// does not fit.
    pub(super) fn add_message(
        &mut self,
        field: u32,
        length: usize,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        self.add(key_len(field) + prost::length_delimiter_len(length) + length, |piece| {
            encode_key(field, WireType::LengthDelimited, piece);
            encode_varint(length as u64, piece);
            encode(piece);
        })
    }

    /// Adds `bytes`, which always fit into an empty portion.
    fn add(&mut self, bytes: usize, encode: impl FnOnce(&mut Vec<u8>)) -> bool {
        if 0 < self.bytes && self.bytes_max < self.bytes + bytes {
            return false;
        }
        self.bytes += bytes;
        if let Some(pieces) = &mut self.pieces {
            if pieces.last().is_none_or(|piece| piece.capacity() - piece.len() < bytes) {
                pieces.push(Vec::with_capacity(PIECE_BYTES.max(bytes)));
            }
            if let Some(piece) = pieces.last_mut() {
                encode(piece);
            }
        }
        true
    }
}

/// Encodes the tag and the length of a field that holds a message.
pub(super) fn field_start(field: u32, length: u64) -> Vec<u8> {
    let mut start = Vec::new();
    encode_key(field, WireType::LengthDelimited, &mut start);
    encode_varint(length, &mut start);
    start
}
