//! The subnet of an interface's address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An address of an interface, with the length of its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subnet {
    pub(super) address: IpAddr,
    pub(super) prefix: u32,
}

/// Returns the bits of an address, beginning at the highest bit in both families.
pub(super) fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(four) => u128::from(four.to_bits()) << 96,
        IpAddr::V6(six) => six.to_bits(),
    }
}

impl Subnet {
    pub(super) fn contains(self, ip: IpAddr) -> bool {
        self.address.is_ipv4() == ip.is_ipv4()
            && (bits(self.address) ^ bits(ip)).leading_zeros() >= self.prefix
    }

    /// Returns whether both addresses are in one subnet. A VPN's wider prefix does not count.
    pub(super) fn is_same_as(self, other: Self) -> bool {
        self.prefix == other.prefix && self.contains(other.address)
    }
}
