//! Decides about single pods: which are deleted early, which wait for their board, and which have
//! the short tolerations of former releases.

use std::collections::BTreeSet;

use k3s_server_k3s::objects::schema::{
    BatchJob, Claim, NodeObject, PersistentVolume, Pod, PodVolume, ReplicaSet, StatefulSet, Taint,
    Toleration,
};
use k3s_server_k3s::objects::{Object, pod};

/// What the API server gives every pod that has none for them.
const LOST: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
const DEFAULT_SECONDS: i64 = 300;

/// What release 0.2.0 had it give instead.
const FORMER_SECONDS: i64 = 12;

/// Finds a stored value by its key.
pub(super) struct Objects<'a>(pub(super) &'a dyn Fn(&[u8]) -> Option<bytes::Bytes>);

impl Objects<'_> {
    fn get<T: Object>(&self, path: &str) -> Option<T> {
        T::read(&(self.0)(&T::key(path))?)
    }

    /// The tolerations that its controller gives a pod. `None`: that is not known.
    fn template_of(&self, pod: &Pod) -> Option<Vec<Toleration>> {
        let owner = pod.controller()?;
        let path = pod.path_of(&owner.name);
        let template = match owner.kind.as_str() {
            "ReplicaSet" => self.get::<ReplicaSet>(&path)?.spec.template,
            "StatefulSet" => self.get::<StatefulSet>(&path)?.spec.template,
            "Job" => self.get::<BatchJob>(&path)?.spec.template,
            _ => return None,
        };
        Some(template.spec.tolerations)
    }

    /// Whether a volume keeps a pod's successor from running elsewhere, or has its data.
    fn is_tied(&self, pod: &Pod) -> bool {
        let is_shared = |claim: &str| {
            let name = self.get::<Claim>(&pod.path_of(claim))?.spec.volume_name;
            let spec = self.get::<PersistentVolume>(&name)?.spec;
            let is_local = spec.affinity.required.is_some() || spec.source != Default::default();
            Some(!is_local && spec.access_modes.iter().any(|mode| mode.ends_with("Many")))
        };
        let ties = |PodVolume { source }: &PodVolume| match &source.claim {
            Some(claim) => is_shared(&claim.name) != Some(true),
            None => *source == Default::default(),
        };
        pod.spec.volumes.iter().any(ties)
    }

    /// Whether it helps to delete a pod of a board that is off. `nodes` are those that are there,
    /// and `neighbours` has, for each pod that runs, the uid of its controller and its Node.
    pub(super) fn moves(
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
        let is_given =
            |it: &Toleration| matches!(it.seconds, Some(DEFAULT_SECONDS | FORMER_SECONDS));
        let has_room = |node: &NodeObject| {
            let place = [owner.uid.clone(), node.metadata.name.clone()];
            successor.affinity.pod_anti.required.is_empty() || !neighbours.contains(&place)
        };
        !pod.has_ended()
            && !successor.tolerations.iter().any(is_for_a_lost_node)
            && pod.spec.tolerations.iter().filter(|it| is_for_a_lost_node(it)).all(is_given)
            && !self.is_tied(pod)
            && successor.affinity.pod.required.is_empty()
            && nodes.iter().any(|node| node.takes(successor) && has_room(node))
    }

    /// Whether a pod of a dead board gets no successor that can run, however long one waits.
    pub(super) fn waits(&self, pod: &Pod) -> bool {
        match pod.controller().map(|owner| owner.kind.as_str()) {
            _ if pod.has_ended() => false,
            Some("DaemonSet" | "Node") => false,
            Some("StatefulSet") | None => true,
            Some(_) => {
                pod.spec.volumes.iter().any(|it| it.source.claim.is_some()) && self.is_tied(pod)
            }
        }
    }

    /// A stored pod with Kubernetes' own tolerations in place of the former ones. `None`: it has
    /// none, or they are its owner's.
    pub(super) fn mended(&self, value: &[u8]) -> Option<Vec<u8>> {
        let is_short = |it: &Toleration| {
            it.seconds == Some(FORMER_SECONDS)
                && it.operator == "Exists"
                && LOST.contains(&&*it.key)
        };
        let read = Pod::read(value).filter(|read| read.spec.tolerations.iter().any(is_short))?;
        let template = self.template_of(&read);
        let is_owners = |it: &Toleration| match &template {
            Some(template) => template.contains(it),
            None => read.metadata.annotations.values().any(|applied| applied.contains(&it.key)),
        };
        pod::tolerating(value, |it| is_short(it) && !is_owners(it), DEFAULT_SECONDS)
    }
}

fn is_for_a_lost_node(toleration: &Toleration) -> bool {
    let taint =
        |key: &str| Taint { key: key.into(), effect: "NoExecute".into(), ..Taint::default() };
    LOST.iter().any(|key| toleration.tolerates(&taint(key)))
}

