//! Finds the additional addresses at which this server accepts joining servers and workers.
//!
//! K3s listens on all addresses, so operators name it by a Tailscale address or by the virtual
//! address of kube-vip. The peer port listens only on `node-ip`. It therefore also accepts joins at
//! those two addresses while the host has them. Raft traffic stays on `node-ip`, as etcd's does.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;

use k3s_server_base::env::Env;
use k3s_server_settings::config::{Config, Interfaces, address_of_interface};

/// K3s brings Tailscale up after the datastore has started, and a virtual address moves.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The settings that name an address under which other boards know this server.
const PUBLISHED_KEYS: [&str; 3] = ["node-external-ip", "advertise-address", "tls-san"];

/// Returns this host's Tailscale address and the first published address that the host has, unless
/// they are among the addresses that are `served` already.
fn select(interfaces: &Interfaces, published: &[IpAddr], served: &[IpAddr]) -> [Option<IpAddr>; 2] {
    let is_new = |address: &IpAddr| !served.contains(address) && !address.is_loopback();
    let tailscale = address_of_interface(interfaces, "tailscale0").filter(is_new);
    let is_present = |address: &IpAddr| interfaces.values().any(|all| all.contains(address));
    let mut others = published.iter().copied().filter(|address| Some(*address) != tailscale);
    [tailscale, others.find(|address| is_new(address) && is_present(address))]
}

/// Follows both addresses until the receivers are dropped.
pub(super) fn follow(
    config: &Config,
    env: &Env,
    interfaces: fn() -> Interfaces,
    cluster_address: watch::Receiver<Option<IpAddr>>,
) -> [watch::Receiver<Option<IpAddr>>; 2] {
    let published = PUBLISHED_KEYS.iter().flat_map(|key| config.texts(key));
    let published: Vec<IpAddr> = published.filter_map(|text| text.parse().ok()).collect();
    let mut served = config.node_ips.clone();
    served.extend(config.cluster_address.map(IpAddr::from));
    let (senders, env) = ([(); 2].map(|()| watch::Sender::new(None)), env.clone());
    let receivers = senders.each_ref().map(watch::Sender::subscribe);
    tokio::spawn(async move {
        while !senders[0].is_closed() {
            let served: Vec<_> = served.iter().copied().chain(*cluster_address.borrow()).collect();
            for (sender, now) in senders.iter().zip(select(&interfaces(), &published, &served)) {
                sender.send_if_modified(|before| std::mem::replace(before, now) != now);
            }
            env.clock.sleep(POLL_INTERVAL).await;
        }
    });
    receivers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tailscale_and_published_addresses_are_served_while_the_host_has_them() {
        let [lan, virtual_ip, tailscale, public] =
            ["192.168.1.5", "192.168.1.50", "100.64.0.1", "203.0.113.7"]
                .map(|it| it.parse().unwrap());
        let mut interfaces = Interfaces::from([("eth0".to_owned(), vec![lan])]);
        let published = [public, lan, tailscale, virtual_ip];
        assert_eq!(select(&interfaces, &published, &[lan]), [None, None]);

        interfaces.insert("tailscale0".to_owned(), vec![tailscale]);
        interfaces.insert("eth0".to_owned(), vec![lan, virtual_ip]);
        assert_eq!(select(&interfaces, &published, &[lan]), [Some(tailscale), Some(virtual_ip)]);
        assert_eq!(select(&interfaces, &[], &[lan]), [Some(tailscale), None]);
        assert_eq!(select(&interfaces, &published, &[lan, tailscale, virtual_ip]), [None, None]);
    }
}
