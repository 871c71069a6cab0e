//! Tracks the candidate addresses of a node, most likely first.
//!
//! DHCP may reassign the address of one node, or of all at once, so an address is only a guess.
//! Candidates come from the membership, the node's last greeting, its name and the configuration.
//! The certificate at the other end decides whether a guess was right.
//!
//! # Invariants
//!
//! - An address at which another node responded is still tried, but last, because the node may get
//!   it back.
//! - The address book is bounded, whatever a node announces.
//!
//! `dial` opens connections, and `lane` resolves names.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::Uri;

use k3s_server_raft::Member;
use k3s_server_settings::config::PEER_PORT;

/// The maximum number of locations tried in one connection attempt.
const CANDIDATES_MAX: usize = 12;

/// The maximum number of locations kept from a node's own announcements.
const LEARNED_MAX: usize = 8;

/// The maximum number of remembered addresses at which a different node responded.
const WRONG_SERVERS_MAX: usize = 32;

/// The maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// A network location at which a node may be reachable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Location {
    /// An IP address and port.
    Address(SocketAddr),
    /// A name and port that must be resolved: a host name, or an address with a zone
    /// (`fe80::1%eth0`).
    Name(String, u16),
}

impl Location {
    /// Parses `https://host[:port]`. Returns `None` for anything else, and for addresses that
    /// identify no host, such as `0.0.0.0`.
    pub fn of_url(url: &str) -> Option<Self> {
        let url: Uri = url.parse().ok()?;
        let host = url.host()?;
        let port = url.port_u16().unwrap_or(PEER_PORT);

        // `Uri` also accepts a user name, and ignores an invalid port.
        let authority = url.authority()?.as_str();
        let is_host_and_port = authority == host || authority == format!("{host}:{port}");
        if url.scheme_str() != Some("https") || url.path_and_query()? != "/" || !is_host_and_port {
            return None;
        }

        Self::new(host.trim_matches(['[', ']']), port)
    }

    /// Creates a location from a host name or an IP address without brackets. Returns `None` if it
    /// is unusable.
    pub fn new(host: &str, port: u16) -> Option<Self> {
        if port == 0 {
            return None;
        }
        // In a URL the percent sign before an interface is written `%25`.
        let host = host.replace("%25", "%");
        if let Ok(address) = host.parse::<IpAddr>() {
            let nowhere = address.is_unspecified()
                || address.is_multicast()
                || address == IpAddr::V4(Ipv4Addr::BROADCAST);
            return (!nowhere).then_some(Self::Address(SocketAddr::new(address, port)));
        }
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:%".contains(&byte);
        let usable = !host.is_empty() && host.len() <= NAME_BYTES_MAX && host.bytes().all(plain);
        usable.then(|| Self::Name(host.to_ascii_lowercase(), port))
    }

