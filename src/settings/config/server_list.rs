//! Validates `cluster-servers`, the list with which all boards share one configuration file.

use std::net::SocketAddr;

use super::HostFacts;
use super::check::Validator;
use super::merge::MergedSettings;
use super::problem::{Problem, ProblemKind};
use super::url::{PEER_PORT, ServerUrl};

/// The name of the key.
pub const CLUSTER_SERVERS: &str = "cluster-servers";

/// The maximum length of the list. Raft clusters have three to seven servers.
const SERVERS_MAX: usize = 16;

/// Returns the port of `peer-listen`, if it is fixed and not the default one.
pub(super) fn peer_port(settings: &MergedSettings) -> Option<u16> {
    let address: SocketAddr = settings.items("peer-listen").first()?.text.parse().ok()?;
    Some(address.port()).filter(|port| ![0, PEER_PORT].contains(port))
}

impl Validator<'_> {
    /// Returns the listed servers in a canonical order, so that the order in a file has no meaning.
    pub(super) fn server_list(&mut self, node_name: &str, host: &HostFacts) -> Vec<ServerUrl> {
        let items = self.settings.items(CLUSTER_SERVERS);
        if items.len() > SERVERS_MAX {
            self.problems.push(
                Problem::error(items[SERVERS_MAX].origin.clone(), "cluster-servers is too long")
                    .found(format!("{} servers", items.len()))
                    .expected(format!("at most {SERVERS_MAX}"))
                    .fix("list only the servers, and not the workers"),
            );
            return Vec::new();
        }

        let mut servers: Vec<ServerUrl> = Vec::new();
        for item in items {
            let Ok(server) = ServerUrl::parse_listed(&item.text) else { continue };
            let error = |what| Problem::error(item.origin.clone(), what).found(&item.text);
            if servers.iter().any(|known| known.listed() == server.listed()) {
                let fix = "write the name or address of each server once";
                self.problems.push(error("cluster-servers names a server twice").fix(fix));
            } else if server.host() == self.text("cluster-address") {
                let fix = "list the servers' own names or addresses";
                self.problems.push(error("cluster-servers contains the cluster address").fix(fix));
            } else if self.boolean("agent") && server.names_host(node_name, host) {
                let what = "cluster-servers names this board, which is a worker";
                let fix = "list only the servers in every file, or remove `agent` here";
                let warning = Problem::warning(ProblemKind::Conflict, item.origin.clone(), what);
                self.problems.push(warning.found(&item.text).fix(fix));
            }
            servers.push(server);
        }

        // All boards share the file, so a list without ports means the port of `peer-listen`.
        if let Some(port) = peer_port(self.settings)
            && !servers.iter().any(ServerUrl::has_port)
        {
            servers = servers.iter().map(|server| server.with_port(port)).collect();
        }

        servers.sort_by_key(ServerUrl::listed);
        servers
    }
}

#[cfg(test)]
mod tests {
    use super::super::merge::EnvVariables;
    use super::super::{read_layer, validate};
    use super::*;

    fn read(text: &str) -> Result<Vec<String>, String> {
        let layer = read_layer("f", format!("node-name: pi-9\n{text}").as_bytes()).0;
        let settings = MergedSettings::merge(&[layer], &[], &EnvVariables::new());
        match validate::validate(&settings, &HostFacts::default()) {
            (Some(values), _) => Ok(values.cluster_servers.iter().map(ServerUrl::listed).collect()),
            (None, problems) => Err(problems.to_string()),
        }
    }

    #[test]
    fn order_and_spelling_do_not_change_the_list() {
        for list in [
            "[pi-1.local, 10.0.0.2, 'fd00::3']",
            "\n  - '[FD00:0::3]:2380'\n  - Pi-1.local.\n  - 10.0.0.2:6443",
            "https://pi-1.local:6443/, 10.0.0.2,fd00::3",
        ] {
            let found = read(&format!("cluster-servers: {list}\n")).unwrap();
            assert_eq!(found, ["10.0.0.2", "fd00::3", "pi-1.local"], "{list}");
        }
        assert_eq!(read("cluster-servers: ['[::1]:7000', a:1]").unwrap(), ["[::1]:7000", "a:1"]);
    }

    #[test]
    fn list_without_ports_has_the_port_of_peer_listen() {
        let listed = |list| read(&format!("peer-listen: 0.0.0.0:7000\ncluster-servers: {list}\n"));
        assert_eq!(listed("[a, b]").unwrap(), ["a:7000", "b:7000"]);
        assert_eq!(listed("[a, b:7000]").unwrap(), ["a", "b:7000"]);
    }

    #[test]
    fn mistake_in_the_list_is_named() {
        let long: Vec<_> = (0..17).map(|number| format!("pi-{number}")).collect();
        for (list, expected) in [
            ("[pi-1, pi-2, PI-1]", "twice"),
            ("[pi-1 pi-2 pi-3]", "[pi-1, pi-2, pi-3]"),
            ("pi-1/pi-2", "commas"),
            ("[pi@pi-1]", "host name or an address"),
            ("[192.168.001.010]", "leading zeros"),
            ("[0.0.0.0]", "host name or an address"),
            ("[pi-1:2379]", "client API"),
            ("[10.0.0.50]\ncluster-address: 10.0.0.50", "cluster address"),
            (&long.join(","), "too long"),
        ] {
            let found = read(&format!("cluster-servers: {list}\n")).unwrap_err();
            assert!(found.contains(expected), "{list}: {found}");
        }
    }
}
