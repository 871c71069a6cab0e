//! Implements name resolution and connections for the join protocol on top of the module `peers`.

use std::io;
use std::net::SocketAddr;

use super::enrol::{Dial, UnverifiedServer};
use crate::peers;
use k3s_server_base::env::BoxFuture;

/// The implementation of [`Dial`] that uses the real network.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkDialer;

impl Dial for NetworkDialer {
    fn resolve(&self, host: &str, port: u16) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let host = host.to_owned();
        Box::pin(async move { peers::names::addresses(&host, port).await })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<UnverifiedServer>> {
        Box::pin(async move {
            let peers::join::JoinConnection { channel, chain, binding } =
                peers::join::connect(address).await?;
            Ok(UnverifiedServer { calls: Box::new(channel), chain, binding })
        })
    }
}
