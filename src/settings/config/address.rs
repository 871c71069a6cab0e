//! Chooses this server's addresses as K3s chooses its node's: `node-ip` if set, or else the address
//! of `flannel-iface`, or else the address of the default route's interface.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::check::Validator;
use super::problem::{Problem, ProblemKind};
use super::{HostFacts, kinds};

/// The addresses of each interface that is up, by interface name.
pub type Interfaces = BTreeMap<String, Vec<IpAddr>>;

/// Returns whether an address is IPv6 link-local. Such an address needs an interface scope, so it
/// can be neither bound nor advertised to other servers.
pub const fn needs_scope(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(six) if six.is_unicast_link_local())
}

/// Returns whether K3s would consider an address for its node.
pub const fn is_global(address: &IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V4(four) if four.is_link_local());
    !(is_link_local || needs_scope(address) || address.is_loopback())
}

/// Returns whether an interface has the name of an Ethernet, Wi-Fi or USB link, or of a bridge or
/// bond of those. Tunnels and the interfaces of containers have other names.
pub fn is_lan_interface(name: &str) -> bool {
    // Docker calls its bridges `br-ID`.
    ["en", "eth", "wl", "usb", "br", "bond"].iter().any(|prefix| name.starts_with(prefix))
        && !name.starts_with("br-")
}

/// Returns the addresses of an interface that K3s would consider, IPv4 first.
pub fn global_addresses(interfaces: &Interfaces, name: &str) -> Vec<IpAddr> {
    let mut global: Vec<IpAddr> =
        interfaces.get(name).into_iter().flatten().copied().filter(is_global).collect();
    global.sort_by_key(IpAddr::is_ipv6);
    global
}

/// Returns the address that K3s would give its etcd for this `flannel-iface`.
pub fn address_of_interface(interfaces: &Interfaces, name: &str) -> Option<IpAddr> {
    global_addresses(interfaces, name).first().copied()
}

impl Validator<'_> {
    /// Returns the configured node addresses, or else the detected one.
    pub(super) fn node_ips(&self, host: &HostFacts) -> Vec<IpAddr> {
        let mut written = self.addresses("node-ip");
        if written.is_empty() {
            return self.found_address(host).into_iter().collect();
        }
        written.retain(|address| !needs_scope(address));
        written
    }

    /// Detects the node address. If `flannel-iface` is set but has no address, the default route is
    /// not used instead, because it leads to a different network.
    pub(super) fn found_address(&self, host: &HostFacts) -> Option<IpAddr> {
        match self.text("flannel-iface") {
            "" => host.address,
            name => address_of_interface(&host.interfaces, name),
        }
    }

    /// Reports settings that prevent this server from getting a usable address.
    pub(super) fn own_address(&mut self, host: &HostFacts) {
        self.link_local_addresses();
        let name = self.text("flannel-iface").to_owned();
        if name.is_empty()
            || !self.settings.items("node-ip").is_empty()
            || host.interfaces.is_empty()
        {
            return;
        }
        let origin = self.settings.origin("flannel-iface");
        let problem = match global_addresses(&host.interfaces, &name)[..] {
            [] => {
                let has_one =
                    |name: &&String| address_of_interface(&host.interfaces, name).is_some();
                let usable: Vec<&str> =
                    host.interfaces.keys().filter(has_one).map(String::as_str).collect();
                Problem::warning(
                    ProblemKind::Host,
                    origin,
                    "flannel-iface has no address yet; other servers cannot reach this one \
                     until it does",
                )
                .found(name)
                .expected(format!(
                    "an interface that is up and has an address ({})",
                    usable.join(", ")
                ))
                .fix("correct `flannel-iface`, or bring the interface up")
            }
            [first, second @ IpAddr::V4(_), ..] => Problem::warning(
                ProblemKind::Host,
                origin,
                "flannel-iface has several IPv4 addresses; this server uses the first",
            )
            .found(format!("{first} and {second}"))
            .fix(format!("write `node-ip: {first}`, or the other one")),
            _ => return,
        };
        self.problems.push(problem);
    }

    /// Reports link-local addresses in `node-ip`. Only the first is an error, because K3s' etcd
    /// uses only the first address.
    fn link_local_addresses(&mut self) {
        for (index, item) in self.settings.items("node-ip").iter().enumerate() {
            if !kinds::address(&item.text).is_ok_and(|address| needs_scope(&address)) {
                continue;
            }
            let origin = item.origin.clone();
            let problem = if index == 0 {
                Problem::error(origin, "node-ip begins with a link-local address")
                    .expected("an address at which other servers can reach this one")
                    .fix("write such an address first in `node-ip`; `ip address` lists them")
            } else {
                Problem::note(
                    origin,
                    "node-ip has a link-local address; it is passed to K3s, but the datastore \
                     does not listen on it",
                )
            };
            self.problems.push(problem.found(&item.text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{
        ConfigPaths, ConfigSources, EnvVariables, ProblemSeverity, Problems, SourceFile, resolve,
    };

    /// Returns the chosen addresses, and the severities of the problems reported about them.
    fn chosen(file: &str) -> (String, Vec<ProblemSeverity>) {
        let ips = |ips: &[&str]| ips.iter().map(|ip| ip.parse().unwrap()).collect();
        let interfaces = [
            ("eth0", ips(&["192.0.2.10"])),
            ("wg0", ips(&["fe80::1", "fd08::1", "169.254.3.4", "10.8.0.1"])),
            ("wg6", ips(&["fe80::2", "fd08::2"])),
            ("two", ips(&["10.9.0.7", "10.9.0.1"])),
            ("bare", ips(&["fe80::3"])),
        ];
        let interfaces = interfaces.map(|(name, ips)| (name.to_owned(), ips)).into();
        let host =
            HostFacts { address: "192.0.2.10".parse().ok(), interfaces, ..HostFacts::default() };
        let request = ConfigSources {
            command_line: Vec::new(),
            environment: EnvVariables::default(),
            host,
            paths: ConfigPaths::default(),
        };
        let source = SourceFile { name: "config.yaml".to_owned(), bytes: file.into(), mode: 0o600 };
        let (ips, problems) = match resolve(&[source], Problems::default(), &request) {
            Ok(loaded) => (loaded.config.node_ips.clone(), loaded.problems),
            Err(problems) => (Vec::new(), problems),
        };
        let ips: Vec<String> = ips.iter().map(ToString::to_string).collect();
        (ips.join(","), problems.iter().map(|problem| problem.severity).collect())
    }

    #[test]
    fn address_is_chosen_as_k3s_chooses_it() {
        use ProblemSeverity::{Error, Note, Warning};
        for (file, addresses, message) in [
            ("", "192.0.2.10", &[][..]),
            ("flannel-iface: wg0", "10.8.0.1", &[]),
            ("flannel-iface: wg0\nnode-ip: 192.0.2.10", "192.0.2.10", &[]),
            ("flannel-iface: wg6", "fd08::2", &[Warning]),
            ("flannel-iface: two", "10.9.0.7", &[Warning]),
            ("flannel-iface: bare", "", &[Warning]),
            ("flannel-iface: absent", "", &[Warning]),
            ("node-ip: 192.0.2.10,fe80::10", "192.0.2.10", &[Note]),
            ("node-ip: 192.0.2.10,fd08::1", "192.0.2.10,fd08::1", &[]),
            ("node-ip: fe80::10,192.0.2.10", "", &[Error]),
        ] {
            assert_eq!(chosen(file), (addresses.to_owned(), message.to_vec()), "{file}");
        }
    }
}
