//! Decides which generation a restore uses, whether a volume may move, and what a finished restore
//! changes in Kubernetes.

use std::collections::BTreeSet;

use crate::failure::{Context as _, Result, VolumeFailure, VolumeFailureKind};
use crate::records::{BackupTarget, Generation, RestoreOrder};
use crate::state::{Volume, VolumeClusterState};
use k3s_server_base::proto::etcdserverpb::RangeRequest;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::schema::{NodeObject, Pod};
use k3s_server_k3s::objects::{self, Object as _, ObjectChange};

/// The taints that confirm a node as down: the two that the servers set, and the operator's.
const DOWN_TAINTS: [&str; 3] = [
    "board.k3s-server.io/off",
    "board.k3s-server.io/shut-down",
    "node.kubernetes.io/out-of-service",
];

/// The operator's choice of a generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GenerationChoice {
    /// The newest generation.
    #[default]
    Newest,
    /// The generation with this number.
    Number(u64),
    /// The newest generation that is not later than this time, in seconds since 1970.
    NotAfter(i64),
}

/// The facts about a volume's app that a restore depends on.
#[derive(Clone, Debug, Default)]
pub struct ClaimUsage {
    /// The pods that use the claim, are bound to a node, and have not ended.
    pub pods: Vec<(Pod, KeyValue)>,
    /// Whether Kubernetes has the volume's Node tainted as down, or no longer has it.
    pub is_node_marked_down: bool,
}

impl ClaimUsage {
    /// Reads the facts from a quorum.
    pub async fn read(datastore: &ClientTarget, volume: &Volume) -> Result<Self> {
        let (namespace, claim) = volume.claim.split_once('/').unwrap_or_default();
        let (prefix, mut pods) = (format!("{}{namespace}/", Pod::PREFIX), Vec::new());
        let mut unreadable = BTreeSet::new();
        let mut add = |stored: &KeyValue| match Pod::read(&stored.value) {
            Some(pod) => {
                let mut claims = pod.spec.volumes.iter().filter_map(|it| it.source.claim.as_ref());
                let is_placed = !pod.spec.node_name.is_empty() && !pod.has_ended();
                if is_placed && claims.any(|used| used.name == claim) {
                    pods.push((pod, stored.clone()));
                }
            }
            None => drop(unreadable.insert(String::from_utf8_lossy(&stored.key).into_owned())),
        };
        objects::each(datastore, &prefix, false, &mut add).await.cannot("list the pods")?;
        if let Some(key) = unreadable.first() {
            return Err(VolumeFailure::other(format!("cannot read {key}: it is not protobuf")));
        }
        let mut client = KvClient::new(datastore.open().await.cannot("reach the datastore")?);
        let range = RangeRequest { key: NodeObject::key(&volume.node), ..RangeRequest::default() };
        let node = client.range(range).await.cannot("read the Node")?.into_inner().kvs.pop();
        let is_node_marked_down = node.is_none_or(|node| {
            let taints = NodeObject::read(&node.value).unwrap_or_default().spec.taints;
            taints.iter().any(|taint| DOWN_TAINTS.contains(&&*taint.key))
        });
        Ok(Self { pods, is_node_marked_down })
    }

    /// Returns the names of the pods on a node.
    pub fn pods_on(&self, node: &str) -> Vec<String> {
        let there = self.pods.iter().filter(|(pod, _)| pod.spec.node_name == node);
        there.map(|(pod, _)| pod.metadata.name.clone()).collect()
    }
}

/// Returns the generation of `source` that the operator means, and its target.
///
/// If that target is unreachable, the result is a failure. Falling back to an older generation
/// would lose data silently.
pub fn choose(
    state: &VolumeClusterState,
    source: &str,
    choice: GenerationChoice,
) -> Result<(BackupTarget, Generation)> {
    let record = state.record(source);
    let repositories = record.repositories.iter().filter(|it| state.has_target(&it.target));
    let all = repositories.flat_map(|it| it.generations.iter().map(|one| (&it.target, one)));
    let matching = all.filter(|(_, generation)| match choice {
        GenerationChoice::Newest => true,
        GenerationChoice::Number(number) => generation.number == number,
        GenerationChoice::NotAfter(time) => generation.time <= time,
    });
    let Some((target, generation)) = matching.max_by_key(|(_, one)| one.number) else {
        return Err(VolumeFailure::other(match choice {
            GenerationChoice::Newest => "it has no copy",
            GenerationChoice::Number(_) | GenerationChoice::NotAfter(_) => {
                "it has no generation that matches --at"
            }
        }));
    };
    let action = format!("read generation {} (--at selects another one)", generation.number);
    state.store_of(target).cannot(action)?;
    Ok((target.clone(), generation.clone()))
}

/// Checks that a volume may be restored onto a node. The store repeats this check before it moves
/// the volume.
pub fn check(
    state: &VolumeClusterState,
    volume: &Volume,
    usage: &ClaimUsage,
    node: &str,
) -> Result<()> {
    let is_up = |node| state.board_of(node).is_some_and(|board| board.is_up);
    if !is_up(node) {
        return Err(VolumeFailure::other(format!(
            "no running board with k3s-server is the node {node}"
        )));
    }
    state.moved(volume, node)?;
    let (old, pods) = (&volume.node, usage.pods_on(&volume.node));
    let is_down = usage.is_node_marked_down && !is_up(old);
    if old == node || is_down || pods.is_empty() {
        return Ok(());
    }
    Err(VolumeFailureKind::InUse.because(format!(
        "the node {old} is not confirmed down, and these pods use the volume there: {}",
        pods.join(", ")
    )))
}

/// Returns the changes to Kubernetes' objects that complete a restore. They are committed in one
/// transaction with the volume's record, so a move cannot be left half done.
///
/// The API server refuses to change a volume's node affinity. Deleting and recreating the object
/// would leave the claim lost in between, so the stored object is edited instead.
pub fn completion(
    state: &VolumeClusterState,
    volume: &Volume,
    usage: &ClaimUsage,
    order: &RestoreOrder,
) -> Vec<(KeyValue, ObjectChange)> {
    let moved = state.moved(volume, &order.node).ok().flatten();
    let moved = moved.map(|value| (volume.object.clone(), ObjectChange::Write(value)));
    let pods = usage.pods.iter().filter_map(|(pod, stored)| {
        let is_left_behind = pod.spec.node_name != order.node;
        // The kubelet retries a failed mount only every two minutes, but tries a new pod at once.
        let is_replaced = pod.controller().is_some_and(|owner| {
            !pod.is_ready() && matches!(&*owner.kind, "ReplicaSet" | "StatefulSet")
        });
        let change = if is_left_behind && pod.metadata.finalizers.is_empty() {
            // No kubelet would confirm a graceful deletion, and a StatefulSet waits for that.
            ObjectChange::Delete
        } else if is_left_behind || is_replaced {
            ObjectChange::Write(objects::pod::deleted(&stored.value, state.now)?)
        } else {
            return None;
        };
        Some((stored.clone(), change))
    });
    moved.into_iter().chain(pods).collect()
}
