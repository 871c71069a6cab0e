//! Opens the connection of a joining node, which only has a token.
//!
//! The connection uses port 2380 with the ALPN protocol `k3s-join`. It needs no client certificate,
//! offers only the join services and has tight limits.

use std::io;
use std::net::SocketAddr;

use rustls::pki_types::CertificateDer;
use tonic::transport::Channel;

use super::dial;
use crate::pki::{self, ChannelBinding};
use k3s_server_base::env::BoxFuture;
use k3s_server_base::limits::PEER_TIMEOUT;

/// The maximum size of a join message in either direction.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// A connection to a server whose membership in the right cluster is not yet verified.
#[derive(Debug)]
pub struct JoinConnection {
    /// The gRPC channel. It never reconnects, so all calls fail once the connection closes.
    pub channel: Channel,
    /// The server's certificate chain, leaf first. The handshake only proves that the server holds
    /// the leaf's key; see [`pki::introduced`].
    pub chain: Vec<CertificateDer<'static>>,
    /// The TLS channel binding, which is equal at both ends unless the connection is intercepted.
    pub binding: ChannelBinding,
}

/// Connects to the join service at `address`, without verifying the server's identity.
pub fn connect(address: SocketAddr) -> BoxFuture<'static, io::Result<JoinConnection>> {
    let connecting = async move {
        let config = pki::unverified_client_config().map_err(io::Error::other)?;
        let stream = dial::tls(address, config).await?;
        let connection = stream.get_ref().1;
        if connection.alpn_protocol() != Some(pki::ALPN_JOIN) {
            return Err(io::Error::other(
                "the server at this address does not support the k3s-server join protocol",
            ));
        }
        let chain = connection.peer_certificates().unwrap_or_default();
        let chain = chain.iter().map(|one| one.clone().into_owned()).collect();
        let binding = ChannelBinding::of(connection).map_err(io::Error::other)?;
        let channel = dial::http2(stream).await.map_err(io::Error::other)?;
        Ok(JoinConnection { channel, chain, binding })
    };
    Box::pin(async {
        let connected = tokio::time::timeout(PEER_TIMEOUT, connecting).await;
        connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    })
}
