//! Writes the failover actions to the datastore.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;

use super::decision::TaintReason;
use super::pods::ObjectLookup;
use k3s_server_base::announce;
use k3s_server_base::env::threads;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RequestOp, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{NodeId, unix_seconds};
use k3s_server_k3s::generated_config::lease_policy::LEASE_SECONDS;
use k3s_server_k3s::node_sync::decoded::DecodedObjects;
use k3s_server_k3s::objects::schema::{KubernetesLease, NodeObject, Pod, Taint};
use k3s_server_k3s::objects::{
    Object as _, ObjectChange, each_stored, lease, node, pod, unchanged, unless_changed,
};
use k3s_server_raft::{self as raft, fence};
use k3s_server_store::apply::Reply;
use k3s_server_store::command::{Class, Command, lease_id_from};
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The timeout of a write. An action that times out is decided again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of pods that are written concurrently, and the size at which such a batch ends.
const BATCH: usize = 32;
const BATCH_BYTES: usize = 1 << 20;

/// The number of pods of one Node that are changed. A kubelet runs at most 110 by default.
const PODS_MAX: usize = 2_000;

/// The number of pods in the cluster of which the Node is remembered during an eviction.
const PLACEMENTS_MAX: usize = 20_000;

/// The length of the longest name that Kubernetes accepts.
const NAME_BYTES_MAX: usize = 253;

/// A function that returns the new value of a pod at a time, if it changes.
type PodChange = fn(&[u8], i64) -> Option<Vec<u8>>;

/// The lifetime of a fence. It outlasts the lease, counted from the latest moment at which the
/// holder can learn that its last renewal succeeded.
const FENCE_SECONDS: u64 = LEASE_SECONDS + limits::WRITE_WAIT_MAX.as_secs();

/// The namespaces of the controllers' leases and of the kubelets' leases.
pub(super) const CONTROLLERS: &str = "kube-system/";
pub(super) const KUBELETS: &str = "kube-node-lease/";

/// The key prefix of the `NoSchedule` taint that marks a Node. Its value is the revision of the
/// kubelet's lease.
const MARKS: &str = "board.k3s-server.io/";
const KINDS: [(TaintReason, &str); 2] =
    [(TaintReason::Off, "off"), (TaintReason::ShutDown, "shut-down")];

/// Returns the mark of a Node, with its lease revision.
pub(super) fn mark_of(node: &NodeObject) -> Option<(TaintReason, i64)> {
    node.spec.taints.iter().find_map(|taint| {
        let kind = taint.key.strip_prefix(MARKS)?;
        let (mark, _) = KINDS.into_iter().find(|(_, name)| *name == kind)?;
        Some((mark, taint.value.parse().unwrap_or(-1)))
    })
}

fn taint(mark: TaintReason, kubelet: i64) -> Option<Taint> {
    let (_, kind) = KINDS.into_iter().find(|(known, _)| *known == mark)?;
    let key = format!("{MARKS}{kind}");
    let value = kubelet.to_string();
    Some(Taint { key, value, effect: "NoSchedule".to_owned() })
}

