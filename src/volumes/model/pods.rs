//! Reads which claims the pods use. The template of a Deployment or a StatefulSet counts as a pod,
//! so that an app is known while it is stopped.

use std::collections::BTreeSet;

use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::schema::{NamedVolume, Pod, PodVolume, PodVolumeSource, Workload};

/// A pod that has not ended, or a template, with its claims as `NAMESPACE/NAME`.
#[derive(Clone, Debug, Default)]
pub struct ClaimUser {
    /// The pod or the template.
    pub pod: Pod,
    /// The stored pod; `None` for a template.
    pub stored: Option<KeyValue>,
    /// All its claims.
    pub claims: BTreeSet<String>,
    /// The claims that it can write to.
    pub written: BTreeSet<String>,
}

impl ClaimUser {
    /// Reads a pod. `is_own` returns whether a claim is one of that pod's ephemeral volumes.
    pub fn of(pod: Pod, stored: Option<KeyValue>, is_own: impl Fn(&str) -> bool) -> Self {
        let mut user = Self { stored, ..Self::default() };
        for PodVolume { name, source } in &pod.spec.volumes {
            let ephemeral = pod.path_of(&format!("{}-{name}", pod.metadata.name));
            let (claim, is_read_only) = match &source.claim {
                Some(claim) => (pod.path_of(&claim.name), claim.read_only),
                None if is_own(&ephemeral) => (ephemeral, false),
                None => continue,
            };
            if !is_read_only && mounts(&pod).any(|it| it.name == *name && !it.read_only) {
                user.written.insert(claim.clone());
            }
            user.claims.insert(claim);
        }
        Self { pod, ..user }
    }

    /// Returns the template of a workload, once for each replica that has claims of its own.
    pub fn of_workload(workload: Workload, claims: &[&String]) -> Vec<Self> {
        let mut template = workload.spec.template;
        template.metadata.namespace = workload.metadata.namespace;
        template.metadata.name = workload.metadata.name;

        // A mount without a volume is that of a StatefulSet's claim MOUNT-SET-ORDINAL.
        let mut generated: BTreeSet<_> = mounts(&template).map(|mount| &mount.name).collect();
        generated.retain(|name| template.spec.volumes.iter().all(|volume| volume.name != **name));
        let Some(first_mount) = generated.first() else {
            return vec![Self::of(template, None, |_| false)];
        };

        let prefix = template.path_of(&format!("{first_mount}-{}-", template.metadata.name));
        claims
            .iter()
            .filter_map(|claim| claim.strip_prefix(&prefix))
            .filter(|ordinal| ordinal.parse::<u32>().is_ok())
            .map(|ordinal| Self::of(replica(&template, &generated, ordinal), None, |_| false))
            .collect()
    }

    /// Returns the node of a pod that is bound to one.
    pub fn node(&self) -> Option<&str> {
        Some(&*self.pod.spec.node_name).filter(|node| self.stored.is_some() && !node.is_empty())
    }
}

/// Returns a StatefulSet's template with the claims that one replica gets for these mounts.
fn replica(template: &Pod, mounts: &BTreeSet<&String>, ordinal: &str) -> Pod {
    let mut pod = template.clone();
    for &mount in mounts {
        let name = format!("{mount}-{}-{ordinal}", template.metadata.name);
        let claim = Some(NamedVolume { name, read_only: false });
        let source = PodVolumeSource { claim, ..Default::default() };
        pod.spec.volumes.push(PodVolume { name: mount.clone(), source });
    }
    pod
}

fn mounts(pod: &Pod) -> impl Iterator<Item = &NamedVolume> {
    let containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
    containers.flat_map(|container| &container.mounts)
}
