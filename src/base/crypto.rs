//! The cryptography that every TLS connection uses.

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedCipherSuite};

/// Returns ring's algorithms for rustls, with the cipher suites that are fastest on this CPU first.
pub fn provider() -> CryptoProvider {
    let mut provider = ring_provider();
    prefer_fast(&mut provider.cipher_suites, has_aes_instructions());
    provider
}

#[allow(
    deprecated,
    reason = "rustls prefers aws-lc for its post-quantum key exchange; Cargo.toml says why ring is used"
)]
fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Moves `ChaCha20` to the front on CPUs without AES instructions (Pi 3 and 4). There, AES is
/// several times slower and its table lookups leak timing.
fn prefer_fast(suites: &mut [SupportedCipherSuite], has_aes: bool) {
    if !has_aes {
        // The sort is stable, so rustls' order is otherwise kept.
        suites.sort_by_key(|suite| !is_chacha(suite.suite()));
    }
}

fn is_chacha(suite: CipherSuite) -> bool {
    [
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ]
    .contains(&suite)
}

/// Returns whether this CPU computes AES in hardware.
pub fn has_aes_instructions() -> bool {
    cfg_select! {
        target_arch = "aarch64" => std::arch::is_aarch64_feature_detected!("aes"),
        target_arch = "x86_64" => std::arch::is_x86_feature_detected!("aes"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(has_aes: bool) -> Vec<CipherSuite> {
        let mut suites = ring_provider().cipher_suites;
        prefer_fast(&mut suites, has_aes);
        suites.iter().map(SupportedCipherSuite::suite).collect()
    }

    #[test]
    fn chacha_comes_first_only_where_aes_is_slow() {
        let slow_aes = names(false);
        assert!(is_chacha(slow_aes[0]));
        let first_aes = slow_aes.iter().position(|suite| !is_chacha(*suite)).unwrap();
        assert!(slow_aes[first_aes..].iter().all(|suite| !is_chacha(*suite)));

        let fast_aes = names(true);
        assert!(!is_chacha(fast_aes[0]));
        assert_eq!(fast_aes.len(), slow_aes.len(), "nothing is dropped");
    }
}
