//! Sends packets to the other boards through flannel's VXLAN, which is K3s' default pod network.
//!
//! Each Node has an address of its own in that network, so the test needs neither a pod nor an
//! image. The peers come from the kernel's tables, because a worker may not read other Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use serde::Deserialize;

use super::step_check::Reach;
use k3s_server_base::limits::HOST_TIMEOUT;
use k3s_server_k3s::repair::flannel_subnet::has_run_flannel;

const INTERFACE: &str = "flannel.1";

const KUBELET_PORT: u16 = 10250;
const SUPERVISOR_PORT: u16 = 6443;

/// An entry that `ip neighbour` or `bridge fdb` prints.
#[derive(Deserialize)]
struct TableEntry {
    #[serde(alias = "lladdr")]
    mac: Option<String>,
    dst: Option<IpAddr>,
}

/// Another board, as flannel has announced it.
#[derive(Debug, PartialEq, Eq)]
struct Peer {
    in_pod_network: IpAddr,
    host: IpAddr,
}

/// Tests the peers. `reached_before` are those that responded before a change.
pub(super) fn probe(data_dir: &Path, reached_before: &BTreeSet<IpAddr>) -> Reach {
    if uses_another_network(data_dir) {
        return Reach::default();
    }

    let neighbours = output_of("ip", &["-json", "neighbour", "show", "dev", INTERFACE]);
    let tunnels = output_of("bridge", &["-json", "fdb", "show", "dev", INTERFACE]);
    let peers = peers_in(&neighbours, &tunnels);

    let responding = select_concurrently(&peers, |peer| responds(peer.in_pod_network));
    let through_pod_network: BTreeSet<_> = responding.iter().map(|peer| peer.host).collect();

    let mut only_directly = BTreeSet::new();
    if through_pod_network.is_empty() {
        only_directly.extend(select_concurrently(reached_before, |host| runs_k3s(*host)));
    }
    Reach { through_pod_network, only_directly }
}

/// Returns whether K3s was last started without flannel's VXLAN. The interface of an earlier start
/// stays until the next boot, but nothing maintains it.
fn uses_another_network(data_dir: &Path) -> bool {
    let Ok(file) = fs::read(data_dir.join("agent/etc/flannel/net-conf.json")) else { return false };
    let settings: serde_json::Value = serde_json::from_slice(&file).unwrap_or_default();
    settings["Backend"]["Type"] != "vxlan" || !has_run_flannel(data_dir)
}

/// Returns a command's output, which is empty if the interface does not exist.
fn output_of(program: &str, arguments: &[&str]) -> Vec<u8> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    output.map(|output| output.stdout).unwrap_or_default()
}

fn peers_in(neighbours: &[u8], tunnels: &[u8]) -> Vec<Peer> {
    let hosts = addresses_by_mac(tunnels);
    let mut peers = Vec::new();
    for (mac, in_pod_network) in addresses_by_mac(neighbours) {
        if let Some(&host) = hosts.get(&mac) {
            peers.push(Peer { in_pod_network, host });
        }
    }
    peers
}

fn addresses_by_mac(table: &[u8]) -> BTreeMap<String, IpAddr> {
    let entries: Vec<TableEntry> = serde_json::from_slice(table).unwrap_or_default();
    entries.into_iter().filter_map(|entry| entry.mac.zip(entry.dst)).collect()
}

/// Returns the items that pass a test, in the time of the slowest one.
fn select_concurrently<'a, T: Sync>(
    items: impl IntoIterator<Item = &'a T>,
    test: impl Fn(&T) -> bool + Sync,
) -> Vec<&'a T> {
    thread::scope(|scope| {
        let test = &test;
        let tests: Vec<_> =
            items.into_iter().map(|item| (item, scope.spawn(move || test(item)))).collect();
        let results = tests.into_iter().map(|(item, test)| (item, test.join().unwrap_or(false)));
        results.filter(|(_, has_passed)| *has_passed).map(|(item, _)| item).collect()
    })
}

/// Returns whether a packet gets there and back. A refusal shows that too.
fn responds(address: IpAddr) -> bool {
    match TcpStream::connect_timeout(&SocketAddr::new(address, KUBELET_PORT), HOST_TIMEOUT) {
        Ok(_stream) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

fn runs_k3s(host: IpAddr) -> bool {
    let mut addresses = [KUBELET_PORT, SUPERVISOR_PORT].map(|port| (host, port).into()).into_iter();
    addresses.any(|address| TcpStream::connect_timeout(&address, HOST_TIMEOUT).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_needs_an_entry_in_both_tables() {
        let neighbours = br#"[
            {"dst":"10.42.1.0","lladdr":"5e:00:00:00:00:01","state":["PERMANENT"]},
            {"dst":"10.42.2.0","lladdr":"5e:00:00:00:00:02","state":["PERMANENT"]},
            {"dst":"10.42.3.0","state":["FAILED"]}]"#;
        let tunnels = br#"[
            {"mac":"5e:00:00:00:00:01","dst":"192.168.1.12","flags":["self"],"state":"permanent"},
            {"mac":"33:33:00:00:00:01","flags":["self"],"state":"permanent"}]"#;

        let in_pod_network = [10, 42, 1, 0].into();
        let host = [192, 168, 1, 12].into();
        assert_eq!(peers_in(neighbours, tunnels), [Peer { in_pod_network, host }]);
        assert_eq!(peers_in(b"", b""), []);
    }

    #[test]
    fn another_backend_or_plug_in_is_not_tested() {
        let embedded = "conf_dir = \"/var/lib/rancher/k3s/agent/etc/cni/net.d\"";
        for (backend, containerd, is_other) in
            [("vxlan", embedded, false), ("wireguard", embedded, true), ("vxlan", "", true)]
        {
            let directory = tempfile::tempdir().unwrap();
            let settings = format!(r#"{{"Backend": {{"Type": "{backend}"}}}}"#);
            for (name, text) in
                [("flannel/net-conf.json", &*settings), ("containerd/config.toml", containerd)]
            {
                let path = directory.path().join("agent/etc").join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(uses_another_network(directory.path()), is_other, "{backend} {containerd}");
        }
    }
}
