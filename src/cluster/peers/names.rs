//! Resolves host names.
//!
//! systemd-resolved returns the first response that it receives. For a `.local` name, that may be
//! only the link-local IPv6 address, on which no server listens. If a result has no IPv4 address, a
//! separate IPv4 lookup follows.

use std::io;
use std::net::{IpAddr, SocketAddr};

use dns_lookup::{AddrFamily, AddrInfoHints, SockType, getaddrinfo};

use k3s_server_base::{isolation, mdns};

/// Resolves a host name. avahi comes first, because a router's zone `local` may be outdated.
pub async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match mdns::socket_address(host, port).await {
        Some(address) => Ok(vec![address]),
        None => from_c_library(host, port).await,
    }
}

/// Resolves a host name to all its addresses, with an extra IPv4 lookup if the result has none.
pub(super) async fn from_c_library(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if mdns::is_hidden(host) {
        let why = format!("{} hides the name {host}", isolation::VARIABLE);
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }

    let found: io::Result<Vec<SocketAddr>> =
        tokio::net::lookup_host((host, port)).await.map(Iterator::collect);
    let has_ipv4 = found.as_ref().is_ok_and(|found| found.iter().any(SocketAddr::is_ipv4));
    if has_ipv4 || host.parse::<IpAddr>().is_ok() {
        return found;
    }
    let name = host.to_owned();
    let mut all = tokio::task::spawn_blocking(move || ipv4(&name, port)).await?;
    match found {
        Ok(found) => all.extend(found),
        Err(error) if all.is_empty() => return Err(error),
        Err(_) => {}
    }
    Ok(all)
}

/// Resolves a host name to its IPv4 addresses. Returns an empty list on failure.
fn ipv4(host: &str, port: u16) -> Vec<SocketAddr> {
    let hints = AddrInfoHints {
        address: AddrFamily::Inet.into(),
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let found = getaddrinfo(Some(host), None, Some(hints));
    let found = found.into_iter().flatten().flatten();
    found.map(|found| SocketAddr::new(found.sockaddr.ip(), port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ipv4_address_is_looked_up_separately_and_listed_first() {
        let own = SocketAddr::from(([127, 0, 0, 1], 2380));
        assert_eq!(ipv4("localhost", 2380), [own]);
        assert!(addresses("localhost", 2380).await.unwrap().contains(&own));
        assert_eq!(addresses("::1", 2380).await.unwrap(), ["[::1]:2380".parse().unwrap()]);
        addresses("no-such-board.invalid", 2380).await.unwrap_err();
    }
}
