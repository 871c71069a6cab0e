//! Checks the choice of the interface in generated histories. Interfaces appear, disappear, are
//! renamed, lose their carrier, and get other addresses and routes, and the board reboots.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k3s_server_base::testkit::Random;

use super::{HostAddress, HostLink, HostNetwork, IpFamily, UsedInterfaces};

const SEED: u64 = 1;
const HISTORIES: usize = 500;
const EVENTS: usize = 16;

/// The subnets are `10.N.0.0/24`. VPNs have their own, and the other interfaces share these.
const SHARED_SUBNETS: [u8; 4] = [0, 1, 2, 3];
const VPN_SUBNET: u8 = 8;
/// A subnet that only the checks use, so that the board has never seen it.
const UNSEEN_SUBNET: u8 = 9;
/// A subnet in which a server does not reach its cluster, which then keeps its previous address.
const ISOLATED_SUBNET: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Medium {
    Cable,
    Vlan,
    Wifi,
    Vpn,
}

const NAMES: [(&str, Medium); 10] = [
    ("eth0", Medium::Cable),
    ("eth1", Medium::Cable),
    ("end0", Medium::Cable),
    ("br0", Medium::Cable),
    ("bond0", Medium::Cable),
    ("eth0.7", Medium::Vlan),
    ("vlan8", Medium::Vlan),
    ("wlan0", Medium::Wifi),
    ("wlp1s0", Medium::Wifi),
    ("tun0", Medium::Vpn),
];

/// An interface with an address and a default route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Interface {
    name: &'static str,
    medium: Medium,
    subnet: u8,
    host: u8,
    has_carrier: bool,
}

impl Interface {
    fn ip(self) -> IpAddr {
        IpAddr::from([10, self.subnet, 0, self.host])
    }

    fn is_wired(self) -> bool {
        matches!(self.medium, Medium::Cable | Medium::Vlan)
    }
}

#[derive(Clone, Debug, Default)]
struct Board {
    is_worker: bool,
    /// The interfaces, with the best route first.
    interfaces: Vec<Interface>,
    record: UsedInterfaces,
    address: Option<IpAddr>,
    /// The interface as it was when the cluster last accepted the board's address.
    accepted: Option<Interface>,
    /// Whether the address has been recorded since the last start.
    is_recorded: bool,
    /// The last byte of the newest address.
    last_host: u8,
}

impl Board {
    fn network(&self) -> HostNetwork {
        let mut network = HostNetwork { interfaces: self.record.clone(), ..HostNetwork::default() };
        for interface in &self.interfaces {
            let name = interface.name.to_owned();
            network.routes.push((name.clone(), IpFamily::V4));
            network.links.push(HostLink { name: name.clone(), has_carrier: interface.has_carrier });
            network.addresses.push(HostAddress {
                interface: name,
                ip: interface.ip(),
                prefix: 24,
                has_carrier: interface.has_carrier,
                is_wireless: interface.medium == Medium::Wifi,
                is_short_lived: false,
            });
        }
        network
    }

    fn position(&self) -> Option<usize> {
        self.interfaces.iter().position(|it| Some(it.ip()) == self.address)
    }

    /// Returns the interface of the board's address, if it has a carrier.
    fn own(&self) -> Option<Interface> {
        Some(self.interfaces[self.position()?]).filter(|it| it.has_carrier)
    }

    /// Returns the working cables and VLANs that have a better route than the board's interface.
    fn better_cables(&self) -> Vec<Interface> {
        let better = &self.interfaces[..self.position().unwrap_or_default()];
        better.iter().copied().filter(|it| it.is_wired() && it.has_carrier).collect()
    }

    fn is_accepted(&self) -> bool {
        self.own().is_some_and(|own| self.accepted.is_some_and(|it| it.ip() == own.ip()))
    }

    /// Does what the daemon does while it runs.
    fn follow(&mut self) {
        self.record_use();

        let network = self.network();
        let has_address = self.position().is_some();
        if has_address && self.address.is_some_and(|ip| !network.is_superseded("", ip)) {
            return;
        }

        let found = network.choose("", self.address);
        if found.is_some() && found != self.address {
            self.start_at(found);
        }
    }

    /// Only a server knows its previous address after a boot.
    fn reboot(&mut self) {
        let previous = if self.is_worker { None } else { self.accepted.map(Interface::ip) };
        self.start_at(self.network().choose("", previous));
    }

    fn start_at(&mut self, address: Option<IpAddr>) {
        self.address = address;
        self.is_recorded = false;
        self.record_use();
    }

