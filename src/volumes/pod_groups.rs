//! Decides which pods are paused together, and which claims are then copied at the same instant.
//!
//! A database may keep its log on a second claim, and a second pod may write to either. A group is
//! therefore everything that is connected through writable mounts on one node.

use std::collections::BTreeSet;

use k3s_server_k3s::objects::schema::{Pod, PodVolume};

/// A pod that has not ended, with its claims as `NAMESPACE/NAME`.
#[derive(Clone, Debug, Default)]
pub struct ClaimUser {
    /// The pod's UID, which names its cgroup.
    pub uid: String,
    /// The node that runs it.
    pub node: String,
    /// All its claims.
    pub claims: BTreeSet<String>,
    /// The claims that it can write to.
    pub written: BTreeSet<String>,
}

impl ClaimUser {
    /// Reads a pod. `owner_of` returns the UID of the pod that owns an ephemeral volume's claim.
    pub fn of<'a>(pod: &Pod, owner_of: impl Fn(&str) -> Option<&'a str>) -> Self {
        let (uid, node) = (pod.metadata.uid.clone(), pod.spec.node_name.clone());
        let mut user = Self { uid, node, ..Self::default() };
        for PodVolume { name, source } in pod.spec.volumes.iter().filter(|_| !pod.has_ended()) {
            let ephemeral = pod.path_of(&format!("{}-{name}", pod.metadata.name));
            let (claim, is_read_only) = match &source.claim {
                Some(claim) => (pod.path_of(&claim.name), claim.read_only),
                None if owner_of(&ephemeral) == Some(&user.uid) => (ephemeral, false),
                None => continue,
            };
            let containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
            let mut mounts = containers.flat_map(|container| &container.mounts);
            if !is_read_only && mounts.any(|mount| mount.name == *name && !mount.read_only) {
                user.written.insert(claim.clone());
            }
            user.claims.insert(claim);
        }
        user
    }
}

/// Returns the pods on a node that write to a claim, or to another claim of such a pod for which
/// `is_copied` holds.
pub fn writers<'a>(
    users: &'a [ClaimUser],
    claim: &str,
    node: &str,
    is_copied: impl Fn(&str) -> bool,
) -> Vec<&'a ClaimUser> {
    let mut claims = BTreeSet::from([claim]);
    loop {
        let writes = |user: &&ClaimUser| user.written.iter().any(|it| claims.contains(&**it));
        let pods: Vec<_> = users.iter().filter(|user| user.node == node).filter(writes).collect();
        let (before, written) = (claims.len(), pods.iter().flat_map(|user| &user.written));
        claims.extend(written.map(String::as_str).filter(|claim| is_copied(claim)));
        if claims.len() == before {
            return pods;
        }
    }
}
