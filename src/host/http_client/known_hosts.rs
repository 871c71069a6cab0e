//! Resolves host names, and falls back to their last known addresses when DNS fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::Uri;
use ureq::config::Config;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;
use ureq::{Error, Timeout};

use super::resolver::{HostResolver, host_and_port};

/// The time that DNS gets for a known host. glibc tries the second name server after 5 s.
const KNOWN_HOST_TIMEOUT: Duration = Duration::from_secs(6);

const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// The capacity of [`ResolvedSocketAddrs`].
const ADDRESSES_MAX: usize = 16;

/// Addresses by `HOST:PORT`.
pub type HostAddresses = BTreeMap<String, Vec<SocketAddr>>;

/// A resolver that remembers its results. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct KnownHosts(Arc<Mutex<HostAddresses>>);

impl KnownHosts {
    /// Locks the known addresses.
    pub fn addresses(&self) -> MutexGuard<'_, HostAddresses> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks up the host to which a request for `url` connects, which may be a proxy. Blocks.
    pub fn refresh(&self, url: &str, config: &Config) -> Result<(), Error> {
        let uri = match config.proxy() {
            Some(proxy) => proxy.uri().clone(),
            None => url.parse().map_err(http::Error::from)?,
        };
        let timeout = NextTimeout {
            after: REFRESH_TIMEOUT.into(),
            reason: Timeout::Resolve,
            per_read: None,
            per_write: None,
        };
        self.look_up(&uri, config, timeout).map(drop)
    }

    fn look_up(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let found = HostResolver.resolve(uri, config, timeout)?;
        let mut sorted = found.to_vec();
        // DNS servers rotate the order, which must not count as a change.
        sorted.sort_unstable();
        self.addresses().extend(host_and_port(uri).map(|host| (host, sorted)));
        Ok(found)
    }
}

impl Resolver for KnownHosts {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let known = host_and_port(uri).and_then(|host| self.addresses().get(&host).cloned());
        let Some(known) = known.filter(|known| !known.is_empty()) else {
            return self.look_up(uri, config, timeout);
        };
        let after = timeout.after.min(KNOWN_HOST_TIMEOUT.into());
        self.look_up(uri, config, NextTimeout { after, ..timeout }).or_else(|_unresolved| {
            tracing::debug!("using the last known address of a host that cannot be resolved");
            let mut addresses = self.empty();
            known.into_iter().take(ADDRESSES_MAX).for_each(|address| addresses.push(address));
            Ok(addresses)
        })
    }
}
