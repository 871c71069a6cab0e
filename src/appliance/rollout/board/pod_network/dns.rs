//! Asks the cluster's DNS for the address of the Service `kubernetes`, which always exists
//! (RFC 1035). The system's resolver is not used, because it reads the board's settings.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::rollout::board::network_check::Lookup;
use k3s_server_base::limits::HOST_TIMEOUT;

pub(super) const PORT: u16 = 53;

/// The number of queries over UDP. Each one may reach another pod of the Service.
const ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The header of a query that desires recursion and has one question. Each query has a socket of
/// its own, so the id in the first two bytes can be constant.
const HEADER: [u8; 12] = [0x6b, 0x33, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];

const TYPE_A: u8 = 1;
const TYPE_AAAA: u8 = 28;
const CLASS_INTERNET: u8 = 1;

/// The DNS settings of a pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolver {
    service: IpAddr,
    query: Vec<u8>,
}

impl Resolver {
    /// Parses a pod's `resolv.conf`. Returns `None` if it lacks the cluster's domain.
    pub(super) fn parse(settings: &str) -> Option<Self> {
        let values = |key: &str| settings.lines().find_map(|line| line.strip_prefix(key));
        let service: IpAddr = values("nameserver")?.trim().parse().ok()?;
        let domain = values("search")?.split_whitespace().find(|it| it.starts_with("svc."))?;

        let mut query = HEADER.to_vec();
        for label in format!("kubernetes.default.{domain}").split_terminator('.') {
            query.push(label.len().try_into().ok()?);
            query.extend(label.as_bytes());
        }
        let record_type = if service.is_ipv4() { TYPE_A } else { TYPE_AAAA };
        query.extend([0, 0, record_type, 0, CLASS_INTERNET]);
        Some(Self { service, query })
    }

    /// Asks at the address of the DNS Service, as an app does.
    pub(super) fn ask_service(&self) -> Lookup {
        self.ask_over_udp(SocketAddr::new(self.service, PORT))
    }

    /// Returns the best result of several attempts.
    pub(super) fn ask_over_udp(&self, server: SocketAddr) -> Lookup {
        let mut best = Lookup::Silent;
        for _ in 0..ATTEMPTS {
            best = best.max(self.exchange_datagrams(server).unwrap_or(Lookup::Silent));
            if best == Lookup::Resolved {
                break;
            }
        }
        best
    }

    pub(super) fn ask_over_tcp(&self, server: SocketAddr) -> Lookup {
        self.exchange_over_stream(server).unwrap_or(Lookup::Silent)
    }

    fn exchange_datagrams(&self, server: SocketAddr) -> io::Result<Lookup> {
        let any_address: IpAddr = match server {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any_address, 0))?;
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
        socket.connect(server)?;
        socket.send(&self.query)?;

        let mut header = [0; HEADER.len()];
        socket.recv(&mut header)?;
        Ok(interpret(&header))
    }

    fn exchange_over_stream(&self, server: SocketAddr) -> io::Result<Lookup> {
        let mut stream = TcpStream::connect_timeout(&server, HOST_TIMEOUT)?;
        stream.set_read_timeout(Some(HOST_TIMEOUT))?;
        let length = u16::try_from(self.query.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes()[..], &self.query].concat())?;

        let mut response_length = [0; 2];
        let mut header = [0; HEADER.len()];
        stream.read_exact(&mut response_length)?;
        stream.read_exact(&mut header)?;
        Ok(interpret(&header))
    }
}

fn interpret(header: &[u8; HEADER.len()]) -> Lookup {
    let is_response = header[..2] == HEADER[..2] && header[2] & 0x80 != 0;
    let error_code = header[3] & 0x0f;
    let answers = u16::from_be_bytes([header[6], header[7]]);

    if !is_response {
        Lookup::Silent
    } else if error_code == 0 && answers > 0 {
        Lookup::Resolved
    } else {
        Lookup::NoAddress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_names_the_clusters_own_domain() {
        let of_pod = "search kube-system.svc.home svc.home home lan\nnameserver 10.43.0.10\n";
        let resolver = Resolver::parse(of_pod).unwrap();
        assert_eq!(resolver.service, IpAddr::from([10, 43, 0, 10]));
        assert_eq!(
            &resolver.query[12..],
            b"\x0akubernetes\x07default\x03svc\x04home\0\0\x01\0\x01"
        );

        assert_eq!(Resolver::parse("search lan\nnameserver 192.168.1.1\n"), None);
    }

    #[test]
    fn only_a_response_with_an_answer_resolves_the_name() {
        for (flags, answers, expected) in [
            ([0x85, 0], 1, Lookup::Resolved),
            ([0x85, 0], 0, Lookup::NoAddress),
            ([0x81, 2], 1, Lookup::NoAddress),
            ([1, 0], 1, Lookup::Silent),
        ] {
            let mut header = HEADER;
            header[2..4].copy_from_slice(&flags);
            header[7] = answers;
            assert_eq!(interpret(&header), expected, "{header:?}");
        }
    }
}
