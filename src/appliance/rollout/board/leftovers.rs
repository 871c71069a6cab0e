//! Tracks the interfaces, firewall rules and containers that K3s has set up in this boot, to find
//! the changed settings for which the board must reboot.
//!
//! The record is below `/run`, so only a reboot ends it. It follows the starts of K3s, and so does
//! not depend on whether a command or an edit by hand has made the change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use k3s_server_base::env::small_file;
use k3s_server_base::run_dir;
use k3s_server_k3s::credentials::read_below;
use k3s_server_k3s::shared_settings::shared_values::{K3sStart, Leftovers, leftover_digest};
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{ChangeNeeds, Config};
use k3s_server_settings::critical_flags::Flag;

const FILE: &str = "leftovers.json";

/// The state that K3s has set up on this board since the boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct BootRecord {
    /// The state that the latest settings call for.
    wanted: Leftovers,
    /// The digests of each key's states with which K3s has been ready.
    set_up: BTreeMap<String, BTreeSet<String>>,
    is_k3s_ready: bool,
}

impl BootRecord {
    fn path() -> Option<PathBuf> {
        Some(run_dir::own()?.join(FILE))
    }

    fn load() -> Self {
        Self::path().and_then(|path| small_file::read_json(&path)).unwrap_or_default()
    }

    fn update(change: impl FnOnce(&mut Self)) -> Self {
        let before = Self::load();
        let mut record = before.clone();
        change(&mut record);

        if record != before
            && let Some(path) = Self::path()
            && let Err(error) = small_file::publish_json(&path, Some(&record), 0o600)
        {
            tracing::debug!(%error, "cannot write {FILE}");
        }
        record
    }

    fn observe(&mut self, wanted: Leftovers, is_k3s_ready: bool) {
        self.wanted.extend(wanted);
        self.is_k3s_ready = is_k3s_ready;

        // Settings with which K3s has only exited are taken to have set up nothing.
        if is_k3s_ready {
            for (key, digest) in &self.wanted {
                self.set_up.entry(key.clone()).or_default().extend(digest.clone());
            }
        }
    }

    fn keys_that_need_a_reboot(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for (key, digests) in &self.set_up {
            let wanted = self.wanted.get(key).and_then(Option::as_ref);
            if digests.iter().any(|digest| Some(digest) != wanted) {
                keys.push(key.clone());
            }
        }
        keys
    }
}

/// Records the latest start of K3s, and returns the keys for which this board must reboot.
pub(crate) fn observe(config: &Config, is_k3s_ready: bool) -> Vec<String> {
    let start = run_dir::of_handover().and_then(|directory| K3sStart::read(&directory));
    let Some(started) = start.and_then(|start| start.leftovers) else { return Vec::new() };

    let mut wanted = Leftovers::new();
    for key in KEYS.iter().filter(|key| matches!(key.needs, ChangeNeeds::Reboot(_))) {
        // A worker's K3s fetches the critical flags from a server.
        if key.critical && config.boolean("agent") {
            continue;
        }
        let digest = started.get(key.name).cloned().unwrap_or_else(|| leftover_digest(key, &[]));
        wanted.insert(key.name.to_owned(), digest);
    }

    BootRecord::update(|record| record.observe(wanted, is_k3s_ready)).keys_that_need_a_reboot()
}

/// Returns whether the daemon has found settings for which this board must reboot. Runs as root.
pub(super) fn is_reboot_needed() -> bool {
    let file = read_below(Path::new(run_dir::DAEMON), &[FILE]).unwrap_or_default();
    let record: BootRecord = serde_json::from_slice(&file).unwrap_or_default();
    !record.keys_that_need_a_reboot().is_empty()
}

/// Returns the state for the critical flags that this server's K3s serves to workers.
pub(crate) fn for_workers() -> Leftovers {
    let record = BootRecord::load();
    if !record.is_k3s_ready {
        return Leftovers::new();
    }
    record.wanted.into_iter().filter(|(key, _)| Flag::of_name(key).is_some()).collect()
}

/// Records on a worker what a server has returned from [`for_workers`].
pub(crate) fn receive_from_server(wanted: &Leftovers) {
    BootRecord::update(|record| record.wanted.extend(wanted.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_settings::config::keys::find;

    fn wanted(key: &str, value: &str) -> Leftovers {
        [(key.to_owned(), leftover_digest(find(key).unwrap(), &[value.to_owned()]))].into()
    }

    #[test]
    fn reboot_is_needed_if_an_earlier_start_has_left_something_behind() {
        for (key, values, needs_reboot) in [
            ("flannel-backend", &["", "vxlan"][..], false),
            ("flannel-backend", &["vxlan", "wireguard-native"], true),
            ("flannel-backend", &["vxlan", "host-gw", "vxlan"], true),
            ("disable-kube-proxy", &["false", "true"], true),
            ("disable-kube-proxy", &["true", "false"], false),
            ("disable-network-policy", &["", "true", "false"], false),
            ("flannel-ipv6-masq", &["true", ""], true),
            ("kube-proxy-arg", &["", "v=2"], false),
            ("kube-proxy-arg", &["proxy-mode=ipvs", "v=2"], true),
            ("vpn-auth", &["joinKey=a", "joinKey=b"], false),
        ] {
            let mut record = BootRecord::default();
            for value in values {
                record.observe(wanted(key, value), true);
            }

            assert_eq!(record.keys_that_need_a_reboot() == [key], needs_reboot, "{key} {values:?}");
        }
    }

    #[test]
    fn reverted_value_with_which_k3s_never_ran_needs_no_reboot() {
        let mut record = BootRecord::default();

        for (value, is_ready) in [("vxlan", true), ("host-gw", false), ("vxlan", true)] {
            record.observe(wanted("flannel-backend", value), is_ready);
        }

        assert!(record.keys_that_need_a_reboot().is_empty());
    }
}
