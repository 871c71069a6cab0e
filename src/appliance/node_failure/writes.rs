//! Writes the failover actions to the datastore.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::decision::TaintReason;
use super::pods::ObjectLookup;
use k3s_server_base::announce;
use k3s_server_base::events::{EventId, fields};
use k3s_server_base::limits;
use k3s_server_base::proto::etcdserverpb::request_op::Request;
use k3s_server_base::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RequestOp, TxnRequest};
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_base::timings::Timings;
use k3s_server_base::types::{NodeId, unix_seconds};
use k3s_server_k3s::generated_config::lease_policy::LEASE_SECONDS;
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

/// The number of pods that are written concurrently.
const BATCH: usize = 32;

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
        tokio::task::spawn_blocking(move || read(&store.read()?)).await.ok()?.ok()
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
        let node_name = name.to_owned();
        let now = self.now();
        let (pods, stored_node) = self
            .read(move |view| {
                let pods = if mark.is_some() {
                    pods_set_to_not_ready(view, &node_name, now)?
                } else {
                    Vec::new()
                };
                Ok((pods, view.get(&NodeObject::key(&node_name), None)?))
            })
            .await?;
        let stored_node = stored_node?;

        let count = pods.len();
        self.replace(pods, Some((name, kubelet))).await?;

        let new_taint = mark.and_then(|reason| taint(reason, kubelet));
        let changed_node = node::tainted(&stored_node.value, MARKS, new_taint.as_ref())?;
        self.replace(vec![(stored_node, changed_node)], Some((name, kubelet))).await?;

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

    pub(super) async fn evict(&self, name: &str, kubelet: i64) -> Option<()> {
        let here = name.to_owned();
        let now = self.now();
        let (names, pods) = self.read(move |view| pods_to_delete(view, &here, now)).await?;
        self.replace(pods, Some((name, kubelet))).await?;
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

    /// Writes each value, unless its key has changed or the kubelet of the `silent` Node has
    /// renewed its lease.
    async fn replace(
        &self,
        all: Vec<(KeyValue, Vec<u8>)>,
        silent: Option<(&str, i64)>,
    ) -> Option<()> {
        let is_silent = silent
            .map(|(node, at)| unchanged(KubernetesLease::key(&format!("{KUBELETS}{node}")), at));
        let write = |(stored, value): &(KeyValue, Vec<u8>)| {
            let mut txn = unless_changed(stored, ObjectChange::Write(value.clone()));
            txn.compare.extend(is_silent.clone());
            self.write(txn)
        };
        for some in all.chunks(BATCH) {
            join_all(some.iter().map(write)).await.into_iter().collect::<Option<()>>()?;
        }
        Some(())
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

/// Returns the names of the pods to delete from a Node, and their new values.
fn pods_to_delete(
    view: &ReadTxn,
    node_name: &str,
    now: i64,
) -> Result<(Vec<String>, Changed), StoreError> {
    let mut untainted_nodes = Vec::new();
    each_stored(view, NodeObject::PREFIX, &mut |stored| {
        if let Some(node) = NodeObject::read(&stored.value)
            && mark_of(&node).is_none()
        {
            untainted_nodes.push(node);
        }
    })?;

    // Each placement is a controller, and a Node on which it has a pod.
    let mut placements = BTreeSet::new();
    each_pod(view, &mut |_, pod, _| {
        if let Some(controller) = pod.controller()
            && !pod.has_ended()
        {
            placements.insert([controller.uid.clone(), pod.spec.node_name.clone()]);
        }
    })?;

    let mut names = Vec::new();
    let mut pods = Vec::new();
    each_pod(view, &mut |objects, pod, stored| {
        if pod.spec.node_name == node_name
            && objects.is_deleted_early(&pod, &untainted_nodes, &placements)
            && let Some(deleted) = pod::deleted(&stored.value, now)
        {
            names.push(pod.path_of(&pod.metadata.name));
            pods.push((stored, deleted));
        }
    })?;
    Ok((names, pods))
}

/// Returns the pods of a Node, with new values in which they are not ready.
fn pods_set_to_not_ready(view: &ReadTxn, node_name: &str, now: i64) -> Result<Changed, StoreError> {
    let mut pods = Vec::new();
    each_pod(view, &mut |_, pod, stored| {
        if pod.spec.node_name == node_name
            && let Some(changed) = pod::not_ready(&stored.value, now)
        {
            pods.push((stored, changed));
        }
    })?;
    Ok(pods)
}
