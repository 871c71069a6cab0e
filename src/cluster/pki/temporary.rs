//! The certificate with which a server without a cluster serves the join protocol.
//!
//! The certificate and its CA exist only in memory, and prove nothing. The key exchange of the join
//! protocol authenticates the connection by the token.

use std::error::Error;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::identity::{CertificateIdentity, CertificateOwner, CertificateRole};
use super::issue::{self, Serial, Signer};
use super::names::Names;
use super::store::certified;
use super::tls::{LiveCertificate, Port, Tls};
use super::validity::CertificateClock;
use k3s_server_base::env::Env;
use k3s_server_base::types::{ClusterId, NodeId};

/// The cluster id that a server without a cluster presents. No cluster has this id.
pub const NO_CLUSTER: ClusterId = ClusterId::new(0);

/// The time of issue, in the year 2200. It determines only the expiry, which must lie ahead
/// whatever the clocks of two boards say at their first boot.
const ISSUED: i64 = 7_258_118_400;

/// A CA for one run of the process, and the TLS configuration with a certificate from it.
pub struct TemporaryAuthority {
    pub pem: String,
    pub tls: Arc<ServerConfig>,
}

impl TemporaryAuthority {
    /// Generates the keys and both certificates.
    pub fn generate(env: &Env, node: NodeId) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let serial = || Serial::random(&*env.entropy);
        let authority_key = issue::new_key()?;
        let pem = issue::authority(&authority_key, NO_CLUSTER, serial(), ISSUED)?;
        let authority = CertificateDer::from_pem_slice(pem.as_bytes())?;
        let signer = Signer { certificate: &authority, key: authority_key, ends: i64::MAX };
        let subject =
            CertificateIdentity { cluster: NO_CLUSTER, role: CertificateRole::Peer, node };
        let key = issue::new_key()?;
        let leaf = issue::leaf(signer, subject, &Names::loopback(), &key, serial(), ISSUED)?;
        let leaf = certified(&CertificateDer::from_pem_slice(leaf.as_bytes())?, &key)?;
        let leaf = Arc::new(LiveCertificate::new(leaf));
        let owner = CertificateOwner { cluster: NO_CLUSTER, node };
        let clock = CertificateClock::new(Arc::clone(&env.clock));
        let tls = Tls::new(&authority, owner, clock, leaf.clone(), leaf.clone(), leaf)?;
        Ok(Self { pem, tls: tls.accept(Port::Join)? })
    }
}
