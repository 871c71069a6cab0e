//! Resolves `.local` names through avahi, without the home's DNS server.
//!
//! libnss-mdns first queries the DNS server for a zone `local`. It resolves nothing if that zone
//! exists, and waits 10 s for each name server that is down. This module sends the request that
//! libnss-mdns would send afterwards.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::isolation;

const SOCKET: &str = "/run/avahi-daemon/socket";

/// The time that avahi gets. It repeats a query after 1 s, and would give up only after 5 s, which
/// is too long for a name that only DNS knows.
const TIMEOUT: Duration = Duration::from_millis(1500);

const RESPONSE_BYTES_MAX: u64 = 1024;

/// Returns whether a host name belongs to multicast DNS.
fn is_local(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit_once('.').map(|(_, label)| label);
    last_label.is_some_and(|label| label.eq_ignore_ascii_case("local"))
        && host.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Returns whether this process must not resolve the name, neither here nor with the C library,
/// which may query avahi too.
pub fn is_hidden(host: &str) -> bool {
    is_local(host) && isolation::is_isolated()
}

/// Returns the address that avahi finds, or `None` if the C library has to resolve the name.
/// `/etc/hosts` keeps its precedence. Blocks.
pub fn resolve(host: &str) -> Option<Ipv4Addr> {
    let name = host.trim_end_matches('.');
    if !is_local(name) || is_hidden(name) {
        return None;
    }
    if is_listed(&fs::read_to_string("/etc/hosts").unwrap_or_default(), name) {
        return None;
    }
    address_in(&request(name).ok()?)
}

/// Runs [`resolve`] without blocking the runtime.
pub async fn socket_address(host: &str, port: u16) -> Option<SocketAddr> {
    let name = is_local(host).then(|| host.to_owned())?;
    let address = tokio::task::spawn_blocking(move || resolve(&name)).await.ok()??;
    Some((address, port).into())
}

fn is_listed(hosts: &str, name: &str) -> bool {
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    entries.flat_map(str::split_whitespace).any(|word| word.eq_ignore_ascii_case(name))
}

fn request(name: &str) -> io::Result<String> {
    let mut socket = UnixStream::connect(SOCKET)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(format!("RESOLVE-HOSTNAME-IPV4 {name}\n").as_bytes())?;
    let mut response = String::new();
    BufReader::new(socket.take(RESPONSE_BYTES_MAX)).read_line(&mut response)?;
    Ok(response)
}

/// Parses `+ INTERFACE PROTOCOL NAME ADDRESS`. An error begins with its negative number.
fn address_in(response: &str) -> Option<Ipv4Addr> {
    response.strip_prefix("+ ")?.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn avahi_gets_only_local_names_that_are_not_in_the_hosts_file() {
        assert!(["pi-1.local", "Pi-1.LOCAL."].into_iter().all(is_local));
        assert!(!["local", "pi-1.local.lan", "10.0.0.1", "a\nb.local"].into_iter().any(is_local));
        let hosts = "10.0.0.1\tpi-1 Pi-1.local # pi-2.local\n10.0.0.3 old-pi-3.local\n";
        let listed = ["pi-1.local", "pi-2.local", "pi-3.local"].map(|name| is_listed(hosts, name));
        assert_eq!(listed, [true, false, false]);
    }

    #[test]
    fn only_a_successful_response_has_an_address() {
        assert_eq!(address_in("+ 2 0 pi-2.local 10.0.0.2\n"), Some([10, 0, 0, 2].into()));
        assert_eq!(["-15 Timeout reached\n", ""].map(address_in), [None, None]);
    }
}
