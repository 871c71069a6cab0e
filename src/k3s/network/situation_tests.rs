//! Checks the choice of the interface in every situation of up to three interfaces, and in the
//! histories that homes have.

use std::net::IpAddr;

use super::tests::{link, network};
use super::{HostNetwork, Record, StoredRecord, Subnet};

const CABLE: &str = "eth0 10.0.0.5/24";
const WIFI: &str = "wlan0 10.0.0.6/24";
const ADAPTER: &str = "eth1 10.0.0.7/24";
const BRIDGE: &str = "br0 10.0.0.5/24";
const GUESTS: &str = "wlan0 10.5.0.6/24";
const SECOND_CABLE: &str = "eth1 10.6.0.5/24";
const VLAN: &str = "eth0.7 10.7.0.5/24";
const VPN: &str = "tun0 10.8.0.5/24";

/// A board with a running daemon, whose cluster lists every address.
#[derive(Clone, Debug, Default, PartialEq)]
struct Board {
    stored: StoredRecord,
    address: Option<IpAddr>,
}

impl Board {
    /// Returns a network with addresses in the order of their routes. `eth0` is always plugged in.
    fn network(&self, lines: &[&str]) -> HostNetwork {
        let routes: Vec<_> = lines.iter().filter_map(|line| line.split(' ').next()).collect();
        let links = vec![link("eth0", true)];
        HostNetwork { links, stored: self.stored.clone(), ..network(&routes, lines) }
    }

    /// Follows a change of the network for a minute, and returns the place of the board's address.
    fn follow(&mut self, lines: &[&str]) -> Record {
        let now = self.network(lines);
        let stays = |ip| now.record_of(ip).is_some() && !now.is_superseded("", ip);
        if !self.address.is_some_and(stays) {
            self.address = now.choose("", self.address);
        }

        let address = self.address.unwrap();
        if let Some(next) = now.record_after_use_of(address)
            && !now.should_await_cable(&next)
        {
            self.stored = StoredRecord::Found(next);
        }
        now.record_of(address).unwrap()
    }

    /// Returns the board after a boot, at which a worker does not know its previous address.
    fn rebooted(&self) -> Self {
        Self { stored: self.stored.clone(), address: None }
    }

    fn record(&self) -> Option<&Record> {
        let StoredRecord::Found(record) = &self.stored else { return None };
        Some(record)
    }
}

/// Returns the interfaces that a new board uses in a sequence of states of its network.
fn interfaces_in_use(states: &[&[&str]]) -> String {
    let mut board = Board::default();
    let names: Vec<_> = states.iter().map(|lines| board.follow(lines).interface).collect();
    names.join(" ")
}

const NAMES: [&str; 6] = ["eth0", "eth1", "br0", "eth0.7", "wlan0", "tun0"];
const SUBNETS: [u8; 3] = [0, 1, 2];

/// Returns every ordered list of one to three interfaces. Each name has its own host number.
fn all_lists() -> Vec<Vec<String>> {
    let mut lists = vec![Vec::<String>::new()];
    for length in 0..3 {
        for shorter in lists.clone().into_iter().filter(|list| list.len() == length) {
            for (host, name) in (1..).zip(NAMES) {
                if shorter.iter().any(|line| line.split(' ').next() == Some(name)) {
                    continue;
                }
                for subnet in SUBNETS {
                    let line = format!("{name} 10.{subnet}.0.{host}/24");
                    lists.push([shorter.clone(), vec![line]].concat());
                }
            }
        }
    }
    lists.split_off(1)
}

fn all_records() -> Vec<StoredRecord> {
    let mut records = vec![StoredRecord::Missing];
    for (host, name) in (1..).zip(NAMES) {
        for number in SUBNETS {
            let subnet = Subnet { address: [10, number, 0, host].into(), prefix: 24 };
            records.push(StoredRecord::Found(Record { interface: name.to_owned(), subnet }));
        }
    }
    records
}

