//! Warns about settings that are valid on their own and cannot work together.
//!
//! These are warnings rather than errors, because the datastore itself can run with each of them,
//! and a running server must still start after an upgrade.

use std::net::SocketAddr;

use super::check::Validator;
use super::kinds;
use super::problem::{Problem, ProblemKind};
use super::url::ServerUrl;

impl Validator<'_> {
    pub(super) fn combinations(&mut self) {
        if self.boolean("docker") && !self.text("container-runtime-endpoint").is_empty() {
            let what = "docker and container-runtime-endpoint select two container runtimes";
            self.warn("docker", what, "remove one of them");
        }
        self.vpn_auth();
        if self.boolean("agent") {
            return;
        }
        if self.boolean("disable-apiserver") {
            let what = "disable-apiserver is ignored, because K3s needs its API server on an external datastore";
            let origin = self.settings.origin("disable-apiserver");
            let warning = Problem::warning(ProblemKind::LineIgnored, origin, what);
            self.problems.push(warning.fix("remove `disable-apiserver`"));
        }
        if self.boolean("rootless") {
            let what =
                "rootless cannot work, because K3s could not read the datastore's certificates";
            self.warn("rootless", what, "remove `rootless`");
        }
        self.cluster_address_combinations();
        self.unreachable_peer_listener();
        self.port_collisions();
    }

    fn cluster_address_combinations(&mut self) {
        let Some(&shared) = self.addresses("cluster-address").last() else { return };
        if self.addresses("bind-address").iter().any(|address| !address.is_unspecified()) {
            let what = "bind-address limits K3s to one address, so cluster-address cannot work";
            self.warn("bind-address", what, "remove `bind-address`");
        }
        for key in ["advertise-address", "node-external-ip"] {
            if self.addresses(key).contains(&shared) {
                let what = format!("{key} is the cluster-address, which moves between the servers");
                self.warn(
                    key,
                    &what,
                    &format!("remove `{key}`, or write this server's own address"),
                );
            }
        }
    }

    fn listeners(&self, key: &str) -> Vec<SocketAddr> {
        let items = self.settings.items(key).iter();
        items.filter_map(|item| kinds::socket_address(&item.text).ok()).collect()
    }

    fn unreachable_peer_listener(&mut self) {
        let joins_another_host = ["server", "cluster-servers"]
            .into_iter()
            .flat_map(|key| self.settings.items(key))
            .filter_map(|item| ServerUrl::parse_listed(&item.text).ok())
            .any(|url| !url.is_loopback());
        let listeners = self.listeners("peer-listen");
        let is_loopback_only =
            !listeners.is_empty() && listeners.iter().all(|it| it.ip().is_loopback());

        if joins_another_host && is_loopback_only {
            let what =
                "peer-listen has only loopback addresses, so the other servers cannot connect";
            self.warn("peer-listen", what, "add this server's address to `peer-listen`");
        }
    }

    fn port_collisions(&mut self) {
        let mut datastore_ports = Vec::new();
        for (key, default) in
            [("client-listen", 2379), ("peer-listen", 2380), ("metrics-listen", 2381)]
        {
            let listeners = self.listeners(key);
            if listeners.is_empty() {
                datastore_ports.push(default);
            }
            datastore_ports.extend(listeners.iter().map(SocketAddr::port));
        }

        for key in ["https-listen-port", "supervisor-port", "apiserver-port", "lb-server-port"] {
            if self.text(key).parse().is_ok_and(|port| port != 0 && datastore_ports.contains(&port))
            {
                let what = format!("{key} is a port that the datastore listens on");
                self.warn(key, &what, &format!("choose another port for `{key}`"));
            }
        }
    }

    fn warn(&mut self, key: &str, what: &str, fix: &str) {
        self.problems.push(
            Problem::warning(ProblemKind::Conflict, self.settings.origin(key), what).fix(fix),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::merge::{EnvVariables, MergedSettings};
    use super::super::{Problems, ValueOrigin, read_unnamed_layer};
    use super::*;

    /// Returns the line of each warning.
    fn warned_lines(file: &str) -> Vec<usize> {
        let settings = MergedSettings::merge(
            &[read_unnamed_layer(file.as_bytes()).0],
            &[],
            &EnvVariables::new(),
        );
        let mut check =
            Validator { settings: &settings, problems: Problems::default(), wrong: [].into() };
        check.combinations();
        let line = |problem: &Problem| {
            if let ValueOrigin::File(position) = &problem.origin { position.line } else { 0 }
        };
        check.problems.iter().map(line).collect()
    }

    #[test]
    fn combination_that_cannot_work_is_reported_at_the_line_to_change() {
        for (file, lines) in [
            ("cluster-address: 10.0.0.9\nbind-address: 10.0.0.1\n", &[2][..]),
            ("cluster-address: 10.0.0.9\nbind-address: 0.0.0.0\n", &[]),
            ("bind-address: 10.0.0.1\n", &[]),
            ("advertise-address: 10.0.0.9\ncluster-address: 10.0.0.9\n", &[1]),
            ("advertise-address: 10.0.0.1\ncluster-address: 10.0.0.9\n", &[]),
            ("disable-apiserver: true\nrootless: true\n", &[1, 2]),
            ("https-listen-port: 2380\n", &[1]),
            ("https-listen-port: 2380\npeer-listen: 10.0.0.1:2390\n", &[]),
            ("server: https://pi-1:6443\npeer-listen: 127.0.0.1:2380\n", &[2]),
            ("server: https://127.0.0.1:2390\npeer-listen: 127.0.0.1:2380\n", &[]),
            ("agent: true\ndocker: true\ncontainer-runtime-endpoint: /run/crio.sock\n", &[2]),
            ("agent: true\nvpn-auth: tskey-auth-k\n", &[2]),
            ("vpn-auth: tskey-auth-k\nvpn-auth-file: /etc/vpn\n", &[]),
        ] {
            assert_eq!(warned_lines(file), lines, "{file}");
        }
    }
}
