//! The variables that configure flannel's VXLAN, which must be equal on all servers.
//!
//! They are part of `CriticalControlArgs` in K3s' `pkg/daemons/config/types.go`, but K3s compares
//! nothing on an external datastore. They are no keys, so they reach K3s through its own unit, and
//! the handover publishes them for the comparison. A worker takes the values of a server.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::service::effective::EffectiveConfig;
use k3s_server_base::env::small_file;

/// The variables and their defaults, from K3s' `pkg/agent/flannel/setup_linux.go`.
const DEFAULTS: [(&str, &str); 3] = [
    ("K3S_FLANNEL_VXLAN_DIRECT_ROUTING", "false"),
    ("K3S_FLANNEL_VXLAN_PORT", "8472"),
    ("K3S_FLANNEL_VXLAN_VNI", "1"),
];

/// The file in which K3s' installer and ours put the variables of a server.
pub const ENVIRONMENT_FILE: &str = "/etc/systemd/system/k3s.service.env";

/// The file in the handover's runtime directory. Only root can read K3s' environment file.
const FILE: &str = "vxlan";

/// The variables of one server that do not have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VxlanVariables(BTreeMap<String, String>);

impl VxlanVariables {
    /// Reads the variables of K3s' unit.
    pub fn of(k3s: &EffectiveConfig) -> Self {
        Self::from_values(|name| k3s.flannel_variable(name))
    }

    /// Collects the variables from a function that returns the value of each.
    pub fn from_values<'a>(value_of: impl Fn(&str) -> Option<&'a str>) -> Self {
        let mut changed = BTreeMap::new();
        for (name, default) in DEFAULTS {
            if let Some(value) = value_of(name)
                && !value.is_empty()
                && value != default
            {
                changed.insert(name.to_owned(), value.to_owned());
            }
        }
        Self(changed)
    }

    /// Returns `NAME=VALUE` for each variable in which `other` differs, with this server's value.
    pub fn assignments_against(&self, other: &Self) -> Vec<String> {
        let mut assignments = Vec::new();
        for (name, default) in DEFAULTS {
            let value = self.0.get(name);
            if value != other.0.get(name) {
                let value = value.map_or(default, String::as_str);
                assignments.push(format!("{name}={}", value.escape_debug()));
            }
        }
        assignments
    }

    /// Publishes the variables for the daemon.
    pub(crate) fn publish(&self, directory: &Path) -> io::Result<()> {
        small_file::publish_json(&directory.join(FILE), Some(self), 0o644)
    }

    /// Returns the variables at the last handover, or `None` if they are unknown.
    pub fn published(directory: &Path) -> Option<Self> {
        small_file::read_json(&directory.join(FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_port(port: &str) -> VxlanVariables {
        VxlanVariables::from_values(|name| name.ends_with("_PORT").then_some(port))
    }

    #[test]
    fn unset_variable_equals_its_default() {
        let unset = VxlanVariables::default();
        assert_eq!([with_port("8472"), with_port("")], [unset.clone(), unset.clone()]);

        assert_eq!(with_port("4789").assignments_against(&unset), ["K3S_FLANNEL_VXLAN_PORT=4789"]);
        assert_eq!(unset.assignments_against(&with_port("4789")), ["K3S_FLANNEL_VXLAN_PORT=8472"]);
    }
}
