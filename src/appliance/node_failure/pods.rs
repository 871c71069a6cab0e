//! Decides for a single pod whether it is deleted early, and whether it has to wait for its node.

use std::collections::BTreeSet;

use k3s_server_k3s::objects::Object;
use k3s_server_k3s::objects::schema::{
    Deployment, NodeObject, PersistentVolume, PersistentVolumeClaim, Pod, PodVolume, ReplicaSet,
    Taint, Toleration,
};

/// The taints for which the API server adds default tolerations to every pod.
const NODE_FAILURE_TAINTS: [&str; 2] =
    ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
const DEFAULT_SECONDS: i64 = 300;

/// The number of claims of one pod that are examined.
pub(crate) const CLAIMS_MAX: usize = 64;

/// A lookup of stored values by key.
pub(crate) struct ObjectLookup<'a>(pub(crate) &'a dyn Fn(&[u8]) -> Option<bytes::Bytes>);

impl ObjectLookup<'_> {
    fn get<T: Object>(&self, path: &str) -> Option<T> {
        T::read(&(self.0)(&T::key(path))?)
    }

    /// Returns whether a pod has a volume that its replacement could not use on another node. A
    /// pod with more claims than can be examined is assumed to have one.
    fn has_node_bound_volume(&self, pod: &Pod) -> bool {
        if pod.spec.volumes.iter().filter(|it| it.source.claim.is_some()).count() > CLAIMS_MAX {
            return true;
        }
        pod.spec.volumes.iter().any(|PodVolume { source, .. }| match &source.claim {
            Some(claim) => !self.is_shared_claim(&pod.path_of(&claim.name)),
            None => *source == Default::default(),
        })
    }

    /// Returns whether the claim at `path` is bound to a volume that several nodes can mount.
    fn is_shared_claim(&self, path: &str) -> bool {
        let Some(claim) = self.get::<PersistentVolumeClaim>(path) else { return false };
        let Some(PersistentVolume { spec, .. }) = self.get(&claim.spec.volume_name) else {
            return false;
        };

        let is_local = spec.affinity.required.is_some() || spec.source != Default::default();
        !is_local && spec.access_modes.iter().any(|mode| mode.ends_with("Many"))
    }

    /// Returns whether two copies of a pod must not overlap. A board that only lost its network
    /// keeps running a deleted pod until its kubelet reconnects, and then for the grace period.
    fn must_run_once(&self, pod: &Pod, set: &ReplicaSet) -> bool {
        let mut owners = set.metadata.owners.iter();
        let owner = owners.find(|owner| owner.is_controller && owner.kind == "Deployment");
        let stored = owner.and_then(|owner| (self.0)(&Deployment::key(&pod.path_of(&owner.name))));
        // A Deployment that cannot be decoded may use `Recreate`.
        let uses_recreate = stored.is_some_and(|value| {
            Deployment::read(&value).is_none_or(|it| it.spec.strategy.kind == "Recreate")
        });
        uses_recreate || (set.spec.replicas.unwrap_or(1) <= 1 && pod.has_writable_volume())
    }

    /// Returns whether a pod on a failed node should be deleted before Kubernetes would evict it.
    /// `nodes` are the remaining Nodes. `neighbours` has the controller uid and the Node name of
    /// every running pod.
    pub(super) fn is_deleted_early(
        &self,
        pod: &Pod,
        nodes: &[NodeObject],
        neighbours: &BTreeSet<[String; 2]>,
    ) -> bool {
        let Some(owner) = pod.controller().filter(|owner| owner.kind == "ReplicaSet") else {
            return false;
        };
        let set = self.get::<ReplicaSet>(&pod.path_of(&owner.name));
        let Some(set) = set.filter(|set| set.metadata.uid == owner.uid) else { return false };
        let successor = &set.spec.template.spec;

        let mut tolerations = pod.spec.tolerations.iter().filter(|it| tolerates_node_failure(it));
        let has_own_timeout = successor.tolerations.iter().any(tolerates_node_failure)
            || tolerations.any(|it| it.seconds != Some(DEFAULT_SECONDS));
        if pod.has_ended() || has_own_timeout {
            return false;
        }

        let needs_other_pods = !successor.affinity.pod.required.is_empty();
        if needs_other_pods || self.has_node_bound_volume(pod) || self.must_run_once(pod, &set) {
            return false;
        }

        let avoids_other_pods = !successor.affinity.pod_anti.required.is_empty();
        nodes.iter().filter(|node| node.takes(successor)).any(|node| {
            let has_replica = neighbours.contains(&[owner.uid.clone(), node.metadata.name.clone()]);
            !(avoids_other_pods && has_replica)
        })
    }

    /// Returns whether a pod on a failed node never gets a replacement that can run.
    pub(crate) fn waits_for_node(&self, pod: &Pod) -> bool {
        match pod.controller().map(|owner| owner.kind.as_str()) {
            _ if pod.has_ended() => false,
            Some("DaemonSet" | "Node") => false,
            Some("StatefulSet") | None => true,
            Some(_) => {
                pod.spec.volumes.iter().any(|it| it.source.claim.is_some())
                    && self.has_node_bound_volume(pod)
            }
        }
    }
}

