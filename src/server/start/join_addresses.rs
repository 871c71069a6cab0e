//! Finds the additional addresses at which this server accepts joining servers and workers.
//!
//! K3s listens on all addresses, so operators name it by a Tailscale address, by the virtual
//! address of kube-vip, or by the Ethernet port of a board that is the cluster's router. The peer
//! port listens only on `node-ip`. It therefore also accepts joins at those addresses while the
//! host has them. Raft traffic stays on `node-ip`, as etcd's does.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;

use crate::server::host::address;
use k3s_server_base::env::Env;
use k3s_server_settings::config::{Config, Interfaces, address_of_interface, is_lan_interface};

/// K3s brings Tailscale up after the datastore has started, and a virtual address moves.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The settings that name an address under which other boards know this server.
const PUBLISHED_KEYS: [&str; 3] = ["node-external-ip", "advertise-address", "tls-san"];

/// The maximum number of additional addresses.
const SLOTS: usize = 8;

/// Returns the additional addresses that this host has now, the most important first. With
/// `is_detected`, the operator has not chosen an address, and the host's other private ones count.
fn select(interfaces: &Interfaces, published: &[IpAddr], is_detected: bool) -> Vec<IpAddr> {
    let mut selected = Vec::from_iter(address_of_interface(interfaces, "tailscale0"));

    for address in published {
        if interfaces.values().any(|present| present.contains(address)) {
            selected.push(*address);
        }
    }

    for (name, addresses) in interfaces {
        if is_detected && is_lan_interface(name) {
            selected.extend(
                addresses.iter().filter(|it| matches!(it, IpAddr::V4(ip) if ip.is_private())),
            );
        }
    }

    selected
}

/// Gives each wanted address a slot. An address keeps its slot, so its listener stays open.
fn assign(slots: &mut [Option<IpAddr>], wanted: &[IpAddr]) {
    slots.iter_mut().for_each(|slot| *slot = slot.filter(|address| wanted.contains(address)));
    for address in wanted {
        if !slots.contains(&Some(*address))
            && let Some(free) = slots.iter_mut().find(|slot| slot.is_none())
        {
            *free = Some(*address);
        }
    }
}

/// Follows the addresses until the receivers are dropped.
pub(super) fn follow(
    config: &Config,
    env: &Env,
    interfaces: fn() -> Interfaces,
    cluster_address: watch::Receiver<Option<IpAddr>>,
) -> [watch::Receiver<Option<IpAddr>>; SLOTS] {
    let published: Vec<IpAddr> = PUBLISHED_KEYS
        .iter()
        .flat_map(|key| config.texts(key))
        .filter_map(|text| text.parse().ok())
        .collect();
    let is_detected = address::is_found(config);
    let mut always_served = config.node_ips.clone();
    always_served.extend(config.cluster_address.map(IpAddr::from));

    let senders = [(); SLOTS].map(|()| watch::Sender::new(None));
    let receivers = senders.each_ref().map(watch::Sender::subscribe);
    let clock = env.clock.clone();

    tokio::spawn(async move {
        let mut slots = [None; SLOTS];
        while !senders[0].is_closed() {
            let served: Vec<_> =
                always_served.iter().copied().chain(*cluster_address.borrow()).collect();
            let mut wanted = select(&interfaces(), &published, is_detected);
            wanted.retain(|address| !served.contains(address) && !address.is_loopback());

            assign(&mut slots, &wanted);
            for (sender, address) in senders.iter().zip(slots) {
                if *sender.borrow() != address {
                    sender.send_replace(address);
                }
            }

            clock.sleep(POLL_INTERVAL).await;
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
        let published = [public, virtual_ip];
        assert!(select(&interfaces, &published, false).is_empty());

        interfaces.insert("tailscale0".to_owned(), vec![tailscale]);
        interfaces.insert("eth0".to_owned(), vec![lan, virtual_ip]);
        assert_eq!(select(&interfaces, &published, false), [tailscale, virtual_ip]);
        assert_eq!(select(&interfaces, &[], false), [tailscale]);
    }

    #[test]
    fn router_without_node_ip_is_joined_at_its_private_addresses() {
        let interfaces = [("eth0", "10.9.0.1"), ("cni0", "10.42.0.1"), ("wlan0", "203.0.113.7")];
        let interfaces = interfaces.map(|(name, ip)| (name.to_owned(), vec![ip.parse().unwrap()]));
        assert_eq!(select(&interfaces.into(), &[], true), [IpAddr::from([10, 9, 0, 1])]);
    }

    #[test]
    fn address_keeps_its_slot_when_another_one_goes() {
        let [a, b, c] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut slots = [None; 2];
        assign(&mut slots, &[a, a, b, c]);
        assert_eq!(slots, [Some(a), Some(b)]);
        assign(&mut slots, &[b, c]);
        assert_eq!(slots, [Some(c), Some(b)]);
    }
}