    pub const fn port(&self) -> u16 {
        match self {
            Self::Address(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Returns the locations in a member's peer URLs.
pub(super) fn locations(member: &Member) -> Vec<Location> {
    let urls = member.peer_urls.iter().take(CANDIDATES_MAX);
    urls.filter_map(|url| Location::of_url(url)).collect()
}

/// The known candidate locations of one node.
#[derive(Debug, Default)]
pub struct AddressBook {
    name: String,
    recorded: Vec<Location>,
    /// The locations that the node announced or connected from, newest first.
    learned: Vec<Location>,
    hints: Vec<Location>,
    good: Option<SocketAddr>,
    /// The source IP of the node's last connection, combined with its listening port.
    called_from: Option<SocketAddr>,
    /// The addresses at which a different node responded, each with a description of that node.
    wrong_servers: Vec<(SocketAddr, String)>,
}

impl AddressBook {
    /// Stores the node's name and peer URLs from the membership. Returns whether they changed.
    pub fn record(&mut self, member: &Member) -> bool {
        let locations = locations(member);
        if self.name == member.name && locations == self.recorded {
            return false;
        }
        self.name.clone_from(&member.name);
        self.recorded = locations;
        self.clear_wrong_servers();
        true
    }

    /// Stores locations that the node announced or connected from. Returns whether the list
    /// changed.
    pub fn learn(&mut self, locations: impl IntoIterator<Item = Location>) -> bool {
        let mut learned = Vec::with_capacity(LEARNED_MAX);
        let given = locations.into_iter().take(LEARNED_MAX);
        for location in given.chain(self.learned.iter().cloned()) {
            if learned.len() < LEARNED_MAX && !learned.contains(&location) {
                learned.push(location);
            }
        }
        if learned == self.learned {
            return false;
        }
        self.learned = learned;
        self.clear_wrong_servers();
        true
    }

    /// Stores locations that belong to some member, possibly this one.
    pub fn hint(&mut self, hints: &[Location]) {
        self.hints = hints.to_vec();
    }

    /// Returns the node's name, which is empty until it is known.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the best guess of the node's listening port.
    pub fn port(&self) -> u16 {
        let own = self.learned.first().or_else(|| self.recorded.first());
        own.map_or(PEER_PORT, Location::port)
    }

    /// Records a successful connection to the node at this address.
    pub fn record_success(&mut self, address: SocketAddr) {
        self.good = Some(address);
        self.wrong_servers.retain(|(known, _)| *known != address);
    }

    /// Records the source IP of the node's connection, combined with its listening port.
    pub const fn called_from(&mut self, address: SocketAddr) {
        self.called_from = Some(address);
    }

    /// Returns the addresses that the node was last reached at or connected from. They were
    /// verified, but may be outdated.
    pub fn proven(&self) -> Vec<SocketAddr> {
        let called_from = self.called_from.filter(|address| self.good != Some(*address));
        self.good.into_iter().chain(called_from).collect()
    }

    /// Records that a different node responded at this address. Returns whether that is new.
    pub fn record_wrong_server(&mut self, address: SocketAddr, who: &str) -> bool {
        if self.good == Some(address) {
            self.good = None;
        }
        if self.wrong_servers.iter().any(|(known, name)| *known == address && name == who) {
            return false;
        }
        self.wrong_servers.retain(|(known, _)| *known != address);
        if self.wrong_servers.len() == WRONG_SERVERS_MAX {
            self.wrong_servers.remove(0);
        }
        self.wrong_servers.push((address, who.to_owned()));
        true
    }

    /// Returns the locations to try, most likely first.
    pub fn candidates(&self) -> Vec<Location> {
        let named = |suffix: &str| Location::new(&format!("{}{suffix}", self.name), self.port());
        let names = if self.name.is_empty() { [None, None] } else { [named(""), named(".local")] };
        let all = self.good.map(Location::Address).into_iter();
        let all = all.chain(self.learned.iter().cloned()).chain(self.recorded.iter().cloned());
        let all = all.chain(self.hints.iter().cloned()).chain(names.into_iter().flatten());

        let mut likely = Vec::new();
        let mut unlikely = Vec::new();
        for location in all {
            let list = if self.is_wrong_server(&location) { &mut unlikely } else { &mut likely };
            if !list.contains(&location) {
                list.push(location);
            }
        }
        likely.append(&mut unlikely);
        likely.truncate(CANDIDATES_MAX);
        likely
    }

    fn is_wrong_server(&self, location: &Location) -> bool {
        matches!(location, Location::Address(address)
            if self.wrong_servers.iter().any(|(known, _)| known == address))
    }

    /// Forgets where other nodes responded. A change of one address suggests that addresses were
    /// swapped.
    fn clear_wrong_servers(&mut self) {
        self.wrong_servers.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::types::NodeId;

    fn at(text: &str) -> Location {
        Location::of_url(&format!("https://{text}")).unwrap()
    }

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn member(urls: &[&str]) -> Member {
        Member {
            id: NodeId::new(7),
            name: "pi-7".to_owned(),
            peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..Member::default()
        }
    }

    fn shown(address_book: &AddressBook) -> Vec<String> {
        address_book.candidates().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn urls_of_every_kind_are_parsed() {
        for (url, location) in [
            ("https://10.0.0.1:2380", "10.0.0.1:2380"),
            ("https://10.0.0.1", "10.0.0.1:2380"),
            ("https://[fd00::1]:12380/", "[fd00::1]:12380"),
            ("https://[fd00::1]", "[fd00::1]:2380"),
            ("https://Pi-1.LAN:2380", "pi-1.lan:2380"),
            ("https://[fe80::1%25eth0]:2380", "fe80::1%eth0:2380"),
            ("https://[fe80::1%eth0]:2380", "fe80::1%eth0:2380"),
        ] {
            assert_eq!(Location::of_url(url).unwrap().to_string(), location, "{url}");
        }
    }

    #[test]
    fn unusable_urls_are_ignored() {
        for url in [
            "",
            "https://",
            "https://:2380",
            "http://10.0.0.1:2380",
            "10.0.0.1:2380",
            "https://0.0.0.0:2380",
            "https://[::]:2380",
            "https://224.0.0.1:2380",
            "https://10.0.0.1:0",
            "https://10.0.0.1:65536",
            "https://10.0.0.1:+80",
            "https://[fd00::1",
            "https://[fd00::1]2380",
            "https://pi 1:2380",
            "https://pi/path:2380",
            "https://user@pi:2380",
        ] {
            assert_eq!(Location::of_url(url), None, "{url}");
        }
        let long = format!("https://{}:2380", "a".repeat(254));
        assert_eq!(Location::of_url(&long), None);
    }

    #[test]
    fn last_good_address_is_tried_first_and_names_last() {
        let mut address_book = AddressBook::default();
        assert!(address_book.record(&member(&["https://10.0.0.1:2381", "https://[fd00::1]:2381"])));
        assert!(address_book.learn([at("10.0.0.2:2381")]));
        address_book.hint(&[at("10.0.0.9:2380")]);
        address_book.record_success(address("10.0.0.3:2381"));

        let expected = [
            "10.0.0.3:2381",
            "10.0.0.2:2381",
            "10.0.0.1:2381",
            "[fd00::1]:2381",
            "10.0.0.9:2380",
            "pi-7:2381",
            "pi-7.local:2381",
        ];
        assert_eq!(shown(&address_book), expected);
    }

    #[test]
    fn the_newest_address_of_a_node_comes_before_older_ones() {
        let mut address_book = AddressBook::default();
        assert!(address_book.learn([at("10.0.0.1")]));
        assert!(address_book.learn([at("10.0.0.2")]));
        assert!(!address_book.learn([at("10.0.0.2")]));
        assert!(address_book.learn([at("10.0.0.1")]));
        assert_eq!(shown(&address_book), ["10.0.0.1:2380", "10.0.0.2:2380"]);
    }

    #[test]
    fn address_of_another_node_is_tried_last_until_addresses_change() {
        let mut address_book = AddressBook::default();
        address_book.record(&member(&["https://10.0.0.1", "https://10.0.0.2"]));
        address_book.record_success(address("10.0.0.1:2380"));
        assert!(address_book.record_wrong_server(address("10.0.0.1:2380"), "node 8"));
        assert!(
            !address_book.record_wrong_server(address("10.0.0.1:2380"), "node 8"),
            "the same server is reported only once"
        );
        assert!(
            address_book.record_wrong_server(address("10.0.0.1:2380"), "node 9"),
            "a different server is reported"
        );
        assert_eq!(shown(&address_book)[0], "10.0.0.2:2380");
        assert_eq!(shown(&address_book).last().unwrap(), "10.0.0.1:2380");

        address_book.learn([at("10.0.0.1")]);
        assert_eq!(shown(&address_book)[0], "10.0.0.1:2380");
    }

    #[test]
    fn announced_addresses_are_bounded() {
        let mut address_book = AddressBook::default();
        for number in 0..100 {
            address_book.learn((0..100).map(|host| at(&format!("10.0.{number}.{host}"))));
            address_book
                .record_wrong_server(SocketAddr::from(([10, 1, 1, number], 2380)), "node 8");
        }
        let many: Vec<String> = (0..100).map(|n| format!("https://10.2.0.{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        address_book.record(&member(&many));
        assert_eq!(address_book.learned.len(), LEARNED_MAX);
        assert_eq!(address_book.candidates().len(), CANDIDATES_MAX);
        assert!(address_book.wrong_servers.len() <= WRONG_SERVERS_MAX);
        assert!(!address_book.record(&member(&many)), "the same locations are not a change");
    }
}
