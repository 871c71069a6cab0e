//! The defaults of the cluster's networks, and the rules that relate them to each other.
//!
//! K3s uses the networks; this daemon only ensures that all servers agree on them. Anything that
//! K3s starts with is therefore accepted, with a warning if K3s would have trouble later.
//! [`usable_networks`] has the rules that prevent a bootstrap.

use std::net::IpAddr;

use super::check::Validator;
use super::cidr::{Cidr, IpFamily, default_dns};
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind};
use super::values::ClusterNetworks;
use super::{HostFacts, kinds, usable_networks};

impl Validator<'_> {
    /// Fills in the default networks and validates the networks against each other.
    pub(super) fn network(&mut self, host: &HostFacts) -> ClusterNetworks {
        let six = self.addresses("node-ip").first().is_some_and(IpAddr::is_ipv6);
        self.networks_of_ipv6_host(host);
        let (cluster_default, service_default) =
            if six { ("fd00:42::/56", "fd00:43::/112") } else { ("10.42.0.0/16", "10.43.0.0/16") };
        let cluster_cidrs = self.cidrs("cluster-cidr", cluster_default);
        let service_cidrs = self.cidrs("service-cidr", service_default);
        self.families_once("cluster-cidr", &cluster_cidrs);
        self.families_once("service-cidr", &service_cidrs);
        let networks_right =
            !self.wrong.contains("cluster-cidr") && !self.wrong.contains("service-cidr");
        if networks_right {
            self.no_overlap(&cluster_cidrs, &service_cidrs);
        }
        let cluster_dns = if networks_right {
            self.cluster_dns(&service_cidrs)
        } else {
            self.addresses("cluster-dns")
        };
        let networks = ClusterNetworks { cluster_cidrs, service_cidrs, cluster_dns };
        if networks_right {
            self.problems.extend(usable_networks::problems(self.settings, &networks, host));
        }
        networks
    }

    /// Warns if the host has only an IPv6 address, where K3s would default to IPv6 networks. Here
    /// only the configuration decides, because the cluster's networks must not depend on which
    /// address came up first at boot.
    fn networks_of_ipv6_host(&mut self, host: &HostFacts) {
        let names = ["node-ip", "cluster-cidr", "service-cidr"];
        let silent = names.iter().all(|name| self.settings.items(name).is_empty());
        if let Some(IpAddr::V6(address)) = self.found_address(host)
            && silent
        {
            self.problems.push(
                Problem::warning(
                    ProblemKind::Host,
                    ValueOrigin::Default,
                    "cluster-cidr and service-cidr default to IPv4, but this host currently has \
                     only an IPv6 address",
                )
                .found(address.to_string())
                .fix(format!(
                    "for an IPv6 cluster, write `node-ip: \"{address}\"`; the default networks \
                     are then IPv6"
                )),
            );
        }
    }

    fn cidrs(&self, name: &'static str, default: &str) -> Vec<Cidr> {
        let given: Vec<Cidr> = self
            .settings
            .items(name)
            .iter()
            .filter_map(|item| Cidr::parse(&item.text).ok())
            .collect();
        if given.is_empty() { Cidr::parse(default).into_iter().collect() } else { given }
    }

    fn families_once(&mut self, name: &'static str, networks: &[Cidr]) {
        for (index, network) in networks.iter().enumerate() {
            let earlier = networks[..index].iter().find(|other| other.family() == network.family());
            if let Some(earlier) = earlier {
                self.wrong.insert(name);
                self.problems.push(
                    Problem::error(
                        self.settings.origin(name),
                        format!("{name} has two {} networks", network.family()),
                    )
                    .found(format!("{earlier} and {network}"))
                    .fix(format!("remove one of them from `{name}`"))
                    .expected("at most one of each IP family"),
                );
            }
        }
    }

    /// Warns if the pod and service networks overlap. Kubernetes gives no node a pod range that
    /// services use, so such a cluster works until it grows large. For years, K3s' own instructions
    /// put the service network inside the pod network.
    fn no_overlap(&mut self, cluster: &[Cidr], service: &[Cidr]) {
        for pods in cluster {
            for services in service.iter().filter(|services| services.overlaps(*pods)) {
                self.problems.push(
                    Problem::warning(
                        ProblemKind::Conflict,
                        self.written_network(),
                        "service-cidr and cluster-cidr overlap",
                    )
                    .found(format!("{services} and {pods}"))
                    .expected("networks that do not overlap")
                    .fix(
                        "choose another network for one of them; an existing cluster cannot \
                         change either",
                    ),
                );
            }
        }
    }

    /// Returns the origin to report when the two networks conflict.
    fn written_network(&self) -> ValueOrigin {
        let is_default = self.settings.items("service-cidr").is_empty();
        self.settings.origin(if is_default { "cluster-cidr" } else { "service-cidr" })
    }

    /// Returns the DNS addresses, and validates them unless CoreDNS is disabled. Only the packaged
    /// CoreDNS requests these addresses; another DNS server may be anywhere.
    fn cluster_dns(&mut self, services: &[Cidr]) -> Vec<IpAddr> {
        let given = self.addresses("cluster-dns");
        if given.is_empty() {
            return default_dns(services);
        }
        if self.settings.items("disable").iter().any(|item| item.text == "coredns") {
            return given;
        }
        self.dns_families_once(&given);
        let networks: Vec<String> = services.iter().map(ToString::to_string).collect();
        for item in self.settings.items("cluster-dns") {
            let Ok(address) = kinds::address(&item.text) else { continue };
            let is_first =
                |network: &Cidr| network.nth(1) == Some(address) || network.address() == address;
            let problem = Problem::warning(
                ProblemKind::Conflict,
                item.origin.clone(),
                "CoreDNS cannot use the address in cluster-dns",
            )
            .found(&item.text)
            .fix("remove `cluster-dns` to get the tenth address");
            match services.iter().find(|network| network.contains(address)) {
                None => self.problems.push(problem.expected(format!(
                    "an address inside service-cidr ({}), unless `disable` names coredns",
                    networks.join(", ")
                ))),
                Some(network) if is_first(network) => self.problems.push(
                    problem.expected("another address, because the API server uses this one"),
                ),
                Some(_) => {}
            }
        }
        given
    }

    fn dns_families_once(&mut self, given: &[IpAddr]) {
        for (index, address) in given.iter().enumerate() {
            let family = IpFamily::of(*address);
            if let Some(earlier) =
                given[..index].iter().find(|other| IpFamily::of(**other) == family)
            {
                self.problems.push(
                    Problem::warning(
                        ProblemKind::Conflict,
                        self.settings.origin("cluster-dns"),
                        format!(
                            "cluster-dns has two {family} addresses, but CoreDNS uses only one"
                        ),
                    )
                    .found(format!("{earlier} and {address}"))
                    .fix("remove one of them from `cluster-dns`")
                    .expected("at most one of each IP family"),
                );
            }
        }
    }
}
