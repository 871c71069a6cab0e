//! Tells the kind of a network interface from its name.

use k3s_server_settings::config::is_lan_interface;

pub(super) fn is_wireless(interface: &str) -> bool {
    // The kernel and udev both give every Wi-Fi interface this prefix.
    interface.starts_with("wl")
}

/// Returns whether an interface is a wired port, or a bridge, a bond or a VLAN.
pub(super) fn is_cable(interface: &str) -> bool {
    const OTHER_PREFIXES: [&str; 4] = ["lan", "team", "vlan", "vmbr"];

    (is_lan_interface(interface) && !is_wireless(interface))
        || OTHER_PREFIXES.iter().any(|prefix| interface.starts_with(prefix))
}