fn tolerates_node_failure(toleration: &Toleration) -> bool {
    let taint =
        |key: &str| Taint { key: key.into(), effect: "NoExecute".into(), ..Taint::default() };
    NODE_FAILURE_TAINTS.iter().any(|key| toleration.tolerates(&taint(key)))
}

#[cfg(test)]
mod tests {
    use k3s_server_k3s::objects::schema::{NfsVolume, PodSpec, PodVolumeSource};
    use k3s_server_k3s::objects::stored::*;

    use super::*;

    /// The pod, ReplicaSet and Deployment of `web`, the volume of a claim, and the remaining Nodes.
    struct Case {
        pod: Pod,
        set: ReplicaSet,
        deployment: Vec<u8>,
        volume: &'static [u8],
        nodes: Vec<NodeObject>,
        neighbours: BTreeSet<[String; 2]>,
    }

    fn read<T: Object>(value: &[u8]) -> T {
        T::read(value).unwrap()
    }

    fn encoded(object: &impl prost::Message) -> Vec<u8> {
        let mut value = b"k8s\0".to_vec();
        prost::encoding::bytes::encode(2, &object.encode_to_vec(), &mut value);
        value
    }

    fn deployment(strategy: &str) -> Vec<u8> {
        let mut deployment = Deployment::default();
        deployment.spec.strategy.kind = strategy.to_owned();
        encoded(&deployment)
    }

    impl Case {
        fn decided(change: fn(&mut Self)) -> (bool, bool) {
            let mut pod: Pod = read(POD);
            for toleration in &mut pod.spec.tolerations {
                toleration.seconds = Some(DEFAULT_SECONDS);
            }

            let set = read(REPLICA_SET);
            let nodes = vec![read(WORKER)];
            let deployment = deployment("RollingUpdate");
            let neighbours = BTreeSet::new();
            let mut case = Self { pod, set, deployment, volume: VOLUME, nodes, neighbours };
            change(&mut case);
            let set = encoded(&case.set);
            let stored = [
                (ReplicaSet::PREFIX, &set[..]),
                (Deployment::PREFIX, &case.deployment),
                (PersistentVolumeClaim::PREFIX, CLAIM),
                (PersistentVolume::PREFIX, case.volume),
            ];
            let get = |key: &[u8]| {
                let found = stored.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
                Some(found?.1.to_vec().into())
            };
            let objects = ObjectLookup(&get);
            (
                objects.is_deleted_early(&case.pod, &case.nodes, &case.neighbours),
                objects.waits_for_node(&case.pod),
            )
        }

        fn claims(&mut self) {
            let files = read::<Pod>(FILES_POD).spec;
            self.pod.spec.volumes = files.volumes;
            self.pod.spec.containers = files.containers;
        }

        fn shares(&mut self, replicas: i32) -> &mut PodSpec {
            self.claims();
            self.volume = SHARED_VOLUME;
            self.set.spec.replicas = Some(replicas);
            &mut self.pod.spec
        }

