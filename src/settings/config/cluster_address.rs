//! Checks `cluster-address`, as far as that needs no look at the network.

use std::net::{IpAddr, Ipv4Addr};

use super::check::Check;
use super::problem::Problem;
use super::values::ClusterNetworks;

const KEY: &str = "cluster-address";

/// The address if servers can hold it in turn; else what it is instead.
pub fn usable_as_cluster_address(
    address: IpAddr,
    node_ips: &[IpAddr],
    network: &ClusterNetworks,
) -> Result<Ipv4Addr, String> {
    let IpAddr::V4(four) = address else { return Err("is an IPv6 address".to_owned()) };
    let [first, ..] = four.octets();
    if first == 0 || 224 <= first || four.is_loopback() {
        return Err("is not the address of a device".to_owned());
    }
    if node_ips.contains(&address) {
        return Err("is this server's own address".to_owned());
    }
    let mut inner = network.cluster_cidrs.iter().chain(&network.service_cidrs);
    match inner.find(|cidr| cidr.contains(address)) {
        Some(cidr) => Err(format!("is in {cidr}, the network of pods or services")),
        None => Ok(four),
    }
}

impl Check<'_> {
    /// Only a written `node-ip` is compared: an address from the router must not prevent a start.
    pub(super) fn cluster_address(&mut self, network: &ClusterNetworks) -> Option<Ipv4Addr> {
        let address = *self.addresses(KEY).last()?;
        let origin = self.settings.origin(KEY);
        if self.boolean("agent") {
            return None;
        }
        match usable_as_cluster_address(address, &self.addresses("node-ip"), network) {
            Ok(address) => Some(address),
            Err(what) => {
                self.problems.push(
                    Problem::error(origin, format!("{KEY} {what}"))
                        .found(address.to_string())
                        .expected("a free IPv4 address in the servers' network")
                        .fix("write such an address as `cluster-address`"),
                );
                None
            }
        }
    }
}
