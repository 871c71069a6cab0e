//! Chooses the timeouts after which Kubernetes gives up on a controller or a node, and records
//! which of them the datastore may shorten.
//!
//! K3s gets timeouts that outlast a pause of the SD cards. The datastore can distinguish a board
//! that is down from one that is waiting, and shortens the timeouts case by case: see
//! `node_failure` in the appliance package. Only root can read K3s' configuration, so the handover
//! publishes a [`LeasePolicy`] in its runtime directory.
//!
//! # Invariants
//!
//! - Arguments that depend on each other are added together or not at all. K3s would exit if the
//!   operator's lease were shorter than our renew deadline.
//! - The datastore never shortens a timeout that the operator has set.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use k3s_server_base::env::small_file;

/// The time for which a controller holds its lease after a renewal. Kubernetes' default is 15.
pub const LEASE_SECONDS: u64 = 45;

/// The time for which renewals may fail before K3s exits. It covers a pause of 25 s, the retry
/// period of 2 s, and some batched renewals. Kubernetes' default is 10s.
pub(super) const RENEW_DEADLINE: &str = "35s";

/// The time after which the controller manager considers an unresponsive node lost. It covers the
/// kubelet's report interval of 10 s, a pause of 25 s, and the kubelet's backoff of 7 s. The
/// default was 40s until 1.31.
const GRACE: &str = "50s";

const API_SERVER: &str = "kube-apiserver-arg";
const CONTROLLER_MANAGER: &str = "kube-controller-manager-arg";

/// The lease of the controller manager, in the namespace `kube-system`.
pub const CONTROLLER_MANAGER_LEASE: &str = "kube-controller-manager";

/// The components that terminate K3s when they lose their lease, each as the key of its arguments
/// and the name of its lease.
pub const ELECTED: [(&str, &str); 3] = [
    (CONTROLLER_MANAGER, CONTROLLER_MANAGER_LEASE),
    ("kube-scheduler-arg", "kube-scheduler"),
    ("kube-cloud-controller-manager-arg", "k3s-cloud-controller-manager"),
];

/// The file in the runtime directory that holds the [`LeasePolicy`].
const POLICY_FILE: &str = "terms.json";

/// The timeouts that the datastore may shorten for the K3s of one board.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeasePolicy {
    /// The host name under which the board's controllers hold their leases.
    pub host: String,
    /// The name of the board's Node.
    pub node: String,
    /// The leases that the datastore may release when the board is down.
    pub leases: BTreeSet<String>,
    /// Whether the Node of a board that is down may be set to NotReady.
    pub marks_boards: bool,
}

/// The names of the arguments that the operator passes to Kubernetes' components, each with its
/// key.
#[derive(Debug, Default)]
pub struct OperatorArguments(BTreeSet<(String, String)>);