        fn mounts_nfs(&mut self, read_only: bool) {
            let nfs = Some(NfsVolume { read_only });
            self.shares(1).volumes[0].source = PodVolumeSource { nfs, ..Default::default() };
        }

        fn adds_anti_affinity(&mut self) {
            self.set.spec.template.spec.affinity.pod_anti = picky().affinity.pod_anti;
        }
    }

    fn picky() -> PodSpec {
        read::<ReplicaSet>(PICKY_REPLICA_SET).spec.template.spec
    }

    #[test]
    fn pod_is_deleted_early_only_where_that_helps() {
        const MOVES: (bool, bool) = (true, false);
        const STAYS: (bool, bool) = (false, false);
        const WAITS: (bool, bool) = (false, true);
        type Change = fn(&mut Case);
        let cases: [(&str, Change, _); 16] = [
            ("a Deployment's", |_| (), MOVES),
            ("bare", |it| it.pod.metadata.owners.clear(), WAITS),
            ("a StatefulSet's", |it| it.pod.metadata.owners[0].kind = "StatefulSet".into(), WAITS),
            ("a Job's", |it| it.pod.metadata.owners[0].kind = "Job".into(), STAYS),
            ("a DaemonSet's", |it| it.pod.metadata.owners[0].kind = "DaemonSet".into(), STAYS),
            ("of a deleted ReplicaSet", |it| it.set.metadata.uid.clear(), STAYS),
            ("with a local volume", Case::claims, WAITS),
            ("with a shared volume", |it| _ = it.shares(2), MOVES),
            (
                "with too many shared volumes to examine",
                |it| {
                    let spec = it.shares(2);
                    spec.volumes = vec![spec.volumes[0].clone(); CLAIMS_MAX + 1];
                },
                WAITS,
            ),
            ("with a hostPath", |it| it.pod.spec.volumes = picky().volumes, STAYS),
            (
                "with a toleration",
                |it| it.set.spec.template.spec.tolerations = picky().tolerations,
                STAYS,
            ),
            (
                "with a custom default toleration",
                |it| it.pod.spec.tolerations[0].seconds = Some(60),
                STAYS,
            ),
            (
                "bound to servers",
                |it| it.set.spec.template.spec.affinity.node = picky().affinity.node,
                STAYS,
            ),
            ("without another node", |it| it.nodes[0].spec.unschedulable = true, STAYS),
            ("with anti-affinity", Case::adds_anti_affinity, MOVES),
            (
                "with anti-affinity, and a replica on every node",
                |it| {
                    it.adds_anti_affinity();
                    it.neighbours.insert([it.set.metadata.uid.clone(), "pi-4".into()]);
                },
                STAYS,
            ),
        ];
        for (what, change, expected) in cases {
            assert_eq!(Case::decided(change), expected, "{what}");
        }
    }

    #[test]
    fn pod_that_must_not_run_twice_is_left_to_kubernetes() {
        type Change = fn(&mut Case);
        let cases: [(&str, Change, bool); 9] = [
            ("Recreate", |it| it.deployment = deployment("Recreate"), false),
            ("an encrypted Deployment", |it| it.deployment = b"k8s:enc:".into(), false),
            ("the only writer of a claim", |it| _ = it.shares(1), false),
            ("one of two writers", |it| _ = it.shares(2), true),
            ("the only writer of an NFS export", |it| it.mounts_nfs(false), false),
            ("a read-only NFS export", |it| it.mounts_nfs(true), true),
            (
                "a read-only claim",
                |it| it.shares(1).volumes[0].source.claim.as_mut().unwrap().read_only = true,
                true,
            ),
            ("a read-only mount", |it| it.shares(1).containers[0].mounts[0].read_only = true, true),
            (
                "a read-only mount, and an init container that writes",
                |it| {
                    let spec = it.shares(1);
                    spec.init_containers = spec.containers.clone();
                    spec.containers[0].mounts[0].read_only = true;
                },
                false,
            ),
        ];
        for (what, change, is_deleted) in cases {
            assert_eq!(Case::decided(change), (is_deleted, false), "{what}");
        }
    }
}
