//! Follows the pods in the datastore. A pod that runs is decoded again only when it changes or its
//! Node fails, so a check of a healthy cluster reads little more than the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;
use prost::Message as _;

use super::cause::{self, LocalClaim, NodeProblem, OUT_OF_SERVICE, PROGRESS_EVENTS, WaitCause};
use super::nodes::NodeCache;
use crate::conditions::checks::kubernetes::{board_of, has_k3s, is_down};
use crate::node_failure::{CLAIMS_MAX, NodesSeen, ObjectLookup};
use crate::rollout::RolloutBoard;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_k3s::objects::Object as _;
use k3s_server_k3s::objects::memory::{ENTRY_BYTES, LeftOut, MemoryShare};
use k3s_server_k3s::objects::progress::{ObjectEvent, PodProgress, ProgressStatus};
use k3s_server_k3s::objects::schema::{NodeObject, PersistentVolume, PersistentVolumeClaim, Pod};
use k3s_server_k3s::objects::view::{DatastoreView, KeySpan, RangeSource, ReadError};

/// The memory for what is kept of all pods. Half of it holds more than 10,000 ordinary ones.
const PODS_BYTES_MAX: usize = 12 << 20;

/// The limit on the reads of one check, which must end long before its task counts as stuck. It
/// is enough for 10,000 ordinary pods that have all changed.
const READ_COST_MAX: usize = 256 << 20;

/// The size of the volumes of one pod that are examined.
const VOLUMES_BYTES_MAX: usize = 256 << 10;

/// The conditions with which a ready Node refuses new pods.
const NODE_PRESSURES: [&str; 4] =
    ["DiskPressure", "MemoryPressure", "PIDPressure", "NetworkUnavailable"];

/// The annotations of a claim that waits for its volume.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

/// A pod that does not run.
#[derive(Clone, Debug)]
pub(super) struct WaitingPod {
    pub(super) namespace: String,
    pub(super) name: String,
    uid: String,
    /// Its local claims, as `NAMESPACE/NAME`.
    pub(super) claims: Vec<String>,
    pub(super) cause: WaitCause,
    /// The time since which this server has seen this cause. The pod's own times would include the
    /// hours for which the cluster was off.
    pub(super) since: Instant,
}

/// The result of one check.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodFacts {
    pub(super) waiting: Vec<WaitingPod>,
    /// The ready Nodes that refuse new pods, each with the type of its condition.
    pub(super) pressures: Vec<(String, String)>,
    /// The ready Nodes that still have the operator's taint for a lost board.
    pub(super) out_of_service: Vec<String>,
    pub(crate) left_out: LeftOut,
}

/// The state of a pod at its last check.
#[derive(Clone, Debug)]
struct KnownPod {
    revision: i64,
    node: String,
    /// Whether the pod is ready or has ended.
    is_settled: bool,
    waiting: Option<WaitingPod>,
}

impl KnownPod {
    fn memory_bytes(&self) -> usize {
        let mut bytes = size_of::<Self>() + self.node.len();
        if let Some(WaitingPod { namespace, name, uid, claims, cause, .. }) = &self.waiting {
            bytes += namespace.len() + name.len() + uid.len();
            bytes += claims.iter().map(|claim| ENTRY_BYTES + claim.len()).sum::<usize>();
            if let WaitCause::Node(node, _) = cause {
                bytes += node.len();
            }
        }
        bytes
    }
}

/// The state between two checks.
#[derive(Debug, Default)]
pub(crate) struct PodWatch {
    /// The known pods, by key.
    pods: BTreeMap<Bytes, KnownPod>,
    nodes: NodeCache,
}

/// The inputs of one check.
struct ClusterState<'a> {
    view: &'a DatastoreView<'a>,
    nodes: &'a [NodeObject],
    /// Whether `nodes` lacks some that exist.
    lacks_nodes: bool,
    seen: &'a NodesSeen,
    boards: &'a [RolloutBoard],
    now: Instant,
}

