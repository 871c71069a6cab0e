//! Finds the reasons why a cluster cannot work with its pod and service networks.
//!
//! The networks cannot be changed once K3s has stored objects. These problems therefore prevent the
//! bootstrap of a new cluster. For a cluster that exists, they are only warnings.
//!
//! | rule | enforced by |
//! |---|---|
//! | both lists have the same families in the same order | K3s' agent |
//! | the node has an address of each family | K3s' agent |
//! | the advertised address has the family of the first service network | kube-apiserver |
//! | a service network has 8 addresses, and a tenth unless `cluster-dns` is set | K3s' server |
//! | an IPv6 service network is at most a /64 | kube-apiserver, which otherwise allocates no address |
//! | a pod network can be divided into the nodes' subnets | kube-controller-manager |
//! | neither network contains an address of this host | nothing; the host loses its network |

use std::net::IpAddr;

use super::address::{global_addresses, is_lan_interface};
use super::cidr::{Cidr, IpFamily};
use super::merge::MergedSettings;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind};
use super::values::ClusterNetworks;
use super::{HostFacts, kinds};

/// The default prefix lengths of a node's share of the pod network.
const NODE_PREFIX_V4: u8 = 24;
const NODE_PREFIX_V6: u8 = 64;
/// The most bits by which an IPv6 pod network may be shorter than a node's share of it.
const NODE_BITS_MAX_V6: u8 = 16;
/// The shortest prefix from which Kubernetes allocates the IPv6 addresses of Services.
const SERVICE_PREFIX_MIN_V6: u8 = 64;

/// Returns whether an argument of kube-controller-manager changes how the pod network is divided.
pub fn divides_pod_network(argument: &str) -> bool {
    let name = argument.trim_start_matches('-');
    name.starts_with("node-cidr-mask-size") || name.starts_with("allocate-node-cidrs")
}

/// Returns a warning for each reason why these networks cannot work on this host.
pub(super) fn problems(
    settings: &MergedSettings,
    networks: &ClusterNetworks,
    host: &HostFacts,
) -> Vec<Problem> {
    let rules = Rules { settings, networks, host };
    // A worker uses the networks of the servers.
    if rules.is_on("agent") {
        return Vec::new();
    }
    let mut found = Vec::from_iter(rules.differing_families());
    if found.is_empty() && !rules.has_vpn() {
        found.extend(rules.advertised_family().or_else(|| rules.missing_family()));
    }
    found.extend(rules.service_network_sizes());
    found.extend(rules.indivisible_pod_networks());
    found.extend(rules.overlaps_with_host());
    found
}

struct Rules<'a> {
    settings: &'a MergedSettings,
    networks: &'a ClusterNetworks,
    host: &'a HostFacts,
}

