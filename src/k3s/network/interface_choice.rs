//! Decides on which interface a board without `node-ip` and `flannel-iface` belongs.
//!
//! The board takes the first interface in its record that works, and passes over no cable that has
//! a better route. There are two exceptions, in which a move would leave the cluster's network:
//!
//! - The board stays on its cable beside a cable that it has never used.
//! - A VLAN does not keep the board from a cable that is back in its previous subnet.
//!
//! `history_tests.rs` states the consequences as properties.

use std::cmp::Reverse;

use super::interface_kind::{is_cable, is_vlan, is_wireless};
use super::subnet::Subnet;
use super::used_interfaces::UsedInterfaces;

/// An interface that has a carrier, an address and a default route.
pub(super) struct WorkingInterface<'a> {
    pub(super) name: &'a str,
    pub(super) subnets: Vec<Subnet>,
}

/// The inputs of the decision.
pub(super) struct InterfaceChoice<'a> {
    /// The working interfaces, with the best route first.
    pub(super) working: Vec<WorkingInterface<'a>>,
    pub(super) record: &'a UsedInterfaces,
    /// The interface of the address that the caller has used so far.
    pub(super) in_use: Option<&'a str>,
}

impl<'a> InterfaceChoice<'a> {
    /// Returns the interface on which the board belongs, or `None` if it knows none that works.
    pub(super) fn home(&self) -> Option<&'a str> {
        let remembered = self.record.names().flat_map(|name| self.successors(name));
        let known: Vec<_> = remembered.chain(self.working_in_use()).collect();
        if known.is_empty() {
            return None;
        }

        let first_allowed = known.into_iter().find(|name| !self.passes_over_cable(name));
        first_allowed.or_else(|| self.names().find(|name| is_cable(name)))
    }

    /// Returns the working interfaces that stand for a remembered one, best first: those in its
    /// subnet, or else the one with its name. A cable may have been renamed, put into a bridge, or
    /// moved to another port, and its previous port may now be in another network.
    fn successors(&self, remembered: &str) -> Vec<&'a str> {
        let mut in_subnet: Vec<_> = self
            .names()
            .filter(|name| is_wireless(remembered) || !is_wireless(name))
            .filter(|name| self.is_in_subnet_of(name, remembered))
            .collect();
        if in_subnet.is_empty() {
            return self.names().filter(|name| *name == remembered).collect();
        }

        // The last cable is recognized by its address, because another one may have its name now.
        let holder = self.holder_of_last_address();
        let is_last_cable =
            is_cable(remembered) && self.record.current.as_deref() == Some(remembered);
        in_subnet.sort_by_key(|name| {
            let has_name = *name == remembered;
            let has_address = holder == Some(*name);
            Reverse(if is_last_cable { [has_address, has_name] } else { [has_name, has_address] })
        });
        in_subnet
    }

    pub(super) fn successor(&self, remembered: &str) -> Option<&'a str> {
        self.successors(remembered).first().copied()
    }

    /// Returns whether a cable with a better route forbids the choice of `candidate`.
    fn passes_over_cable(&self, candidate: &str) -> bool {
        let better = self.names().take_while(|name| *name != candidate);

        for cable in better.filter(|name| is_cable(name)) {
            let stays_beside_new_cable =
                self.is_current_cable(candidate) && !self.is_remembered_cable(cable);
            if !stays_beside_new_cable && !self.is_return_from_vlan(cable, candidate) {
                return true;
            }
        }
        false
    }

    fn is_current_cable(&self, name: &str) -> bool {
        let recorded = self.record.current.as_deref().and_then(|current| self.successor(current));
        is_cable(name) && recorded.or_else(|| self.working_in_use()) == Some(name)
    }

    /// A cable that only release 0.9.0 has used does not count. Its subnet is unknown, so it may be
    /// in another network, and the upgrade must not move the board there.
    fn is_remembered_cable(&self, name: &str) -> bool {
        let used = self.record.subnets.keys().chain(&self.record.awaited);
        let mut cables = used.filter(|remembered| is_cable(remembered));
        cables.any(|remembered| self.successor(remembered) == Some(name))
    }

    /// Returns whether `from` is a VLAN, and `to` a cable in another, remembered subnet.
    fn is_return_from_vlan(&self, from: &str, to: &str) -> bool {
        if !is_vlan(from) || is_vlan(to) || !is_cable(to) {
            return false;
        }
        // Release 0.9.0 recorded no subnets.
        if self.record.used.iter().any(|name| name == to) && !self.record.subnets.contains_key(to) {
            return true;
        }

        self.record
            .names()
            .filter(|remembered| !is_vlan(remembered))
            .filter(|remembered| !self.is_in_subnet_of(from, remembered))
            .any(|remembered| self.is_in_subnet_of(to, remembered))
    }

    /// Returns whether an interface is in the subnet in which the board has last used `remembered`.
    fn is_in_subnet_of(&self, name: &str, remembered: &str) -> bool {
        let Some(recorded) = self.record.subnets.get(remembered) else { return false };
        let Some(interface) = self.working.iter().find(|it| it.name == name) else { return false };
        interface.subnets.iter().any(|subnet| subnet.is_same_as(*recorded))
    }

    fn holder_of_last_address(&self) -> Option<&'a str> {
        let last = self.record.last_address()?;
        let mut all = self.working.iter();
        let holder = all.find(|interface| interface.subnets.iter().any(|it| it.address == last))?;
        Some(holder.name)
    }

    fn working_in_use(&self) -> Option<&'a str> {
        self.names().find(|name| self.in_use == Some(*name))
    }

    fn names(&self) -> impl Iterator<Item = &'a str> {
        self.working.iter().map(|interface| interface.name)
    }
}