impl PodWatch {
    /// Checks all pods. Blocks.
    pub(crate) fn check(
        &mut self,
        datastore: &dyn RangeSource,
        seen: &NodesSeen,
        boards: &[RolloutBoard],
        now: Instant,
    ) -> Result<PodFacts, ReadError> {
        if !has_k3s(boards) || seen.0.is_empty() {
            *self = Self::default();
            return Ok(PodFacts::default());
        }

        let view = &DatastoreView::new(datastore);
        let mut left_out = self.nodes.update(view, seen)?;
        let lacks_nodes = self.nodes.is_incomplete();
        let cluster =
            ClusterState { view, nodes: self.nodes.all(), lacks_nodes, seen, boards, now };

        let mut share = MemoryShare::new(PODS_BYTES_MAX);
        let mut pods = BTreeMap::new();
        view.each_entry(KeySpan::under(Pod::PREFIX), &mut |entry| {
            let known = self.pods.get(&entry.key);
            let pod = if known.is_some_and(|known| cluster.is_up_to_date(known, &entry)) {
                known.cloned()
            } else if view.read_cost() < READ_COST_MAX {
                cluster.read_pod(&entry, known)?
            } else {
                left_out.add(&entry.key);
                None
            };

            let Some(pod) = pod else { return Ok(()) };
            if share.admit(entry.key.len() + pod.memory_bytes()) {
                pods.insert(entry.key, pod);
            } else {
                left_out.add(&entry.key);
            }
            Ok(())
        })?;
        self.pods = pods;

        let waiting = self.pods.values().filter_map(|pod| pod.waiting.clone()).collect();
        Ok(PodFacts {
            waiting,
            pressures: cluster.pressures(),
            out_of_service: cluster.out_of_service(),
            left_out,
        })
    }
}

