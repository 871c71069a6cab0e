//! Networks in CIDR notation, kept in one canonical form so that equal networks compare equal.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::primitives::{ParseProblem, without_zeros};

/// An IP address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the length of an address in bits.
    pub const fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// An IP network, whose address has all host bits set to zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr {
    address: IpAddr,
    prefix: u8,
}

/// Returns the default DNS addresses: the tenth address of each service network.
pub fn default_dns(services: &[Cidr]) -> Vec<IpAddr> {
    services.iter().filter_map(|network| network.nth(10)).collect()
}

impl Cidr {
    /// Creates a network. Returns `None` if host bits are set or the prefix is too long.
    pub fn new(address: IpAddr, prefix: u8) -> Option<Self> {
        let network = Self { address, prefix };
        (prefix <= IpFamily::of(address).bits() && network.masked() == address).then_some(network)
    }

    /// Parses a network such as `10.42.0.0/16`. As in K3s, `10.42.0.1/16` means the same network.
    pub fn parse(text: &str) -> Result<Self, ParseProblem> {
        let wrong = || {
            ParseProblem::new("is not a network", "a network such as 10.42.0.0/16 or fd00:42::/56")
        };
        let (address, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let address: IpAddr = address.parse().map_err(|_| {
            let plain = without_zeros(address);
            let meant = format!("{plain}/{prefix}");
            if plain == address || Self::parse(&meant).is_err() {
                wrong()
            } else {
                wrong().value(meant)
            }
        })?;
        let decimal = prefix.bytes().all(|b| b.is_ascii_digit())
            && (prefix == "0" || !prefix.starts_with('0'));
        let prefix: u8 = prefix.parse().ok().filter(|_| decimal).ok_or_else(wrong)?;
        if IpFamily::of(address).bits() < prefix {
            return Err(wrong());
        }
        Ok(Self { address: Self { address, prefix }.masked(), prefix })
    }

    /// Returns the network address.
    pub const fn address(self) -> IpAddr {
        self.address
    }

    /// Returns the prefix length in bits.
    pub const fn prefix(self) -> u8 {
        self.prefix
    }

    /// Returns the network's address family.
    pub const fn family(self) -> IpFamily {
        IpFamily::of(self.address)
    }

    /// Returns whether the network contains an address.
    pub fn contains(self, address: IpAddr) -> bool {
        IpFamily::of(address) == self.family() && Self { address, ..self }.masked() == self.address
    }

    /// Returns whether two networks have an address in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }

    /// Returns the address at `offset` from the network address, if the network contains it.
    pub fn nth(self, offset: u32) -> Option<IpAddr> {
        let address = match self.address {
            IpAddr::V4(base) => {
                IpAddr::V4(Ipv4Addr::from_bits(base.to_bits().checked_add(offset)?))
            }
            IpAddr::V6(base) => {
                IpAddr::V6(Ipv6Addr::from_bits(base.to_bits().checked_add(u128::from(offset))?))
            }
        };
        self.contains(address).then_some(address)
    }

    fn masked(self) -> IpAddr {
        let host_bits = u32::from(self.family().bits() - self.prefix);
        match self.address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(host_bits).unwrap_or(0);
                IpAddr::V4(Ipv4Addr::from_bits(address.to_bits() & mask))
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
                IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & mask))
            }
        }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Cidr {
        Cidr::parse(text).unwrap()
    }

    #[test]
    fn one_network_has_one_form() {
        assert_eq!(cidr("fd00:42:0:0::/56"), cidr("FD00:42::/56"));
        assert_eq!(cidr("fd00:0042::/56").to_string(), "fd00:42::/56");
        assert_eq!(cidr("0.0.0.0/0").to_string(), "0.0.0.0/0");
        assert_eq!(cidr("::/0").to_string(), "::/0");
    }

    #[test]
    fn an_address_inside_names_its_network_as_in_k3s() {
        assert_eq!(cidr("10.42.0.1/16"), cidr("10.42.0.0/16"));
        assert_eq!(Cidr::new("10.42.0.1".parse().unwrap(), 16), None);
    }

    #[test]
    fn zeros_before_a_number_are_not_taken_as_octal() {
        let wrong = Cidr::parse("010.042.000.0/16").unwrap_err();

        assert_eq!(wrong.value.as_deref(), Some("10.42.0.0/16"));
    }

    #[test]
    fn everything_else_is_refused() {
        for text in [
            "",
            "/",
            "10.42.0.0",
            "10.42.0.0/",
            "10.42.0.0/33",
            "10.42.0/16",
            "::/129",
            "10.42.0.0/016",
            "10.42.0.0/+8",
            "10.42.0.0/16/8",
            " 10.42.0.0/16",
        ] {
            assert!(Cidr::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn overlap_is_containment_either_way() {
        assert!(cidr("10.0.0.0/8").overlaps(cidr("10.42.0.0/16")));
        assert!(cidr("10.42.0.0/16").overlaps(cidr("10.0.0.0/8")));
        assert!(!cidr("10.42.0.0/16").overlaps(cidr("10.43.0.0/16")));
        assert!(!cidr("0.0.0.0/0").overlaps(cidr("::/0")));
    }

    #[test]
    fn nth_address_stays_inside() {
        assert_eq!(cidr("10.43.0.0/16").nth(10), Some("10.43.0.10".parse().unwrap()));
        assert_eq!(cidr("fd00:43::/112").nth(10), Some("fd00:43::a".parse().unwrap()));
        assert_eq!(cidr("10.43.0.0/30").nth(10), None);
        assert_eq!(cidr("255.255.255.255/32").nth(1), None);
    }
}
