//! Decides on which interface a board without `node-ip` and `flannel-iface` belongs.
//!
//! The board takes the first of these that works:
//!
//! 1. An interface in the recorded subnet.
//! 2. The interface with the recorded name, as after a new router.
//! 3. The interface with the best default route. This never replaces a record.
//!
//! In each case, Wi-Fi gives way to another interface in its own subnet.

use super::interface_kind::is_wireless;
use super::record::Record;
use super::subnet::Subnet;

/// An interface that has a carrier, an address and a default route.
pub(super) struct WorkingInterface<'a> {
    pub(super) name: &'a str,
    pub(super) subnets: Vec<Subnet>,
}

/// Returns the interface on which the board belongs. `working` begins with the best route.
pub(super) fn choose<'a>(
    working: &[WorkingInterface<'a>],
    record: Option<&Record>,
) -> Option<&'a str> {
    let recorded = record.and_then(|record| by_record(working, record));
    recorded.or_else(|| Some(prefer_cable(working, working.first()?)))
}

/// Returns the interface to which the record leads, if one works.
pub(super) fn by_record<'a>(working: &[WorkingInterface<'a>], record: &Record) -> Option<&'a str> {
    let mut in_subnet = working
        .iter()
        .filter(|interface| interface.subnets.iter().any(|it| it.is_same_as(record.subnet)));

    // The address comes before the name, because two ports can swap their names at a boot.
    let found = (in_subnet.clone().find(|it| it.subnets.contains(&record.subnet)))
        .or_else(|| in_subnet.clone().find(|it| it.name == record.interface))
        .or_else(|| in_subnet.next())
        .or_else(|| working.iter().find(|it| it.name == record.interface))?;
    Some(prefer_cable(working, found))
}

/// Returns the name of `chosen`, or of a cable in its subnet if `chosen` is Wi-Fi. A cable may have
/// any name, so every other interface counts as one.
fn prefer_cable<'a>(working: &[WorkingInterface<'a>], chosen: &WorkingInterface<'a>) -> &'a str {
    if !is_wireless(chosen.name) {
        return chosen.name;
    }

    let is_beside = |other: &Subnet| chosen.subnets.iter().any(|it| it.contains(other.address));
    let mut cables = working.iter().filter(|it| !is_wireless(it.name));
    cables.find(|cable| cable.subnets.iter().any(is_beside)).unwrap_or(chosen).name
}
