//! The identity of a connection's caller, and the TLS channel binding.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use rustls::{ConnectionCommon, Error};

use super::CertificateIdentity;

/// The label under which the channel binding is exported from the TLS session (RFC 8446, section
/// 7.5).
const BINDING_LABEL: &[u8] = b"EXPORTER-k3s-server-join";

/// A value that is equal at both ends of one TLS connection and unique to it. A man in the middle
/// has two connections, and therefore two different values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChannelBinding([u8; 32]);

impl ChannelBinding {
    /// Exports the channel binding of a connection whose handshake has finished.
    pub fn of<Data>(connection: &ConnectionCommon<Data>) -> Result<Self, Error> {
        connection.export_keying_material([0; 32], BINDING_LABEL, None).map(Self)
    }

    /// Returns the bytes to include in a proof that must be bound to this connection.
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

/// Omits the value, which is not secret but means nothing to a reader.
impl fmt::Debug for ChannelBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChannelBinding")
    }
}

/// The mark of a connection on which a worker has authenticated with its key. Clones share it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerMark(Arc<OnceLock<()>>);

impl WorkerMark {
    pub fn set(&self) {
        self.0.get_or_init(|| ());
    }

    pub fn is_set(&self) -> bool {
        self.0.get().is_some()
    }
}

/// The remote end of an accepted connection. tonic adds it to the extensions of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's address.
    pub remote: SocketAddr,
    /// The local address that the caller connected to.
    pub local: SocketAddr,
    /// The identity in the caller's certificate, or `None` on a port that requires no certificate.
    pub identity: Option<CertificateIdentity>,
    /// The channel binding, which is only set on connections of the join protocol.
    pub binding: Option<ChannelBinding>,
    /// Whether the caller negotiated [`super::ALPN_RAW_STREAM`].
    pub is_raw_stream: bool,
    pub worker_mark: WorkerMark,
}