    /// Records the address once it has a carrier and, on a server, the cluster lists it.
    fn record_use(&mut self) {
        let Some(own) = self.own() else { return };
        if self.is_recorded {
            return;
        }

        if self.is_worker || self.accepted.is_none() || own.subnet != ISOLATED_SUBNET {
            self.record = self.network().interfaces_after_use_of(own.ip()).unwrap();
            self.accepted = Some(own);
            self.is_recorded = true;
        }
    }

    /// Returns a copy of the board that has followed a change of its interfaces.
    fn after(&self, change: impl FnOnce(&mut Vec<Interface>)) -> Self {
        let mut board = self.clone();
        change(&mut board.interfaces);
        board.follow();
        board
    }

    fn new_interface(&mut self, name: &'static str, medium: Medium, subnet: u8) -> Interface {
        self.last_host += 1;
        Interface { name, medium, subnet, host: self.last_host, has_carrier: true }
    }

    /// Changes the interface with a random name, or adds it.
    fn change_at_random(&mut self, random: &mut Random) {
        let (name, medium) = *random.pick(&NAMES);
        let subnet = if medium == Medium::Vpn { VPN_SUBNET } else { *random.pick(&SHARED_SUBNETS) };
        let new = self.new_interface(name, medium, subnet);
        let interfaces = &mut self.interfaces;

        if interfaces.iter().all(|it| it.name != name) && interfaces.len() < 4 {
            let same_medium = interfaces.iter().position(|it| it.medium == medium);
            match same_medium {
                // A new name, or a bridge or a bond that takes over the address.
                Some(position) if random.one_in(3) => interfaces[position].name = name,
                _ => interfaces.insert(random.index(interfaces.len() + 1), new),
            }
            return;
        }

        let position = random.index(interfaces.len());
        let mut changed = interfaces.remove(position);
        match random.below(6) {
            0 => {
                changed.has_carrier = !changed.has_carrier;
                interfaces.insert(position, changed);
            }
            1 if changed.medium != Medium::Vpn => {
                changed.subnet = *random.pick(&SHARED_SUBNETS);
                changed.host = new.host;
                interfaces.insert(position, changed);
            }
            2 => interfaces.insert(random.index(interfaces.len() + 1), changed),
            _ => {}
        }
    }
}