impl ClusterState<'_> {
    /// Returns whether a Node is ready. One that is too new or too old to be listed counts as
    /// ready.
    fn is_ready(&self, node: &str) -> bool {
        self.seen.0.get(node).is_none_or(|node| node.is_ready)
    }

    fn out_of_service(&self) -> Vec<String> {
        let has_taint =
            |node: &&NodeObject| node.spec.taints.iter().any(|it| it.key == OUT_OF_SERVICE);
        let names = self.nodes.iter().filter(has_taint).map(|node| node.metadata.name.clone());
        names.filter(|name| self.is_ready(name)).collect()
    }

    fn pressures(&self) -> Vec<(String, String)> {
        let pressure = |node: &NodeObject| {
            let mut all = node.status.conditions.iter();
            let found =
                all.find(|it| it.status == "True" && NODE_PRESSURES.contains(&&*it.kind))?;
            Some((node.metadata.name.clone(), found.kind.clone()))
        };
        self.nodes
            .iter()
            .filter(|it| self.is_ready(&it.metadata.name))
            .filter_map(pressure)
            .collect()
    }

    /// Returns whether the result of the last check still holds for the pod with this key.
    fn is_up_to_date(&self, known: &KnownPod, entry: &KeyValue) -> bool {
        known.revision == entry.mod_revision && known.is_settled && self.is_ready(&known.node)
    }

    /// Returns the state of the pod with this key. `known` is that of the last check.
    fn read_pod(
        &self,
        entry: &KeyValue,
        known: Option<&KnownPod>,
    ) -> Result<Option<KnownPod>, ReadError> {
        let Some(stored) = self.view.get(entry.key.clone())? else { return Ok(None) };
        self.examine(&stored.value, stored.mod_revision, known.and_then(|it| it.waiting.clone()))
    }

    fn examine(
        &self,
        value: &[u8],
        revision: i64,
        before: Option<WaitingPod>,
    ) -> Result<Option<KnownPod>, ReadError> {
        let Some(pod) = Pod::read(value) else { return Ok(None) };
        let node = pod.spec.node_name.clone();
        let is_leaving = pod.metadata.deletion_timestamp.is_some();
        let is_settled = self.is_ready(&node) && (pod.is_ready() || pod.has_ended() || is_leaving);
        let before = before.filter(|it| it.uid == pod.metadata.uid);
        let waiting = if is_settled { None } else { self.waiting(pod, value, before)? };
        Ok(Some(KnownPod { revision, node, is_settled, waiting }))
    }

    /// Returns the reason why `pod` waits, and since when. `value` is the pod's stored form, and
    /// `before` is the result of the last check.
    fn waiting(
        &self,
        pod: Pod,
        value: &[u8],
        before: Option<WaitingPod>,
    ) -> Result<Option<WaitingPod>, ReadError> {
        let status = PodProgress::read(value).unwrap_or_default().status;
        let claims = self.local_claims(&pod)?;
        let node = &pod.spec.node_name;

        let cause = if node.is_empty() {
            self.cause_without_node(&pod, &status, &claims)
        } else if !self.is_ready(node) {
            self.cause_on_unready_node(&pod)
        } else if board_of(self.boards, node).is_some_and(is_down) {
            // After a power cut, a Node keeps its last status until its kubelet has started.
            None
        } else {
            let event = self.newest_event(&pod)?;
            let was_pulling = before.as_ref().is_some_and(|it| it.cause == WaitCause::Pulling);
            match cause::of_scheduled(&pod, &status, &claims, event.as_ref()) {
                // The event of a long pull expires.
                Some(WaitCause::Node(..)) if was_pulling && event.is_none() => {
                    Some(WaitCause::Pulling)
                }
                cause => cause,
            }
        };
        let Some(cause) = cause else { return Ok(None) };

        let since = match before {
            Some(before) if before.cause == cause => before.since,
            _ => self.now,
        };
        Ok(Some(WaitingPod {
            since,
            namespace: pod.metadata.namespace,
            name: pod.metadata.name,
            uid: pod.metadata.uid,
            claims: claims.into_iter().map(|claim| claim.name).collect(),
            cause,
        }))
    }

    fn cause_without_node(
        &self,
        pod: &Pod,
        status: &ProgressStatus,
        claims: &[LocalClaim],
    ) -> Option<WaitCause> {
        let cause =
            cause::of_unscheduled(pod, status, claims, self.nodes, &|node| self.is_ready(node))?;

        if self.lacks_nodes && matches!(cause, WaitCause::Node(_, NodeProblem::Removed)) {
            return None;
        }

        // Nothing needs the pod of a DaemonSet while its Node is down.
        let is_of_daemon_set = pod.controller().is_some_and(|owner| owner.kind == "DaemonSet");
        if is_of_daemon_set && matches!(cause, WaitCause::Node(..)) {
            return None;
        }
        Some(cause)
    }

    fn cause_on_unready_node(&self, pod: &Pod) -> Option<WaitCause> {
        let read_object = |key: &[u8]| Some(self.view.get(key.to_vec()).ok()??.value);
        if !ObjectLookup(&read_object).waits_for_node(pod) {
            return None;
        }
        Some(WaitCause::Node(pod.spec.node_name.clone(), NodeProblem::DownWithPod))
    }

    /// Returns the local claims of a pod, each once, and up to the limits for one pod.
    fn local_claims(&self, pod: &Pod) -> Result<Vec<LocalClaim>, ReadError> {
        let used = pod.spec.volumes.iter().filter_map(|volume| volume.source.claim.as_ref());
        let mut names = BTreeSet::new();
        let mut volumes_bytes = 0;
        let mut found = Vec::new();

        for used in used.filter(|used| names.insert(&used.name)).take(CLAIMS_MAX) {
            let name = pod.path_of(&used.name);
            let Some(claim) = PersistentVolumeClaim::fetch(self.view, &name)? else { continue };
            let mut volume = PersistentVolume::fetch(self.view, &claim.spec.volume_name)?;

            let annotations = &claim.metadata.annotations;
            let is_local_path =
                annotations.get(PROVISIONER).is_some_and(|it| it.contains("local-path"));
            let node = match &volume {
                Some(volume) => volume.path().and_then(|_| volume.node(self.nodes)),
                None if is_local_path => annotations.get(SELECTED_NODE).cloned(),
                None => None,
            };
            let Some(node) = node else { continue };

            if let Some(volume) = &mut volume {
                volume.metadata.annotations.clear();
                volume.metadata.managed_fields = Vec::new();
                volumes_bytes += volume.encoded_len();
            }
            found.push(LocalClaim { name, node, volume });
            if volumes_bytes > VOLUMES_BYTES_MAX {
                break;
            }
        }
        Ok(found)
    }

    fn newest_event(&self, pod: &Pod) -> Result<Option<ObjectEvent>, ReadError> {
        let key =
            |end: char| ObjectEvent::key(&format!("{}{end}", pod.path_of(&pod.metadata.name)));
        let mut newest = None;
        let mut newest_revision = 0;
        self.view.each(KeySpan { start: key('.'), end: key('/') }, &mut |stored| {
            if newest_revision < stored.mod_revision
                && let Some(event) = ObjectEvent::read(&stored.value)
                && event.object.uid == pod.metadata.uid
                && PROGRESS_EVENTS.contains(&&*event.reason)
            {
                newest = Some(event);
                newest_revision = stored.mod_revision;
            }
            Ok(())
        })?;
        Ok(newest)
    }
}
