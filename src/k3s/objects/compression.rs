//! Decodes the frames in which the API server stores objects with `--storage-compression-config`.
//!
//! The format is that of `k8s.io/apiserver/pkg/storage/value/compression`:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | a zero byte and `k8s` |
//! | 1 | the algorithm |
//! | 4 | the CRC32C of all other bytes, little-endian |
//! | rest | algorithm 0: the value. Algorithm 1: its length as a varint, and a raw DEFLATE stream |
//!
//! The API server always accepts a value without a frame, so a changed object is written as that.

use std::borrow::Cow;
use std::io::Read as _;

use flate2::bufread::DeflateDecoder;

const MAGIC: &[u8] = b"\0k8s";
const STORED: u8 = 0;
const DEFLATE: u8 = 1;

/// The largest length that the API server accepts in a frame.
const INFLATED_BYTES_MAX: u64 = (1_536 - 64) << 10;

/// Returns a stored value without its frame, or `None` if the frame is damaged or unknown.
pub(super) fn decompressed(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let Some(rest) = value.strip_prefix(MAGIC) else { return Some(value.into()) };
    let (&algorithm, rest) = rest.split_first()?;
    let (checksum, mut body) = rest.split_first_chunk()?;
    let of_header = crc32c::crc32c(&value[..=MAGIC.len()]);
    if crc32c::crc32c_append(of_header, body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    match algorithm {
        STORED => Some(body.into()),
        DEFLATE => {
            let length = prost::encoding::decode_varint(&mut body).ok();
            let length = length.filter(|it| *it <= INFLATED_BYTES_MAX)?;
            let mut inflated = vec![];
            DeflateDecoder::new(body).take(length + 1).read_to_end(&mut inflated).ok()?;
            (inflated.len() as u64 == length).then(|| inflated.into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::DeflateEncoder;

    use super::*;
    use crate::objects::schema::{PersistentVolume, Pod};
    use crate::objects::stored::{POD, VOLUME};
    use crate::objects::{Object as _, ObjectChange, finalizer, pod};

    fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
        let checksum = crc32c::crc32c(&[MAGIC, &[algorithm], body].concat());
        [MAGIC, &[algorithm], &checksum.to_le_bytes(), body].concat()
    }

    fn deflated(value: &[u8], declared: usize) -> Vec<u8> {
        let mut body = Vec::new();
        prost::encoding::encode_varint(declared as u64, &mut body);
        DeflateEncoder::new(value, Compression::fast()).read_to_end(&mut body).unwrap();
        frame(DEFLATE, &body)
    }

    /// The frame was made with Go's `compress/flate` at level 1 and `hash/crc32`, which the API
    /// server uses.
    #[test]
    fn frame_made_by_gos_compressor_is_decoded() {
        let text = "006b387301ce57a277cc01d4c8311100300803402b1150536dc9c2923b88ff4307eb5f\
            b4550ce825bf0f16c3040000ffff";
        let frame = hex::decode(text).unwrap();
        assert_eq!(decompressed(&frame).unwrap(), "a stored object, ".repeat(12).as_bytes());
    }

    #[test]
    fn compressed_objects_are_read_and_changed_like_plain_ones() {
        for compress in [|it: &[u8]| deflated(it, it.len()), |it: &[u8]| frame(STORED, it)] {
            assert_eq!(PersistentVolume::read(&compress(VOLUME)), PersistentVolume::read(VOLUME));
            let marked = pod::not_ready(&compress(POD), 1).unwrap();
            assert_eq!(Some(&marked), pod::not_ready(POD, 1).as_ref());
            assert_eq!(pod::not_ready(&compress(&marked), 1), None, "nothing changes");
            let custom = compress(br#"{"metadata":{"finalizers":["a"]}}"#);
            let freed = ObjectChange::Write(br#"{"metadata":{}}"#.into());
            assert_eq!(finalizer::removed(&custom, "a"), Some(freed));
        }
    }

    #[test]
    fn damaged_and_unknown_frames_are_not_decoded() {
        let good = deflated(POD, POD.len());
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 4;
            assert_eq!((Pod::read(&flipped), Pod::read(&good[..at])), (None, None), "byte {at}");
        }
        let oversized = vec![0; 1_536 << 10];
        for bad in [
            deflated(POD, POD.len() - 1),
            deflated(POD, POD.len() + 1),
            deflated(&oversized, oversized.len()),
            frame(2, POD),
        ] {
            assert_eq!(decompressed(&bad), None);
        }
    }
}
