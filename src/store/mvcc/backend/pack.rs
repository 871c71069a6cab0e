//! Compresses a block for storage, if that saves at least one sector.
//!
//! redb's pages are never full, and Kubernetes objects are repetitive, so compression halves what a
//! checkpoint writes.
//!
//! A stored block of full length is uncompressed. A shorter one consists of its compressed length
//! (u16, little-endian), the LZ4 data, and zeros up to the next sector boundary.

use super::lz4;
use super::space::{BLOCK_BYTES, SECTOR_BYTES};

const LENGTH_BYTES: usize = 2;

/// The longest that a compressed block may be: a sector less than a block.
const PACKED_BYTES_MAX: usize = BLOCK_BYTES - SECTOR_BYTES;

/// Replaces the contents of `packed` with the stored form of `block`.
pub fn pack(block: &[u8], packed: &mut Vec<u8>) {
    packed.resize(LENGTH_BYTES + lz4_flex::block::get_maximum_output_size(block.len()), 0);
    let compressed = lz4_flex::block::compress_into(block, &mut packed[LENGTH_BYTES..]);
    match compressed.map(|len| (LENGTH_BYTES + len, u16::try_from(len))) {
        Ok((end, Ok(len))) if end <= PACKED_BYTES_MAX => {
            packed[..LENGTH_BYTES].copy_from_slice(&len.to_le_bytes());
            packed.truncate(end);
            packed.resize(end.next_multiple_of(SECTOR_BYTES), 0);
        }
        _ => {
            packed.clear();
            packed.extend_from_slice(block);
        }
    }
}

/// Restores `block` from its stored form. Returns `false` if `packed` is not valid output of
/// [`pack`].
pub fn unpack(packed: &[u8], block: &mut [u8]) -> bool {
    if packed.len() == block.len() {
        block.copy_from_slice(packed);
        return true;
    }
    let Some((len, rest)) = packed.split_first_chunk::<LENGTH_BYTES>() else { return false };
    let compressed = rest.get(..usize::from(u16::from_le_bytes(*len)));
    compressed.and_then(|bytes| lz4::decompress(bytes, block)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::Random;

    #[test]
    fn block_round_trips_and_its_stored_size_follows_its_content() {
        let (mut random, mut sizes) = (Random::new(7), Vec::new());
        for content_bytes in [0, 1, 300, 600, 2_000, 3_500, 3_800, BLOCK_BYTES] {
            let mut block = random.noise(content_bytes);
            block.resize(BLOCK_BYTES, 0);
            // The previous contents of the buffer do not matter.
            let mut packed = vec![9; 10_000];
            pack(&block, &mut packed);
            let mut found = vec![1; BLOCK_BYTES];
            assert!(unpack(&packed, &mut found));
            assert!(found == block, "{content_bytes} bytes");
            sizes.push(packed.len() / SECTOR_BYTES);
        }
        assert_eq!(sizes, [1, 1, 1, 2, 4, 7, 8, 8]);
    }

    #[test]
    fn invalid_bytes_are_rejected() {
        let mut block = vec![0; BLOCK_BYTES];
        assert!(!unpack(&[], &mut block));
        assert!(!unpack(&[0xff; SECTOR_BYTES], &mut block));
        assert!(!unpack(&[0; SECTOR_BYTES], &mut block));
        let mut random = Random::new(7);
        for round in 0..500 {
            // Any result is acceptable, except a panic.
            unpack(&random.noise(SECTOR_BYTES * (1 + round % 7)), &mut block);
        }
    }
}
