//! The cryptography that every TLS connection uses.

use rustls::crypto::CryptoProvider;

/// Returns ring's algorithms for rustls.
#[allow(
    deprecated,
    reason = "rustls prefers aws-lc for its post-quantum key exchange; Cargo.toml says why ring is used"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