/// A rule, and a check that it holds for a board before and after an event.
type Property = (&'static str, fn(&Board, &Board) -> bool);

const PROPERTIES: [Property; 10] = [
    ("no move passes over a cable with a better route", no_move_passes_over_a_cable),
    ("Wi-Fi and VPNs give way to a cable with a better route", gives_way_to_a_better_cable),
    ("Wi-Fi gives way to a cable in its subnet", gives_way_to_a_cable_in_its_subnet),
    ("a board returns to its cable's network after an outage", returns_to_its_cable),
    ("a new VPN or Wi-Fi moves no board", stays_beside_a_new_vpn_or_wifi),
    ("a new cable in another subnet moves no board from its cable", stays_beside_a_new_cable),
    ("a renamed cable keeps the board, also after a reboot", stays_on_a_renamed_cable),
    ("the loss of a carrier alone moves no board", stays_without_a_carrier),
    ("a board comes to rest after every event", comes_to_rest),
    ("after a reboot, the datastore and K3s have the previous address", reboot_changes_nothing),
];

fn no_move_passes_over_a_cable(before: &Board, board: &Board) -> bool {
    let Some(own) = board.own() else { return true };
    let is_previous_cable = own.is_wired()
        && before.accepted.is_some_and(|it| it.name == own.name || it.subnet == own.subnet);
    if board.address == before.address || is_previous_cable {
        return true;
    }

    let leaves_vlan =
        |better: &Interface| better.medium == Medium::Vlan && own.medium == Medium::Cable;
    board.better_cables().iter().all(leaves_vlan)
}

fn gives_way_to_a_better_cable(_: &Board, board: &Board) -> bool {
    board.own().is_none_or(Interface::is_wired) || board.better_cables().is_empty()
}

fn gives_way_to_a_cable_in_its_subnet(_: &Board, board: &Board) -> bool {
    let Some(own) = board.own() else { return true };
    let mut cables = board.interfaces.iter().filter(|it| it.is_wired() && it.has_carrier);
    own.medium != Medium::Wifi || cables.all(|cable| cable.subnet != own.subnet)
}

fn returns_to_its_cable(_: &Board, board: &Board) -> bool {
    let Some(own) = board.own() else { return true };
    // A board that began on Wi-Fi prefers it, as long as its route is better.
    let began_on_wifi = board.record.used.first().is_some_and(|name| name.starts_with("wl"));
    let has_rival =
        if began_on_wifi { board.position() != Some(0) } else { !board.better_cables().is_empty() };
    if own.medium != Medium::Cable || has_rival || board.accepted != Some(own) {
        return true;
    }

    let during_outage = board.after(|interfaces| interfaces.retain(|it| *it != own));
    let afterwards = during_outage.after(|interfaces| interfaces.clone_from(&board.interfaces));
    afterwards.own().is_some_and(|it| it.is_wired() && it.subnet == own.subnet)
}

/// Returns whether the board stays beside a new interface that has the best route.
fn stays_beside(board: &Board, name: &'static str, medium: Medium) -> bool {
    let new = board.clone().new_interface(name, medium, UNSEEN_SUBNET);
    let mut board_with_new = board.after(|interfaces| interfaces.insert(0, new));
    let address_before_reboot = board_with_new.address;
    board_with_new.reboot();

    address_before_reboot == board.address
        && (!board.is_accepted() || board_with_new.address != Some(new.ip()))
}

fn stays_beside_a_new_vpn_or_wifi(_: &Board, board: &Board) -> bool {
    board.own().is_none()
        || (stays_beside(board, "wg0", Medium::Vpn) && stays_beside(board, "wlan9", Medium::Wifi))
}

fn stays_beside_a_new_cable(_: &Board, board: &Board) -> bool {
    let is_on_cable = board.own().is_some_and(Interface::is_wired);
    !is_on_cable || !board.is_accepted() || stays_beside(board, "usb0", Medium::Cable)
}

fn stays_on_a_renamed_cable(_: &Board, board: &Board) -> bool {
    let Some(own) = board.own() else { return true };
    let is_alone_in_subnet =
        board.interfaces.iter().all(|it| *it == own || it.subnet != own.subnet);
    if own.medium != Medium::Cable || board.accepted != Some(own) || !is_alone_in_subnet {
        return true;
    }

    let position = board.position().unwrap();
    let mut renamed = board.after(|interfaces| interfaces[position].name = "enx02");
    let address_before_reboot = renamed.address;
    renamed.reboot();
    address_before_reboot == board.address && renamed.address == board.address
}

fn stays_without_a_carrier(_: &Board, board: &Board) -> bool {
    let Some(position) = board.position() else { return true };
    let unplugged = board.after(|interfaces| interfaces[position].has_carrier = false);
    !board.is_accepted() || unplugged.address == board.address
}

fn comes_to_rest(_: &Board, board: &Board) -> bool {
    board.after(|_| ()).address == board.address
}

fn reboot_changes_nothing(_: &Board, board: &Board) -> bool {
    if board.own().is_none() || board.accepted != board.own() {
        return true;
    }

    let mut rebooted = board.clone();
    rebooted.reboot();
    let of_k3s = rebooted.network().choose("", None);
    rebooted.address == board.address && of_k3s == board.address
}

fn describe(board: &Board) -> String {
    let mut line = String::new();
    for interface in &board.interfaces {
        let carrier = if interface.has_carrier { "" } else { " without carrier" };
        line += &format!("{} {}{carrier}, ", interface.name, interface.ip());
    }
    format!("{line}the board has {:?}", board.address)
}

#[test]
fn every_rule_holds_after_every_event_of_generated_histories() {
    let mut random = Random::new(SEED);
    let mut shortest_failures = BTreeMap::<&str, Vec<String>>::new();
    let mut moves = 0;

    for _ in 0..HISTORIES {
        let mut board = Board { is_worker: random.one_in(3), ..Board::default() };
        let mut history = vec![format!("is a worker: {}", board.is_worker)];

        for _ in 0..EVENTS {
            let before = board.clone();
            board.change_at_random(&mut random);
            if random.one_in(4) {
                history.push("reboot".to_owned());
                board.reboot();
            } else {
                board.follow();
            }
            // A move updates the record, after which another known interface may come first.
            board.follow();
            history.push(describe(&board));
            moves += usize::from(board.address != before.address);

            for (rule, holds) in PROPERTIES {
                let is_shortest =
                    shortest_failures.get(rule).is_none_or(|it| history.len() < it.len());
                if is_shortest && !holds(&before, &board) {
                    shortest_failures.insert(rule, history.clone());
                }
            }
        }
    }

    assert!(shortest_failures.is_empty(), "{shortest_failures:#?}");
    assert!(moves > HISTORIES * 2, "the histories have only {moves} moves");
}