/// Returns the board after it has followed the network for longer than it waits for a cable.
fn settled(mut board: Board, lines: &[&str]) -> Board {
    board.follow(lines);
    if let Some(next) = board.network(lines).record_after_use_of(board.address.unwrap()) {
        board.stored = StoredRecord::Found(next);
    }
    board
}

fn assert_properties(before: &Board, lines: &[&str]) {
    let after = settled(before.clone(), lines);
    let address = after.address.unwrap();

    // A second decision, and so a reboot, changes nothing.
    assert_eq!(settled(after.clone(), lines), after, "{before:?} {lines:?}");
    assert_eq!(settled(after.rebooted(), lines), after, "{before:?} {lines:?}");

    let next = after.record().unwrap();
    let Some(record) = before.record() else { return };
    let interfaces = before.network(lines).addresses;

    // If an interface is in the recorded subnet, the board is in that subnet.
    let has_subnet = interfaces.iter().any(|it| record.subnet.contains(it.ip));
    assert_eq!(record.subnet.contains(address), has_subnet, "{before:?} {lines:?}");

    // While the record leads to an interface, the order of the routes does not change the subnet.
    // `all_lists` has every order, and each must agree with the sorted one.
    let named = interfaces.iter().find(|it| it.interface == record.interface);
    if has_subnet || named.is_some() {
        let mut sorted = lines.to_vec();
        sorted.sort_unstable();
        let other = before.clone().follow(&sorted);
        assert!(other.subnet.contains(address), "{before:?} {lines:?}");
    }

    // The recorded subnet changes only to that of the recorded name.
    let is_of_name = named.is_some_and(|it| next.subnet.contains(it.ip));
    assert!(next.subnet.is_same_as(record.subnet) || is_of_name, "{before:?} {lines:?}");
}

#[test]
fn four_properties_hold_for_every_record_and_every_list_of_interfaces() {
    let lists = all_lists();
    let records = all_records();
    assert_eq!(lists.len() * records.len(), 67_032);

    for list in &lists {
        let lines: Vec<_> = list.iter().map(String::as_str).collect();
        // A running board is on the interface with the worst route, and a booting one on none.
        let running = Board::default().network(&lines).addresses.last().map(|it| it.ip);
        for stored in &records {
            for address in [None, running] {
                assert_properties(&Board { stored: stored.clone(), address }, &lines);
            }
        }
    }
}

