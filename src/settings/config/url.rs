//! The URL of a server to join.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::HostFacts;
use super::primitives::{ParseProblem, integer, without_zeros};

/// The port of K3s' supervisor. In a `server` URL it stands for the default peer port.
pub const SUPERVISOR_PORT: u16 = 6443;

/// The port on which servers talk to each other and accept joins.
pub const PEER_PORT: u16 = 2380;

/// The port of the etcd client API.
pub const CLIENT_PORT: u16 = 2379;

/// A URL of the form `https://host[:port]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUrl {
    host: String,
    port: Option<u16>,
}

impl ServerUrl {
    /// Parses the URL. Only HTTPS is allowed, because the token pins the server's certificate
    /// authority.
    pub fn parse(text: &str) -> Result<Self, ParseProblem> {
        let wrong = || ParseProblem::new("is not the URL of a server", "https://HOST:6443");
        let Some((scheme, rest)) = text.split_once("://") else {
            let with_scheme = format!("https://{text}");
            return Err(if Self::parse(&with_scheme).is_ok() {
                wrong().value(with_scheme)
            } else {
                wrong()
            });
        };
        if scheme != "https" {
            let secure = format!("https://{rest}");
            let wrong = ParseProblem::new("does not use https", "https://HOST:6443");
            return Err(if Self::parse(&secure).is_ok() { wrong.value(secure) } else { wrong });
        }
        let authority = rest.trim_suffix('/');
        let (host, port) = split_authority(authority).ok_or_else(wrong)?;
        let port = match port {
            None => None,
            Some(text) => {
                let port = integer(text, 1, 65_535).map_err(|_| wrong())?;
                Some(u16::try_from(port).map_err(|_| wrong())?)
            }
        };
        let url = Self { host: host.to_ascii_lowercase(), port };
        if url.address().is_none() && ends_in_number(&url.host) {
            // The resolver would read `192.168.001.010` as octal and `10.1` as 10.0.0.1.
            let meant = Self { host: without_zeros(&url.host), port };
            let wrong = ParseProblem::new(
                "has an invalid IPv4 address",
                "four numbers from 0 to 255, without leading zeros",
            );
            return Err(match meant.address() {
                Some(_) => wrong.value(meant.to_string()),
                None => wrong,
            });
        }
        Ok(url)
    }

    /// Parses an entry of `cluster-servers`: a host name or an address with an optional port, or a
    /// URL.
    pub fn parse_listed(text: &str) -> Result<Self, ParseProblem> {
        let wrong = || {
            ParseProblem::new("has an invalid entry", "a host name or an address")
                .advice("separate the servers with commas, as in [pi-1.local, pi-2.local]")
        };
        let mut url = if text.contains("://") {
            Self::parse(text)?
        } else if text.parse::<Ipv6Addr>().is_ok() {
            Self { host: text.to_owned(), port: None }
        } else if split_authority(text).is_some() {
            Self::parse(&format!("https://{text}"))?
        } else {
            return Err(wrong());
        };
        url.host = match url.address() {
            Some(address) if address.is_unspecified() || address.is_multicast() => Err(wrong()),
            Some(address) => Ok(address.to_string()),
            None if url.host.starts_with(['.', '-']) => Err(wrong()),
            None => Ok(url.host.trim_end_matches('.').to_owned()),
        }?;
        if url.is_for_clients() {
            let what = "has the port of the etcd client API, which does not accept joins";
            return Err(ParseProblem::new(what, "no port").value(url.host));
        }
        Ok(url)
    }

    /// Returns the canonical form as an entry of `cluster-servers`.
    pub fn listed(&self) -> String {
        match (self.join_port(), self.address()) {
            (PEER_PORT, _) => self.host.clone(),
            (port, Some(address)) => SocketAddr::new(address, port).to_string(),
            (port, None) => format!("{}:{port}", self.host),
        }
    }

    /// Returns the URL of K3s on this server. The peer port, or none, stands for `default_port`.
    #[must_use]
    pub fn of_k3s(&self, default_port: u16) -> Self {
        self.with_port(self.port.filter(|port| *port != PEER_PORT).unwrap_or(default_port))
    }

    pub(super) const fn has_port(&self) -> bool {
        self.port.is_some()
    }