/// Calls `see` for every pod, with a lookup for related objects.
pub(super) fn each_pod(
    view: &ReadTxn,
    see: &mut dyn FnMut(&ObjectLookup<'_>, Pod, KeyValue),
) -> Result<(), StoreError> {
    let get = |key: &[u8]| Some(view.get(key, None).ok()??.value);
    each_stored(view, Pod::PREFIX, &mut |stored| {
        if let Some(pod) = Pod::read(&stored.value) {
            see(&ObjectLookup(&get), pod, stored);
        }
    })
}

/// Access to this server's datastore. A method returns `None` if an object has changed in the
/// meantime, or if the outcome is unknown.
#[derive(Clone, Debug)]
pub(super) struct FailoverWriter(pub(super) raft::Node);

impl FailoverWriter {
    /// Reads on a blocking thread, because the data may have to come from the card. Errors are
    /// dropped here: a store that cannot be read stops the node by itself.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ReadTxn) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        let store = self.0.store().clone();
        threads::for_feature(move || read(&store.read()?)).await.ok()?.ok()
    }

    /// Releases leases and creates the fence in one transaction, so that neither happens without
    /// the other.
    pub(super) async fn release(
        &self,
        board: &str,
        leases: Vec<(String, i64)>,
        fence: Option<NodeId>,
    ) -> Option<()> {
        let mut txn = TxnRequest::default();
        for (name, revision) in &leases {
            let key = KubernetesLease::key(&format!("{CONTROLLERS}{name}"));
            let stored = self.read(move |view| view.get(&key, None)).await??;
            let change = ObjectChange::Write(lease::released(&stored.value)?);
            let one = unless_changed(&KeyValue { mod_revision: *revision, ..stored }, change);
            txn.compare.extend(one.compare);
            txn.success.extend(one.success);
        }

        if let Some(member) = fence {
            let id = lease_id_from(self.0.env().entropy.next_u64()).get();
            let seconds = FENCE_SECONDS + Timings::of_process().fence_extension.as_secs();
            let grant = LeaseGrantRequest { ttl: seconds.try_into().ok()?, id };
            self.propose(Command::LeaseGrant(grant)).await?;
            let fence = PutRequest { key: fence::key(member), lease: id, ..PutRequest::default() };
            txn.success.push(RequestOp { request: Some(Request::RequestPut(fence)) });
        }
        self.write(txn).await?;

        let why = if fence.is_some() { "is not responding" } else { "has stopped its K3s" };
        let names = leases.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
        announce!(EventId::LeaseReleased, { fields::BY } = %board, "{board} {why}: released its lease of {names}");
        Some(())
    }

    pub(super) async fn lift_fence(&self, revision: i64) -> Option<()> {
        let key = fence::key(self.0.status().node);
        let stored = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
        self.write(unless_changed(&stored, ObjectChange::Delete)).await?;
        tracing::info!("the K3s that was fenced has ended; the fence is removed");
        Some(())
    }

    /// Sets or removes the mark of a Node. The pods are written first, because a marked Node is not
    /// processed again.
    pub(super) async fn mark(
        &self,
        name: &str,
        kubelet: i64,
        mark: Option<TaintReason>,
    ) -> Option<()> {
        let mut count = 0;
        if mark.is_some() {
            let node_name = name.to_owned();
            let pods = self.read(move |view| ready_pods(view, &node_name)).await?;
            count = pods.len();
            self.change_pods(pods, pod::not_ready, (name, kubelet)).await?;
        }

        let key = NodeObject::key(name);
        let stored_node = self.read(move |view| view.get(&key, None)).await??;
        let new_taint = mark.and_then(|reason| taint(reason, kubelet));
        let changed_node = node::tainted(&stored_node.value, MARKS, new_taint.as_ref())?;
        self.replace(vec![(stored_node, changed_node)], (name, kubelet)).await?;

        let why = match mark {
            Some(TaintReason::Off) => "is not responding",
            Some(TaintReason::ShutDown) => "is shutting down",
            None => {
                tracing::info!("the kubelet of {name} is reporting again; its Node accepts pods");
                return Some(());
            }
        };
        announce!(
            EventId::NodeLost,
            { fields::COUNT } = count,
            "{name} {why}: took {count} of its pods out of their Services"
        );
        Some(())
    }

    pub(super) async fn evict(
        &self,
        name: &str,
        kubelet: i64,
        decoded: DecodedObjects,
    ) -> Option<()> {
        let here = name.to_owned();
        let pods = self.read(move |view| pods_to_delete(view, &decoded, &here)).await?;
        let names: Vec<_> = pods.iter().map(SelectedPod::path).collect();
        self.change_pods(pods, pod::deleted, (name, kubelet)).await?;

        if !names.is_empty() {
            let count = names.len();
            let names = names.join(", ");
            announce!(
                EventId::NodeLost,
                { fields::COUNT } = count,
                "{name} is still down: deleted {names}, to be replaced on other nodes"
            );
        }
        Some(())
    }

    /// Changes pods in batches, so that only a few of them are in memory.
    async fn change_pods(
        &self,
        mut pods: Vec<SelectedPod>,
        change: PodChange,
        silent: (&str, i64),
    ) -> Option<()> {
        let now = self.now();
        while !pods.is_empty() {
            let (batch, rest) = self.read(move |view| take_batch(view, pods, change, now)).await?;
            self.replace(batch, silent).await?;
            pods = rest;
        }
        Some(())
    }

    /// Writes each value, unless its key has changed or the kubelet of the `silent` Node has
    /// renewed its lease.
    async fn replace(&self, batch: Changed, (node, renewed_at): (&str, i64)) -> Option<()> {
        let is_silent = unchanged(KubernetesLease::key(&format!("{KUBELETS}{node}")), renewed_at);
        let write = |(stored, value)| {
            let mut txn = unless_changed(&stored, ObjectChange::Write(value));
            txn.compare.push(is_silent.clone());
            self.write(txn)
        };
        join_all(batch.into_iter().map(write)).await.into_iter().collect()
    }

    async fn write(&self, txn: TxnRequest) -> Option<()> {
        matches!(self.propose(Command::Txn(txn)).await?, Reply::Txn(txn) if txn.succeeded)
            .then_some(())
    }

    async fn propose(&self, command: Command) -> Option<Reply> {
        self.0.propose_as(command, Class::Urgent, self.deadline()).await.ok()?.reply.ok()
    }

    pub(super) fn deadline(&self) -> Instant {
        self.0.env().clock.now() + WRITE_TIMEOUT
    }

    fn now(&self) -> i64 {
        unix_seconds(self.0.env().clock.wall()).try_into().unwrap_or_default()
    }
}

