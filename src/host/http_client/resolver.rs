//! Resolves the host of a URL: through avahi if it ends in `.local`, and else through the C
//! library.

use std::net::SocketAddr;

use http::Uri;
use ureq::Error;
use ureq::config::Config;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

use k3s_server_base::mdns;

#[derive(Debug)]
pub(super) struct HostResolver;

pub(super) fn host_and_port(uri: &Uri) -> Option<String> {
    DefaultResolver::host_and_port(uri.scheme()?, uri.authority()?)
}

fn from_avahi(uri: &Uri) -> Option<SocketAddr> {
    let text = host_and_port(uri)?;
    let (host, port) = text.rsplit_once(':')?;
    Some(SocketAddr::new(mdns::resolve(host)?.into(), port.parse().ok()?))
}

impl Resolver for HostResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let Some(address) = from_avahi(uri) else {
            return DefaultResolver::default().resolve(uri, config, timeout);
        };
        let mut addresses = self.empty();
        addresses.push(address);
        Ok(addresses)
    }
}