impl Rules<'_> {
    fn is_on(&self, name: &str) -> bool {
        self.settings.one(name).is_some_and(|item| kinds::boolean(&item.text) == Ok(true))
    }

    fn addresses(&self, name: &str) -> Vec<IpAddr> {
        self.settings.items(name).iter().filter_map(|item| item.text.parse().ok()).collect()
    }

    fn has_argument(&self, keys: &[&str], is_wanted: impl Fn(&str) -> bool) -> bool {
        keys.iter().flat_map(|key| self.settings.items(key)).any(|item| is_wanted(&item.text))
    }

    /// Returns whether K3s replaces the node's addresses by those of a VPN.
    fn has_vpn(&self) -> bool {
        ["vpn-auth", "vpn-auth-file"].iter().any(|name| self.settings.one(name).is_some())
    }

    /// Returns whether this server is bound to loopback, where it is only a datastore.
    fn is_local(&self) -> bool {
        self.addresses("node-ip").first().is_some_and(IpAddr::is_loopback)
    }

    /// Returns the origin of `key`, or of `other` if `key` has its default.
    fn origin_or(&self, key: &str, other: &str) -> ValueOrigin {
        self.settings.origin(if self.settings.items(key).is_empty() { other } else { key })
    }

    fn differing_families(&self) -> Option<Problem> {
        let families = |all: &[Cidr]| all.iter().map(|one| one.family()).collect::<Vec<_>>();
        let pods = families(&self.networks.cluster_cidrs);
        let services = families(&self.networks.service_cidrs);
        if pods == services {
            return None;
        }
        let name = |families: &[IpFamily]| {
            families.iter().map(ToString::to_string).collect::<Vec<_>>().join(" then ")
        };
        let what = if pods.len() == 2 && services.len() == 2 {
            "service-cidr and cluster-cidr name the IP families in different order"
        } else {
            "service-cidr and cluster-cidr are of different IP families"
        };
        Some(
            Problem::warning(
                ProblemKind::Conflict,
                self.origin_or("service-cidr", "cluster-cidr"),
                what,
            )
            .found(format!("{} for services", name(&services)))
            .expected(format!("{}, as in cluster-cidr", name(&pods)))
            .fix("write both lists with the same families in the same order"),
        )
    }

    fn advertised_family(&self) -> Option<Problem> {
        let is_overridden = |argument: &str| {
            argument.contains("advertise-address") || argument.contains("endpoint-reconciler-type")
        };
        let first = |key| Some((key, *self.addresses(key).first()?));
        let keys = ["advertise-address", "node-external-ip", "node-ip"];
        let (key, address) = keys.into_iter().find_map(first)?;

        let network = self.networks.cluster_cidrs.first()?;
        let family = IpFamily::of(address);
        if family == network.family() || self.has_argument(&["kube-apiserver-arg"], is_overridden) {
            return None;
        }
        Some(
            Problem::warning(
                ProblemKind::Conflict,
                self.origin_or("cluster-cidr", key),
                format!("cluster-cidr begins with a different IP family than {key}"),
            )
            .found(format!("{network} for pods and {address} for the node"))
            .expected(format!("an {family} network first"))
            .fix(format!("change the order of `cluster-cidr` and `service-cidr`, or of `{key}`")),
        )
    }

    fn missing_family(&self) -> Option<Problem> {
        if self.is_local() || self.is_on("disable-agent") {
            return None;
        }
        let written = self.addresses("node-ip");
        let mut families = self.networks.cluster_cidrs.iter().map(|network| network.family());
        if let Some(first) = written.first() {
            let family = families.find(|it| written.iter().all(|ip| IpFamily::of(*ip) != *it))?;
            let what = format!("node-ip has no {family} address, which cluster-cidr needs");
            return Some(
                Problem::warning(ProblemKind::Conflict, self.settings.origin("node-ip"), what)
                    .found(first.to_string())
                    .expected("an address of each family in cluster-cidr")
                    .fix(format!(
                        "add this host's {family} address to `node-ip`, or remove the {family} \
                         networks from `cluster-cidr` and `service-cidr`"
                    )),
            );
        }
        // A missing IPv4 address proves nothing, because DHCP may take minutes after a power cut.
        let address = self.host.address.filter(IpAddr::is_ipv4)?;
        let interfaces = &self.host.interfaces;
        let mut all = interfaces.keys().flat_map(|name| global_addresses(interfaces, name));
        let lacks_ipv6 = !interfaces.is_empty() && !all.any(|address| address.is_ipv6());
        (lacks_ipv6 && families.any(|family| family == IpFamily::V6)).then(|| {
            let what = "cluster-cidr has an IPv6 network, but this host has no IPv6 address";
            Problem::warning(ProblemKind::Host, self.settings.origin("cluster-cidr"), what)
                .found(format!("only {address}"))
                .fix(
                    "enable IPv6 in the router, or remove the IPv6 networks from `cluster-cidr` \
                     and `service-cidr`",
                )
        })
    }

    fn service_network_sizes(&self) -> Vec<Problem> {
        let host_bits = if self.addresses("cluster-dns").is_empty() { 4 } else { 3 };
        let problem = |network: &Cidr| {
            let longest = network.family().bits() - host_bits;
            let (shortest, example) = match network.family() {
                IpFamily::V4 => (0, "10.43.0.0/16"),
                IpFamily::V6 => (SERVICE_PREFIX_MIN_V6, "fd00:43::/112"),
            };
            (!(shortest..=longest).contains(&network.prefix())).then(|| {
                let size = if longest < network.prefix() { "small" } else { "large" };
                let what = format!("service-cidr is too {size}");
                Problem::warning(
                    ProblemKind::SuspiciousValue,
                    self.settings.origin("service-cidr"),
                    what,
                )
                .found(network.to_string())
                .expected(format!("a prefix length from {shortest} to {longest}"))
                .fix(format!("write a network such as {example}"))
            })
        };
        self.networks.service_cidrs.iter().filter_map(problem).collect()
    }

    fn indivisible_pod_networks(&self) -> Vec<Problem> {
        let keys = ["kube-controller-manager-arg", "kube-controller-arg"];
        if self.has_argument(&keys, divides_pod_network) {
            return Vec::new();
        }
        let problem = |network: &Cidr| {
            let (shortest, longest, example) = match network.family() {
                IpFamily::V4 => (0, NODE_PREFIX_V4, "10.42.0.0/16"),
                IpFamily::V6 => (NODE_PREFIX_V6 - NODE_BITS_MAX_V6, NODE_PREFIX_V6, "fd00:42::/56"),
            };
            (!(shortest..=longest).contains(&network.prefix())).then(|| {
                let what =
                    format!("cluster-cidr cannot be divided into a /{longest} for each node");
                Problem::warning(
                    ProblemKind::SuspiciousValue,
                    self.settings.origin("cluster-cidr"),
                    what,
                )
                .found(network.to_string())
                .expected(format!("a prefix length from {shortest} to {longest}"))
                .fix(format!(
                    "write a network such as {example}, or set node-cidr-mask-size-{} in \
                         `kube-controller-manager-arg`",
                    network.family().to_string().to_lowercase()
                ))
            })
        };
        self.networks.cluster_cidrs.iter().filter_map(problem).collect()
    }

    /// Returns the addresses that connect this host to its networks. The interfaces of pods and
    /// Services are left out, because their addresses belong in the cluster's networks.
    fn host_addresses(&self) -> Vec<IpAddr> {
        let interfaces = &self.host.interfaces;
        let lan = interfaces.keys().filter(|name| is_lan_interface(name));
        let lan = lan.flat_map(|name| global_addresses(interfaces, name));
        self.addresses("node-ip").into_iter().chain(self.host.address).chain(lan).collect()
    }

    fn overlaps_with_host(&self) -> Vec<Problem> {
        if self.is_local() {
            return Vec::new();
        }

        let for_pods = ["10.52.0.0/16", "172.28.0.0/16", "fd00:52::/56"];
        let for_services = ["10.53.0.0/16", "172.29.0.0/16", "fd00:53::/112"];
        let pods = self.overlap_with_host("cluster-cidr", &self.networks.cluster_cidrs, &for_pods);
        let services =
            self.overlap_with_host("service-cidr", &self.networks.service_cidrs, &for_services);
        pods.into_iter().chain(services).collect()
    }

    /// Reports the first network that contains an address of this host. The fix suggests one of the
    /// `alternatives`.
    fn overlap_with_host(
        &self,
        key: &str,
        networks: &[Cidr],
        alternatives: &[&str],
    ) -> Option<Problem> {
        let (network, address) =
            networks.iter().find_map(|it| Some((it, self.host_address_in(*it)?)))?;

        let example = alternatives
            .iter()
            .filter_map(|text| Cidr::parse(text).ok())
            .find(|it| it.family() == network.family() && self.is_unused(*it))
            .map(|unused| format!(" such as {unused}"))
            .unwrap_or_default();

        let what = format!("{key} contains this host's own network, which K3s would cut off");
        let fix = format!(
            "for a new cluster, set `{key}` to an unused network{example}; an existing cluster \
             needs other addresses from the router"
        );
        Some(
            Problem::warning(ProblemKind::Host, self.settings.origin(key), what)
                .found(format!("{address} in {network}"))
                .fix(fix),
        )
    }

    fn host_address_in(&self, network: Cidr) -> Option<IpAddr> {
        self.host_addresses().into_iter().find(|address| network.contains(*address))
    }

    fn is_unused(&self, network: Cidr) -> bool {
        let mut used = self.networks.cluster_cidrs.iter().chain(&self.networks.service_cidrs);
        self.host_address_in(network).is_none() && !used.any(|it| it.overlaps(network))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ConfigPaths, ConfigSources, EnvVariables, Problems, SourceFile, resolve};
    use super::*;

    /// Returns the errors of a bootstrap on a host with these addresses. The first address is on
    /// the default route.
    fn errors(file: &str, addresses: &[(&str, &str)]) -> String {
        let mut host = HostFacts { address: addresses[0].1.parse().ok(), ..HostFacts::default() };
        for (name, address) in addresses {
            host.interfaces.entry((*name).to_owned()).or_default().push(address.parse().unwrap());
        }
        let (command_line, environment) = (Vec::new(), EnvVariables::new());
        let request =
            ConfigSources { command_line, environment, host, paths: ConfigPaths::default() };
        let source = SourceFile { name: "config.yaml".to_owned(), bytes: file.into(), mode: 0o600 };
        let loaded = resolve(&[source], Problems::default(), &request);
        // An existing cluster must still start with each of these files.
        loaded.unwrap().config.network_errors().to_string()
    }

    const HOME: (&str, &str) = ("eth0", "192.168.1.5");
    const DUAL: &str =
        "cluster-cidr: 10.42.0.0/16,fd00:42::/56\nservice-cidr: 10.43.0.0/16,fd00:43::/112\n";

    fn assert_error(found: &str, expected: &str, case: &str) {
        let is_right = found.contains(expected) && found.is_empty() == expected.is_empty();
        assert!(is_right && !found.contains("warning"), "{case}\n{found}");
    }

    #[test]
    fn networks_with_which_k3s_exits_are_errors_for_a_bootstrap() {
        let dual = |lines: &str| format!("{DUAL}{lines}");
        let mask = "kube-controller-manager-arg: [node-cidr-mask-size=28]\n";
        for (file, expected) in [
            (String::new(), ""),
            (dual(""), ""),
            (dual("node-ip: 192.168.1.5,fd01::5"), ""),
            ("cluster-cidr: 10.42.0.0/16,fd00:42::/56".into(), "different IP families"),
            ("service-cidr: 10.43.0.0/16,fd00:43::/112".into(), "different IP families"),
            (dual("node-ip: 192.168.1.5"), "node-ip has no IPv6 address"),
            (dual("node-ip: 192.168.1.5\nvpn-auth-file: /vpn"), ""),
            (dual("node-ip: 192.168.1.5\ndisable-agent: true"), ""),
            (dual("node-ip: fd01::5,192.168.1.5"), "different IP family than node-ip"),
            (dual("node-ip: fd01::5,192.168.1.5\nadvertise-address: 192.168.1.5"), ""),
            ("node-external-ip: 2001:db8::5".into(), "different IP family than node-external-ip"),
            ("service-cidr: 10.43.0.0/28".into(), ""),
            ("service-cidr: 10.43.0.0/29".into(), "too small"),
            ("service-cidr: 10.43.0.0/29\ncluster-dns: 10.43.0.5".into(), ""),
            ("cluster-cidr: 10.42.0.0/24".into(), ""),
            ("cluster-cidr: 10.42.0.0/25".into(), "a /24 for each node"),
            (format!("cluster-cidr: 10.42.0.0/25\n{mask}"), ""),
            (DUAL.replace("/112", "/56"), "too large"),
            (DUAL.replace("/56", "/48"), ""),
            (DUAL.replace("/56", "/47"), "a /64 for each node"),
            (DUAL.replace("/56", "/112"), "a /64 for each node"),
            ("agent: true\ncluster-cidr: 10.42.0.0/25".into(), ""),
        ] {
            assert_error(&errors(&file, &[HOME, ("eth0", "fd01::5")]), expected, &file);
        }
        assert_error(&errors(DUAL, &[HOME, ("eth0", "fe80::5")]), "no IPv6 address", DUAL);
        assert_error(&errors("", &[("eth0", "fd01::5")]), "", "DHCP has not responded yet");
    }

    #[test]
    fn network_that_contains_an_address_of_the_host_is_an_error_for_a_bootstrap() {
        let shared = ("eth0", "10.42.0.1");
        for (file, addresses, expected) in [
            ("", &[shared][..], "such as 10.52.0.0/16"),
            ("cluster-cidr: 10.52.0.0/16", &[shared], ""),
            ("", &[("wlan0", "192.168.1.5"), shared], "10.42.0.1 in 10.42.0.0/16"),
            ("", &[("end0", "10.43.7.2")], "service-cidr contains"),
            ("cluster-cidr: 192.168.0.0/16", &[HOME], "cluster-cidr contains"),
            ("cluster-cidr: 10.0.0.0/8", &[("eth0", "10.0.0.5")], "such as 172.28.0.0/16"),
            ("", &[HOME, ("cni0", "10.42.0.1"), ("kube-ipvs0", "10.43.0.1")], ""),
        ] {
            assert_error(&errors(file, addresses), expected, &format!("{file} {addresses:?}"));
        }
    }
}