impl OperatorArguments {
    /// Collects the argument names from keys and their values.
    pub fn of<'a>(given: impl IntoIterator<Item = (&'a str, &'a [String])>) -> Self {
        let names = given.into_iter().flat_map(|(key, values)| {
            values.iter().map(move |value| {
                let name = value.trim_start_matches('-').split('=').next().unwrap_or_default();
                // Kubernetes reads `_` as `-`, and K3s lets `+` or `-` follow a name.
                (key.to_owned(), name.trim_end_matches(['+', '-']).replace('_', "-"))
            })
        });
        Self(names.collect())
    }

    fn gives(&self, key: &str, prefix: &str) -> bool {
        self.0.iter().any(|given| given.0 == key && given.1.starts_with(prefix))
    }

    /// Returns whether the operator sets a component's lease timing. The scheduler's configuration
    /// file can set it too.
    fn sets_lease_timing(&self, key: &str) -> bool {
        self.gives(key, "leader-elect") || self.0.contains(&(key.to_owned(), "config".to_owned()))
    }

    fn sets_node_timing(&self) -> bool {
        self.gives(CONTROLLER_MANAGER, "node-monitor-")
    }

    /// Returns whether a component may bypass the datastore of its board, and thereby the fence.
    fn reroutes(&self, key: &str) -> bool {
        self.gives(API_SERVER, "etcd-servers")
            || self.gives(key, "kubeconfig")
            || self.gives(key, "master")
    }

    /// Returns the arguments to add to the operator's, each with its key.
    pub(crate) fn added(&self) -> Vec<(&'static str, String)> {
        let mut added = Vec::new();
        if !self.sets_node_timing() {
            added.push((CONTROLLER_MANAGER, format!("node-monitor-grace-period={GRACE}")));
        }
        for (key, _) in ELECTED.into_iter().filter(|(key, _)| !self.sets_lease_timing(key)) {
            added.push((key, format!("leader-elect-lease-duration={LEASE_SECONDS}s")));
            added.push((key, format!("leader-elect-renew-deadline={RENEW_DEADLINE}")));
        }
        added
    }

    /// Returns the policy for the board with this host name and this Node.
    pub fn terms(&self, host: &str, node: &str) -> LeasePolicy {
        let ours =
            ELECTED.iter().filter(|(key, _)| !self.sets_lease_timing(key) && !self.reroutes(key));
        LeasePolicy {
            host: host.to_owned(),
            node: node.to_owned(),
            leases: ours.map(|(_, lease)| (*lease).to_owned()).collect(),
            marks_boards: !self.sets_node_timing(),
        }
    }
}

/// Publishes the policy in the runtime directory, or removes it.
pub fn publish(directory: &Path, terms: Option<&LeasePolicy>) -> io::Result<()> {
    small_file::publish_json(&directory.join(POLICY_FILE), terms, 0o644)
}

/// Reads the published policy.
pub fn read(directory: &Path) -> Option<LeasePolicy> {
    small_file::read_json(&directory.join(POLICY_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn component_arguments(key: &str, argument: &str) -> OperatorArguments {
        OperatorArguments::of([(key, &[argument.to_owned()][..])])
    }

    #[test]
    fn operators_timeout_suppresses_only_the_dependent_arguments() {
        let (all, scheduler) = (OperatorArguments::default().added(), ELECTED[1].0);
        for (key, argument, left_out, leases, marks_boards) in [
            (CONTROLLER_MANAGER, "v=2", 0, 3, true),
            (CONTROLLER_MANAGER, "--leader-elect-lease-duration=20s", 2, 2, true),
            (CONTROLLER_MANAGER, "leader_elect=false", 2, 2, true),
            (CONTROLLER_MANAGER, "node-monitor-grace-period=5m", 1, 3, false),
            (CONTROLLER_MANAGER, "configure-cloud-routes=false", 0, 3, true),
            (scheduler, "config=/etc/scheduler.yaml", 2, 2, true),
            (scheduler, "kubeconfig=/etc/other.yaml", 0, 2, true),
            (API_SERVER, "default-unreachable-toleration-seconds=300", 0, 3, true),
            (API_SERVER, "etcd-servers=https://pi-2:2379", 0, 0, true),
        ] {
            let component_arguments = component_arguments(key, argument);
            let (added, terms) =
                (component_arguments.added(), component_arguments.terms("pi-1", "pi-1"));
            let missing: Vec<_> = all.iter().filter(|one| !added.contains(one)).collect();
            assert_eq!(missing.len(), left_out, "{argument}: {missing:?}");
            assert!(missing.iter().all(|one| one.0 == key), "{argument}: {missing:?}");
            assert_eq!(
                (terms.leases.len(), terms.marks_boards),
                (leases, marks_boards),
                "{argument}"
            );
        }
    }

    #[test]
    fn policy_is_published_and_withdrawn() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, terms) = (dir.path(), OperatorArguments::default().terms("pi-1", "pi-1"));
        publish(dir, Some(&terms)).unwrap();
        assert_eq!(read(dir), Some(terms));
        publish(dir, None).unwrap();
        assert_eq!(read(dir), None);
    }
}
