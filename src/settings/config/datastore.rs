//! Distinguishes a `datastore-endpoint` that points at this daemon, as K3s needs it to, from one
//! that points at another datastore.

use std::net::IpAddr;

use super::HostFacts;
use super::check::Validator;
use super::problem::{Problem, ProblemKind};
use super::url::{CLIENT_PORT, ServerUrl, split_authority};
use super::values::DatastoreArgument;

/// The TLS keys that accompany `datastore-endpoint`.
const CERTIFICATES: [&str; 3] = ["datastore-cafile", "datastore-certfile", "datastore-keyfile"];

impl Validator<'_> {
    /// Returns the settings that refer to another datastore. They contradict running this daemon,
    /// unless they were meant only for a first start that has already happened. A file shared by
    /// K3s and this daemon may point at this daemon and name K3s' client certificates; that is
    /// accepted.
    pub(super) fn datastore(&mut self, host: &HostFacts) -> Vec<DatastoreArgument> {
        let mut arguments = Vec::new();
        let endpoint = self.settings.one("datastore-endpoint");
        let is_this = endpoint.is_some_and(|item| self.is_this_store(&item.text, host));
        if let Some(item) = endpoint.filter(|_| !is_this) {
            let origin = item.origin.clone();
            arguments.push(DatastoreArgument { name: "datastore-endpoint", origin });
        }
        let others = CERTIFICATES.into_iter().filter(|_| !is_this).chain(["kine-tls"]);
        for name in others {
            if let Some(item) = self.settings.one(name).filter(|item| item.text != "false") {
                let text = format!("{name} is ignored: k3s-server is the datastore");
                self.problems.push(
                    Problem::warning(ProblemKind::LineIgnored, item.origin.clone(), text)
                        .fix(format!("remove `{name}`")),
                );
                arguments.push(DatastoreArgument { name, origin: item.origin.clone() });
            }
        }
        arguments
    }

    /// Returns whether the endpoints include this server or the server that it joins. Any other
    /// endpoints are then assumed to be in the same cluster.
    fn is_this_store(&self, endpoints: &str, host: &HostFacts) -> bool {
        endpoints.split(',').map(str::trim).any(|endpoint| {
            let secure = endpoint.strip_prefix("https://");
            let plain =
                || endpoint.strip_prefix("http://").filter(|_| self.boolean("insecure-http"));
            let Some(rest) = secure.or_else(plain) else { return false };
            let authority = rest.trim_suffix('/');
            let Some((name, Some(port))) = split_authority(authority) else { return false };
            port.parse().is_ok_and(|port| self.is_client_port(port))
                && (self.is_this_host(name, host) || self.is_joined(name))
        })
    }

    fn is_client_port(&self, port: u16) -> bool {
        let listens = self.settings.items("client-listen");
        let ports = listens.iter().filter_map(|item| item.text.rsplit_once(':')?.1.parse().ok());
        let ports: Vec<u16> = ports.collect();
        if ports.is_empty() { port == CLIENT_PORT } else { ports.contains(&port) }
    }

    fn is_joined(&self, name: &str) -> bool {
        let server = self.settings.one("server").map(|item| ServerUrl::parse(&item.text));
        matches!(server, Some(Ok(url)) if url.host().eq_ignore_ascii_case(name))
    }

    /// Returns whether `name` is one of this server's addresses or host names.
    fn is_this_host(&self, name: &str, host: &HostFacts) -> bool {
        let sans = self.settings.items("tls-san");
        if sans.iter().any(|item| item.text.eq_ignore_ascii_case(name)) {
            return true;
        }
        if let Ok(address) = name.parse::<IpAddr>() {
            let written = [self.node_ips(host), self.addresses("node-external-ip")].concat();
            return address.is_loopback()
                || written.contains(&address)
                || host.address == Some(address)
                || host.addresses.contains(&address);
        }
        // Compare only the first label, because `pi-1` and `pi-1.local` are the same host.
        let short = |name: &str| name.split('.').next().unwrap_or(name).to_ascii_lowercase();
        let node_name = self.settings.one("node-name").map(|item| item.text.as_str());
        let mut own = node_name.into_iter().chain(host.name.as_deref()).chain(["localhost"]);
        own.any(|own| short(own) == short(name))
    }
}
