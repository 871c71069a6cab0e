//! The cryptography that every TLS connection uses.

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, NamedGroup, SupportedCipherSuite};

/// Returns ring's algorithms for rustls, with those that are fastest on this CPU first.
pub fn provider() -> CryptoProvider {
    let mut provider = ring_provider();
    prefer_fast(&mut provider.cipher_suites, has_aes_instructions());
    // rustls starts with P-384, which would take most of a handshake's processor time. X25519 is
    // as strong as the P-256 keys of our certificates, and etcd also prefers it to P-384.
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    provider
}

/// Returns [`provider`] for a listener, which offers no key exchange with P-384.
///
/// A rustls server ignores the order of its groups, and chooses P-384 whenever the client knows it.
/// That also costs a round trip, because clients send their first key for X25519. Every client of
/// TLS 1.3 must support P-256, which remains.
pub fn server_provider() -> CryptoProvider {
    let mut provider = provider();
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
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
    fn key_exchange_starts_with_x25519_and_offers_every_group() {
        let groups = provider().kx_groups;
        assert_eq!(groups[0].name(), NamedGroup::X25519);
        assert_eq!(groups.len(), ring_provider().kx_groups.len());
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