#[cfg(test)]
mod tests {
    use k3s_server_k3s::objects::stored::*;
    use prost::Message as _;

    use super::*;

    /// The pod and the ReplicaSet of `web`, a claim's volume, and the Nodes that are there.
    struct Case {
        pod: Pod,
        set: ReplicaSet,
        volume: &'static [u8],
        nodes: Vec<NodeObject>,
        neighbours: BTreeSet<[String; 2]>,
    }

    fn read<T: Object>(value: &[u8]) -> T {
        T::read(value).unwrap()
    }

    impl Case {
        fn judged(change: fn(&mut Self)) -> (bool, bool) {
            let (pod, set, nodes) = (read(POD), read(REPLICA_SET), vec![read(WORKER)]);
            let mut case = Self { pod, set, volume: VOLUME, nodes, neighbours: BTreeSet::new() };
            change(&mut case);
            let mut set = b"k8s\0".to_vec();
            prost::encoding::bytes::encode(2, &case.set.encode_to_vec(), &mut set);
            let stored = [
                (ReplicaSet::PREFIX, &set[..]),
                (Claim::PREFIX, CLAIM),
                (PersistentVolume::PREFIX, case.volume),
            ];
            let get = |key: &[u8]| {
                let found = stored.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()));
                Some(found?.1.to_vec().into())
            };
            let objects = Objects(&get);
            (objects.moves(&case.pod, &case.nodes, &case.neighbours), objects.waits(&case.pod))
        }

        fn claims(&mut self) {
            self.pod.spec.volumes = read::<Pod>(FILES_POD).spec.volumes;
        }

        fn keeps_apart(&mut self) {
            self.set.spec.template.spec.affinity.pod_anti = picky().affinity.pod_anti;
        }
    }

    fn picky() -> k3s_server_k3s::objects::schema::PodSpec {
        read::<ReplicaSet>(PICKY_REPLICA_SET).spec.template.spec
    }

    #[test]
    fn pod_is_deleted_early_only_where_that_helps() {
        const MOVES: (bool, bool) = (true, false);
        const STAYS: (bool, bool) = (false, false);
        const WAITS: (bool, bool) = (false, true);
        type Change = fn(&mut Case);
        let cases: [(&str, Change, _); 15] = [
            ("a Deployment's", |_| (), MOVES),
            ("bare", |it| it.pod.metadata.owners.clear(), WAITS),
            ("a StatefulSet's", |it| it.pod.metadata.owners[0].kind = "StatefulSet".into(), WAITS),
            ("a Job's", |it| it.pod.metadata.owners[0].kind = "Job".into(), STAYS),
            ("a DaemonSet's", |it| it.pod.metadata.owners[0].kind = "DaemonSet".into(), STAYS),
            ("of a former ReplicaSet", |it| it.set.metadata.uid.clear(), STAYS),
            ("with a local volume", Case::claims, WAITS),
            ("with a shared volume", |it| (it.volume, _) = (SHARED_VOLUME, it.claims()), MOVES),
            ("with a hostPath", |it| it.pod.spec.volumes = picky().volumes, STAYS),
            (
                "with a toleration",
                |it| it.set.spec.template.spec.tolerations = picky().tolerations,
                STAYS,
            ),
            ("with the owner's default", |it| it.pod.spec.tolerations[0].seconds = Some(60), STAYS),
            (
                "bound to servers",
                |it| it.set.spec.template.spec.affinity.node = picky().affinity.node,
                STAYS,
            ),
            ("without another node", |it| it.nodes[0].spec.unschedulable = true, STAYS),
            ("one a node", Case::keeps_apart, MOVES),
            (
                "one on every node",
                |it| {
                    it.keeps_apart();
                    it.neighbours.insert([it.set.metadata.uid.clone(), "pi-4".into()]);
                },
                STAYS,
            ),
        ];
        for (what, change, expected) in cases {
            assert_eq!(Case::judged(change), expected, "{what}");
        }
    }

    #[test]
    fn former_tolerations_are_mended_and_the_owners_stay() {
        let seconds = |pod: &[u8], set: &'static [u8]| {
            let mended = Objects(&|_| Some(set.into())).mended(pod)?;
            assert_eq!(Objects(&|_| Some(set.into())).mended(&mended), None);
            Some(read::<Pod>(&mended).spec.tolerations.iter().flat_map(|it| it.seconds).collect())
        };
        assert_eq!(seconds(POD, REPLICA_SET), Some(vec![300, 300]));
        assert_eq!(seconds(POD, b""), Some(vec![300, 300]));
        assert_eq!(seconds(PICKY_POD, PICKY_REPLICA_SET), Some(vec![12, 300]));
    }
}