#[test]
fn board_returns_to_the_interface_that_it_was_forced_to_leave_and_follows_no_new_one() {
    const OTHER_LEASE: &str = "eth0 10.0.0.9/24";
    let cases: [(&[&[&str]], &str); 18] = [
        (&[&[CABLE, GUESTS], &[GUESTS], &[CABLE, GUESTS]], "eth0 wlan0 eth0"),
        (&[&[CABLE, WIFI], &[WIFI], &[WIFI, CABLE]], "eth0 wlan0 eth0"),
        (&[&[CABLE, VLAN], &[VLAN], &[OTHER_LEASE, VLAN]], "eth0 eth0.7 eth0"),
        (&[&[CABLE], &[GUESTS, CABLE], &[GUESTS], &[GUESTS, CABLE]], "eth0 eth0 wlan0 eth0"),
        (&[&[CABLE], &[VPN, CABLE], &[VPN], &[VPN, CABLE]], "eth0 eth0 tun0 eth0"),
        (&[&[CABLE], &[VLAN], &[GUESTS], &[VLAN, GUESTS]], "eth0 eth0.7 wlan0 eth0.7"),
        // NetworkManager gives a cable that returns a worse metric.
        (&[&[CABLE, SECOND_CABLE], &[SECOND_CABLE], &[SECOND_CABLE, CABLE]], "eth0 eth1 eth0"),
        // DHCP on the cable is late at the first boot.
        (&[&[GUESTS], &[CABLE, GUESTS]], "wlan0 eth0"),
        (&[&[WIFI], &[WIFI, CABLE]], "wlan0 eth0"),
        (&[&[VLAN], &[CABLE, VLAN], &[VLAN], &[CABLE, VLAN]], "eth0.7 eth0 eth0.7 eth0"),
        (&[&[GUESTS], &[CABLE, GUESTS], &[VPN, CABLE, GUESTS]], "wlan0 eth0 eth0"),
        (&[&[VLAN], &[CABLE, VLAN], &[VPN, CABLE, VLAN]], "eth0.7 eth0 eth0"),
        (&[&[GUESTS], &[CABLE], &[CABLE, GUESTS]], "wlan0 eth0 eth0"),
        (&[&[WIFI], &[VPN, WIFI], &[CABLE, WIFI]], "wlan0 tun0 eth0"),
        // The owner prefers another interface to the cable.
        (&[&[VLAN], &[VLAN, CABLE]], "eth0.7 eth0.7"),
        (&[&[GUESTS, CABLE], &[CABLE], &[GUESTS, CABLE]], "wlan0 eth0 wlan0"),
        (&[&[GUESTS, CABLE], &[CABLE, GUESTS]], "wlan0 wlan0"),
        (&[&[CABLE], &[ADAPTER, CABLE]], "eth0 eth0"),
    ];
    for (states, expected) in cases {
        assert_eq!(interfaces_in_use(states), expected, "{states:?}");
    }
}

#[test]
fn board_follows_its_cable_to_another_interface() {
    const TAGGED: &str = "eth0.9 10.0.0.8/24";
    const DEVICES: &str = "eth0 10.6.0.5/24";
    const NEW_ROUTER: &str = "eth0 10.9.0.5/24";
    let cases: [(&[&[&str]], &str); 12] = [
        (&[&[CABLE, GUESTS], &[GUESTS], &[BRIDGE, GUESTS]], "eth0 wlan0 br0"),
        (&[&[CABLE, GUESTS], &[GUESTS], &["end0 10.9.0.5/24", GUESTS]], "eth0 wlan0 end0"),
        (&[&[CABLE, VLAN], &[VLAN], &[BRIDGE, VLAN]], "eth0 eth0.7 br0"),
        (&[&[CABLE], &[VLAN, CABLE], &[VLAN], &[VLAN, CABLE]], "eth0 eth0 eth0.7 eth0"),
        (&[&[CABLE], &[ADAPTER], &[ADAPTER, DEVICES]], "eth0 eth1 eth1"),
        (&[&[CABLE], &[ADAPTER], &[DEVICES, ADAPTER]], "eth0 eth1 eth1"),
        (&[&[CABLE], &[ADAPTER], &[DEVICES], &[ADAPTER, DEVICES]], "eth0 eth1 eth0 eth1"),
        (&[&[CABLE], &[TAGGED], &[DEVICES], &[TAGGED, DEVICES]], "eth0 eth0.9 eth0 eth0.9"),
        (&[&[WIFI], &[WIFI, ADAPTER]], "wlan0 eth1"),
        (&[&[CABLE], &[GUESTS, NEW_ROUTER], &[CABLE, "eth1 10.9.0.7/24"]], "eth0 eth0 eth1"),
        (&[&[CABLE, ADAPTER], &["eth0 10.0.0.7/24", "eth1 10.0.0.5/24"]], "eth0 eth1"),
        (&[&[CABLE], &[WIFI], &[WIFI, "uplink 10.0.0.5/24"]], "eth0 wlan0 uplink"),
    ];
    for (states, expected) in cases {
        assert_eq!(interfaces_in_use(states), expected, "{states:?}");
    }
}

#[test]
fn board_on_wifi_follows_neither_a_vpn_nor_a_cable_into_another_network() {
    let mut board = settled(Board::default(), &[WIFI]);
    for other in [VPN, SECOND_CABLE, "usb0 192.168.42.5/24"] {
        assert_eq!(board.follow(&[other, WIFI]).interface, "wlan0", "{other}");
    }
}