    pub(super) fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port: Some(port) }
    }

    /// Returns the port as it is written, or else that of K3s' supervisor.
    pub fn port(&self) -> u16 {
        self.port.unwrap_or(SUPERVISOR_PORT)
    }

    /// Returns whether the URL names this host, by one of its addresses or by its name.
    pub fn names_host(&self, node_name: &str, host: &HostFacts) -> bool {
        if let Some(address) = self.address() {
            return host.address == Some(address) || host.addresses.contains(&address);
        }
        // Other hosts know `pi-1` as `pi-1.local` or `pi-1.lan`.
        let label = |name: &str| name.split('.').next().unwrap_or(name).to_ascii_lowercase();
        let mut names = [node_name].into_iter().chain(host.name.as_deref());
        names.any(|name| label(name) == label(&self.host))
    }

    /// Returns whether the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.address().is_some_and(|it| it.is_loopback())
    }

    /// Returns the host name or IP address. An IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port for join requests. The supervisor's port, or none, means the default peer
    /// port.
    pub fn join_port(&self) -> u16 {
        match self.port {
            None | Some(SUPERVISOR_PORT) => PEER_PORT,
            Some(port) => port,
        }
    }

    /// Returns the port to try if no k3s-server responds at [`Self::join_port`]. A port other than
    /// 6443 may be a custom `peer-listen` port, or K3s' `https-listen-port`, or a load balancer's.
    pub fn fallback_port(&self) -> Option<u16> {
        (self.join_port() != PEER_PORT && !self.is_for_clients() && !self.is_loopback())
            .then_some(PEER_PORT)
    }

    /// Returns whether the URL has the default port of the etcd client API, which does not accept
    /// joins.
    pub fn is_for_clients(&self) -> bool {
        self.port == Some(CLIENT_PORT)
    }

    /// Returns the host as an IP address, if it is one.
    pub fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

/// Returns whether a resolver would treat the host as a numeric address, in any notation.
fn ends_in_number(host: &str) -> bool {
    let last = host.trim_end_matches('.').rsplit('.').next().unwrap_or(host);
    let digits = last.trim_prefix("0x");
    let is_digit = |b: u8| b.is_ascii_digit() || digits.len() < last.len() && b.is_ascii_hexdigit();
    !last.is_empty() && digits.bytes().all(is_digit)
}

/// Splits an authority into host and port. Returns `None` if it contains anything else.
pub(super) fn split_authority(authority: &str) -> Option<(&str, Option<&str>)> {
    if let Some(rest) = authority.strip_prefix('[') {
        let (host, tail) = rest.split_once(']')?;
        host.parse::<Ipv6Addr>().ok()?;
        return match tail {
            "" => Some((host, None)),
            _ => Some((host, Some(tail.strip_prefix(':')?))),
        };
    }
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (authority, None),
    };
    let host_is_plain = !host.is_empty()
        && host.len() <= 253
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.' || b == b'_');
    host_is_plain.then_some((host, port))
}

impl From<SocketAddr> for ServerUrl {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: Some(address.port()) }
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "https://[{}]", self.host)?;
        } else {
            write!(f, "https://{}", self.host)?;
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisor_port_names_the_host_only() {
        for (text, host, port) in [
            ("https://pi-1:6443", "pi-1", 2380),
            ("https://PI-1/", "pi-1", 2380),
            ("https://192.168.1.10:7000", "192.168.1.10", 7000),
            ("https://[fd00::1]:6443", "fd00::1", 2380),
            ("https://[fd00::1]", "fd00::1", 2380),
        ] {
            let url = ServerUrl::parse(text).unwrap();
            assert_eq!((url.host(), url.join_port()), (host, port), "{text}");
            assert_eq!(ServerUrl::parse(&url.to_string()).unwrap(), url);
        }
    }

    #[test]
    fn custom_port_of_another_host_falls_back_to_the_peer_port() {
        for (text, fallback) in [
            ("https://pi-1:7443", Some(2380)),
            ("https://pi-1:6443", None),
            ("https://pi-1:2380", None),
            ("https://pi-1:2379", None),
            ("https://127.0.0.1:7443", None),
        ] {
            assert_eq!(ServerUrl::parse(text).unwrap().fallback_port(), fallback, "{text}");
        }
    }

    #[test]
    fn plain_http_and_missing_scheme_are_refused_with_the_right_url() {
        let fix = |text| ServerUrl::parse(text).unwrap_err().value;

        assert_eq!(fix("http://pi-1:6443").as_deref(), Some("https://pi-1:6443"));
        assert_eq!(fix("pi-1:6443").as_deref(), Some("https://pi-1:6443"));
        assert_eq!(fix("ftp://"), None);
    }

    #[test]
    fn numbers_that_a_resolver_would_read_its_own_way_are_no_host() {
        for (text, fix) in [
            ("https://192.168.001.010:6443", Some("https://192.168.1.10:6443")),
            ("https://192.168.001.010", Some("https://192.168.1.10")),
            ("https://192.168.1.300:6443", None),
            ("https://10.1:6443", None),
            ("https://0x7f.1", None),
            ("https://0x7f000001", None),
            ("https://3232235786:6443", None),
        ] {
            assert_eq!(ServerUrl::parse(text).unwrap_err().value.as_deref(), fix, "{text}");
        }
        for text in ["https://pi.10.example", "https://pi-1", "https://3.pool", "https://0xyz"] {
            assert!(ServerUrl::parse(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn anything_more_than_host_and_port_is_refused() {
        for text in [
            "",
            "https://",
            "https://:6443",
            "https://a:0",
            "https://a:65536",
            "https://a:b",
            "https://a/b",
            "https://u:p@a",
            "https://a?x",
            "https://[::1",
            "https://[x]:1",
            "https://fd00::1:6443",
            "https://a b",
        ] {
            assert!(ServerUrl::parse(text).is_err(), "{text}");
        }
    }
}
