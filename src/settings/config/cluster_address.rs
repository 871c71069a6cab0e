//! Validates `cluster-address`, as far as that is possible without probing the network.

use std::net::{IpAddr, Ipv4Addr};

use super::check::Validator;
use super::problem::Problem;
use super::values::ClusterNetworks;

const KEY: &str = "cluster-address";

/// Returns the address if it can be the cluster address. Otherwise returns the reason, as a
/// predicate such as "is an IPv6 address".
pub fn usable_as_cluster_address(
    address: IpAddr,
    node_ips: &[IpAddr],
    network: &ClusterNetworks,
) -> Result<Ipv4Addr, String> {
    let IpAddr::V4(four) = address else { return Err("is an IPv6 address".to_owned()) };
    let [first, ..] = four.octets();
    if first == 0 || 224 <= first || four.is_loopback() {
        return Err("is not a unicast address that a device can have".to_owned());
    }
    if node_ips.contains(&address) {
        return Err("is this server's own address".to_owned());
    }
    let mut inner = network.cluster_cidrs.iter().chain(&network.service_cidrs);
    match inner.find(|cidr| cidr.contains(address)) {
        Some(cidr) => Err(format!("is inside {cidr}, the pod or service network")),
        None => Ok(four),
    }
}

impl Validator<'_> {
    /// Validates `cluster-address`. It is compared only with a configured `node-ip`, because an
    /// address from DHCP must not prevent a start.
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
                        .about(KEY)
                        .found(address.to_string())
                        .expected("a free IPv4 address in the servers' network")
                        .fix("write such an address as `cluster-address`"),
                );
                None
            }
        }
    }
}
