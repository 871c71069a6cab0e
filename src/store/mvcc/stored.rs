//! Encodes a key and its value for clients straight from the page that holds them.

use bytes::BufMut;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::view::KeyEntry;

/// A borrowed view of the data that [`super::StoreView::load`] would copy. It encodes as
/// `mvccpb.KeyValue`.
#[derive(Clone, Copy, Debug)]
pub struct StoredValue<'a> {
    /// The key's bytes.
    pub key: &'a [u8],
    /// The value, which is empty if only keys were requested.
    pub value: &'a [u8],
    /// The key's revisions, version and lease.
    pub entry: &'a KeyEntry,
}

impl StoredValue<'_> {
    /// Returns the length of the encoding.
    pub fn encoded_len(&self) -> usize {
        let KeyEntry { at, create, version, lease } = *self.entry;
        let numbers = [create, at.main, version, lease].map(number_len);
        bytes_len(self.key) + bytes_len(self.value) + numbers.iter().sum::<usize>()
    }

    /// Appends the protobuf encoding to `out`. As usual in protobuf, empty and zero fields are
    /// omitted.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(1, self.key, out);
        put_number(2, self.entry.create, out);
        put_number(3, self.entry.at.main, out);
        put_number(4, self.entry.version, out);
        put_bytes(5, self.value, out);
        put_number(6, self.entry.lease, out);
    }
}

/// The length of a protobuf tag for a field number below 16.
const TAG_BYTES: usize = 1;

const fn bytes_len(bytes: &[u8]) -> usize {
    match bytes.len() {
        0 => 0,
        len => TAG_BYTES + encoded_len_varint(len as u64) + len,
    }
}

const fn number_len(number: i64) -> usize {
    match number {
        0 => 0,
        number => TAG_BYTES + encoded_len_varint(number.cast_unsigned()),
    }
}

fn put_bytes(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        encode_key(field, WireType::LengthDelimited, out);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_number(field: u32, number: i64, out: &mut Vec<u8>) {
    if number != 0 {
        encode_key(field, WireType::Varint, out);
        encode_varint(number.cast_unsigned(), out);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::mvcc::RevisionPosition;
    use k3s_server_base::proto::mvccpb::KeyValue;

    #[test]
    fn encoding_matches_the_protobuf_message() {
        let long = vec![b'v'; 70_000];
        for (key, value) in [("k", &long[..]), ("/registry/pods/a", b"x"), ("k", b""), ("", b"")] {
            for number in [0, 1, 127, 128, 1 << 40, i64::MAX, -1] {
                let at = RevisionPosition::new(number, 7);
                let entry = KeyEntry { at, create: 5, version: number, lease: number };
                let stored = StoredValue { key: key.as_bytes(), value, entry: &entry };
                let mut bytes = Vec::new();
                stored.encode(&mut bytes);
                assert_eq!(bytes.len(), stored.encoded_len());
                let message = KeyValue {
                    key: key.into(),
                    create_revision: 5,
                    mod_revision: number,
                    version: number,
                    value: value.to_vec().into(),
                    lease: number,
                };
                assert!(bytes == message.encode_to_vec(), "{key:?} {number}");
            }
        }
    }
}