#[test]
fn interface_with_two_subnets_gives_the_address_in_the_recorded_one() {
    let mut board = settled(Board::default(), &[CABLE]).rebooted();
    board.follow(&[SECOND_CABLE, ADAPTER]);
    assert_eq!(board.address, Some([10, 0, 0, 7].into()));
}

#[test]
fn upgrade_or_a_damaged_record_moves_no_board() {
    let of_0_11_0 = r#"{"interface":"eth0","subnet":{"address":"10.0.0.5","prefix":24}}"#;
    let of_0_10_0 = r#"{"used":["eth1","eth0"],"awaited":["eth1"],"current":"eth0","subnets":{
        "eth0":{"address":"10.0.0.5","prefix":24},"eth1":{"address":"10.6.0.5","prefix":24}}}"#;
    let of_0_9_0 = r#"{"used":["eth1","eth0"],"awaited":[]}"#;
    let address = Some([10, 0, 0, 5].into());

    for file in [of_0_11_0, of_0_10_0, of_0_9_0, "", "[1]"] {
        for better in [SECOND_CABLE, ADAPTER, VLAN, GUESTS, VPN] {
            let mut board = Board { stored: StoredRecord::parse(file.as_bytes()), address };
            assert_eq!(board.follow(&[better, CABLE]).interface, "eth0", "{file} {better}");
            assert_eq!(board.rebooted().follow(&[better, CABLE]).interface, "eth0");
        }
    }

    for file in [of_0_11_0, of_0_10_0] {
        let mut booting = Board { stored: StoredRecord::parse(file.as_bytes()), address: None };
        assert_eq!(booting.follow(&[SECOND_CABLE, CABLE]).interface, "eth0", "{file}");
    }
}

#[test]
fn loss_of_a_carrier_or_a_route_alone_moves_no_board() {
    let own = [10, 0, 0, 5].into();
    let recorded = settled(Board::default(), &[CABLE]);
    let fallen_back = settled(Board::default(), &[VLAN]);

    for board in [recorded, fallen_back, Board::default()] {
        for other in [GUESTS, WIFI, ADAPTER, SECOND_CABLE] {
            let unplugged = board.network(&["eth0 10.0.0.5/24 unplugged", other]);
            let mut unrouted = board.network(&[CABLE, other]);
            unrouted.routes.retain(|(name, _)| name != "eth0");

            assert!(!unplugged.is_superseded("", own), "{board:?} {other}");
            assert!(!unrouted.is_superseded("", own), "{board:?} {other}");
        }
    }
}

#[test]
fn board_returns_from_a_dead_port_to_which_it_has_fallen_back() {
    let mut board = settled(Board::default(), &[WIFI]);
    assert_eq!(board.follow(&["eth0 10.0.0.5/24 unplugged"]).interface, "eth0");
    assert_eq!(board.follow(&["eth0 10.0.0.5/24 unplugged", WIFI]).interface, "wlan0");
}

#[test]
fn board_returns_from_wifi_that_has_lost_its_route() {
    let mut network = settled(Board::default(), &[CABLE]).network(&[CABLE, GUESTS]);
    network.routes.retain(|(name, _)| name == "eth0");

    assert!(network.may_have_choice());
    assert!(network.is_superseded("", [10, 5, 0, 6].into()));
}

#[test]
fn booting_board_waits_until_its_record_leads_to_an_interface() {
    let board = settled(Board::default(), &[CABLE]);
    for (line, expected) in [(SECOND_CABLE, true), (ADAPTER, false), ("eth0 10.9.0.5/24", false)] {
        let network = board.network(&[line]);
        assert_eq!(network.awaits_cable(network.addresses[0].ip), expected, "{line}");
    }
}