type Changed = Vec<(KeyValue, Vec<u8>)>;

/// A pod that has to be changed, as of the revision on which that decision rests.
struct SelectedPod {
    key: Bytes,
    revision: i64,
}

impl SelectedPod {
    fn of(stored: KeyValue) -> Self {
        Self { key: stored.key, revision: stored.mod_revision }
    }

    /// Returns `NAMESPACE/NAME`.
    fn path(&self) -> String {
        String::from_utf8_lossy(&self.key).trim_prefix(Pod::PREFIX).to_owned()
    }
}

/// Returns the new values of some of the pods, and the other pods.
fn take_batch(
    view: &ReadTxn,
    mut pods: Vec<SelectedPod>,
    change: PodChange,
    now: i64,
) -> Result<(Changed, Vec<SelectedPod>), StoreError> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH
        && bytes < BATCH_BYTES
        && let Some(SelectedPod { key, revision }) = pods.pop()
    {
        if let Some(stored) = view.get(&key, None)?
            && let Some(changed) = change(&stored.value, now)
        {
            bytes += changed.len();
            batch.push((KeyValue { mod_revision: revision, ..stored }, changed));
        }
    }
    Ok((batch, pods))
}

/// Returns the pods to delete from a Node.
fn pods_to_delete(
    view: &ReadTxn,
    decoded: &DecodedObjects,
    node_name: &str,
) -> Result<Vec<SelectedPod>, StoreError> {
    let nodes = decoded.nodes(view)?.readable.into_iter();
    let untainted_nodes: Vec<_> =
        nodes.filter(|node| mark_of(node).is_none()).map(Arc::unwrap_or_clone).collect();

    // Each placement is a controller, and a Node on which it has a pod.
    let mut placements = BTreeSet::new();
    each_pod(view, &mut |_, pod, _| {
        if let Some(controller) = pod.controller()
            && !pod.has_ended()
            && controller.uid.len().max(pod.spec.node_name.len()) <= NAME_BYTES_MAX
            && placements.len() < PLACEMENTS_MAX
        {
            placements.insert([controller.uid.clone(), pod.spec.node_name.clone()]);
        }
    })?;
    // Without all placements, it is unknown which pods can run elsewhere.
    if placements.len() == PLACEMENTS_MAX {
        return Ok(Vec::new());
    }

    let mut pods = Vec::new();
    each_pod(view, &mut |objects, pod, stored| {
        if pod.spec.node_name == node_name
            && pods.len() < PODS_MAX
            && objects.is_deleted_early(&pod, &untainted_nodes, &placements)
            && pod::deleted(&stored.value, 0).is_some()
        {
            pods.push(SelectedPod::of(stored));
        }
    })?;
    Ok(pods)
}

/// Returns the pods of a Node that have to be set to not ready.
fn ready_pods(view: &ReadTxn, node_name: &str) -> Result<Vec<SelectedPod>, StoreError> {
    let mut pods = Vec::new();
    each_pod(view, &mut |_, pod, stored| {
        if pod.spec.node_name == node_name
            && pods.len() < PODS_MAX
            && pod::not_ready(&stored.value, 0).is_some()
        {
            pods.push(SelectedPod::of(stored));
        }
    })?;
    Ok(pods)
}
