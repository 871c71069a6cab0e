//! The times after which Kubernetes gives up on a controller or a node, and what the datastore may
//! do about them.
//!
//! K3s gets times that outlast a pause of the cards. The datastore, which knows who is gone and who
//! only waits, then shortens them case by case: see `failover`. The hand-over leaves it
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
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// For how long a controller holds its lease after a renewal. Kubernetes' default is 15.
pub const LEASE_SECONDS: u64 = 45;

/// For how long its renewals may fail before K3s ends: a pause of 25 s, the 2 s between two tries,
/// and some renewals that wait to be batched. Kubernetes' default is 10s.
const RENEW_DEADLINE: &str = "35s";

/// After how long the controller manager counts a silent node as lost: the 10 s between two reports
/// of a kubelet, a pause of 25 s, and the 7 s between its tries. The default was 40s until 1.31.
const GRACE: &str = "50s";

/// How often the controller manager looks at the nodes' conditions. Kubernetes' default is 5s.
const MONITOR_PERIOD: &str = "2s";

/// How many seconds a pod stays bound to a lost node: the time in which a kubelet that is there
/// corrects its Node, and the controller manager sees that. Kubernetes' default is 300.
const TOLERATION: &str = "12";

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

/// K3s' own controllers hold a fourth lease, of 45 s. Only variables set its times.
const DEADLINE_VARIABLE: &str = "CATTLE_ELECTION_RENEW_DEADLINE";

/// In the runtime directory: variables for K3s' unit.
pub(crate) const VARIABLES_FILE: &str = "k3s-lease.env";

/// In the runtime directory: the [`LeasePolicy`].
const TERMS_FILE: &str = "terms.json";

/// In the runtime directory: systemd's id of the K3s that runs. The drop-in of K3s' unit writes it
/// before each start, and removes it after each end.
const RUN_FILE: &str = "k3s.run";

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
    /// Whether nodes may be marked as lost.
    pub marks_nodes: bool,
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
        for taint in ["not-ready", "unreachable"] {
            let name = format!("default-{taint}-toleration-seconds");
            if !self.gives(API_SERVER, &name) {
                added.push((API_SERVER, format!("{name}={TOLERATION}")));
            }
        }
        if !self.times_nodes() {
            added.push((CONTROLLER_MANAGER, format!("node-monitor-grace-period={GRACE}")));
            added.push((CONTROLLER_MANAGER, format!("node-monitor-period={MONITOR_PERIOD}")));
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
            marks_nodes: !self.times_nodes(),
        }
    }
}

/// Whether a variable sets a time of K3s' own lease.
pub(crate) fn is_variable(name: &str) -> bool {
    name.starts_with("CATTLE_ELECTION_") || name == "CATTLE_DEV_MODE"
}

/// Leaves the terms in the runtime directory, and the variable for K3s' own lease unless the owner
/// has set one. Without terms it takes both away.
pub fn leave(directory: &Path, terms: Option<&LeasePolicy>, has_variables: bool) -> io::Result<()> {
    let variables = format!("{DEADLINE_VARIABLE}={RENEW_DEADLINE}\n");
    let variables = (terms.is_some() && !has_variables).then_some(variables);
    let terms = terms.map(serde_json::to_string).transpose()?;
    for (name, text) in [(VARIABLES_FILE, variables), (TERMS_FILE, terms)] {
        let path = directory.join(name);
        match text {
            Some(text) => {
                let new = path.with_added_extension("new");
                fs::write(&new, text)?;
                fs::set_permissions(&new, fs::Permissions::from_mode(0o644))?;
                fs::rename(new, path)?;
            }
            None if path.exists() => fs::remove_file(path)?,
            None => {}
        }
    }
    Ok(())
}

/// The terms that were left there.
pub fn read(directory: &Path) -> Option<LeasePolicy> {
    serde_json::from_slice(&fs::read(directory.join(TERMS_FILE)).ok()?).ok()
}

/// Names the K3s that runs; empty if none does. When it changes, the one before has ended.
pub fn run_of_k3s(directory: &Path) -> io::Result<String> {
    match fs::read_link(directory.join(RUN_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        run => Ok(run?.display().to_string()),
    }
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
        for (key, argument, left_out, leases, marks_nodes) in [
            (CONTROLLER_MANAGER, "v=2", 0, 3, true),
            (CONTROLLER_MANAGER, "--leader-elect-lease-duration=20s", 2, 2, true),
            (CONTROLLER_MANAGER, "leader_elect=false", 2, 2, true),
            (CONTROLLER_MANAGER, "node-monitor-grace-period=5m", 2, 3, false),
            (CONTROLLER_MANAGER, "configure-cloud-routes=false", 0, 3, true),
            (scheduler, "config=/etc/scheduler.yaml", 2, 2, true),
            (scheduler, "kubeconfig=/etc/other.yaml", 0, 2, true),
            (API_SERVER, "default-unreachable-toleration-seconds=300", 1, 3, true),
            (API_SERVER, "etcd-servers=https://pi-2:2379", 0, 0, true),
        ] {
            let owners = owners(key, argument);
            let (added, terms) = (owners.added(), owners.terms("pi-1", "pi-1"));
            let missing: Vec<_> = all.iter().filter(|one| !added.contains(one)).collect();
            assert_eq!(missing.len(), left_out, "{argument}: {missing:?}");
            assert!(missing.iter().all(|one| one.0 == key), "{argument}: {missing:?}");
            assert_eq!(
                (terms.leases.len(), terms.marks_nodes),
                (leases, marks_nodes),
                "{argument}"
            );
        }
    }

    #[test]
    fn terms_and_the_variable_are_there_only_while_they_hold() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, terms) = (dir.path(), Owners::default().terms("pi-1", "pi-1"));
        let found = || (read(dir), fs::read_to_string(dir.join(VARIABLES_FILE)).ok());
        let variable = "CATTLE_ELECTION_RENEW_DEADLINE=35s\n".to_owned();

        leave(dir, Some(&terms), false).unwrap();
        assert_eq!(found(), (Some(terms.clone()), Some(variable)));
        leave(dir, Some(&terms), true).unwrap();
        assert_eq!(found(), (Some(terms), None));
        leave(dir, None, false).unwrap();
        assert_eq!(found(), (None, None));
    }

    #[test]
    fn unit_of_k3s_names_the_same_files() {
        let dropin = include_str!("../../../../systemd/k3s.dropin");
        for name in [VARIABLES_FILE, RUN_FILE] {
            let path = format!("{}/{name}\n", crate::k3s::units::HANDOVER_DIRECTORY);
            assert!(dropin.contains(&path), "{path}");
        }
    }
}
