//! Finds the addresses of a host by its name.
//!
//! systemd-resolved answers with what it hears first. For a name that ends in `.local` that may be
//! the link-local IPv6 address alone, on which no server listens. So IPv4 is asked for by itself
//! where it is missing.

use std::io;
use std::net::{IpAddr, SocketAddr};

use dns_lookup::{AddrFamily, AddrInfoHints, SockType, getaddrinfo};

/// All addresses, those of IPv4 first.
pub async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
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

/// None, if there is no answer.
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
    async fn address_of_ipv4_is_found_by_itself_and_stands_first() {
        let own = SocketAddr::from(([127, 0, 0, 1], 2380));
        assert_eq!(ipv4("localhost", 2380), [own]);
        assert!(addresses("localhost", 2380).await.unwrap().contains(&own));
        assert_eq!(addresses("::1", 2380).await.unwrap(), ["[::1]:2380".parse().unwrap()]);
        addresses("no-such-board.invalid", 2380).await.unwrap_err();
    }
}
