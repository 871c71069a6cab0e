//! The times after which Kubernetes gives up on a controller or a node, and what the datastore may
//! do about them.
//!
//! K3s gets times that outlast a pause of the cards. The datastore, which knows who is gone and who
//! only waits, then shortens them case by case: see `node_lifecycle`. The hand-over leaves it
//! the [`LeasePolicy`] for that in its runtime directory, because only root can read what K3s is
//! told.
//!
//! # Invariants
//!
//! - Arguments that depend on each other are given together or not at all: a lease of the owner's
//!   that is shorter than a deadline of ours would end K3s.
//! - Where the owner has chosen a time, the datastore does not shorten it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use k3s_server_base::env::small_file;

/// For how long a controller holds its lease after a renewal. Kubernetes' default is 15.
pub const LEASE_SECONDS: u64 = 45;

/// For how long its renewals may fail before K3s ends: a pause of 25 s, the 2 s between two tries,
/// and some renewals that wait to be batched. Kubernetes' default is 10s.
pub(super) const RENEW_DEADLINE: &str = "35s";

/// After how long the controller manager counts a silent node as lost: the 10 s between two reports
/// of a kubelet, a pause of 25 s, and the 7 s between its tries. The default was 40s until 1.31.
const GRACE: &str = "50s";

const API_SERVER: &str = "kube-apiserver-arg";
const CONTROLLER_MANAGER: &str = "kube-controller-manager-arg";

/// The lease of the controller manager, in the namespace `kube-system`.
pub const CONTROLLER_MANAGER_LEASE: &str = "kube-controller-manager";

/// The components that end K3s when they lose their lease: key of the arguments, name of the lease.
pub const ELECTED: [(&str, &str); 3] = [
    (CONTROLLER_MANAGER, CONTROLLER_MANAGER_LEASE),
    ("kube-scheduler-arg", "kube-scheduler"),
    ("kube-cloud-controller-manager-arg", "k3s-cloud-controller-manager"),
];

/// In the runtime directory: the [`LeasePolicy`].
const TERMS_FILE: &str = "terms.json";

/// What the datastore may do for the K3s of one board.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeasePolicy {
    /// The name under which its controllers hold their leases.
    pub host: String,
    /// The name of its Node.
    pub node: String,
    /// The leases that may be released for it.
    pub leases: BTreeSet<String>,
    /// Whether a board that is off may be marked. Release 0.2.0 has another name for it, and so
    /// marks none once any server is upgraded: it would mark one that answers.
    pub marks_boards: bool,
    /// The owner has chosen the tolerations that its API server gives pods.
    pub sets_tolerations: bool,
}

/// The names of the arguments that the owner gives to components, each with its key.
#[derive(Debug, Default)]
pub struct Owners(BTreeSet<(String, String)>);

impl Owners {
    /// Of keys and their values.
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

    /// The scheduler's file has times for its lease, too.
    fn times_lease(&self, key: &str) -> bool {
        self.gives(key, "leader-elect") || self.0.contains(&(key.to_owned(), "config".to_owned()))
    }

    fn times_nodes(&self) -> bool {
        self.gives(CONTROLLER_MANAGER, "node-monitor-")
    }

    /// Whether a component may write past the datastore of its board, where no fence holds.
    fn reroutes(&self, key: &str) -> bool {
        self.gives(API_SERVER, "etcd-servers")
            || self.gives(key, "kubeconfig")
            || self.gives(key, "master")
    }

    /// The arguments that are added to the owner's, each with its key.
    pub(crate) fn added(&self) -> Vec<(&'static str, String)> {
        let mut added = Vec::new();
        if !self.times_nodes() {
            added.push((CONTROLLER_MANAGER, format!("node-monitor-grace-period={GRACE}")));
        }
        for (key, _) in ELECTED.into_iter().filter(|(key, _)| !self.times_lease(key)) {
            added.push((key, format!("leader-elect-lease-duration={LEASE_SECONDS}s")));
            added.push((key, format!("leader-elect-renew-deadline={RENEW_DEADLINE}")));
        }
        added
    }

    /// What they leave to the datastore, on the board with this host name and this Node.
    pub fn terms(&self, host: &str, node: &str) -> LeasePolicy {
        let ours = ELECTED.iter().filter(|(key, _)| !self.times_lease(key) && !self.reroutes(key));
        LeasePolicy {
            host: host.to_owned(),
            node: node.to_owned(),
            leases: ours.map(|(_, lease)| (*lease).to_owned()).collect(),
            marks_boards: !self.times_nodes(),
            sets_tolerations: ["default-not-ready-", "default-unreachable-"]
                .iter()
                .any(|name| self.gives(API_SERVER, name)),
        }
    }
}

/// Leaves the terms in the runtime directory, or takes them away.
pub fn leave(directory: &Path, terms: Option<&LeasePolicy>) -> io::Result<()> {
    let path = directory.join(TERMS_FILE);
    match terms {
        Some(terms) => small_file::publish(&path, &serde_json::to_vec(terms)?, 0o644),
        None => small_file::withdraw(&path).map(drop),
    }
}

/// The terms that were left there.
pub fn read(directory: &Path) -> Option<LeasePolicy> {
    serde_json::from_slice(&fs::read(directory.join(TERMS_FILE)).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(key: &str, argument: &str) -> Owners {
        Owners::of([(key, &[argument.to_owned()][..])])
    }

    #[test]
    fn one_time_of_the_owner_takes_away_all_that_depend_on_it_and_no_other() {
        let (all, scheduler) = (Owners::default().added(), ELECTED[1].0);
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
            let owners = owners(key, argument);
            let (added, terms) = (owners.added(), owners.terms("pi-1", "pi-1"));
            let missing: Vec<_> = all.iter().filter(|one| !added.contains(one)).collect();
            assert_eq!(missing.len(), left_out, "{argument}: {missing:?}");
            assert_eq!(terms.sets_tolerations, argument.contains("toleration"));
            assert!(missing.iter().all(|one| one.0 == key), "{argument}: {missing:?}");
            assert_eq!(
                (terms.leases.len(), terms.marks_boards),
                (leases, marks_boards),
                "{argument}"
            );
        }
    }

    #[test]
    fn terms_are_there_only_while_they_hold() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, terms) = (dir.path(), Owners::default().terms("pi-1", "pi-1"));
        leave(dir, Some(&terms)).unwrap();
        assert_eq!(read(dir), Some(terms));
        leave(dir, None).unwrap();
        assert_eq!(read(dir), None);
    }
}
