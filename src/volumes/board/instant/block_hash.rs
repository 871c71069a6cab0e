//! Hashes the blocks of a file, so that a pause can find the changed ones without reading a copy.
//!
//! The hash is the tag of an authenticated cipher with a random key. Two different blocks have the
//! same tag with a probability below 2^-90, and it is several times faster than SHA-256. A CRC
//! would not do: blocks that end with their own CRC, as databases write them, all have the same
//! one.

use std::io;

use ring::aead::{self, Aad, Algorithm, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};

/// The hash of one block. It can be compared only with hashes of the same [`BlockHasher`].
pub(super) type BlockHash = [u8; 16];

pub(super) struct BlockHasher {
    key: LessSafeKey,
    scratch: Vec<u8>,
}

impl BlockHasher {
    /// Creates a hasher with the cipher that is fastest on this processor.
    pub(super) fn new() -> io::Result<Self> {
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("pmull");
        #[cfg(not(target_arch = "aarch64"))]
        let has_aes = cfg!(target_arch = "x86_64");
        Self::with(if has_aes { &aead::AES_128_GCM } else { &aead::CHACHA20_POLY1305 })
    }

    fn with(algorithm: &'static Algorithm) -> io::Result<Self> {
        let mut bytes = vec![0; algorithm.key_len()];
        let key =
            SystemRandom::new().fill(&mut bytes).and_then(|()| UnboundKey::new(algorithm, &bytes));
        let key = key.map_err(|_| io::Error::other("no random key is available"))?;
        Ok(Self { key: LessSafeKey::new(key), scratch: Vec::new() })
    }

    pub(super) fn hash(&mut self, block: &[u8]) -> io::Result<BlockHash> {
        // The nonce may repeat, because neither a tag nor a ciphertext leaves this process.
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = if self.key.algorithm() == &aead::AES_128_GCM {
            // ring's GCM takes associated data 16 bytes at a time, so encrypting a copy is faster.
            block.clone_into(&mut self.scratch);
            self.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut self.scratch)
        } else {
            self.key.seal_in_place_separate_tag(nonce, Aad::from(block), &mut [])
        };
        let hash = tag.ok().and_then(|tag| tag.as_ref().try_into().ok());
        hash.ok_or_else(|| io::Error::other("a block cannot be hashed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_changes_with_any_byte_and_with_the_length_for_both_ciphers() {
        for algorithm in [&aead::AES_128_GCM, &aead::CHACHA20_POLY1305] {
            let mut hasher = BlockHasher::with(algorithm).unwrap();
            let mut block = vec![0; 1_000];
            let original = hasher.hash(&block).unwrap();
            for at in 0..block.len() {
                block[at] = 1;
                assert_ne!(hasher.hash(&block).unwrap(), original, "byte {at}");
                block[at] = 0;
                assert_ne!(hasher.hash(&block[..at]).unwrap(), original, "length {at}");
            }
            assert_eq!(hasher.hash(&block).unwrap(), original);
        }
    }
}
